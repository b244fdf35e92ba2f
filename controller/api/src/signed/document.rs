//! The signed API in `/openapi.json`.

use izar_common::chat::MAX_EMBEDDING_INPUTS;
use izar_state::reports::ConversationListPage;
use schemars::JsonSchema;
use serde_json::{Value, json};

use super::{
    EmbeddingFields, SIGNED_CONVERSATION_BY_ID_ROUTE, SIGNED_CONVERSATION_LIST_ROUTE,
    SIGNED_EMBEDDINGS_ROUTE, SIGNED_MODELS_ROUTE, SIGNED_USAGE_ROUTE, SignedChatDialect, chat,
    error_response,
};
use crate::openapi::{
    FieldDoc, OpenApiFieldConstraint, OpenApiFieldTypes, RouteDoc, RouteErrorSet,
    TRUNCATION_FIELD_DOC, field_doc, sample_usage_lines,
};

const MODEL_ID_FIELD_DOC: FieldDoc = field_doc(
    "model_id",
    "A deployment or an alias. The field may also be called `model`.",
)
.required();

const CHAT_FIELD_DOCS: &[FieldDoc] = &[
    MODEL_ID_FIELD_DOC,
    field_doc(
        "prompt",
        "What the user says. Send either this or `messages`.",
    ),
    field_doc(
        "images",
        "What the user shows before `prompt`: data URLs, or ids of uploaded files.",
    ),
    field_doc("messages[].role", "Who says it.")
        .constrained(&[OpenApiFieldConstraint::OneOf(&[
            "system",
            "user",
            "assistant",
        ])])
        .required(),
    field_doc("messages[].content", "").required(),
    field_doc("temperature", "0 always takes the likeliest token.")
        .constrained(&[OpenApiFieldConstraint::Range(0.0, 2.0)]),
    field_doc(
        "top_p",
        "The share of probability that tokens are drawn from.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 1.0)]),
    field_doc("max_tokens", "The longest answer.")
        .constrained(&[OpenApiFieldConstraint::Range(1.0, f64::INFINITY)]),
    field_doc(
        "context_id",
        "Continues this conversation instead of starting one.",
    ),
    field_doc("store", "If false, the conversation is not stored."),
    TRUNCATION_FIELD_DOC,
];

const EMBEDDINGS_FIELD_DOCS: &[FieldDoc] = &[
    MODEL_ID_FIELD_DOC,
    field_doc("input", "One text or several.")
        .constrained(&[OpenApiFieldConstraint::ItemCount(1, MAX_EMBEDDING_INPUTS)])
        .required(),
];

const USAGE_QUERY_DOCS: &[FieldDoc] = &[
    field_doc("from", "The first day, such as 2026-12-01."),
    field_doc("to", "The last day."),
    field_doc("by", "`month` adds up the days of each month."),
];

const CONVERSATION_EXPORT_QUERY_DOCS: &[FieldDoc] = &[field_doc(
    "image",
    "A number from a message's `images`: returns only that image.",
)];

const CONVERSATION_LIST_QUERY_DOCS: &[FieldDoc] =
    &[field_doc("after", "The `next` of the previous page.")];

/// Describes every route of this API.
pub fn route_docs() -> Vec<RouteDoc> {
    let get = |path, summary, data: &[Value]| {
        RouteDoc::get(path, summary, RouteErrorSet::Signed, error_response)
            .json_response(in_envelopes(data), &[])
    };
    let post = |path, summary, data: &[Value]| {
        RouteDoc::post(path, summary, RouteErrorSet::Signed, error_response)
            .json_response(in_envelopes(data), &[])
    };
    let delete = |path, summary, data: &[Value]| {
        RouteDoc::delete(path, summary, RouteErrorSet::Signed, error_response)
            .json_response(in_envelopes(data), &[])
    };
    let usage = json!({"usage": sample_usage_lines(), "incomplete": [{"reason": "restored", "from": "2026-12-01", "to": "2026-12-02"}]});
    let page = json!({
        "contexts": [{"context_id": "ctx_…", "turns": 1, "created_ms": 0, "expires_ms": 0}], "next": "ctx_…",
    });
    let last_page = json!(ConversationListPage {
        contexts: Vec::new(),
        next: None
    });
    let messages = [None, Some("turn_…")].map(|parent| json!({"role": "user", "content": "Hello!", "request_id": "turn_…", "parent_id": parent}));
    let mut message_with_image = messages[0].clone();
    message_with_image["images"] = json!([0]);
    let image = json!({"context_id": "ctx_…", "image": "data:image/png;base64,…"});
    let vectors = json!({
        "embeddings": [[0.6, 0.8]], "model_id": "embedder", "request_id": "turn_…",
        "usage": {"prompt_tokens": 3, "total_tokens": 3},
    });

    let chat = RouteDoc::post_for_dialect(
        &SignedChatDialect,
        "Answers a turn of a stored conversation",
        &[],
        error_response,
    );
    vec![
        chat.signed().request_body(
            &body_shape::<chat::Fields>(),
            CHAT_FIELD_DOCS,
            json!({"model_id": "smollm2-135m", "prompt": "Hello!", "max_tokens": 50}),
        ),
        post(SIGNED_EMBEDDINGS_ROUTE, "Makes a vector of each text", &[vectors]).request_body(
            &body_shape::<EmbeddingFields>(),
            EMBEDDINGS_FIELD_DOCS,
            json!({"model_id": "embedder", "input": "Hello!"}),
        ),
        get(
            SIGNED_MODELS_ROUTE,
            "Lists the models",
            &[
                json!({"models": [{"model_id": "smollm2-135m", "context_length": 8192, "input_modalities": ["text"]}]}),
            ],
        ),
        get(SIGNED_USAGE_ROUTE, "Lists the project's usage", &[usage]).with_query(USAGE_QUERY_DOCS),
        get(SIGNED_CONVERSATION_LIST_ROUTE, "Lists the conversations", &[page, last_page]).with_query(CONVERSATION_LIST_QUERY_DOCS),
        get(
            SIGNED_CONVERSATION_BY_ID_ROUTE,
            "Returns a conversation",
            &[
                json!({"context_id": "ctx_…", "messages": [messages[1], messages[0], message_with_image]}),
                image,
            ],
        )
        .with_query(CONVERSATION_EXPORT_QUERY_DOCS),
        delete(
            SIGNED_CONVERSATION_BY_ID_ROUTE,
            "Erases a conversation",
            &[json!({"context_id": "ctx_…", "deleted": true})],
        ),
    ]
}

/// Wraps each example of `data` in the envelope of a successful response.
fn in_envelopes(data: &[Value]) -> Vec<Value> {
    data.iter()
        .map(|data| json!({"code": 0, "message": "ok", "data": data}))
        .collect()
}

/// The shape of a request body. This API's clients are told to leave a field out, not to send null.
fn body_shape<T: JsonSchema>() -> OpenApiFieldTypes {
    OpenApiFieldTypes::of_type::<T>().without_null()
}
