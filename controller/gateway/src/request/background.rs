//! Admits a background request: when it arrives, and again whenever it is answered.
//!
//! `izar_services::background` stores and runs it.

use std::sync::Arc;

use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_inference::admit::history::MAX_STORED_TURN_BYTES;
use izar_inference::admit::{AdmittedRequest, TurnClaim};
use izar_inference::body_size::is_within_limit;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::omissions::RequestOmissions;
use izar_inference::output::{AnswerMetadata, EventIdPlacement};
use izar_inference::request_context::{RequestContext, RequestMetricLabels, RequestUrgency};
use izar_services::background::{self, AdmitCallback, LoadedBackgroundRequest};
use izar_state::turns::IdempotencyHashes;
use tokio::time::Instant;

use super::routing::admit_background;
use super::{RawRequest, parse_request};
use crate::Gateway;
use crate::front::client_address;

/// Returns the callback with which the runner of background responses admits a stored request.
pub fn admission_callback(gateway: Gateway) -> AdmitCallback {
    Arc::new(move |loaded| {
        let gateway = gateway.clone();
        Box::pin(async move { Ok(admit_stored(&gateway, loaded, false).await?.0) })
    })
}

/// Checks a request and stores it. Returns its turn, or that of the request which it repeats, and
/// what is left out of it.
pub(super) async fn submit(
    gateway: &Gateway,
    raw_request: RawRequest,
    request: Box<InferenceRequest>,
    idempotency: Option<IdempotencyHashes>,
) -> Result<(TurnId, RequestOmissions), Error> {
    let RawRequest {
        dialect,
        ctx,
        caller,
        body,
        ..
    } = raw_request.clone();
    if !is_within_limit(&body, MAX_STORED_TURN_BYTES) {
        return Err(Error::BodyTooLarge {
            limit: MAX_STORED_TURN_BYTES,
        });
    }
    if let Some(idempotency) = idempotency
        && let Some(first_turn) = gateway
            .backgrounds
            .find_idempotent_turn(&caller.project.id, idempotency)?
    {
        return Ok((first_turn, request.options.omissions));
    }

    let ctx = ctx.or_user(request.options.user);
    let (admitted, metadata) = admit_background(
        gateway,
        raw_request,
        request,
        TurnClaim::New { idempotency },
    )
    .await?;
    let omissions = admitted.delivery.omissions.clone();
    let request = background::RawBackgroundRequest {
        turn: ctx.turn,
        route: dialect.route().to_owned(),
        // The body's memory stays reserved until the request is stored.
        body: body.clone(),
        address: client_address(&ctx),
        class: ctx.urgency.class,
        user: ctx.user,
        idempotency,
    };
    let turn = gateway
        .backgrounds
        .submit(caller, request, admitted, metadata)
        .await?;
    Ok((turn, omissions))
}

/// Admits a stored request as if its client had sent it again.
pub(super) async fn admit_stored(
    gateway: &Gateway,
    loaded: LoadedBackgroundRequest,
    is_streaming: bool,
) -> Result<(Box<AdmittedRequest>, AnswerMetadata), Error> {
    let _memory = loaded.memory;
    let background::RawBackgroundRequest {
        turn,
        route,
        body,
        address,
        class,
        idempotency,
        user,
    } = loaded.request;
    let dialect = gateway
        .dialect_for_route(&route)
        .ok_or(Error::StorageUnreadable)?;
    let caller = gateway.keys.caller_by_key_id(&loaded.key)?;
    caller.check_scopes(dialect.operation(), address, wall_ms())?;

    let mut request = parse_request(dialect, &body)?;
    request.options.stream = is_streaming;
    let claim = match gateway.turns.find(turn) {
        Some(first_turn) => TurnClaim::Repeat(Box::new(first_turn)),
        None => TurnClaim::New { idempotency },
    };
    let ctx = RequestContext {
        turn,
        arrived_at: Instant::now(),
        address: Some(address),
        metric_labels: RequestMetricLabels {
            dialect: dialect.name(),
            route: dialect.route(),
        },
        urgency: RequestUrgency {
            class,
            deadline: None,
        },
        // Its headers are not stored.
        may_use_cache: false,
        user,
    };
    admit_background(
        gateway,
        RawRequest {
            dialect,
            ctx,
            caller,
            event_id_placement: EventIdPlacement::default(),
            body,
        },
        request,
        claim,
    )
    .await
}
