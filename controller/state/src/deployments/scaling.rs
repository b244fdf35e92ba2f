//! Autoscaling: the replicas that a deployment has beyond its minimum, because of its load.
//!
//! Both sites share the bounds: `Deployment::replicas` and `ServingOptions::max_replicas`. The number between them
//! is each site's own, and `izar_scheduler::scaling` decides it.

use izar_common::id::{DeploymentId, WorkerId};
use izar_common::wire::{Extensible, WireMessage};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// A change of the number of replicas that Izar made by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScalingChange {
    pub deployment: DeploymentId,
    pub from: u32,
    pub to: u32,
    pub reason: String,
    /// The proposer's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// The worker that must go, if another deployment needs its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerId>,
}

/// The result of autoscaling a deployment at this site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoscalingState {
    /// The number of replicas, while it is above the minimum.
    pub raised_to: Option<u32>,
    pub last: ScalingChange,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct AutoscalingRow(Extensible<AutoscalingState>);

impl ReplicatedConfig {
    /// The number of workers that a deployment should have now.
    pub fn desired_replicas(&self, deployment: &Deployment) -> u32 {
        let scaled = self.scaled.get(&deployment.id);
        let raised_to = scaled.and_then(|scaled| scaled.raised_to);
        raised_to.unwrap_or_else(|| self.min_replicas(deployment))
    }

    /// The number of workers that a deployment needs now, whatever its load.
    pub fn min_replicas(&self, deployment: &Deployment) -> u32 {
        if self.asleep.contains(&deployment.id) {
            0
        } else {
            deployment.replicas
        }
    }

    /// The number of workers that a deployment may have now. If changes at two sites have crossed the bounds, the
    /// minimum wins.
    pub fn max_replicas(&self, deployment: &Deployment) -> u32 {
        match self.min_replicas(deployment) {
            0 => 0,
            min => min.max(self.options_of(&deployment.id).max_replicas.unwrap_or(0)),
        }
    }

    /// Brings a deployment's replicas within their bounds. Whatever changes the bounds must call this.
    pub(crate) fn clamp_scaled_replicas(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        let Some(mut scaled) = self.scaled.remove(id) else {
            return;
        };
        let is_autoscaled = self.options_of(id).max_replicas.is_some();
        let Some(deployment) = self.deployments.get(id).filter(|_| is_autoscaled) else {
            journal.delete(&AutoscalingRow(Extensible(scaled)));
            return;
        };
        scaled.raised_to = scaled
            .raised_to
            .map(|replicas| replicas.min(self.max_replicas(deployment)))
            .filter(|replicas| *replicas > deployment.replicas);
        journal.save(&AutoscalingRow(Extensible(scaled.clone())));
        self.scaled.insert(id.clone(), scaled);
    }
}

impl ReplicatedState {
    /// Applies a controller's decision, unless the number or its bounds have changed since.
    pub(crate) fn scale(
        &mut self,
        journal: &mut ApplyJournal,
        change: &ScalingChange,
    ) -> Result<(), CommandRejection> {
        let config = &mut self.config;
        let id = &change.deployment;
        let is_current = config.deployments.get(id).is_some_and(|deployment| {
            let bounds = config.min_replicas(deployment)..=config.max_replicas(deployment);
            config.desired_replicas(deployment) == change.from && bounds.contains(&change.to)
        });
        if !is_current || change.from == change.to {
            return Err(CommandRejection::ChangedMeanwhile(id.clone()));
        }

        // Retire the worker in the same step. Otherwise, the planner would retire another worker, or replace this one.
        if let Some(worker) = &change.worker {
            let placement = config.plan.workers.get_mut(worker);
            let placement = placement.ok_or(CommandRejection::OutdatedPlan)?;
            placement.retiring_ms.get_or_insert(change.at_ms);
            config.plan.version += 1;
            journal.save(&config.plan);
        }
        let scaled = AutoscalingState {
            raised_to: Some(change.to),
            last: change.clone(),
        };
        config.scaled.insert(id.clone(), scaled);
        config.clamp_scaled_replicas(journal, id);

        let event = AuditEvent::Scaled {
            deployment: id.clone(),
            from: change.from,
            to: change.to,
            reason: change.reason.clone(),
        };
        self.audit(journal, event);
        Ok(())
    }
}

impl WireMessage for AutoscalingRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 52;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for AutoscalingRow {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.last.deployment.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for scaled in state.config.scaled.values() {
            visit(&Self(Extensible(scaled.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let Self(Extensible(scaled)) = self;
        let id = scaled.last.deployment.clone();
        state.config.scaled.insert(id, scaled);
        Ok(())
    }
}
