//! `POST /v1/messages/count_tokens`: how long a prompt is, without an answer to it.
//!
//! Coding tools ask this before they shorten a conversation. No worker is needed, so these requests
//! are not recorded.

use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, Response};
use serde_json::json;

use super::Messages;
use super::request::Body as MessagesIn;
use crate::gateway::dialect::Dialect;
use crate::gateway::error::Error;
use crate::gateway::{Gateway, admit, body, request, typed};

pub const ROUTE: &str = "/v1/messages/count_tokens";

pub async fn count(State(gateway): State<Gateway>, request: Request<Body>) -> Response<Body> {
    let (parts, mut body) = request.into_parts();
    let mut arrival = request::arrival(&parts.extensions);
    let counted = async {
        let key = Messages.key(&parts.headers)?;
        let taken =
            request::take_in(&gateway, key, &mut arrival, &parts.headers, &mut body).await?;
        let asked: MessagesIn = body::parse(&taken.body)?;
        let tokens = admit::count(&gateway, &taken.caller, asked.read_prompt()?).await?;
        Ok::<_, Error>(json!({"input_tokens": tokens}))
    };
    match counted.await {
        Ok(counted) => typed("application/json", counted.to_string().into_bytes()),
        Err(error) => request::refuse(&gateway, &Messages, &error, arrival.urgency),
    }
}
