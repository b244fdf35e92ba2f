//! The routes of a stored response: fetch it, stream it again, cancel it, erase it.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Response, Uri};
use axum::routing::{get, post};
use izar_common::id::TurnId;
use izar_gateway::Gateway;
use izar_gateway::dialect::ApiDialect;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query, stored_turn};
use izar_gateway::response::typed_response;
use izar_inference::contexts::ConversationStore;
use izar_inference::error::Error;
use izar_inference::quota::QuotaAccounting;
use izar_state::access::policy::ApiOperationScope;
use serde::Deserialize;
use serde_json::json;

use super::{ResponsesDialect, parse_response_id, response_id};

#[derive(Deserialize)]
struct FetchResponseQuery {
    #[serde(default)]
    stream: bool,
    /// The `sequence_number` of the last event that the client has.
    starting_after: Option<u64>,
}

/// The dependencies of the routes for stored responses.
pub struct ResponseRouteDeps {
    pub gateway: Gateway,
    pub contexts: Arc<ConversationStore>,
    pub quotas: Arc<QuotaAccounting>,
}

pub fn router(deps: Arc<ResponseRouteDeps>) -> Router<Gateway> {
    let fetch = get(AuthorizingRouteHandler::new(
        &ResponsesDialect,
        ApiOperationScope::Chat,
        &deps,
        fetch,
    ))
    .post(unknown_route);
    Router::new()
        .route(
            "/v1/responses/{id}",
            fetch.delete(AuthorizingRouteHandler::new(
                &ResponsesDialect,
                ApiOperationScope::Chat,
                &deps,
                erase,
            )),
        )
        .route(
            "/v1/responses/{id}/cancel",
            post(AuthorizingRouteHandler::new(
                &ResponsesDialect,
                ApiOperationScope::Chat,
                &deps,
                cancel,
            )),
        )
}

async fn fetch(
    deps: Arc<ResponseRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let FetchResponseQuery {
        stream,
        starting_after,
    } = parse_query(&request.http_head.uri)?;
    let skipped_events = stream.then(|| starting_after.map_or(0, |last| last.saturating_add(1)));
    let turn = parse_id_and_count_request(&deps, &request).await?;
    let dialect = ResponsesDialect
        .variant_for_client(&request.http_head.headers)
        .unwrap_or(&ResponsesDialect);
    stored_turn::fetch(&deps.gateway, dialect, request.caller, turn, skipped_events).await
}

async fn cancel(
    deps: Arc<ResponseRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let turn = parse_id_and_count_request(&deps, &request).await?;
    stored_turn::cancel(
        &deps.gateway,
        &ResponsesDialect,
        request.caller.clone(),
        turn,
    )
    .await?;
    stored_turn::fetch(&deps.gateway, &ResponsesDialect, request.caller, turn, None).await
}

async fn erase(
    deps: Arc<ResponseRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let turn = parse_id_and_count_request(&deps, &request).await?;
    // The conversations of the signed API have ids of the same form, but a bearer key cannot touch them.
    if !deps.contexts.is_response(&request.caller.project.id, turn) {
        return Err(Error::UnknownContext);
    }
    deps.contexts.erase(&request.caller, turn).await?;
    let deleted = json!({"id": response_id(turn), "object": "response", "deleted": true});
    Ok(typed_response("application/json", deleted.to_string()))
}

/// Responds with 404 to OpenAI's other routes here, such as `compact`. Clients take 404, but not 405, to mean that a
/// server lacks a route.
async fn unknown_route(uri: Uri) -> Response<Body> {
    let method = "POST".to_owned();
    let path = format!("{:.200}", uri.path());
    ResponsesDialect.error_response(&Error::UnknownRoute { method, path }, false)
}

/// Parses the response id in the path, and counts the request against its quotas.
async fn parse_id_and_count_request(
    deps: &ResponseRouteDeps,
    request: &AuthorizedRequest,
) -> Result<TurnId, Error> {
    let turn = parse_response_id(
        request
            .http_head
            .uri
            .path()
            .split('/')
            .nth(3)
            .unwrap_or_default(),
    )?;
    deps.quotas
        .count_request(&mut request.caller.clone())
        .await?;
    Ok(turn)
}
