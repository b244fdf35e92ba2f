//! What-if questions that change no plan: why replicas cannot be placed, and how much memory a deployment would find.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::DeploymentId;
use izar_common::wire::agent::ComputeDevice;
use izar_state::{Deployment, ReplicatedConfig, WorkerPlacement};

use super::fit::{AgentPlacementRejection, WorkerPartOnAgent};
use super::{PlacementPlanBuilder, matches_deployment};
use crate::fleet::{FleetView, UnknownFootprintReason};
use crate::gpu_inventory::AgentWithoutGpuReason;
use crate::sizing;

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

/// If a replica of `deployment` would fit a host once other deployments had smaller KV caches, returns the one whose
/// cache can give up the most.
pub fn neighbouring_cache_to_lower(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> Option<Deployment> {
    let mut builder = PlacementPlanBuilder::without_clock(config, fleet);
    builder.remove_all_extras();
    let mut by_agent = builder.placements_by_agent();
    for agent in builder.available_agents() {
        let mut placements = by_agent.remove(agent).unwrap_or_default();
        placements.retain(|placement| is_other_deployment(placement, deployment));
        let neighbours = placements
            .iter()
            .filter_map(|placement| config.deployments.get(&placement.deployment));
        if let Err(AgentPlacementRejection::HostMemory { free, needed }) =
            builder.best_candidate_on(agent, &placements, deployment)
            && let Some(owner) = builder.host_cache_to_lower(neighbours, needed - free)
        {
            return Some(owner.clone());
        }
    }
    None
}

fn advise_smaller_cache(owner: &Deployment) -> String {
    let (id, mib) = (&owner.id, owner.engine.kv_cache_budget() >> 20);
    format!("to make room, lower --cache-mib of {id} from {mib}")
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
                let advice = match error {
                    AgentPlacementRejection::HostMemory { free, needed } => {
                        self.suggest_smaller_cache(&placements, deployment, needed - free)
                    }
                    AgentPlacementRejection::GpuMemory { free, needed, .. } => {
                        (self.spare_cache_bytes(deployment) >= needed - free)
                            .then(|| advise_smaller_cache(deployment))
                    }
                    _ => None,
                };
                reasons.push(match advice {
                    Some(advice) => format!("{agent}: {error}; {advice}"),
                    None => format!("{agent}: {error}"),
                });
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

    /// Names the KV cache that can give up the most host memory, if smaller caches would make room for one more worker
    /// of `deployment` beside `placements`.
    fn suggest_smaller_cache(
        &self,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
        missing_bytes: u64,
    ) -> Option<String> {
        let neighbours = placements
            .iter()
            .filter(|placement| placement.deployment != deployment.id)
            .filter_map(|placement| self.config.deployments.get(&placement.deployment));
        let own_workers = placements
            .iter()
            .filter(|placement| matches_deployment(placement, deployment))
            .count();
        let own = std::iter::repeat_n(deployment, own_workers + 1);
        self.host_cache_to_lower(neighbours.chain(own), missing_bytes)
            .map(advise_smaller_cache)
    }

    /// The deployment whose KV caches can give up the most host memory, if all together can free `missing_bytes`.
    /// `owners` has the deployment of each worker on the host.
    fn host_cache_to_lower<'d>(
        &self,
        owners: impl Iterator<Item = &'d Deployment>,
        missing_bytes: u64,
    ) -> Option<&'d Deployment> {
        let mut spares = BTreeMap::<&DeploymentId, (&Deployment, u64)>::new();
        for owner in owners {
            if owner.engine.device == ComputeDevice::Cpu && owner.constraints.memory_bytes == 0 {
                let (_, bytes) = spares.entry(&owner.id).or_insert((owner, 0));
                *bytes += u64::from(owner.engine.split) * self.spare_cache_bytes(owner);
            }
        }
        let total_bytes: u64 = spares.values().map(|(_, bytes)| bytes).sum();
        let (owner, _) = spares.into_values().max_by_key(|(_, bytes)| *bytes)?;
        (total_bytes >= missing_bytes).then_some(owner)
    }

    /// The memory that each process or GPU of a worker would free with the smallest KV cache that still serves.
    fn spare_cache_bytes(&self, deployment: &Deployment) -> u64 {
        let engine = &deployment.engine;
        let footprint = self
            .fleet
            .footprint_with_draft(&deployment.revision, engine)
            .filter(|_| engine.external.is_none());
        footprint.map_or(0, |footprint| {
            let min_bytes = sizing::min_cache_bytes(&footprint, engine);
            engine.kv_cache_budget().saturating_sub(min_bytes)
        })
    }
}
