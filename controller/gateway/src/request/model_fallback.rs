//! Tries the models of a request's route one after the other, falling back when one refuses. `izar_inference::routes`
//! decides the order.

use axum::body::Body;
use axum::http::Response;
use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, TurnId};
use izar_inference::admit::{AdmittedRequest, NewOrExistingTurn};
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::internal;
use izar_inference::output::AnswerMetadata;
use izar_inference::permits::Permit;

use super::{AuthorizedRawRequest, acquire_intake_permit, respond_with_model};
use crate::Gateway;

/// Responds with the answer of the first model that accepts the request.
pub(super) async fn respond(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    turn_kind: NewOrExistingTurn,
    mut intake_permit: Option<Permit<ApiKeyId>>,
) -> Result<Response<Body>, Error> {
    let attempt = |envelope: AuthorizedRawRequest, request, turn_kind| {
        let intake_permit = intake_permit.take();
        async move {
            let intake_permit = match intake_permit {
                Some(intake_permit) => intake_permit,
                None => acquire_intake_permit(gateway, &envelope.caller, &envelope.ctx).await?,
            };
            respond_with_model(gateway, envelope, request, turn_kind, Some(intake_permit)).await
        }
    };
    try_candidates(gateway, envelope, request, turn_kind, attempt).await
}

/// Admits a background request, which is answered later. It waits for its model's queue, however long that is.
pub(super) async fn admit_background(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    turn_kind: NewOrExistingTurn,
) -> Result<(Box<AdmittedRequest>, AnswerMetadata), Error> {
    let attempt =
        |envelope, request, turn_kind| super::admit_request(gateway, envelope, request, turn_kind);
    let (mut admitted, metadata) =
        try_candidates(gateway, envelope, request, turn_kind, attempt).await?;
    if let Some(route_choice) = &mut admitted.model.route_choice {
        route_choice.has_fallback = false;
    }
    Ok((admitted, metadata))
}

/// Calls `attempt` for each target of the request's route until one succeeds, or once if the request names no route.
async fn try_candidates<T, F: Future<Output = Result<T, Error>>>(
    gateway: &Gateway,
    mut envelope: AuthorizedRawRequest,
    mut request: Box<InferenceRequest>,
    mut turn_kind: NewOrExistingTurn,
    mut attempt: impl FnMut(AuthorizedRawRequest, Box<InferenceRequest>, NewOrExistingTurn) -> F,
) -> Result<T, Error> {
    envelope.ctx = envelope.ctx.or_user(request.options.user);
    let candidates =
        gateway
            .inference
            .route_candidates(&envelope.ctx, &envelope.caller, &request, &turn_kind);
    let Some(mut candidates) = candidates.await? else {
        return attempt(envelope, request, turn_kind).await;
    };
    let mut is_hosted_retry = false;
    loop {
        if turn_kind.existing_turn().is_none() {
            candidates.skip_unready();
        }
        let mut route_choice = candidates.current();
        // Several prompts are several turns, of which some may have opened.
        let has_one_prompt = request.prompts.len() == 1;
        route_choice.has_fallback &= has_one_prompt;
        if request.options.echoes_model_name {
            request.options.echoed_fields = route_choice.model.as_str().into();
        }
        request.options.route_choice = Some(route_choice);
        match attempt(envelope.clone(), request.clone(), turn_kind.clone()).await {
            // Waits, and then tries the same target once more. The failed turn of the hosted model has used up the
            // key's rate limit, so a retry by the client would be refused here again.
            Err(
                error @ Error::RateLimited {
                    retry_after_s: ..=1,
                    ..
                },
            ) if is_hosted_retry => {
                is_hosted_retry = false;
                internal::wait_retry_after(&error).await;
            }
            Err(error) if has_one_prompt => {
                crate::call_recorder::note_refusing_target_for_audit(candidates.current().model);
                candidates.fall_back(
                    turn_kind.existing_turn().unwrap_or(envelope.ctx.turn_id),
                    error,
                )?
            }
            result => return result,
        }
        if let NewOrExistingTurn::New { idempotency } = &mut turn_kind
            && gateway.turns.is_recorded(envelope.ctx.turn_id)
        {
            // A hosted model has failed, and its turn has used the id, the nonce and the idempotency key.
            *idempotency =
                idempotency.map(|idempotency| gateway.turns.skip_failed_hosted_turns(idempotency));
            envelope.ctx.turn_id = follow_up_turn_id(envelope.ctx.turn_id);
            envelope.caller.nonce = None;
            is_hosted_retry = true;
        }
        // A worker may have begun some of the choices, and agents keep tokens by their turn.
        if request.options.choice_count > 1 {
            envelope.ctx.turn_id = TurnId::random(wall_ms());
        }
    }
}

/// Changes only the 48 bits of time, so that batches and auditors can tell which turns belong together.
fn follow_up_turn_id(turn: TurnId) -> TurnId {
    let ms = wall_ms().max(turn.ms() + 1);
    TurnId((u128::from(ms) << 80) | (turn.0 & (u128::MAX >> 48)))
}
