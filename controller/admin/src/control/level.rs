//! Shows the feature level and what it waits for, and holds or releases it (`izar_cluster::upgrade`).

use axum::Json;
use axum::extract::State;
use izar_admin_types::FeatureLevelStatus;
use izar_state::cluster::level::{NEWEST_FEATURE_LEVEL, ProgramVersion};

use super::error::Error;
use super::{ControlApi, ControlApiState};

pub async fn show(State(control): ControlApiState) -> Json<FeatureLevelStatus> {
    Json(control.level_status())
}

pub async fn hold(State(control): ControlApiState) -> Result<Json<FeatureLevelStatus>, Error> {
    control.set_level_hold(true).await
}

pub async fn release(State(control): ControlApiState) -> Result<Json<FeatureLevelStatus>, Error> {
    control.set_level_hold(false).await
}

impl ControlApi {
    pub(super) fn level_status(&self) -> FeatureLevelStatus {
        let deps = &self.deps;
        let (level, usable, programs) = deps.raft.state().read(|state| {
            (
                state.level(),
                state.shared_feature_level(),
                state.programs().clone(),
            )
        });
        let snapshot = deps.monitor.snapshots().borrow().clone();
        let version = ProgramVersion::current().version;

        let mut view = FeatureLevelStatus {
            level,
            usable,
            newest: NEWEST_FEATURE_LEVEL,
            ..FeatureLevelStatus::default()
        };
        for node in &deps.raft.membership().nodes() {
            let reading = snapshot.controllers.get(node).and_then(Option::as_ref);
            let blockers = if *node == deps.raft.origin().node {
                Some(deps.upgrade.blockers())
            } else {
                reading.map(|reading| reading.obstacles.clone())
            };
            if blockers.as_ref().is_some_and(|found| found.is_held) {
                view.held_by.insert(node.clone());
            }
            match (programs.get(node), blockers) {
                _ if level >= NEWEST_FEATURE_LEVEL => {}
                (Some(program), _) if program.level >= NEWEST_FEATURE_LEVEL => {}
                (Some(program), Some(blockers)) if program.version == version => {
                    view.waits_for.extend(blockers.agents)
                }
                _ => view.waits_for.extend([node.clone()]),
            }
        }
        view
    }

    async fn set_level_hold(&self, is_held: bool) -> Result<Json<FeatureLevelStatus>, Error> {
        let upgrade = &self.deps.upgrade;
        let hold_label = |is_held| if is_held { "held" } else { "released" };
        let before = hold_label(upgrade.blockers().is_held);

        let changed = upgrade.set_hold(is_held).await;
        changed.map_err(|error| Error::Internal(format!("{error:#}")))?;
        self.try_record_local_act(before, hold_label(is_held)).await;
        upgrade.report_level().await?;
        Ok(Json(self.level_status()))
    }
}
