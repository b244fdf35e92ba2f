//! The placement planner: computes a plan of which worker runs where, from the desired deployments and the connected
//! agents. Only the leader runs it. The plan becomes a command, so that assignments derive from replicated state.
//!
//! Pure. A new worker goes to an agent that satisfies the deployment's constraints and has capacity. Agents without a
//! worker of this deployment come first; ties are broken by their GPUs, then by their number of workers
//! (`fit::PlacementPenalty`), then by name.
//!
//! Workers that conform to their deployment stay. Others are replaced by a rolling update: those with another revision
//! or other options, on a draining agent or one whose GPUs are being repaired, on an unhealthy GPU, or next to another
//! replica while another agent has none. The new worker starts first; when it is ready, the old one retires, which
//! means that it finishes its requests and takes no new ones. So a deployment never has fewer ready workers than it had
//! or wants, unless no agent has capacity for both. An agent that stays disconnected loses its workers if others can
//! take them, and so does one on which they keep failing (`rescheduling`). Planning again with the result changes
//! nothing.

mod extra_replicas;
mod feasibility;
mod fit;
mod groups;
mod ngram_tables;
mod placement;
mod rescheduling;
mod retirement;
pub mod rollouts;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use izar_common::engines::ModelEngineKind;
use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, Hash, NodeId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_state::deployments::plan::MAX_PLANNED_WORKERS;
use izar_state::{
    Deployment, MAX_DEPLOYMENT_REPLICAS, PlacementPlan, ReplicatedConfig, Standing, WorkerPlacement,
};

use crate::fleet::{AgentView, FleetView, UnknownFootprintReason};
use crate::gpu_inventory;
use crate::restarts::CrashLoopKind;
pub use extra_replicas::{ExtraReplicaLossReason, can_add_replica, find_shortage, lacks_capacity};
pub use feasibility::{
    PlacementFeasibility, WorkersCountedForMemoryFit, blocked_reason, memory_per_replica,
    neighbouring_cache_to_lower, predict_placement, unplaced_reason,
};
use fit::{PlacementCandidate, WorkerPartOnAgent};
pub use ngram_tables::{NgramTableShortfall, ngram_table_shortfall};
pub use retirement::immovable_answers;

/// How long an agent may be disconnected before others get its workers. This is longer than a restart of the server's
/// daemon, because moving a worker means loading its model again.
pub const AGENT_LOST_TIMEOUT_MS: u64 = 60_000;

/// How long a new leader waits before it considers any agent lost: its own sessions may just be
/// starting.
pub const NEW_LEADER_GRACE_MS: u64 = 10_000;

/// An assignment is sent as one frame, which limits its size. A server has fewer accelerators than this.
pub const MAX_WORKERS_PER_AGENT: usize = 64;

/// How long a worker stays after it began to retire, even if it is idle, so that every controller
/// learns of it before it ends.
pub const MIN_WORKER_RETIRING_TIME_MS: u64 = 1_000;

/// How long a retiring worker may take to finish its requests. After that it stays only for answers that cannot move,
/// and only if no missing replica needs its room (`retirement`).
pub const WORKER_RETIRING_TIMEOUT_MS: u64 = 900_000;

/// The times that a plan depends on, in Unix milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct PlannerTimestamps {
    pub now_ms: u64,
    /// Since when this controller leads.
    pub leader_since_ms: u64,
}

/// Returns the plan that should replace the current one, or `None` if the current one is right.
pub fn next_plan(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    times: PlannerTimestamps,
) -> Option<PlacementPlan> {
    let mut builder = PlacementPlanBuilder {
        config,
        fleet,
        times,
        workers: Cow::Borrowed(&config.plan.workers),
    };
    builder.retire_undeployed();
    builder.remove_retired();
    for deployment in config.deployments.values() {
        let deployment = &Deployment {
            replicas: config.desired_replicas(deployment),
            ..deployment.clone()
        };
        builder.retire_broken_groups(deployment);
        builder.evacuate_lost_agents(deployment);
        builder.retire_surplus(deployment);
        builder.reschedule_failing(deployment);
        builder.place_missing(deployment);
        builder.spread_replicas(deployment);
        builder.retire_replaced(deployment);
    }
    let workers = builder.workers.into_owned();
    if workers == config.plan.workers {
        None
    } else {
        Some(PlacementPlan {
            version: config.plan.version + 1,
            workers,
        })
    }
}

