//! What `/openapi.json` says of Anthropic's API: meanings and ranges of its fields.

use axum::body::Body;
use axum::http::Response;
use izar_gateway::dialect::Dialect;
use izar_inference::error::Error;
use izar_inference::input::STOPS;
use serde_json::json;

use super::{Messages, count};
use crate::openapi::{ANY, Errors, Limit, Note, Route, note};

const NOTES: &[Note] = &[
    note("model", "The name of a model, as `/v1/models` lists it.")
        .within(&[Limit::Length(1, ANY)])
        .required(),
    note("max_tokens", "The longest answer in tokens.")
        .within(&[Limit::Range(1.0, f64::INFINITY)])
        .required(),
    note("messages", "The conversation so far.")
        .within(&[Limit::Count(1, ANY)])
        .required(),
    note("messages[].role", "Who says it.")
        .within(&[Limit::Texts(&["user", "assistant", "system"])])
        .required(),
    note("messages[].content", "A text, or blocks.").required(),
    note(
        "messages[].content[].source",
        "An image or a document, as `data` or a `file_id`. Izar fetches no URL.",
    ),
    note("system", "Instructions that come before the conversation."),
    note(
        "stop_sequences",
        "Texts that end the answer. They are not part of it.",
    )
    .within(&[Limit::Count(0, STOPS)]),
    note("stop_sequences[]", "").within(&[Limit::Length(1, 1024)]),
    note("stream", "Send the answer as events while it is generated."),
    note(
        "temperature",
        "How random the answer is. 0 always takes the likeliest token.",
    )
    .within(&[Limit::Range(0.0, 2.0)]),
    note(
        "top_p",
        "Only the likeliest tokens that together have this probability are drawn from.",
    )
    .within(&[Limit::Range(0.0, 1.0)]),
    note(
        "top_k",
        "Only this many of the likeliest tokens are drawn from.",
    )
    .within(&[Limit::Range(0.0, u32::MAX as f64)]),
];

/// Describes every route of this API.
pub fn routes() -> Vec<Route> {
    let hello = json!([{"role": "user", "content": "Hello!"}]);
    let summary = "Answers a conversation, in Anthropic's format";
    let answer = Route::of(&Messages, summary, &[], refuse).reads(
        &Messages::body(),
        NOTES,
        json!({"model": "smollm2-135m", "max_tokens": 50, "messages": hello}),
    );
    let summary = "Counts the tokens of a conversation, in Anthropic's format";
    let notes: Vec<_> = NOTES
        .iter()
        .copied()
        .filter(|note| note.field != "max_tokens")
        .collect();
    let count = Route::get(count::ROUTE, summary, Errors::Run, refuse)
        .reads(
            &Messages::body(),
            &notes,
            json!({"model": "smollm2-135m", "messages": hello}),
        )
        .answers(vec![json!({"input_tokens": 31})], &[]);
    vec![answer, count]
}

fn refuse(error: &Error) -> Response<Body> {
    Messages.error(error, true)
}
