//! Prepares a controller for maintenance: clients and leadership move to other controllers, so that
//! nobody notices when it stops.
//!
//! This is not replicated and ends with the process: a restarted controller serves again.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State as Extract;
use izar_admin_types::Drain;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::{Control, Shared, orders};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.drain.Order")]
pub struct Order {
    /// Drain even if no other controller serves clients.
    #[serde(default)]
    force: bool,
}

impl Control {
    fn service(&self) -> &'static str {
        if *self.parts.health.draining().borrow() {
            "draining"
        } else {
            "serving"
        }
    }

    fn drain_view(&self) -> Drain {
        let raft = &self.parts.raft;
        Drain {
            node: raft.origin().node.clone(),
            draining: *self.parts.health.draining().borrow(),
            leader: raft.leadership().borrow().leader.clone(),
            running: self.parts.turns.running().len(),
        }
    }
}

/// Starts to drain. Answers when another controller leads, or when none could take over.
pub async fn drain(Extract(control): Shared, body: Bytes) -> Result<Json<Drain>, Error> {
    let Order { force } = if body.is_empty() {
        Order::default()
    } else {
        orders::parse(&body)?
    };
    let before = control.service();
    let (leaving, health) = (&control.parts.leaving, control.parts.health.clone());
    let begun = move || health.drain(true);
    leaving
        .drain(force, begun)
        .await
        .map_err(|last| Error::Conflict(last.to_string()))?;
    leaving.hand_over().await;
    control.note_local(before, control.service()).await;
    Ok(Json(control.drain_view()))
}

pub async fn undrain(Extract(control): Shared) -> Json<Drain> {
    let before = control.service();
    control
        .parts
        .leaving
        .stay(|| control.parts.health.drain(false))
        .await;
    control.note_local(before, control.service()).await;
    Json(control.drain_view())
}
