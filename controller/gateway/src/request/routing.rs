//! Tries the models of a request's route one after the other, falling back when one refuses. `izar_inference::routes`
//! decides the order.

use axum::body::Body;
use axum::http::Response;
use izar_common::clock::wall_ms;
use izar_common::id::{KeyId, TurnId};
use izar_inference::admit::{AdmittedRequest, TurnClaim};
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::internal;
use izar_inference::output::AnswerMetadata;
use izar_inference::permits::Permit;

use super::{RawRequest, acquire_intake_permit, respond_with_model};
use crate::Gateway;

/// Responds with the answer of the first model that accepts the request.
pub(super) async fn respond(
    gateway: &Gateway,
    raw_request: RawRequest,
    request: Box<InferenceRequest>,
    claim: TurnClaim,
    mut intake_permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    let attempt = |raw_request: RawRequest, request, claim| {
        let intake_permit = intake_permit.take();
        async move {
            let intake_permit = match intake_permit {
                Some(intake_permit) => intake_permit,
                None => {
                    acquire_intake_permit(gateway, &raw_request.caller, &raw_request.ctx).await?
                }
            };
            respond_with_model(gateway, raw_request, request, claim, Some(intake_permit)).await
        }
    };
    try_candidates(gateway, raw_request, request, claim, attempt).await
}

/// Admits a background request, which is answered later. It waits for its model's queue, however long that is.
pub(super) async fn admit_background(
    gateway: &Gateway,
    raw_request: RawRequest,
    request: Box<InferenceRequest>,
    claim: TurnClaim,
) -> Result<(Box<AdmittedRequest>, AnswerMetadata), Error> {
    let attempt =
        |raw_request, request, claim| super::admit_request(gateway, raw_request, request, claim);
    let (mut admitted, metadata) =
        try_candidates(gateway, raw_request, request, claim, attempt).await?;
    if let Some(route_choice) = &mut admitted.model.route_choice {
        route_choice.has_fallback = false;
    }
    Ok((admitted, metadata))
}

/// Calls `attempt` for each target of the request's route until one succeeds, or once if the request names no route.
async fn try_candidates<T, F: Future<Output = Result<T, Error>>>(
    gateway: &Gateway,
    mut raw_request: RawRequest,
    mut request: Box<InferenceRequest>,
    mut claim: TurnClaim,
    mut attempt: impl FnMut(RawRequest, Box<InferenceRequest>, TurnClaim) -> F,
) -> Result<T, Error> {
    raw_request.ctx = raw_request.ctx.or_user(request.options.user);
    let candidates =
        gateway
            .inference
            .route_candidates(&raw_request.ctx, &raw_request.caller, &request, &claim);
    let Some(mut candidates) = candidates.await? else {
        return attempt(raw_request, request, claim).await;
    };
    let mut is_hosted_retry = false;
    loop {
        if claim.existing_turn().is_none() {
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
        match attempt(raw_request.clone(), request.clone(), claim.clone()).await {
            // The failed turn has used the key's rate, and the client's own retry would fare no better.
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
                crate::call_recorder::note_refusing_target(candidates.current().model);
                candidates
                    .fall_back(claim.existing_turn().unwrap_or(raw_request.ctx.turn), error)?
            }
            result => return result,
        }
        if let TurnClaim::New { idempotency } = &mut claim
            && gateway.turns.is_recorded(raw_request.ctx.turn)
        {
            // A hosted model has failed, and its turn has used the id, the nonce and the idempotency key.
            *idempotency =
                idempotency.map(|idempotency| gateway.turns.skip_failed_hosted_turns(idempotency));
            raw_request.ctx.turn = follow_up_turn_id(raw_request.ctx.turn);
            raw_request.caller.nonce = None;
            is_hosted_retry = true;
        }
        // A worker may have begun some of the choices, and agents keep tokens by their turn.
        if request.options.choice_count > 1 {
            raw_request.ctx.turn = TurnId::random(wall_ms());
        }
    }
}

/// Changes only the 48 bits of time, so that batches and auditors can tell which turns belong together.
fn follow_up_turn_id(turn: TurnId) -> TurnId {
    let ms = wall_ms().max(turn.ms() + 1);
    TurnId((u128::from(ms) << 80) | (turn.0 & (u128::MAX >> 48)))
}
