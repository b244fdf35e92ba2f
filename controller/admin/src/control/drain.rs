//! Prepares a controller for maintenance: clients and leadership move to other controllers, so that
//! nobody notices when it stops.
//!
//! This is not replicated and ends with the process: a restarted controller serves again.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use izar_admin_types::ControllerDrainStatus;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::{ControlApi, ControlApiState, proposals};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainControllerRequest {
    /// Drain even if no other controller serves clients.
    #[serde(default)]
    force: bool,
}

impl ControlApi {
    fn serving_state(&self) -> &'static str {
        if *self.deps.health.watch_draining().borrow() {
            "draining"
        } else {
            "serving"
        }
    }

    fn drain_status(&self) -> ControllerDrainStatus {
        let raft = &self.deps.raft;
        ControllerDrainStatus {
            node: raft.origin().node.clone(),
            draining: *self.deps.health.watch_draining().borrow(),
            leader: raft.leadership().borrow().leader.clone(),
            running: self.deps.turns.list_running().len(),
        }
    }
}

/// Starts to drain. Responds when another controller leads, or when none could take over.
pub async fn drain(
    State(control): ControlApiState,
    body: Bytes,
) -> Result<Json<ControllerDrainStatus>, Error> {
    let DrainControllerRequest { force } = if body.is_empty() {
        DrainControllerRequest::default()
    } else {
        proposals::parse_json(&body)?
    };
    let before = control.serving_state();
    let drainer = &control.deps.drainer;
    let health = control.deps.health.clone();
    let on_begin = move || health.set_draining(true);
    drainer
        .drain(force, on_begin)
        .await
        .map_err(|refusal| Error::Conflict(refusal.to_string()))?;
    drainer.transfer_leadership().await;
    control
        .try_record_local_act(before, control.serving_state())
        .await;
    Ok(Json(control.drain_status()))
}

pub async fn undrain(State(control): ControlApiState) -> Json<ControllerDrainStatus> {
    let before = control.serving_state();
    control
        .deps
        .drainer
        .cancel_drain(|| control.deps.health.set_draining(false))
        .await;
    control
        .try_record_local_act(before, control.serving_state())
        .await;
    Json(control.drain_status())
}
