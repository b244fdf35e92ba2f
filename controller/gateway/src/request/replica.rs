//! `X-Izar-Replica`, with which `izar models check` compares the replicas of a deployment.
//!
//! It needs the system role, because a tenant could use it to overload one replica.

use axum::http::{HeaderName, HeaderValue};
use izar_inference::auth::PinnedReplica;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_state::access::keys::AdminRole;

use super::AuthorizedRawRequest;
use crate::Gateway;

pub(super) const PINNED_REPLICA_REQUEST_HEADER: HeaderName =
    HeaderName::from_static("x-izar-replica");

/// Pins a request to the replica with this name.
pub(super) fn pin_request(
    gateway: &Gateway,
    replica_name: &HeaderValue,
    request: &InferenceRequest,
    envelope: &mut AuthorizedRawRequest,
) -> Result<(), Error> {
    let invalid =
        |reason: &str| Error::invalid("X-Izar-Replica", format!("X-Izar-Replica {reason}"));
    if !envelope.caller.key.roles.contains(&AdminRole::System) {
        let what = "X-Izar-Replica, which needs the system role".to_owned();
        return Err(Error::OutOfScope { what });
    }
    if request.options.background || gateway.models.is_route(&request.model) {
        return Err(invalid("does not work with a route, or in the background"));
    }

    let model = gateway.models.resolve(&envelope.caller, &request.model)?;
    let config = gateway.models.config();
    let found = config.plan.workers.iter().find(|(worker, placement)| {
        placement.deployment == model.deployment
            && worker.as_str().as_bytes() == replica_name.as_bytes()
    });
    let (worker, placement) =
        found.ok_or_else(|| invalid("names no replica of this model; see `izar models list`"))?;
    envelope.caller.pinned_replica = Some(Box::new(PinnedReplica {
        deployment: placement.deployment.clone(),
        worker: worker.clone(),
    }));
    // A cached answer may come from another replica.
    envelope.ctx.may_use_cache = false;
    Ok(())
}
