//! Admits a background request: when it arrives, and again whenever it is answered.
//!
//! `izar_services::background` stores and runs it.

use std::sync::Arc;

use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_inference::admit::history::MAX_STORED_TURN_BYTES;
use izar_inference::admit::{AdmittedRequest, NewOrExistingTurn};
use izar_inference::body_size::is_within_limit;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::omissions::OmittedRequestFields;
use izar_inference::output::{AnswerMetadata, EventIdPlacement};
use izar_inference::request_context::{RequestContext, RequestMetricLabels, RequestUrgency};
use izar_services::background::{self, BackgroundRequestAdmitFn, LoadedBackgroundRequest};
use izar_state::turns::IdempotencyHashes;
use tokio::time::Instant;

use super::model_fallback::admit_background;
use super::{AuthorizedRawRequest, parse_request};
use crate::Gateway;
use crate::middleware::client_address;

/// Returns the callback with which the runner of background responses admits a stored request.
pub fn admission_callback(gateway: Gateway) -> BackgroundRequestAdmitFn {
    Arc::new(move |loaded| {
        let gateway = gateway.clone();
        Box::pin(async move { Ok(admit_stored(&gateway, loaded, false).await?.0) })
    })
}

/// Checks a request and stores it. Returns its turn, or that of the request which it repeats, and
/// what is left out of it.
pub(super) async fn submit(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    idempotency: Option<IdempotencyHashes>,
) -> Result<(TurnId, OmittedRequestFields), Error> {
    let AuthorizedRawRequest {
        dialect,
        ctx,
        caller,
        body,
        ..
    } = envelope.clone();
    if !is_within_limit(&body, MAX_STORED_TURN_BYTES) {
        return Err(Error::BodyTooLarge {
            limit: MAX_STORED_TURN_BYTES,
        });
    }
    if let Some(idempotency) = idempotency
        && let Some(first_turn) = gateway
            .background_service
            .find_idempotent_turn(&caller.project.id, idempotency)?
    {
        return Ok((first_turn, request.options.omissions));
    }

    let ctx = ctx.or_user(request.options.user);
    let (admitted, metadata) = admit_background(
        gateway,
        envelope,
        request,
        NewOrExistingTurn::New { idempotency },
    )
    .await?;
    let omissions = admitted.delivery.omissions.clone();
    let request = background::RawBackgroundRequest {
        turn: ctx.turn_id,
        route: dialect.path().to_owned(),
        // The body's memory stays reserved until the request is stored.
        body: body.clone(),
        address: client_address(&ctx),
        class: ctx.urgency.class,
        user: ctx.user,
        idempotency,
    };
    let turn = gateway
        .background_service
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
        turn: turn_id,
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
    let turn_kind = match gateway.turns.find(turn_id) {
        Some(first_turn) => NewOrExistingTurn::Repeat(Box::new(first_turn)),
        None => NewOrExistingTurn::New { idempotency },
    };
    let ctx = RequestContext {
        turn_id,
        arrived_at: Instant::now(),
        address: Some(address),
        metric_labels: RequestMetricLabels {
            dialect: dialect.name(),
            route: dialect.path(),
        },
        urgency: RequestUrgency {
            class,
            deadline: None,
        },
        // Its headers are not stored.
        may_use_cache: false,
        accepts_short_answer: true,
        user,
    };
    admit_background(
        gateway,
        AuthorizedRawRequest {
            dialect,
            ctx,
            caller,
            event_id_placement: EventIdPlacement::default(),
            body,
        },
        request,
        turn_kind,
    )
    .await
}
