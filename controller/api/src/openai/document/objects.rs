//! The routes for files, batches, knowledge bases, tuning, speech and conversations. Their fields are
//! OpenAI's, so only the required ones are described.

use serde_json::{Value, json};

use super::write_error;
use crate::openai::audio;
use crate::openai::objects::MAX_PAGE_SIZE;
use crate::openapi::{
    FieldDoc, OpenApiFieldConstraint, OpenApiFieldTypes, RouteDoc, RouteErrorSet, field_doc,
};

const PAGINATION_QUERY_DOCS: &[FieldDoc] = &[
    field_doc("limit", "The size of the page: by default 20, or 10,000 for `/v1/files`. A page has at most 100 batches.").constrained(&[OpenApiFieldConstraint::Range(1.0, MAX_PAGE_SIZE as f64)]),
    field_doc("order", "By time of creation, and newest first by default. Documents are sorted by the upload of their files.").constrained(&[OpenApiFieldConstraint::OneOf(&["asc", "desc"])]),
    field_doc("after", "The `last_id` of the previous page, even if that object was deleted."),
    field_doc("before", "The `first_id` of the next page."),
];

/// Describes every route of these objects.
pub fn route_docs() -> Vec<RouteDoc> {
    let mut routes = file_routes();
    routes.extend(batch_routes());
    routes.extend(knowledge_base_routes());
    routes.extend(tuning_routes());
    routes.extend(audio_routes());
    routes.extend(conversation_routes());
    routes
}

fn file_routes() -> Vec<RouteDoc> {
    vec![
        post_object(
            "/v1/files",
            "Stores a file; takes a form with `file` and `purpose`",
            "file",
        ),
        get_list("/v1/files", "Lists the files"),
        get_object("/v1/files/{id}", "Describes a file", "file"),
        delete_object("/v1/files/{id}", "Erases a file and its passages", "file"),
        get_download("/v1/files/{id}/content", "Returns a file"),
    ]
}

fn batch_routes() -> Vec<RouteDoc> {
    vec![
        post_json(
            "/v1/batches",
            "Has a file of requests answered",
            "batch",
            json!({"input_file_id": "file-…", "endpoint": "/v1/chat/completions", "completion_window": "24h"}),
        ),
        get_list("/v1/batches", "Lists the batches"),
        get_object("/v1/batches/{id}", "Describes a batch of requests", "batch"),
        delete_object(
            "/v1/batches/{id}",
            "Erases a batch with its output and error files",
            "batch",
        ),
        post_object("/v1/batches/{id}/cancel", "Cancels a batch", "batch"),
    ]
}

fn knowledge_base_routes() -> Vec<RouteDoc> {
    let document = "vector_store.file";
    let batch = "vector_store.files_batch";
    vec![
        post_json(
            "/v1/vector_stores",
            "Creates a knowledge base",
            "vector_store",
            json!({}),
        ),
        get_list("/v1/vector_stores", "Lists the knowledge bases"),
        get_object(
            "/v1/vector_stores/{id}",
            "Describes a knowledge base",
            "vector_store",
        ),
        post_json(
            "/v1/vector_stores/{id}",
            "Changes the name, the metadata or the models of a knowledge base",
            "vector_store",
            json!({}),
        ),
        delete_object(
            "/v1/vector_stores/{id}",
            "Erases a knowledge base, and the earlier versions of its documents",
            "vector_store.deleted",
        ),
        post_json(
            "/v1/vector_stores/{id}/search",
            "Finds passages",
            "vector_store.search_results.page",
            json!({"query": "visiting hours"}),
        ),
        post_json(
            "/v1/vector_stores/{id}/files",
            "Adds a document, or with `replaces` a new version of one",
            document,
            json!({"file_id": "file-…"}),
        ),
        get_list("/v1/vector_stores/{id}/files", "Lists the documents"),
        get_object(
            "/v1/vector_stores/{id}/files/{file}",
            "Describes a document",
            document,
        ),
        post_json(
            "/v1/vector_stores/{id}/files/{file}",
            "Changes the attributes of a document",
            document,
            json!({"attributes": {}}),
        ),
        delete_object(
            "/v1/vector_stores/{id}/files/{file}",
            "Removes a document, but keeps its file",
            "vector_store.file.deleted",
        ),
        get_object(
            "/v1/vector_stores/{id}/files/{file}/content",
            "Lists the passages that were read of a document",
            "vector_store.file_content.page",
        ),
        post_object(
            "/v1/vector_stores/{id}/files/{file}/reindex",
            "Reads a document again with the current readers, or with `ocr` by the vision model",
            document,
        ),
        post_object(
            "/v1/vector_stores/{id}/files/{file}/withdraw",
            "Takes a document out of all searches, and keeps it",
            document,
        ),
        post_object(
            "/v1/vector_stores/{id}/files/{file}/reinstate",
            "Lets searches find a withdrawn document again",
            document,
        ),
        post_json(
            "/v1/vector_stores/{id}/file_batches",
            "Adds several documents",
            batch,
            json!({"file_ids": ["file-…"]}),
        ),
        get_object(
            "/v1/vector_stores/{id}/file_batches/{batch}",
            "Describes a batch",
            batch,
        ),
        get_list(
            "/v1/vector_stores/{id}/file_batches/{batch}/files",
            "Lists a batch's documents",
        ),
    ]
}

