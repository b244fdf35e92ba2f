//! `X-Izar-Replica`, with which `izar models check` compares the replicas of a deployment.
//!
//! It needs the system role, because a tenant could use it to overload one replica.

use axum::http::{HeaderName, HeaderValue};
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_state::access::keys::Role;

use super::Received;
use crate::Gateway;

pub(super) const HEADER: HeaderName = HeaderName::from_static("x-izar-replica");

/// Confines a request to the replica with this name.
pub(super) fn choose(
    gateway: &Gateway,
    name: &HeaderValue,
    request: &Request,
    received: &mut Received,
) -> Result<(), Error> {
    let invalid = |why: &str| Error::invalid("X-Izar-Replica", format!("X-Izar-Replica {why}"));
    if !received.caller.key.roles.contains(&Role::System) {
        let what = "X-Izar-Replica, which needs the system role".to_owned();
        return Err(Error::OutOfScope { what });
    }
    if request.options.background || gateway.models.is_route(&request.model) {
        return Err(invalid("does not work with a route, or in the background"));
    }

    let served = gateway.models.find(&received.caller, &request.model)?;
    let config = gateway.models.config();
    let found = config.plan.workers.iter().find(|(worker, place)| {
        place.deployment == served.deployment && worker.as_str().as_bytes() == name.as_bytes()
    });
    let (worker, place) =
        found.ok_or_else(|| invalid("names no replica of this model; see `izar models list`"))?;
    received.caller.replica = Some(Box::new((place.deployment.clone(), worker.clone())));
    // A cached answer may come from another replica.
    received.ctx.may_reuse = false;
    Ok(())
}