/// Returns every deployment with the number of its workers that are ready and not retiring.
pub fn ready_replica_counts<'a>(
    config: &'a ReplicatedConfig,
    fleet: &FleetView,
) -> Vec<(&'a Deployment, u32)> {
    let mut counts = BTreeMap::new();
    for (id, placement) in &config.plan.workers {
        let view = fleet.agents.get(&placement.agent);
        let is_serving =
            placement.retiring_ms.is_none() && view.is_some_and(|view| is_ready(view, id));
        *counts.entry(&placement.deployment).or_insert(0) += u32::from(is_serving);
    }
    let with_count =
        |deployment: &'a Deployment| (deployment, counts.get(&deployment.id).copied().unwrap_or(0));
    config.deployments.values().map(with_count).collect()
}

/// Whether all workers that serve on an agent would find capacity elsewhere at the same time. If so, the agent can be
/// drained without leaving its deployments with fewer serving workers. It cannot while a retiring worker there has
/// answers that cannot move, because they may outlast the time for a repair.
pub fn can_drain_agent(config: &ReplicatedConfig, fleet: &FleetView, agent: &NodeId) -> bool {
    let is_awaited = |(id, placement): (&WorkerId, &WorkerPlacement)| {
        placement.for_agent(agent).is_some() && immovable_answers(config, fleet, id, placement) > 0
    };
    if config.plan.workers.iter().any(is_awaited) {
        return false;
    }

    let mut drained_config = config.clone();
    drained_config
        .cordon_states
        .insert(agent.clone(), Standing::Draining { within_ms: 0 });
    let mut builder = PlacementPlanBuilder::without_clock(&drained_config, fleet);
    let is_serving = |(id, placement): &(&WorkerId, &WorkerPlacement)| {
        placement.for_agent(agent).is_some()
            && placement.retiring_ms.is_none()
            && builder.is_worker_ready(id)
    };
    let serving: Vec<(WorkerId, DeploymentId)> = builder
        .workers
        .iter()
        .filter(is_serving)
        .map(|(id, placement)| (id.clone(), placement.deployment.clone()))
        .collect();
    serving.into_iter().all(|(id, deployment)| {
        // Workers of removed deployments need no new placement.
        let Some(deployment) = drained_config.deployments.get(&deployment) else {
            return true;
        };
        let Some(placement) = builder.best_candidate(deployment) else {
            return false;
        };
        builder.assign(id, deployment, placement);
        true
    })
}

/// A worker's number within its deployment.
fn worker_number(deployment: &DeploymentId, worker: &WorkerId) -> Option<u32> {
    worker
        .as_str()
        .strip_prefix(deployment.as_str())?
        .strip_prefix('.')?
        .parse()
        .ok()
}

/// Returns the id of a deployment's n-th worker, or `None` if it would be too long. Such a deployment is refused (see
/// [`can_name_workers`]).
fn worker_id(deployment: &DeploymentId, number: u32) -> Option<WorkerId> {
    WorkerId::new(&format!("{deployment}.{number}")).ok()
}

/// Whether all workers that a deployment may ever have get a valid id. While they are being
/// replaced, there are twice as many.
pub fn can_name_workers(deployment: &DeploymentId) -> bool {
    worker_id(deployment, 2 * MAX_DEPLOYMENT_REPLICAS - 1).is_some()
}

/// A working copy of the plan, for the next plan or for a what-if question.
#[derive(Clone)]
struct PlacementPlanBuilder<'a> {
    config: &'a ReplicatedConfig,
    fleet: &'a FleetView,
    times: PlannerTimestamps,
    workers: Cow<'a, BTreeMap<WorkerId, WorkerPlacement>>,
}

