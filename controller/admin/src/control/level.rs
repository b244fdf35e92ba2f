//! Shows the feature level and what it waits for, and holds or releases it (`izar_cluster::upgrade`).

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::Level;
use izar_state::cluster::level::{NEWEST, Program};

use super::error::Error;
use super::{Control, Shared};

pub async fn show(Extract(control): Shared) -> Json<Level> {
    Json(control.level())
}

pub async fn hold(Extract(control): Shared) -> Result<Json<Level>, Error> {
    control.hold_level(true).await
}

pub async fn release(Extract(control): Shared) -> Result<Json<Level>, Error> {
    control.hold_level(false).await
}

impl Control {
    pub(super) fn level(&self) -> Level {
        let parts = &self.parts;
        let (level, usable, programs) = parts.raft.state().read(|state| {
            (
                state.level(),
                state.usable_level(),
                state.programs().clone(),
            )
        });
        let snapshot = parts.monitor.snapshots().borrow().clone();
        let version = Program::own().version;

        let mut view = Level {
            level,
            usable,
            newest: NEWEST,
            ..Level::default()
        };
        for node in &parts.raft.members().nodes() {
            let reading = snapshot.controllers.get(node).and_then(Option::as_ref);
            let obstacles = match *node == parts.raft.origin().node {
                true => Some(parts.upgrade.obstacles()),
                false => reading.map(|reading| reading.obstacles.clone()),
            };
            if obstacles.as_ref().is_some_and(|found| found.is_held) {
                view.held_by.insert(node.clone());
            }
            match (programs.get(node), obstacles) {
                _ if level >= NEWEST => {}
                (Some(program), _) if program.level >= NEWEST => {}
                (Some(program), Some(obstacles)) if program.version == version => {
                    view.waits_for.extend(obstacles.agents)
                }
                _ => view.waits_for.extend([node.clone()]),
            }
        }
        view
    }

    async fn hold_level(&self, is_held: bool) -> Result<Json<Level>, Error> {
        let upgrade = &self.parts.upgrade;
        let word = |is_held| if is_held { "held" } else { "released" };
        let before = word(upgrade.obstacles().is_held);

        let changed = upgrade.set_hold(is_held).await;
        changed.map_err(|error| Error::Internal(format!("{error:#}")))?;
        self.note_local(before, word(is_held)).await;
        upgrade.report().await?;
        Ok(Json(self.level()))
    }
}