fn tuning_routes() -> Vec<RouteDoc> {
    let job = "fine_tuning.job";
    vec![
        post_json(
            "/v1/fine_tuning/jobs",
            "Starts a tuning job",
            job,
            json!({"model": "smollm2-135m", "training_file": "file-…"}),
        ),
        get_list("/v1/fine_tuning/jobs", "Lists the jobs"),
        get_object("/v1/fine_tuning/jobs/{id}", "Describes a job", job),
        post_object("/v1/fine_tuning/jobs/{id}/cancel", "Cancels a job", job),
        get_list(
            "/v1/fine_tuning/jobs/{id}/events",
            "Lists a job's steps with their losses",
        ),
        get_object(
            "/v1/fine_tuning/adapters",
            "Lists the project's adapters",
            "list",
        ),
        post_object(
            "/v1/fine_tuning/adapters",
            "Imports an adapter; takes a form with `file`, `config` and `model`",
            "model",
        ),
        get_download(
            "/v1/fine_tuning/adapters/{name}/content",
            "Exports an adapter",
        ),
        delete_object("/v1/models/{id}", "Erases an adapter", "model"),
    ]
}

fn audio_routes() -> Vec<RouteDoc> {
    vec![
        post(
            audio::TRANSCRIPTIONS_ROUTE,
            "Transcribes a recording; takes a form with `file` and `model`",
        )
        .json_response(vec![json!({"text": "The night was quiet."})], &[]),
        post(
            audio::TRANSLATIONS_ROUTE,
            "Translates a recording into English; takes a form with `file` and `model`",
        )
        .json_response(vec![json!({"text": "The night was quiet."})], &[]),
    ]
}

fn conversation_routes() -> Vec<RouteDoc> {
    vec![
        post_json(
            "/v1/conversations",
            "Creates a conversation",
            "conversation",
            json!({}),
        ),
        get_object(
            "/v1/conversations/{id}",
            "Describes a conversation",
            "conversation",
        ),
        post_json(
            "/v1/conversations/{id}",
            "Replaces the metadata of a conversation",
            "conversation",
            json!({"metadata": {}}),
        ),
        delete_object(
            "/v1/conversations/{id}",
            "Erases a conversation with its responses",
            "conversation.deleted",
        ),
        get_list(
            "/v1/conversations/{id}/items",
            "Lists the items of a conversation",
        ),
        post_json(
            "/v1/conversations/{id}/items",
            "Adds items without asking for an answer",
            "list",
            json!({"items": [{"role": "user", "content": "Hello!"}]}),
        ),
        get("/v1/conversations/{id}/items/{item}", "Shows an item")
            .json_response(vec![json!({"type": "message"})], &[]),
    ]
}

/// A POST route that takes JSON like `body`, and responds with an `object`.
fn post_json(path: &'static str, summary: &'static str, object: &str, body: Value) -> RouteDoc {
    post_object(path, summary, object).request_body(&OpenApiFieldTypes::of_value(&body), &[], body)
}

fn get_list(path: &'static str, summary: &'static str) -> RouteDoc {
    get_object(path, summary, "list").with_query(PAGINATION_QUERY_DOCS)
}

fn get_download(path: &'static str, summary: &'static str) -> RouteDoc {
    get(path, summary).text_response("application/octet-stream", "")
}

fn get_object(path: &'static str, summary: &'static str, object: &str) -> RouteDoc {
    with_object_response(get(path, summary), object)
}

fn post_object(path: &'static str, summary: &'static str, object: &str) -> RouteDoc {
    with_object_response(post(path, summary), object)
}

fn delete_object(path: &'static str, summary: &'static str, object: &str) -> RouteDoc {
    with_object_response(delete(path, summary), object)
}

/// Adds a JSON response whose field `object` has this value.
fn with_object_response(route: RouteDoc, object: &str) -> RouteDoc {
    route.json_response(vec![json!({"object": object})], &[])
}

fn get(path: &'static str, summary: &'static str) -> RouteDoc {
    RouteDoc::get(path, summary, RouteErrorSet::Inference, write_error)
}

fn post(path: &'static str, summary: &'static str) -> RouteDoc {
    RouteDoc::post(path, summary, RouteErrorSet::Inference, write_error)
}

fn delete(path: &'static str, summary: &'static str) -> RouteDoc {
    RouteDoc::delete(path, summary, RouteErrorSet::Inference, write_error)
}