impl<'a> PlacementPlanBuilder<'a> {
    /// Starts from the current plan, for questions that do not depend on the time.
    fn without_clock(config: &'a ReplicatedConfig, fleet: &'a FleetView) -> Self {
        let times = PlannerTimestamps {
            now_ms: 0,
            leader_since_ms: 0,
        };
        Self {
            config,
            fleet,
            times,
            workers: Cow::Borrowed(&config.plan.workers),
        }
    }

    /// Retires the workers of removed deployments.
    fn retire_undeployed(&mut self) {
        for placement in self.workers.to_mut().values_mut() {
            if !self.config.deployments.contains_key(&placement.deployment) {
                placement.retiring_ms.get_or_insert(self.times.now_ms);
            }
        }
    }

    /// A deployment's workers that are not retiring.
    fn active_workers(
        &self,
        deployment: &Deployment,
    ) -> impl Iterator<Item = (&WorkerId, &WorkerPlacement)> {
        let id = deployment.id.clone();
        self.workers.iter().filter(move |(_, placement)| {
            placement.deployment == id && placement.retiring_ms.is_none()
        })
    }

    /// The active workers that match their deployment and may stay on their agents, sorted by number.
    fn conforming_workers(&self, deployment: &Deployment) -> Vec<WorkerId> {
        let may_stay = |id: &WorkerId, part: &WorkerPlacement| {
            !self.has_gpu_fault(part, id)
                && !matches!(
                    self.config.cordon_state(&part.agent),
                    Some(Standing::Draining { .. })
                )
                && fit::check_constraints(self.fleet, &part.agent, deployment).is_ok()
        };
        let conforming = |(id, placement): &(&WorkerId, &WorkerPlacement)| {
            matches_deployment(placement, deployment)
                && placement.per_agent().all(|part| may_stay(id, &part))
        };
        let mut conforming: Vec<_> = self
            .active_workers(deployment)
            .filter(conforming)
            .map(|(id, _)| id.clone())
            .collect();
        conforming.sort_by_cached_key(|id| worker_number(&deployment.id, id));
        conforming
    }

    /// A deployment's workers that are neither retiring nor in `conforming`.
    fn workers_to_replace(
        &self,
        deployment: &Deployment,
        conforming: &[WorkerId],
    ) -> Vec<WorkerId> {
        let conforming: BTreeSet<_> = conforming.iter().collect();
        let active = self.active_workers(deployment).map(|(id, _)| id);
        active
            .filter(|id| !conforming.contains(id))
            .cloned()
            .collect()
    }

    /// Counts the workers `ids` by their agents.
    fn count_by_agent(&self, ids: &[WorkerId]) -> BTreeMap<&NodeId, usize> {
        let mut counts = BTreeMap::new();
        for id in ids {
            *counts.entry(&self.workers[id].agent).or_default() += 1;
        }
        counts
    }

    /// Whether a worker's GPU is at fault. The worker is then replaced if any agent has capacity. This includes one
    /// that failed because of its GPU, but not one that is fetching or loading its model, which may still recover.
    fn has_gpu_fault(&self, placement: &WorkerPlacement, id: &WorkerId) -> bool {
        let view = self
            .fleet
            .agents
            .get(&placement.agent)
            .filter(|view| view.connected);
        let reported =
            view.and_then(|view| view.workers().iter().find(|worker| worker.worker == *id));
        let lacks_gpus = |view: &AgentView| {
            placement.engine.device.is_cuda()
                && !gpu_inventory::is_cuda_check_pending(view)
                && self
                    .openable_gpus(view, &placement.revision, &placement.engine)
                    .is_err()
        };
        reported.is_some_and(|worker| match worker.state {
            WorkerState::Fenced => true,
            WorkerState::Backoff => worker.share == 0 || view.is_some_and(lacks_gpus),
            WorkerState::Fetching | WorkerState::Loading | WorkerState::Ready => false,
        })
    }

    fn is_worker_ready(&self, id: &WorkerId) -> bool {
        let view = self
            .workers
            .get(id)
            .and_then(|placement| self.fleet.agents.get(&placement.agent));
        view.is_some_and(|view| is_ready(view, id))
    }

