//! What-if questions that change no plan: why replicas cannot be placed, and how much memory a deployment would find.

use std::collections::BTreeSet;

use izar_common::wire::agent::ComputeDevice;
use izar_state::{Deployment, ReplicatedConfig, WorkerPlacement};

use super::PlacementPlanBuilder;
use super::fit::AgentPlacementRejection;
use crate::fleet::{FleetView, UnknownFootprintReason};
use crate::gpu_inventory::AgentWithoutGpuReason;

/// Further reasons of one explanation are only counted.
const MAX_LISTED_INFEASIBILITY_REASONS: usize = 16;

/// Which other workers count as using memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkersCountedForMemoryFit {
    OtherDeployments,
    Nothing,
}

/// What will become of a deployment's missing replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlacementFeasibility {
    Placed,
    /// The model or some GPUs are not examined yet.
    Unknown,
    Blocked(String),
}

/// Why a deployment's next worker cannot be placed.
pub(super) struct UnplacedExplanation {
    pub reason: String,
    /// Whether the cause may be transient.
    pub is_transient: bool,
}

/// Returns why a deployment's next worker cannot be placed now; `None` if it can, or if none is missing.
pub fn unplaced_reason(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> Option<String> {
    let builder = PlacementPlanBuilder::without_clock(config, fleet);
    let missing = builder.missing_replicas(deployment, config.desired_replicas(deployment));
    (missing > 0 && builder.best_candidate(deployment).is_none())
        .then(|| builder.explain_unplaced(deployment, missing).reason)
}

/// Like [`unplaced_reason`], for replicas of the minimum that waiting will not help: they cannot be placed even when
/// retiring, outdated and extra workers are gone, and everything about the model and the agents is known.
pub fn blocked_reason(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> Option<String> {
    match PlacementPlanBuilder::without_clock(config, fleet).into_outcome(deployment) {
        PlacementFeasibility::Blocked(reason)
            if !PlacementPlanBuilder::without_clock(config, fleet).needs_preemption(deployment) =>
        {
            Some(reason)
        }
        _ => None,
    }
}

/// Whether a deployment's minimum can be placed, once the extra replicas of others are preempted.
pub fn predict_placement(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> PlacementFeasibility {
    let mut builder = PlacementPlanBuilder::without_clock(config, fleet);
    builder.remove_all_extras();
    builder.into_outcome(deployment)
}

/// Returns the memory that each process or GPU of a replica could have, for as many replicas as are desired and can be
/// placed. The largest comes first.
pub fn memory_per_replica(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
    counted: WorkersCountedForMemoryFit,
) -> Vec<u64> {
    let mut builder = PlacementPlanBuilder::without_clock(config, fleet);
    // A temporary load must not cost another deployment its precision.
    builder.remove_all_extras();
    let replicas = u64::from(deployment.replicas.max(1));
    let (replicas_per_host, ranks) = match deployment.engine.device {
        ComputeDevice::Cpu if deployment.constraints.apart => (1, deployment.engine.split),
        ComputeDevice::Cpu => (replicas, deployment.engine.split),
        _ => (1, 1),
    };
    let mut by_agent = builder.placements_by_agent();
    let mut memory = Vec::new();
    for agent in builder.available_agents() {
        let mut placements = by_agent.remove(agent).unwrap_or_default();
        placements.retain(|placement| {
            counted == WorkersCountedForMemoryFit::OtherDeployments
                && is_other_deployment(placement, deployment)
        });
        let candidates = builder
            .candidates_on(agent, &placements, deployment)
            .unwrap_or_default();
        for free_bytes in candidates
            .iter()
            .filter_map(|candidate| candidate.free_bytes)
        {
            memory.extend(
                (1..=replicas_per_host).map(|workers| free_bytes / workers / u64::from(ranks)),
            );
        }
    }
    memory.sort_unstable_by(|a, b| b.cmp(a));
    memory.truncate(replicas as usize);
    memory
}

/// Whether a worker belongs to another deployment, and stays.
fn is_other_deployment(placement: &WorkerPlacement, deployment: &Deployment) -> bool {
    placement.deployment != deployment.id && placement.retiring_ms.is_none()
}

impl PlacementPlanBuilder<'_> {
    fn into_outcome(mut self, deployment: &Deployment) -> PlacementFeasibility {
        let missing = self.missing_replicas(deployment, self.config.min_replicas(deployment));
        if missing == 0 {
            return PlacementFeasibility::Placed;
        }
        let conforming = BTreeSet::from_iter(self.conforming_workers(deployment));
        self.workers.to_mut().retain(|id, placement| {
            is_other_deployment(placement, deployment) || conforming.contains(id)
        });
        let missing = missing - self.place_workers(deployment, &self.free_ids(deployment, missing));
        if missing == 0 || self.best_candidate(deployment).is_some() {
            return PlacementFeasibility::Placed;
        }
        let explanation = self.explain_unplaced(deployment, missing);
        if explanation.is_transient {
            PlacementFeasibility::Unknown
        } else {
            PlacementFeasibility::Blocked(explanation.reason)
        }
    }

    pub(super) fn missing_replicas(&self, deployment: &Deployment, desired: u32) -> usize {
        (desired as usize).saturating_sub(self.conforming_workers(deployment).len())
    }

    /// Returns why the next worker cannot be placed.
    pub(super) fn explain_unplaced(
        &self,
        deployment: &Deployment,
        missing: usize,
    ) -> UnplacedExplanation {
        let with_count = |reason: String| format!("{missing} without a place: {reason}");
        if let Some(reason) = self.awaited_footprint(deployment) {
            return UnplacedExplanation {
                reason: with_count(reason.to_string()),
                is_transient: !matches!(reason, UnknownFootprintReason::Unreadable(_)),
            };
        }
        let mut reasons = Vec::new();
        let mut is_transient = false;
        let mut placements = self.placements_by_agent();
        for agent in self.available_agents() {
            let placements = placements.remove(agent).unwrap_or_default();
            if let Err(error) = self.best_candidate_on(agent, &placements, deployment) {
                is_transient |=
                    error == AgentPlacementRejection::NoGpus(AgentWithoutGpuReason::Unchecked);
                reasons.push(format!("{agent}: {error}"));
            }
        }
        if let nodes @ 2.. = deployment.engine.nodes() {
            let free = self.available_agents().count() - reasons.len();
            reasons.insert(
                0,
                format!("a replica needs {nodes} servers, and there is room on {free}"),
            );
        }
        if let more @ 1.. = reasons
            .len()
            .saturating_sub(MAX_LISTED_INFEASIBILITY_REASONS)
        {
            reasons.truncate(MAX_LISTED_INFEASIBILITY_REASONS);
            reasons.push(format!("and {more} more"));
        }
        if reasons.is_empty() {
            reasons.push("no agent is connected".into());
        }
        UnplacedExplanation {
            reason: with_count(reasons.join("; ")),
            is_transient,
        }
    }
}
