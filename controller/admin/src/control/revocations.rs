//! Revokes certificates of nodes.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::access::Revoke;
use izar_common::tls::Revocation;
use izar_state::command::Command;

use super::Shared;
use super::error::Error;
use super::orders::{JsonBody, read};

pub async fn revoke(
    Extract(control): Shared,
    body: JsonBody<Revoke>,
) -> Result<Json<Revocation>, Error> {
    let order = read(body).await?;
    let revocation = control.parts.peers.revocation_before(&order.newest);
    let revocation = revocation.map_err(|error| Error::Invalid(format!("newest: {error:#}")))?;
    control
        .order(Command::RevokeCertificates(revocation.clone()))
        .await?;
    log::info!(role:% = revocation.role, node:% = revocation.node; "revoked the older certificates of a node");
    Ok(Json(revocation))
}
