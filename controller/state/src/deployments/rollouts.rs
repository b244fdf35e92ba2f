//! The last settings with which a deployment has started at this site, and a later change that did not.
//!
//! After such a change, the site may run the previous settings again. The saved deployment stays, because
//! it is the operator's, and may work at the other site. `izar_scheduler::planner::rollouts` decides.

use izar_common::id::DeploymentId;
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

/// The load time of a model that has not been timed at this site: the upper estimate for the largest models.
const ASSUMED_LOAD_MS: u64 = 1_800_000;

/// Whether the changes of one deployment have started at this site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStatus {
    /// The newest settings with which a worker became ready.
    pub proven: Deployment,
    pub failure: Option<Extensible<RolloutFailure>>,
    /// How long the slowest of the ready workers with those settings took to load. Needs level 5.
    pub load_ms: Option<u64>,
}

/// A change whose workers cannot start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutFailure {
    pub of: Deployment,
    pub reason: String,
    /// The previous workers had to be started again, and the change is no longer tried.
    pub is_reverted: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RolloutStatusRow(DeploymentId, Extensible<RolloutStatus>);

impl Deployment {
    /// Whether both deployments need the same workers, in whatever number.
    pub fn has_same_worker_settings(&self, other: &Self) -> bool {
        self.revision == other.revision
            && self.engine == other.engine
            && self.constraints == other.constraints
    }
}

impl RolloutStatus {
    /// The status with which the saved settings are tried again.
    pub fn without_failure(&self) -> Self {
        Self {
            proven: self.proven.clone(),
            failure: None,
            load_ms: self.load_ms,
        }
    }
}

impl ReplicatedConfig {
    /// What the operator has saved for a deployment that this site runs.
    pub fn saved_deployment<'a>(&'a self, running: &'a Deployment) -> &'a Deployment {
        self.reverted_deployments
            .get(&running.id)
            .unwrap_or(running)
    }

    /// Why a deployment's saved settings do not start. A further change clears the failure at once.
    pub fn failed_change(&self, id: &DeploymentId) -> Option<&RolloutFailure> {
        let failure = self.rollouts.get(id)?.failure.as_deref()?;
        let saved = self.saved_deployment(self.deployments.get(id)?);
        failure
            .of
            .has_same_worker_settings(saved)
            .then_some(failure)
    }

    /// How long a worker of a deployment is expected to load. Another model may be far larger than the proven one.
    pub fn usual_load_ms(&self, deployment: &Deployment) -> u64 {
        let Some(rollout) = self.rollouts.get(&deployment.id) else {
            return ASSUMED_LOAD_MS;
        };
        let load_ms = rollout.load_ms.unwrap_or(ASSUMED_LOAD_MS);
        if rollout.proven.revision == deployment.revision {
            load_ms
        } else {
            load_ms.max(ASSUMED_LOAD_MS)
        }
    }

    /// A deployment with the worker settings that last started, unless their model was removed.
    pub fn with_proven_settings(&self, saved: &Deployment) -> Option<Deployment> {
        let proven = &self.rollouts.get(&saved.id)?.proven;
        let exists = proven
            .revisions()
            .all(|revision| self.models.contains_key(&revision));
        exists.then(|| Deployment {
            revision: proven.revision,
            engine: proven.engine.clone(),
            constraints: proven.constraints.clone(),
            ..saved.clone()
        })
    }

    /// Puts the previous settings into a snapshot, so that planning, scaling and requests all follow them.
    pub fn revert_failed_changes(&mut self) {
        for id in self.rollouts.keys() {
            if self
                .failed_change(id)
                .is_some_and(|failure| failure.is_reverted)
                && let Some(previous) = self.with_proven_settings(&self.deployments[id])
                && let Some(saved) = self.deployments.insert(id.clone(), previous)
            {
                self.reverted_deployments.entry(id.clone()).or_insert(saved);
            }
        }
    }

    /// Only a deployment that exists can have a row.
    pub(crate) fn set_rollout(
        &mut self,
        journal: &mut ApplyJournal,
        id: &DeploymentId,
        new: Option<&RolloutStatus>,
    ) {
        if let Some(new) = new.filter(|_| self.deployments.contains_key(id)) {
            journal.save(&RolloutStatusRow(id.clone(), Extensible(new.clone())));
            self.rollouts.insert(id.clone(), new.clone());
        } else if let Some(old) = self.rollouts.remove(id) {
            journal.delete(&RolloutStatusRow(id.clone(), Extensible(old)));
        }
    }
}

impl WireMessage for RolloutStatusRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 56;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RolloutStatusRow {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (id, rollout) in &state.config.rollouts {
            visit(&Self(id.clone(), Extensible(rollout.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let Self(id, Extensible(rollout)) = self;
        state.config.rollouts.insert(id, rollout);
        Ok(())
    }
}
