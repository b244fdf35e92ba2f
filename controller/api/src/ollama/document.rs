//! What `/openapi.json` says of Ollama's API.

use axum::body::Body;
use axum::http::Response;
use izar_inference::error::Error;
use serde_json::json;

use super::{Chat, Generate, MANAGING, embed, models, request};
use crate::openapi::{Errors, Note, Route, Shape, note};

const NOTES: &[Note] = &[
    note("model", "The name of a model, as `/api/tags` lists it. `a:b` stands for `a-b`, and `a:latest` for `a`.").required(),
    note("stream", "False: send the answer as one object, instead of a line for each piece."),
    note("format", "`json`, or a JSON schema that the answer matches."),
    note("think", "Whether the model thinks, or how much."),
    note("truncate", "False: refuse a conversation that is too long, instead of leaving out its oldest messages."),
];

/// Describes every route of this API.
pub fn routes() -> Vec<Route> {
    let get = |path, summary, example| {
        Route::get(path, summary, Errors::Run, refuse).answers(vec![example], &[])
    };
    let body = Shape::read_by::<request::Body>;
    let (embedding, required) = (Shape::read_by::<embed::Fields>, &NOTES[..1]);
    let hello = json!([{"role": "user", "content": "Hello!"}]);
    let mut routes = vec![
        Route::of(
            &Chat,
            "Answers a conversation, in Ollama's format",
            &[],
            refuse,
        )
        .reads(
            &body().without(&["prompt", "system", "suffix", "images", "raw"]),
            NOTES,
            json!({"model": "smollm2-135m", "messages": hello}),
        ),
        Route::of(
            &Generate,
            "Answers a prompt, in Ollama's format",
            &[],
            refuse,
        )
        .reads(
            &body().without(&["messages", "tools"]),
            NOTES,
            json!({"model": "smollm2-135m", "prompt": "Hello!"}),
        ),
        get(
            "/api/embed",
            "Turns texts into vectors, in Ollama's format",
            json!({"embeddings": [[0.25]]}),
        )
        .reads(
            &embedding().without(&["prompt"]),
            required,
            json!({"model": "all-minilm-l6-v2", "input": ["a cat"]}),
        ),
        get(
            "/api/embeddings",
            "Turns one text into a vector, in Ollama's older format",
            json!({"embedding": [0.25]}),
        )
        .reads(
            &embedding().without(&["input"]),
            required,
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
        get(
            "/api/show",
            "Shows a model's abilities and context length",
            json!({"capabilities": ["completion"]}),
        )
        .reads(
            &Shape::read_by::<models::Wanted>(),
            &[],
            json!({"model": "smollm2-135m"}),
        ),
        get(
            "/api/version",
            "Names the release of Ollama whose API this follows",
            json!({"version": models::VERSION}),
        ),
    ];
    let refused = |(path, _)| {
        get(
            path,
            "Always refused; the error names the `izar` command to use",
            json!({}),
        )
        .post()
    };
    routes.extend(MANAGING.map(refused));
    routes
}

fn refuse(error: &Error) -> Response<Body> {
    super::refuse(error, true)
}
