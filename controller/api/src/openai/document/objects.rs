//! The routes for files, batches, knowledge bases, tuning, speech and conversations. Their fields are
//! OpenAI's, so only the required ones are described.

use serde_json::json;

use super::write_error;
use crate::openai::audio;
use crate::openai::objects::MAX_PAGE_SIZE;
use crate::openapi::{FieldConstraint, FieldDoc, JsonShape, RouteDoc, RouteErrorSet, field_doc};

const PAGINATION_QUERY_DOCS: &[FieldDoc] = &[
    field_doc("limit", "The size of the page: by default 20, or 10,000 for `/v1/files`. A page has at most 100 batches.").constrained(&[FieldConstraint::Range(1.0, MAX_PAGE_SIZE as f64)]),
    field_doc("order", "By time of creation, and newest first by default. Documents are sorted by the upload of their files.").constrained(&[FieldConstraint::OneOf(&["asc", "desc"])]),
    field_doc("after", "The `last_id` of the previous page, even if that object was deleted."),
    field_doc("before", "The `first_id` of the next page."),
];

pub fn route_docs() -> Vec<RouteDoc> {
    let plain_route =
        |path, summary| RouteDoc::new(path, summary, RouteErrorSet::Inference, write_error);
    let download_route =
        |path, summary| plain_route(path, summary).text_response("application/octet-stream", "");
    let object_route = |path, summary, object: &str| {
        plain_route(path, summary).json_response(vec![json!({"object": object})], &[])
    };
    let list_route =
        |path, summary| object_route(path, summary, "list").with_query(PAGINATION_QUERY_DOCS);
    let post_route = |path, summary, object, body| {
        object_route(path, summary, object).post_with_body(&JsonShape::of_value(&body), &[], body)
    };
    let job = "fine_tuning.job";
    let document = "vector_store.file";
    let batch = "vector_store.files_batch";
    vec![
        object_route(
            "/v1/files",
            "Stores a file; takes a form with `file` and `purpose`",
            "file",
        )
        .post(),
        list_route("/v1/files", "Lists the files"),
        object_route("/v1/files/{id}", "Describes a file", "file"),
        object_route("/v1/files/{id}", "Erases a file and its passages", "file").delete(),
        download_route("/v1/files/{id}/content", "Returns a file"),
        post_route(
            "/v1/batches",
            "Has a file of requests answered",
            "batch",
            json!({"input_file_id": "file-…", "endpoint": "/v1/chat/completions", "completion_window": "24h"}),
        ),
        list_route("/v1/batches", "Lists the batches"),
        object_route("/v1/batches/{id}", "Describes a batch of requests", "batch"),
        object_route(
            "/v1/batches/{id}",
            "Erases a batch with its output and error files",
            "batch",
        )
        .delete(),
        object_route("/v1/batches/{id}/cancel", "Cancels a batch", "batch").post(),
        post_route(
            "/v1/vector_stores",
            "Creates a knowledge base",
            "vector_store",
            json!({}),
        ),
        list_route("/v1/vector_stores", "Lists the knowledge bases"),
        object_route(
            "/v1/vector_stores/{id}",
            "Describes a knowledge base",
            "vector_store",
        ),
        post_route(
            "/v1/vector_stores/{id}",
            "Changes the name, the metadata or the embedding model of a knowledge base",
            "vector_store",
            json!({}),
        ),
        object_route(
            "/v1/vector_stores/{id}",
            "Erases a knowledge base",
            "vector_store.deleted",
        )
        .delete(),
        post_route(
            "/v1/vector_stores/{id}/search",
            "Finds passages",
            "vector_store.search_results.page",
            json!({"query": "visiting hours"}),
        ),
        post_route(
            "/v1/vector_stores/{id}/files",
            "Adds a document, or with `replaces` a new version of one",
            document,
            json!({"file_id": "file-…"}),
        ),
        list_route("/v1/vector_stores/{id}/files", "Lists the documents"),
        object_route(
            "/v1/vector_stores/{id}/files/{file}",
            "Describes a document",
            document,
        ),
        post_route(
            "/v1/vector_stores/{id}/files/{file}",
            "Changes the attributes of a document",
            document,
            json!({"attributes": {}}),
        ),
        object_route(
            "/v1/vector_stores/{id}/files/{file}",
            "Removes a document, but keeps its file",
            "vector_store.file.deleted",
        )
        .delete(),
        object_route(
            "/v1/vector_stores/{id}/files/{file}/content",
            "Lists the passages that were read of a document",
            "vector_store.file_content.page",
        ),
        object_route(
            "/v1/vector_stores/{id}/files/{file}/reindex",
            "Reads a document again with the current readers",
            document,
        )
        .post(),
        object_route(
            "/v1/vector_stores/{id}/files/{file}/withdraw",
            "Takes a document out of all searches, and keeps it",
            document,
        )
        .post(),
        object_route(
            "/v1/vector_stores/{id}/files/{file}/reinstate",
            "Lets searches find a withdrawn document again",
            document,
        )
        .post(),
        post_route(
            "/v1/vector_stores/{id}/file_batches",
            "Adds several documents",
            batch,
            json!({"file_ids": ["file-…"]}),
        ),
        object_route(
            "/v1/vector_stores/{id}/file_batches/{batch}",
            "Describes a batch",
            batch,
        ),
        list_route(
            "/v1/vector_stores/{id}/file_batches/{batch}/files",
            "Lists a batch's documents",
        ),
        post_route(
            "/v1/fine_tuning/jobs",
            "Starts a tuning job",
            job,
            json!({"model": "smollm2-135m", "training_file": "file-…"}),
        ),
        list_route("/v1/fine_tuning/jobs", "Lists the jobs"),
        object_route("/v1/fine_tuning/jobs/{id}", "Describes a job", job),
        object_route("/v1/fine_tuning/jobs/{id}/cancel", "Cancels a job", job).post(),
        list_route(
            "/v1/fine_tuning/jobs/{id}/events",
            "Lists a job's steps with their losses",
        ),
        object_route(
            "/v1/fine_tuning/adapters",
            "Lists the project's adapters",
            "list",
        ),
        object_route(
            "/v1/fine_tuning/adapters",
            "Imports an adapter; takes a form with `file`, `config` and `model`",
            "model",
        )
        .post(),
        download_route(
            "/v1/fine_tuning/adapters/{name}/content",
            "Exports an adapter",
        ),
        object_route("/v1/models/{id}", "Erases an adapter", "model").delete(),
        plain_route(
            audio::TRANSCRIPTIONS_ROUTE,
            "Transcribes a recording; takes a form with `file` and `model`",
        )
        .json_response(vec![json!({"text": "The night was quiet."})], &[])
        .post(),
        plain_route(
            audio::TRANSLATIONS_ROUTE,
            "Translates a recording into English; takes a form with `file` and `model`",
        )
        .json_response(vec![json!({"text": "The night was quiet."})], &[])
        .post(),
        post_route(
            "/v1/conversations",
            "Creates a conversation",
            "conversation",
            json!({}),
        ),
        object_route(
            "/v1/conversations/{id}",
            "Describes a conversation",
            "conversation",
        ),
        post_route(
            "/v1/conversations/{id}",
            "Replaces the metadata of a conversation",
            "conversation",
            json!({"metadata": {}}),
        ),
        object_route(
            "/v1/conversations/{id}",
            "Erases a conversation with its responses",
            "conversation.deleted",
        )
        .delete(),
        list_route(
            "/v1/conversations/{id}/items",
            "Lists the items of a conversation",
        ),
        post_route(
            "/v1/conversations/{id}/items",
            "Adds items without asking for an answer",
            "list",
            json!({"items": [{"role": "user", "content": "Hello!"}]}),
        ),
        plain_route("/v1/conversations/{id}/items/{item}", "Shows an item")
            .json_response(vec![json!({"type": "message"})], &[]),
    ]
}
