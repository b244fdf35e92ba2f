//! The routes of a stored response: fetch it, stream it again, cancel it, erase it.

use axum::Router;
use axum::body::Body;
use axum::http::{Response, Uri};
use axum::routing::{get, post};
use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_gateway::Gateway;
use izar_gateway::dialect::Dialect;
use izar_gateway::request::{Endpoint, Taken, count_request, query, stored};
use izar_gateway::response::typed;
use izar_inference::contexts;
use izar_inference::error::Error;
use izar_state::policy::Operation;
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

pub fn all() -> Router<Gateway> {
    let fetch = get(Endpoint::new(&Responses, Operation::Chat, fetch)).post(unknown);
    Router::new()
        .route(
            "/v1/responses/{id}",
            fetch.delete(Endpoint::new(&Responses, Operation::Chat, erase)),
        )
        .route(
            "/v1/responses/{id}/cancel",
            post(Endpoint::new(&Responses, Operation::Chat, cancel)),
        )
}

async fn fetch(gateway: Gateway, taken: Taken) -> Result<Response<Body>, Error> {
    let Wanted {
        stream,
        starting_after,
    } = query(&taken.head.uri)?;
    let skip = stream.then(|| starting_after.map_or(0, |last| last.saturating_add(1)));
    let turn = named_turn(&gateway, &taken).await?;
    let dialect = Responses.variant(&taken.head.headers).unwrap_or(&Responses);
    stored::fetch(&gateway, dialect, taken.caller, turn, skip).await
}

async fn cancel(gateway: Gateway, taken: Taken) -> Result<Response<Body>, Error> {
    let turn = named_turn(&gateway, &taken).await?;
    stored::cancel(&gateway, &Responses, taken.caller.clone(), turn).await?;
    stored::fetch(&gateway, &Responses, taken.caller, turn, None).await
}

async fn erase(gateway: Gateway, taken: Taken) -> Result<Response<Body>, Error> {
    let turn = named_turn(&gateway, &taken).await?;
    // The conversations of the signed API have ids of the same form, but a bearer key cannot touch them.
    let project = &taken.caller.project.id;
    let is_response = gateway.inference.raft.state().read(|state| {
        state.tree(project, turn, wall_ms()).is_some() || state.background(project, turn).is_some()
    });
    if !is_response {
        return Err(Error::UnknownContext);
    }
    contexts::erase(&gateway.inference, &taken.caller, turn).await?;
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
async fn named_turn(gateway: &Gateway, taken: &Taken) -> Result<TurnId, Error> {
    let turn = turn_of(taken.head.uri.path().split('/').nth(3).unwrap_or_default())?;
    count_request(gateway, &mut taken.caller.clone()).await?;
    Ok(turn)
}