    /// Moves a deployment's workers away from lost agents, as far as other agents have capacity.
    fn evacuate_lost_agents(&mut self, deployment: &Deployment) {
        let lost = |(_, placement): &(&WorkerId, &WorkerPlacement)| {
            is_agent_lost(self.fleet, self.times, &placement.agent)
        };
        let lost: Vec<WorkerId> = self
            .active_workers(deployment)
            .filter(lost)
            .map(|(id, _)| id.clone())
            .collect();
        self.place_workers(deployment, &lost);
    }

    /// Retires surplus workers: first those that keep failing or are not ready, then those that
    /// share an agent, then the highest numbers.
    fn retire_surplus(&mut self, deployment: &Deployment) {
        loop {
            let conforming = self.conforming_workers(deployment);
            let counts = self.count_by_agent(&conforming);
            let shares_agent = |id: &WorkerId| counts[&self.workers[id].agent] > 1;
            // If a new worker is still starting on an agent of its own, wait for it. Then one of
            // those that share an agent retires.
            let has_ready_on_shared_agent = conforming
                .iter()
                .any(|id| shares_agent(id) && self.is_worker_ready(id));
            let worst_crash_loop = conforming.iter().filter_map(|id| self.crash_loop(id)).max();
            let is_awaited = |id: &WorkerId| match worst_crash_loop {
                None => !self.is_worker_ready(id) && !shares_agent(id) && has_ready_on_shared_agent,
                Some(CrashLoopKind::Unstable) => {
                    !self.is_worker_ready(id) && self.crash_loop(id).is_none()
                }
                Some(CrashLoopKind::CannotStart) => false,
            };
            let surplus = conforming
                .len()
                .saturating_sub(deployment.replicas as usize);
            if surplus == 0 || (surplus == 1 && conforming.iter().any(is_awaited)) {
                return;
            }
            let retirement_order = |(number, id): &(usize, &WorkerId)| {
                (
                    Reverse(self.crash_loop(id)),
                    self.is_worker_ready(id),
                    self.is_healthy(id),
                    !shares_agent(id),
                    Reverse(*number),
                )
            };
            let Some(id) = conforming
                .iter()
                .enumerate()
                .min_by_key(retirement_order)
                .map(|(_, id)| id.clone())
            else {
                return;
            };
            self.retire(&id);
        }
    }

    /// Creates the missing workers, with the lowest free numbers. While old ones still serve, new ones start in small
    /// steps (the surge), so that a rollout needs little additional capacity.
    fn place_missing(&mut self, deployment: &Deployment) {
        let conforming = self.conforming_workers(deployment);
        let mut missing = (deployment.replicas as usize).saturating_sub(conforming.len());
        let old = self.workers_to_replace(deployment, &conforming);
        let old = old.iter().filter(|id| self.is_worker_ready(id)).count();
        if old > 0 {
            let starting = conforming
                .iter()
                .filter(|id| !self.is_worker_ready(id))
                .count();
            let max_surge = (deployment.replicas as usize / 4).max(1);
            // Workers that are gone are replaced at once; only a rollout happens in steps.
            let lost = (deployment.replicas as usize).saturating_sub(conforming.len() + old);
            missing = missing.min(max_surge.saturating_sub(starting).max(lost));
        }
        self.place_workers(deployment, &self.free_ids(deployment, missing));
    }

