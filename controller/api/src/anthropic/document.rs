//! What `/openapi.json` says of Anthropic's API: meanings and ranges of its fields.

use axum::body::Body;
use axum::http::Response;
use izar_gateway::dialect::ApiDialect;
use izar_inference::error::Error;
use izar_inference::input::MAX_STOP_STRINGS;
use serde_json::json;

use super::{AnthropicDialect, count};
use crate::openapi::{
    FieldDoc, NO_UPPER_LIMIT, OpenApiFieldConstraint, RouteDoc, RouteErrorSet, field_doc,
};

const ANTHROPIC_REQUEST_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "The name of a model, as `/v1/models` lists it.")
        .constrained(&[OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc("max_tokens", "The longest answer in tokens.")
        .constrained(&[OpenApiFieldConstraint::Range(1.0, f64::INFINITY)])
        .required(),
    field_doc("messages", "The conversation so far.")
        .constrained(&[OpenApiFieldConstraint::ItemCount(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc("messages[].role", "Who says it.")
        .constrained(&[OpenApiFieldConstraint::OneOf(&[
            "user",
            "assistant",
            "system",
        ])])
        .required(),
    field_doc("messages[].content", "A text, or blocks.").required(),
    field_doc(
        "messages[].content[].source",
        "An image or a document, as `data` or a `file_id`. Izar fetches no URL.",
    ),
    field_doc("system", "Instructions that come before the conversation."),
    field_doc(
        "stop_sequences",
        "Texts that end the answer. They are not part of it.",
    )
    .constrained(&[OpenApiFieldConstraint::ItemCount(0, MAX_STOP_STRINGS)]),
    field_doc("stop_sequences[]", "").constrained(&[OpenApiFieldConstraint::StringLength(1, 1024)]),
    field_doc("stream", "Send the answer as events while it is generated."),
    field_doc(
        "temperature",
        "How random the answer is. 0 always takes the likeliest token.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 2.0)]),
    field_doc(
        "top_p",
        "Only the likeliest tokens that together have this probability are drawn from.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 1.0)]),
    field_doc(
        "top_k",
        "Only this many of the likeliest tokens are drawn from.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, u32::MAX as f64)]),
];

/// Describes every route of this API.
pub fn route_docs() -> Vec<RouteDoc> {
    let hello = json!([{"role": "user", "content": "Hello!"}]);
    let summary = "Answers a conversation, in Anthropic's format";
    let messages_route = RouteDoc::post_for_dialect(&AnthropicDialect, summary, &[], write_error)
        .request_body(
            &AnthropicDialect::body_shape(),
            ANTHROPIC_REQUEST_FIELD_DOCS,
            json!({"model": "smollm2-135m", "max_tokens": 50, "messages": hello}),
        );
    let summary = "Counts the tokens of a conversation, in Anthropic's format";
    let field_docs: Vec<_> = ANTHROPIC_REQUEST_FIELD_DOCS
        .iter()
        .copied()
        .filter(|field_doc| field_doc.path != "max_tokens")
        .collect();
    let count_route = RouteDoc::post(
        count::COUNT_TOKENS_ROUTE,
        summary,
        RouteErrorSet::Inference,
        write_error,
    )
    .request_body(
        &AnthropicDialect::body_shape(),
        &field_docs,
        json!({"model": "smollm2-135m", "messages": hello}),
    )
    .json_response(vec![json!({"input_tokens": 31})], &[]);
    vec![messages_route, count_route]
}

fn write_error(error: &Error) -> Response<Body> {
    AnthropicDialect.error_response(error, true)
}
