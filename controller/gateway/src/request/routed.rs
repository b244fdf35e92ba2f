//! Offers a request to the models of its route, one after the other. `izar_inference::routes` decides.

use axum::body::Body;
use axum::http::Response;
use izar_common::clock::wall_ms;
use izar_common::id::{KeyId, TurnId};
use izar_inference::admit::{Admitted, Claim};
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_inference::internal;
use izar_inference::output::Head;
use izar_inference::permits::Permit;

use super::{Received, respond_by_model, wait_for_intake};
use crate::Gateway;

/// Answers with the first model that takes the request.
pub(super) async fn respond(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    claim: Claim,
    mut permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    let attempt = |received: Received, request, claim| {
        let permit = permit.take();
        async move {
            let permit = match permit {
                Some(permit) => permit,
                None => wait_for_intake(gateway, &received.caller, &received.ctx).await?,
            };
            respond_by_model(gateway, received, request, claim, Some(permit)).await
        }
    };
    offer(gateway, received, request, claim, attempt).await
}

/// Admits a request that is answered later. It waits for its model's queue, however long that is.
pub(super) async fn prepare(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    claim: Claim,
) -> Result<(Box<Admitted>, Head), Error> {
    let attempt = |received, request, claim| super::prepare(gateway, received, request, claim);
    let (mut admitted, head) = offer(gateway, received, request, claim, attempt).await?;
    if let Some(routed) = &mut admitted.served.routed {
        routed.has_fallback = false;
    }
    Ok((admitted, head))
}

async fn offer<T, F: Future<Output = Result<T, Error>>>(
    gateway: &Gateway,
    mut received: Received,
    mut request: Box<Request>,
    mut claim: Claim,
    mut attempt: impl FnMut(Received, Box<Request>, Claim) -> F,
) -> Result<T, Error> {
    received.ctx = received.ctx.or_user(request.options.user);
    let targets = gateway
        .inference
        .targets(&received.ctx, &received.caller, &request, &claim);
    let Some(mut targets) = targets.await? else {
        return attempt(received, request, claim).await;
    };
    let mut is_sent_again = false;
    loop {
        if claim.turn().is_none() {
            targets.skip_unready();
        }
        let mut routed = targets.current();
        // Several prompts are several turns, of which some may have opened.
        let is_single = request.prompts.len() == 1;
        routed.has_fallback &= is_single;
        if request.options.repeats_model {
            request.options.repeated = routed.model.as_str().into();
        }
        request.options.routed = Some(routed);
        match attempt(received.clone(), request.clone(), claim.clone()).await {
            // The failed turn has used the key's rate, and the client's own retry would fare no better.
            Err(
                error @ Error::RateLimited {
                    retry_after_s: ..=1,
                    ..
                },
            ) if is_sent_again => {
                is_sent_again = false;
                internal::pause(&error).await;
            }
            Err(error) if is_single => {
                crate::visit::note_target(targets.current().model);
                targets.pass_on(claim.turn().unwrap_or(received.ctx.turn), error)?
            }
            answered => return answered,
        }
        if let Claim::Begin { once } = &mut claim
            && gateway.turns.is_recorded(received.ctx.turn)
        {
            // A hosted model has failed, and its turn has used the id, the nonce and the idempotency key.
            *once = once.map(|once| gateway.turns.after_hosted_failures(once));
            received.ctx.turn = later_id(received.ctx.turn);
            received.caller.nonce = None;
            is_sent_again = true;
        }
        // A worker may have begun some of the choices, and agents keep tokens by their turn.
        if request.options.choices > 1 {
            received.ctx.turn = TurnId::random(wall_ms());
        }
    }
}

/// Changes only the 48 bits of time, so that batches and auditors can tell which turns belong together.
fn later_id(turn: TurnId) -> TurnId {
    let ms = wall_ms().max(turn.ms() + 1);
    TurnId((u128::from(ms) << 80) | (turn.0 & (u128::MAX >> 48)))
}
