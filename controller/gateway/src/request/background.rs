//! Admits a background request: when it arrives, and again whenever it is answered.
//!
//! `izar_services::background` stores and runs it.

use std::sync::Arc;

use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_inference::admit::history::TURN_BYTES;
use izar_inference::admit::{Admitted, Claim};
use izar_inference::body_size::is_within;
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_inference::omitted::Omitted;
use izar_inference::output::{EventIds, Head};
use izar_inference::request_context::{Label, RequestContext, Urgency};
use izar_services::background::{self, Admit, Loaded};
use izar_state::turns::Once;
use tokio::time::Instant;

use super::routed::prepare;
use super::{Received, parse};
use crate::Gateway;
use crate::front::client_address;

/// How the runner of background responses admits a request.
pub fn admitter(gateway: Gateway) -> Admit {
    Arc::new(move |loaded| {
        let gateway = gateway.clone();
        Box::pin(async move { Ok(admit(&gateway, loaded, false).await?.0) })
    })
}

/// Checks a request and stores it. Returns its turn, or that of the request which it repeats, and
/// what is left out of it.
pub(super) async fn submit(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    once: Option<Once>,
) -> Result<(TurnId, Omitted), Error> {
    let Received {
        dialect,
        ctx,
        caller,
        body,
        ..
    } = received.clone();
    if !is_within(&body, TURN_BYTES) {
        return Err(Error::LargeBody { limit: TURN_BYTES });
    }
    if let Some(once) = once
        && let Some(first) = gateway.backgrounds.repeated(&caller.project.id, once)?
    {
        return Ok((first, request.options.omitted));
    }

    let ctx = ctx.or_user(request.options.user);
    let (admitted, head) = prepare(gateway, received, request, Claim::Begin { once }).await?;
    let omitted = admitted.delivery.omitted.clone();
    let request = background::Request {
        turn: ctx.turn,
        route: dialect.route().to_owned(),
        // Its memory stays charged until the request is stored.
        body: body.clone(),
        address: client_address(&ctx),
        class: ctx.urgency.class,
        user: ctx.user,
        once,
    };
    let turn = gateway
        .backgrounds
        .submit(caller, request, admitted, head)
        .await?;
    Ok((turn, omitted))
}

/// Admits a stored request as if its client had sent it again.
pub(super) async fn admit(
    gateway: &Gateway,
    loaded: Loaded,
    stream: bool,
) -> Result<(Box<Admitted>, Head), Error> {
    let _memory = loaded.memory;
    let background::Request {
        turn,
        route,
        body,
        address,
        class,
        once,
        user,
    } = loaded.request;
    let dialect = gateway.dialect_at(&route).ok_or(Error::MissingText)?;
    let caller = gateway.keys.caller(&loaded.key)?;
    caller.check(dialect.operation(), address, wall_ms())?;

    let mut request = parse(dialect, &body)?;
    request.options.stream = stream;
    let claim = match gateway.turns.find(turn) {
        Some(first) => Claim::Repeat(Box::new(first)),
        None => Claim::Begin { once },
    };
    let ctx = RequestContext {
        turn,
        at: Instant::now(),
        address: Some(address),
        label: Label {
            dialect: dialect.name(),
            route: dialect.route(),
        },
        urgency: Urgency {
            class,
            deadline: None,
        },
        // Its headers are not stored.
        may_reuse: false,
        user,
    };
    prepare(
        gateway,
        Received {
            dialect,
            ctx,
            caller,
            event_ids: EventIds::default(),
            body,
        },
        request,
        claim,
    )
    .await
}
