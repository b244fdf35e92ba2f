//! Revokes certificates of nodes.

use axum::Json;
use axum::extract::State;
use izar_admin_types::access::{CertificateRevocationResult, Revoke};
use izar_common::id::NodeRole;
use izar_state::command::Command;

use super::ControlApiState;
use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};

pub async fn revoke(
    State(control): ControlApiState,
    body: UnreadJsonBody<Revoke>,
) -> Result<Json<CertificateRevocationResult>, Error> {
    let request = read_json(body).await?;
    let revocation = control
        .deps
        .quic_endpoint
        .revocation_before(&request.newest);
    let revocation = revocation.map_err(|error| Error::Invalid(format!("newest: {error:#}")))?;
    control
        .propose(Command::RevokeCertificates(revocation.clone()))
        .await?;
    log::info!(role:% = revocation.role, node:% = revocation.node; "revoked the older certificates of a node");
    // Agents never connect to the other site.
    let is_pending = revocation.role == NodeRole::Controller
        && control.deps.partner_link.confirm_revocations().await;
    Ok(Json(CertificateRevocationResult {
        revocation,
        pending_at: control.partner_site().ok().filter(|_| is_pending),
    }))
}
