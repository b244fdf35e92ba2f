//! `POST /v1/messages/count_tokens`: how long a prompt is, without an answer to it.
//!
//! Coding tools ask this before they shorten a conversation. No worker is needed, so these requests
//! are not recorded.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_gateway::body;
use izar_gateway::request::AuthorizedRequest;
use izar_gateway::response::typed_response;
use izar_inference::InferenceService;
use izar_inference::error::Error;
use serde_json::json;

use super::request::Body as MessagesIn;

pub const COUNT_TOKENS_ROUTE: &str = "/v1/messages/count_tokens";

pub async fn count_tokens(
    inference: Arc<InferenceService>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let messages_body: MessagesIn = body::parse_json(&request.body)?;
    let tokens = inference
        .count_prompt_tokens(&request.caller, messages_body.into_prompt_request()?)
        .await?;
    let response_body = json!({"input_tokens": tokens});
    Ok(typed_response(
        "application/json",
        response_body.to_string(),
    ))
}
