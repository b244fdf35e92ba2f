//! `POST /v1/messages/count_tokens`: how long a prompt is, without an answer to it.
//!
//! Coding tools ask this before they shorten a conversation. No worker is needed, so these requests
//! are not recorded.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_gateway::body;
use izar_gateway::request::Taken;
use izar_gateway::response::typed;
use izar_inference::Inference;
use izar_inference::error::Error;
use serde_json::json;

use super::request::Body as MessagesIn;

pub const ROUTE: &str = "/v1/messages/count_tokens";

pub async fn count(inference: Arc<Inference>, taken: Taken) -> Result<Response<Body>, Error> {
    let asked: MessagesIn = body::parse(&taken.body)?;
    let tokens = inference.count(&taken.caller, asked.read_prompt()?).await?;
    let counted = json!({"input_tokens": tokens});
    Ok(typed("application/json", counted.to_string()))
}