    /// Spreads replicas that share an agent, which happens when they were created before a second agent connected. A
    /// replica that does not serve moves at once. If all serve, one more is created on an agent without any, and one of
    /// those that share retires when it is ready.
    fn spread_replicas(&mut self, deployment: &Deployment) {
        loop {
            let conforming = self.conforming_workers(deployment);
            let counts = self.count_by_agent(&conforming);
            let colocated: Vec<&WorkerId> = conforming
                .iter()
                .filter(|id| counts[&self.workers[*id].agent] > 1)
                .collect();
            if colocated.is_empty() || deployment.engine.nodes() > 1 {
                return;
            }
            let Some(target) = self
                .best_candidate(deployment)
                .filter(|candidate| !counts.contains_key(&candidate.agent))
                .filter(|candidate| !self.has_failed_on(&candidate.agent, deployment))
            else {
                return;
            };
            if let Some(id) = colocated.iter().rev().find(|id| !self.is_worker_ready(id)) {
                let id = (*id).clone();
                self.assign(id, deployment, target);
                continue;
            }
            let is_settled = conforming.len() == deployment.replicas as usize
                && conforming.iter().all(|id| self.is_worker_ready(id));
            if is_settled {
                let Some(id) = self.free_ids(deployment, 1).pop() else {
                    return;
                };
                // This is one too many until it is ready. Then the highest number among those that
                // share an agent becomes surplus.
                self.assign(id, deployment, target);
            }
            return;
        }
    }

    /// Retires old workers as new ones become ready, so that the desired number of workers is always ready.
    fn retire_replaced(&mut self, deployment: &Deployment) {
        let conforming = self.conforming_workers(deployment);
        let desired = deployment.replicas as usize;
        let mut old = self.workers_to_replace(deployment, &conforming);
        // GPUs are freed in the order of their indexes, so that a successor with more GPUs finds adjacent ones.
        old.sort_by_key(|id| {
            let placement = &self.workers[id];
            let gpu = placement
                .engine
                .gpus()
                .next()
                .map(|gpu| (&placement.agent, gpu));
            (self.is_worker_ready(id), gpu)
        });
        let mut ready_count = self
            .active_workers(deployment)
            .filter(|(id, _)| self.is_worker_ready(id))
            .count();
        let is_replaced = conforming.len() >= desired;
        for id in &old {
            let is_serving = self.is_worker_ready(id);
            let is_blocking = !is_replaced && self.blocks_successor(deployment, id, &conforming);
            if (!is_serving && is_replaced) || (is_serving && ready_count > desired) || is_blocking
            {
                self.retire(id);
                ready_count -= usize::from(is_serving);
                if is_blocking {
                    return;
                }
            }
        }
    }

    /// Whether an outdated worker uses the capacity that its successor needs, and no other replacement is starting.
    /// Then the outdated worker must stop first.
    fn blocks_successor(
        &self,
        deployment: &Deployment,
        id: &WorkerId,
        conforming: &[WorkerId],
    ) -> bool {
        let placement = &self.workers[id];
        let is_old = !matches_deployment(placement, deployment);
        let has_retiring = self
            .workers
            .values()
            .any(|other| other.deployment == deployment.id && other.retiring_ms.is_some());
        if !is_old
            || has_retiring
            || self.awaited_footprint(deployment).is_some()
            || conforming.iter().any(|id| !self.is_worker_ready(id))
            || self.best_candidate(deployment).is_some()
            || self.awaits_preemption(deployment)
        {
            return false;
        }
        self.fits_instead_of(deployment, placement)
    }

    /// Whether a deployment's next worker would fit on an agent of `placement`, once its outdated workers are gone. A
    /// successor with more GPUs may need the capacity of several.
    fn fits_instead_of(&self, deployment: &Deployment, placement: &WorkerPlacement) -> bool {
        let stays = |other: &WorkerPlacement| {
            other.deployment != deployment.id || matches_deployment(other, deployment)
        };
        let mut trial = self.clone();
        trial.workers.to_mut().retain(|_, other| stays(other));
        let by_agent = trial.placements_by_agent();
        let fits = |agent| {
            self.best_candidate_on(
                agent,
                by_agent.get(agent).map_or(&[], Vec::as_slice),
                deployment,
            )
            .is_ok()
        };
        placement.agents().any(fits)
            && (deployment.engine.nodes() == 1 || trial.best_candidate(deployment).is_some())
    }

    fn assign(&mut self, id: WorkerId, deployment: &Deployment, candidate: PlacementCandidate) {
        let Deployment {
            id: deployment_id,
            revision,
            mut engine,
            ..
        } = deployment.clone();
        if let Some(external) = &mut engine.external {
            external.group = candidate.group.map(Extensible);
        }
        self.workers.to_mut().insert(
            id,
            WorkerPlacement {
                deployment: deployment_id,
                agent: candidate.agent,
                revision,
                engine: EngineOptions {
                    device: candidate.device,
                    ..engine
                },
                retiring_ms: None,
            },
        );
    }

