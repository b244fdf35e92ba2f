//! The routes of a stored response: fetch it, stream it again, cancel it, erase it.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Response, Uri};
use axum::routing::{get, post};
use izar_common::id::TurnId;
use izar_gateway::Gateway;
use izar_gateway::dialect::Dialect;
use izar_gateway::request::{Endpoint, Taken, query, stored};
use izar_gateway::response::typed;
use izar_inference::contexts::Contexts;
use izar_inference::error::Error;
use izar_inference::quota::Quotas;
use izar_state::access::policy::Operation;
use serde::Deserialize;
use serde_json::json;

use super::{Responses, id, turn_of};

#[derive(Deserialize)]
struct Wanted {
    #[serde(default)]
    stream: bool,
    /// The `sequence_number` of the last event that the client has.
    starting_after: Option<u64>,
}

/// What these routes may use.
pub struct Handles {
    pub gateway: Gateway,
    pub contexts: Arc<Contexts>,
    pub quotas: Arc<Quotas>,
}

pub fn all(handles: Arc<Handles>) -> Router<Gateway> {
    let fetch = get(Endpoint::new(&Responses, Operation::Chat, &handles, fetch)).post(unknown);
    Router::new()
        .route(
            "/v1/responses/{id}",
            fetch.delete(Endpoint::new(&Responses, Operation::Chat, &handles, erase)),
        )
        .route(
            "/v1/responses/{id}/cancel",
            post(Endpoint::new(&Responses, Operation::Chat, &handles, cancel)),
        )
}

async fn fetch(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let Wanted {
        stream,
        starting_after,
    } = query(&taken.head.uri)?;
    let skip = stream.then(|| starting_after.map_or(0, |last| last.saturating_add(1)));
    let turn = named_turn(&handles, &taken).await?;
    let dialect = Responses.variant(&taken.head.headers).unwrap_or(&Responses);
    stored::fetch(&handles.gateway, dialect, taken.caller, turn, skip).await
}

async fn cancel(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let turn = named_turn(&handles, &taken).await?;
    stored::cancel(&handles.gateway, &Responses, taken.caller.clone(), turn).await?;
    stored::fetch(&handles.gateway, &Responses, taken.caller, turn, None).await
}

async fn erase(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let turn = named_turn(&handles, &taken).await?;
    // The conversations of the signed API have ids of the same form, but a bearer key cannot touch them.
    if !handles.contexts.is_response(&taken.caller.project.id, turn) {
        return Err(Error::UnknownContext);
    }
    handles.contexts.erase(&taken.caller, turn).await?;
    let deleted = json!({"id": id(turn), "object": "response", "deleted": true});
    Ok(typed("application/json", deleted.to_string()))
}

/// OpenAI has more routes here, such as `compact`. Clients take 404, but not 405, to mean that a server
/// lacks them.
async fn unknown(uri: Uri) -> Response<Body> {
    let (method, path) = ("POST".to_owned(), format!("{:.200}", uri.path()));
    Responses.error(&Error::UnknownRoute { method, path }, false)
}

/// Reads the id in the path, and counts the request.
async fn named_turn(handles: &Handles, taken: &Taken) -> Result<TurnId, Error> {
    let turn = turn_of(taken.head.uri.path().split('/').nth(3).unwrap_or_default())?;
    handles
        .quotas
        .count_request(&mut taken.caller.clone())
        .await?;
    Ok(turn)
}
