//! The last settings with which a deployment has started at this site, and a later change that did not.
//!
//! After such a change, the site may run the previous settings again. The saved deployment stays, because
//! it is the operator's, and may work at the other site. `izar_scheduler::planner::rollouts` decides.

use izar_common::id::DeploymentId;
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::{Config, State};

/// How the changes of one deployment have fared at this site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The newest settings with which a worker became ready.
    pub proven: Deployment,
    pub failure: Option<Tagged<Failure>>,
}

/// A change whose workers cannot start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub of: Deployment,
    pub reason: String,
    /// The previous workers had to be started again, and the change is no longer tried.
    pub is_reverted: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored(DeploymentId, Tagged<Rollout>);

impl Deployment {
    /// Whether both ask for the same workers, in whatever number.
    pub fn runs_like(&self, other: &Self) -> bool {
        self.revision == other.revision
            && self.engine == other.engine
            && self.constraints == other.constraints
    }
}

impl Rollout {
    /// The row with which the saved settings are tried afresh.
    pub fn without_failure(&self) -> Self {
        Self {
            proven: self.proven.clone(),
            failure: None,
        }
    }
}

impl Config {
    /// What the operator has saved for a deployment that this site runs.
    pub fn saved<'a>(&'a self, running: &'a Deployment) -> &'a Deployment {
        self.reverted.get(&running.id).unwrap_or(running)
    }

    /// Why a deployment's saved settings do not start. A further change ends that at once.
    pub fn failed_change(&self, id: &DeploymentId) -> Option<&Failure> {
        let failure = self.rollouts.get(id)?.failure.as_deref()?;
        let saved = self.saved(self.deployments.get(id)?);
        failure.of.runs_like(saved).then_some(failure)
    }

    /// A deployment with its proven workers, unless their model was removed.
    pub fn previous(&self, saved: &Deployment) -> Option<Deployment> {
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
                && let Some(previous) = self.previous(&self.deployments[id])
                && let Some(saved) = self.deployments.insert(id.clone(), previous)
            {
                self.reverted.entry(id.clone()).or_insert(saved);
            }
        }
    }

    /// Only a deployment that exists can have a row.
    pub(crate) fn set_rollout(
        &mut self,
        step: &mut Step,
        id: &DeploymentId,
        new: Option<&Rollout>,
    ) {
        if let Some(new) = new.filter(|_| self.deployments.contains_key(id)) {
            step.save(&Stored(id.clone(), Tagged(new.clone())));
            self.rollouts.insert(id.clone(), new.clone());
        } else if let Some(old) = self.rollouts.remove(id) {
            step.delete(&Stored(id.clone(), Tagged(old)));
        }
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 56;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for (id, rollout) in &state.config.rollouts {
            visit(&Self(id.clone(), Tagged(rollout.clone())));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        let Self(id, Tagged(rollout)) = self;
        state.config.rollouts.insert(id, rollout);
        Ok(())
    }
}
