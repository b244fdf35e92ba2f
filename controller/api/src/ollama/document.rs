//! What `/openapi.json` says of Ollama's API.

use axum::body::Body;
use axum::http::Response;
use izar_inference::error::Error;
use serde_json::json;

use super::{
    MODEL_MANAGEMENT_ROUTES, OllamaChatDialect, OllamaGenerateDialect, embed, models, request,
};
use crate::openapi::{FieldDoc, OpenApiFieldTypes, RouteDoc, RouteErrorSet, field_doc};

const OLLAMA_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "The name of a model, as `/api/tags` lists it. `a:b` stands for `a-b`, and `a:latest` for `a`.").required(),
    field_doc("stream", "False: send the answer as one object, instead of a line for each piece."),
    field_doc("format", "`json`, or a JSON schema that the answer matches."),
    field_doc("think", "Whether the model thinks, or how much."),
    field_doc("truncate", "True: leave out the oldest messages of a conversation that is too long, instead of refusing it."),
];

/// Describes every route of this API.
pub fn route_docs() -> Vec<RouteDoc> {
    let get = |path, summary, example| {
        RouteDoc::get(path, summary, RouteErrorSet::Inference, write_error)
            .json_response(vec![example], &[])
    };
    let post = |path, summary, example| {
        RouteDoc::post(path, summary, RouteErrorSet::Inference, write_error)
            .json_response(vec![example], &[])
    };
    let request_shape = OpenApiFieldTypes::of_type::<request::Body>;
    let embedding_shape = OpenApiFieldTypes::of_type::<embed::Fields>;
    let model_doc = &OLLAMA_FIELD_DOCS[..1];
    let hello = json!([{"role": "user", "content": "Hello!"}]);
    let mut routes = vec![
        RouteDoc::post_for_dialect(
            &OllamaChatDialect,
            "Answers a conversation, in Ollama's format",
            &[],
            write_error,
        )
        .request_body(
            &request_shape().without_fields(&["prompt", "system", "suffix", "images", "raw"]),
            OLLAMA_FIELD_DOCS,
            json!({"model": "smollm2-135m", "messages": hello}),
        ),
        RouteDoc::post_for_dialect(
            &OllamaGenerateDialect,
            "Answers a prompt, in Ollama's format",
            &[],
            write_error,
        )
        .request_body(
            &request_shape().without_fields(&["messages", "tools"]),
            OLLAMA_FIELD_DOCS,
            json!({"model": "smollm2-135m", "prompt": "Hello!"}),
        ),
        post(
            "/api/embed",
            "Turns texts into vectors, in Ollama's format",
            json!({"embeddings": [[0.25]]}),
        )
        .request_body(
            &embedding_shape().without_fields(&["prompt"]),
            model_doc,
            json!({"model": "all-minilm-l6-v2", "input": ["a cat"]}),
        ),
        post(
            "/api/embeddings",
            "Turns one text into a vector, in Ollama's older format",
            json!({"embedding": [0.25]}),
        )
        .request_body(
            &embedding_shape().without_fields(&["input"]),
            model_doc,
            json!({"model": "all-minilm-l6-v2", "prompt": "a cat"}),
        ),
        get(
            "/api/tags",
            "Lists the models, in Ollama's format",
            json!({"models": []}),
        ),
        get(
            "/api/ps",
            "Lists the models that can answer now, in Ollama's format",
            json!({"models": []}),
        ),
        post(
            "/api/show",
            "Shows a model's abilities and context length",
            json!({"capabilities": ["completion"]}),
        )
        .request_body(
            &OpenApiFieldTypes::of_type::<models::OllamaShowRequest>(),
            &[],
            json!({"model": "smollm2-135m"}),
        ),
        get(
            "/api/version",
            "Names the release of Ollama whose API this follows",
            json!({"version": models::OLLAMA_API_VERSION}),
        ),
    ];
    let refused_route = |(path, _)| {
        post(
            path,
            "Always refused; the error names the `izar` command to use",
            json!({}),
        )
    };
    routes.extend(MODEL_MANAGEMENT_ROUTES.map(refused_route));
    routes
}

fn write_error(error: &Error) -> Response<Body> {
    super::error_response(error, true)
}