    fn retire(&mut self, id: &WorkerId) {
        if let Some(placement) = self.workers.to_mut().get_mut(id) {
            placement.retiring_ms.get_or_insert(self.times.now_ms);
        }
    }

    /// Connected agents whose resources are known.
    fn available_agents(&self) -> impl Iterator<Item = &'a NodeId> {
        let is_available =
            |(_, view): &(&NodeId, &AgentView)| view.connected && view.report.is_some();
        self.fleet
            .agents
            .iter()
            .filter(is_available)
            .map(|(id, _)| id)
    }

    /// Why the first worker of a language model must wait until its memory footprint is known. Later workers never
    /// wait, because they may replace a failed one.
    fn awaited_footprint(&self, deployment: &Deployment) -> Option<UnknownFootprintReason> {
        deployment
            .revisions()
            .find_map(|revision| self.awaited_footprint_of(deployment, &revision))
    }

    fn awaited_footprint_of(
        &self,
        deployment: &Deployment,
        revision: &Hash,
    ) -> Option<UnknownFootprintReason> {
        let reason = match self.fleet.footprints.get(revision) {
            _ if deployment.engine.external.is_some() => return None,
            None if self.engine_kind(revision) == Some(ModelEngineKind::Decoder) => {
                UnknownFootprintReason::Pending
            }
            Some(Err(reason)) if deployment.engine.device == ComputeDevice::AnyCuda => {
                reason.clone()
            }
            _ => return None,
        };
        let mut planned = self.config.plan.workers.values();
        planned
            .all(|placement| !placement.uses_revision(*revision))
            .then_some(reason)
    }

    /// The workers of each agent that has any.
    fn placements_by_agent(&self) -> BTreeMap<&NodeId, Vec<WorkerPartOnAgent<'_>>> {
        let mut by_agent = BTreeMap::<_, Vec<_>>::new();
        for placement in self.workers.values() {
            for (agent, part) in placement.agents().zip(placement.per_agent()) {
                by_agent.entry(agent).or_default().push(part);
            }
        }
        by_agent
    }
}

/// Whether a worker has its deployment's revision and options, and is not retiring.
pub fn matches_deployment(placement: &WorkerPlacement, deployment: &Deployment) -> bool {
    placement.deployment == deployment.id
        && placement.retiring_ms.is_none()
        && placement.revision == deployment.revision
        && placement
            .engine
            .equals_ignoring_placement(&deployment.engine)
        && [placement.engine.device, ComputeDevice::AnyCuda].contains(&deployment.engine.device)
}

/// Whether a worker awaits its replacement, because it or its agent is not what its deployment asks for.
pub fn is_outdated(
    placement: &WorkerPlacement,
    deployment: &Deployment,
    fleet: &FleetView,
) -> bool {
    let is_allowed = placement
        .agents()
        .all(|agent| fit::check_constraints(fleet, agent, deployment).is_ok());
    placement.retiring_ms.is_none() && !(is_allowed && matches_deployment(placement, deployment))
}

fn is_agent_lost(fleet: &FleetView, times: PlannerTimestamps, agent: &NodeId) -> bool {
    let view = fleet.agents.get(agent);
    let last_seen_ms = view.map_or(fleet.since_ms, |view| {
        view.last_report_ms.max(fleet.since_ms)
    });
    !view.is_some_and(|view| view.connected)
        && times.now_ms.saturating_sub(last_seen_ms) >= AGENT_LOST_TIMEOUT_MS
        && times.now_ms.saturating_sub(times.leader_since_ms) >= NEW_LEADER_GRACE_MS
}

fn is_ready(view: &AgentView, id: &WorkerId) -> bool {
    let reported = view.workers().iter().find(|worker| worker.worker == *id);
    view.connected && reported.is_some_and(|worker| worker.state == WorkerState::Ready)
}

#[cfg(test)]
mod tests;
