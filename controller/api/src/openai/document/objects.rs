//! The routes for files, batches, knowledge bases, tuning, speech and conversations. Their fields are
//! OpenAI's, so only the required ones are described.

use serde_json::json;

use super::refuse;
use crate::openai::audio;
use crate::openai::objects::PAGE_LIMIT;
use crate::openapi::{Errors, Limit, Note, Route, Shape, note};

const PAGE: &[Note] = &[
    note("limit", "The size of the page: by default 20, or 10,000 for `/v1/files`. A page has at most 100 batches.").within(&[Limit::Range(1.0, PAGE_LIMIT as f64)]),
    note("order", "By time of creation, and newest first by default. Documents are sorted by the upload of their files.").within(&[Limit::Texts(&["asc", "desc"])]),
    note("after", "The `last_id` of the previous page, even if that object was deleted."),
    note("before", "The `first_id` of the next page."),
];

pub fn routes() -> Vec<Route> {
    let text = |path, summary| Route::get(path, summary, Errors::Run, refuse);
    let bytes = |path, summary| text(path, summary).text("application/octet-stream", "");
    let get = |path, summary, object: &str| {
        text(path, summary).answers(vec![json!({"object": object})], &[])
    };
    let list = |path, summary| get(path, summary, "list").query(PAGE);
    let post = |path, summary, object, body| {
        get(path, summary, object).reads(&Shape::of(&body), &[], body)
    };
    let (job, document, batch) = (
        "fine_tuning.job",
        "vector_store.file",
        "vector_store.files_batch",
    );
    vec![
        get(
            "/v1/files",
            "Stores a file; takes a form with `file` and `purpose`",
            "file",
        )
        .post(),
        list("/v1/files", "Lists the files"),
        get("/v1/files/{id}", "Describes a file", "file"),
        get("/v1/files/{id}", "Erases a file and its passages", "file").delete(),
        bytes("/v1/files/{id}/content", "Returns a file"),
        post(
            "/v1/batches",
            "Has a file of requests answered",
            "batch",
            json!({"input_file_id": "file-…", "endpoint": "/v1/chat/completions", "completion_window": "24h"}),
        ),
        list("/v1/batches", "Lists the batches"),
        get("/v1/batches/{id}", "Describes a batch of requests", "batch"),
        get(
            "/v1/batches/{id}",
            "Erases a batch with its output and error files",
            "batch",
        )
        .delete(),
        get("/v1/batches/{id}/cancel", "Cancels a batch", "batch").post(),
        post(
            "/v1/vector_stores",
            "Creates a knowledge base",
            "vector_store",
            json!({}),
        ),
        list("/v1/vector_stores", "Lists the knowledge bases"),
        get(
            "/v1/vector_stores/{id}",
            "Describes a knowledge base",
            "vector_store",
        ),
        post(
            "/v1/vector_stores/{id}",
            "Changes the name, the metadata or the embedding model of a knowledge base",
            "vector_store",
            json!({}),
        ),
        get(
            "/v1/vector_stores/{id}",
            "Erases a knowledge base",
            "vector_store.deleted",
        )
        .delete(),
        post(
            "/v1/vector_stores/{id}/search",
            "Finds passages",
            "vector_store.search_results.page",
            json!({"query": "visiting hours"}),
        ),
        post(
            "/v1/vector_stores/{id}/files",
            "Adds a document, or with `replaces` a new version of one",
            document,
            json!({"file_id": "file-…"}),
        ),
        list("/v1/vector_stores/{id}/files", "Lists the documents"),
        get(
            "/v1/vector_stores/{id}/files/{file}",
            "Describes a document",
            document,
        ),
        post(
            "/v1/vector_stores/{id}/files/{file}",
            "Changes the attributes of a document",
            document,
            json!({"attributes": {}}),
        ),
        get(
            "/v1/vector_stores/{id}/files/{file}",
            "Removes a document, but keeps its file",
            "vector_store.file.deleted",
        )
        .delete(),
        get(
            "/v1/vector_stores/{id}/files/{file}/content",
            "Lists the passages that were read of a document",
            "vector_store.file_content.page",
        ),
        get(
            "/v1/vector_stores/{id}/files/{file}/reindex",
            "Reads a document again with the current readers",
            document,
        )
        .post(),
        get(
            "/v1/vector_stores/{id}/files/{file}/withdraw",
            "Takes a document out of all searches, and keeps it",
            document,
        )
        .post(),
        get(
            "/v1/vector_stores/{id}/files/{file}/reinstate",
            "Lets searches find a withdrawn document again",
            document,
        )
        .post(),
        post(
            "/v1/vector_stores/{id}/file_batches",
            "Adds several documents",
            batch,
            json!({"file_ids": ["file-…"]}),
        ),
        get(
            "/v1/vector_stores/{id}/file_batches/{batch}",
            "Describes a batch",
            batch,
        ),
        list(
            "/v1/vector_stores/{id}/file_batches/{batch}/files",
            "Lists a batch's documents",
        ),
        post(
            "/v1/fine_tuning/jobs",
            "Starts a tuning job",
            job,
            json!({"model": "smollm2-135m", "training_file": "file-…"}),
        ),
        list("/v1/fine_tuning/jobs", "Lists the jobs"),
        get("/v1/fine_tuning/jobs/{id}", "Describes a job", job),
        get("/v1/fine_tuning/jobs/{id}/cancel", "Cancels a job", job).post(),
        list(
            "/v1/fine_tuning/jobs/{id}/events",
            "Lists a job's steps with their losses",
        ),
        get(
            "/v1/fine_tuning/adapters",
            "Lists the project's adapters",
            "list",
        ),
        get(
            "/v1/fine_tuning/adapters",
            "Imports an adapter; takes a form with `file`, `config` and `model`",
            "model",
        )
        .post(),
        bytes(
            "/v1/fine_tuning/adapters/{name}/content",
            "Exports an adapter",
        ),
        get("/v1/models/{id}", "Erases an adapter", "model").delete(),
        text(
            audio::ROUTE,
            "Transcribes a recording; takes a form with `file` and `model`",
        )
        .answers(vec![json!({"text": "The night was quiet."})], &[])
        .post(),
        text(
            audio::TRANSLATIONS,
            "Translates a recording into English; takes a form with `file` and `model`",
        )
        .answers(vec![json!({"text": "The night was quiet."})], &[])
        .post(),
        post(
            "/v1/conversations",
            "Creates a conversation",
            "conversation",
            json!({}),
        ),
        get(
            "/v1/conversations/{id}",
            "Describes a conversation",
            "conversation",
        ),
        post(
            "/v1/conversations/{id}",
            "Replaces the metadata of a conversation",
            "conversation",
            json!({"metadata": {}}),
        ),
        get(
            "/v1/conversations/{id}",
            "Erases a conversation with its responses",
            "conversation.deleted",
        )
        .delete(),
        list(
            "/v1/conversations/{id}/items",
            "Lists the items of a conversation",
        ),
        post(
            "/v1/conversations/{id}/items",
            "Adds items without asking for an answer",
            "list",
            json!({"items": [{"role": "user", "content": "Hello!"}]}),
        ),
        text("/v1/conversations/{id}/items/{item}", "Shows an item")
            .answers(vec![json!({"type": "message"})], &[]),
    ]
}
