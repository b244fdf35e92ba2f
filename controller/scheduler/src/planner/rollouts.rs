//! Monitors the rollouts of deployments: changed settings are proven once a worker is ready with them, and have failed
//! if none can start, or if their loading hangs.
//!
//! While all previous workers still run, a failed change is retried, because that costs nothing. If some are gone, the
//! site rolls back to their settings. Another attempt would stop them again, so only an operator starts one.

use std::collections::BTreeMap;

use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::loading::LoadingStatus;
use izar_state::deployments::rollouts::{RolloutFailure, RolloutStatus};
use izar_state::{Deployment, ReplicatedConfig};

use super::{
    PlacementFeasibility, PlacementPlanBuilder, blocked_reason, is_outdated, predict_placement,
};
use crate::fleet::FleetView;
use crate::restarts::CrashLoopKind;

/// After this many failed placements, the change is to blame rather than a server.
const MAX_ROLLOUT_PLACEMENT_FAILURES: u32 = 2;

/// How long a change must be seen to hang, or to leave a deployment without any worker. A GPU that was just freed looks
/// full, and the servers of one replica do not report at the same moment.
const BLOCKED_ROLLOUT_TIMEOUT_MS: u64 = 30_000;

/// A load hangs after this many usual load times, if it has shown no progress for a whole one.
const HUNG_LOAD_FACTOR: u64 = 3;

/// The shortest time without progress. New options may add a silent step, such as capturing CUDA graphs.
const MIN_HUNG_LOAD_STALL_MS: u64 = 600_000;

/// The longest reason that is stored.
const MAX_FAILURE_REASON_CHARS: usize = 1_000;

/// After an upgrade every deployment gets an update, and planning must go on.
const MAX_ROLLOUT_UPDATES_PER_ROUND: usize = 16;

/// A deployment's new rollout record; `None` deletes it.
pub type RolloutUpdate = (DeploymentId, Option<RolloutStatus>);

/// What the leader remembers between rounds. Soft state.
#[derive(Debug, Default)]
pub struct BlockedRolloutTracker {
    blocked_since_ms: BTreeMap<DeploymentId, u64>,
}

impl BlockedRolloutTracker {
    /// Returns the rollout records that should change.
    pub fn updates(
        &mut self,
        config: &ReplicatedConfig,
        fleet: &FleetView,
        now_ms: u64,
    ) -> Vec<RolloutUpdate> {
        let builder = PlacementPlanBuilder::without_clock(config, fleet);
        let previously_blocked = std::mem::take(&mut self.blocked_since_ms);
        let changed = config.deployments.iter().filter_map(|(id, running)| {
            let is_blocked_too_long = || {
                let since_ms = previously_blocked
                    .get(id)
                    .map_or(now_ms, |since_ms| now_ms.min(*since_ms));
                self.blocked_since_ms.insert(id.clone(), since_ms);
                now_ms - since_ms >= BLOCKED_ROLLOUT_TIMEOUT_MS
            };
            let saved = config.saved_deployment(running);
            let rollout = builder.evaluate_rollout(saved, is_blocked_too_long)?;
            Some((id.clone(), Some(rollout)))
        });
        let removed = config
            .rollouts
            .keys()
            .filter(|id| config.deployment_of_any_site(id).is_none());
        changed
            .chain(removed.map(|id| (id.clone(), None)))
            .take(MAX_ROLLOUT_UPDATES_PER_ROUND)
            .collect()
    }
}

/// Whether the last ready worker of a changed deployment must stop before a new one can start.
pub fn causes_downtime(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> bool {
    let is_serving = |builder: &PlacementPlanBuilder<'_>| {
        builder
            .active_workers(deployment)
            .any(|(id, _)| builder.is_worker_ready(id))
    };
    let mut builder = PlacementPlanBuilder::without_clock(config, fleet);
    if !is_serving(&builder) {
        return false;
    }
    // Each round retires at least one worker, and none becomes ready.
    loop {
        builder.workers.to_mut().retain(|_, placement| {
            placement.deployment != deployment.id || placement.retiring_ms.is_none()
        });
        builder.place_missing(deployment);
        let active_before = builder.active_workers(deployment).count();
        builder.retire_replaced(deployment);
        if builder.active_workers(deployment).count() == active_before {
            return !is_serving(&builder);
        }
    }
}

impl PlacementPlanBuilder<'_> {
    /// Returns a deployment's new rollout record, or `None` if the present one is up to date.
    fn evaluate_rollout(
        &self,
        saved: &Deployment,
        is_blocked_too_long: impl FnOnce() -> bool,
    ) -> Option<RolloutStatus> {
        let rollout = self.config.rollouts.get(&saved.id);
        let known_failure = self.config.failed_change(&saved.id);
        let new_workers = self.workers_with_settings(saved);
        let load_ms = self.longest_load_ms(&new_workers);
        if let Some(rollout) = rollout {
            if rollout.failure.is_some() && known_failure.is_none() {
                return Some(rollout.without_failure());
            }
            if rollout.proven.has_same_worker_settings(saved) {
                let has_new_load_time = load_ms.is_some() && load_ms != rollout.load_ms;
                return has_new_load_time.then(|| RolloutStatus {
                    load_ms,
                    ..rollout.clone()
                });
            }
        }
        if new_workers.iter().any(|id| self.is_worker_ready(id)) {
            return Some(RolloutStatus {
                proven: saved.clone(),
                failure: None,
                load_ms,
            });
        }

        let rollout = rollout?;
        let reason = match known_failure {
            Some(known_failure) if known_failure.is_reverted => return None,
            Some(known_failure) => known_failure.reason.clone(),
            None if self.active_workers(saved).next().is_none() => {
                blocked_reason(self.config, self.fleet, saved)
                    .filter(|_| self.must_revert(saved) && is_blocked_too_long())?
            }
            None => self.start_failure_reason(saved, &new_workers).or_else(|| {
                self.hang_reason(saved, &new_workers)
                    .filter(|_| is_blocked_too_long())
            })?,
        };
        let failure = RolloutFailure {
            of: saved.clone(),
            reason: reason.chars().take(MAX_FAILURE_REASON_CHARS).collect(),
            is_reverted: self.must_revert(saved),
        };
        (known_failure != Some(&failure)).then(|| RolloutStatus {
            proven: rollout.proven.clone(),
            failure: Some(Extensible(failure)),
            load_ms: rollout.load_ms,
        })
    }

    /// The workers that have these settings.
    fn workers_with_settings(&self, deployment: &Deployment) -> Vec<&WorkerId> {
        let active = self.active_workers(deployment);
        active
            .filter(|(_, placement)| !is_outdated(placement, deployment, self.fleet))
            .map(|(id, _)| id)
            .collect()
    }

    /// How long the slowest of these workers that are ready took to load.
    fn longest_load_ms(&self, workers: &[&WorkerId]) -> Option<u64> {
        let ready = workers.iter().filter(|id| self.is_worker_ready(id));
        let load_times = ready.filter_map(|id| {
            let view = self.fleet.agents.get(&self.workers[*id].agent)?;
            view.loading.get(*id)?.last_load_ms
        });
        load_times.max()
    }

    fn start_failure_reason(
        &self,
        saved: &Deployment,
        new_workers: &[&WorkerId],
    ) -> Option<String> {
        let id = *new_workers
            .iter()
            .find(|id| self.crash_loop(id) == Some(CrashLoopKind::CannotStart))?;
        if new_workers.iter().any(|id| self.is_starting(id))
            || (self.failed_placement_count(saved) < MAX_ROLLOUT_PLACEMENT_FAILURES
                && self.candidate_on_other_server(saved, id).is_some())
        {
            return None;
        }
        let details = self.workers[id].agents().filter_map(|agent| {
            let reported = self.fleet.agents.get(agent)?.workers();
            let worker = reported.iter().find(|worker| worker.worker == *id)?;
            // A process that is still ending has no reason yet.
            let is_ending = worker.state == WorkerState::Backoff && worker.pid.is_some();
            (!is_ending).then(|| format!("{agent}: {}", worker.detail))
        });
        details.reduce(|all, detail| format!("{all}; {detail}"))
    }

    /// Says which new worker hangs while loading, unless another one may still become ready.
    fn hang_reason(&self, saved: &Deployment, new_workers: &[&WorkerId]) -> Option<String> {
        let usual_load_ms = self.config.usual_load_ms(saved);
        let mut reason = None;
        for id in new_workers {
            match self.describe_hang(id, usual_load_ms) {
                Some(hang) => reason = Some(hang),
                None if self.is_starting(id) => return None,
                None => {}
            }
        }
        reason
    }

    /// The servers of a replica wait for each other, so it hangs only if each of them hangs or is ready.
    fn describe_hang(&self, id: &WorkerId, usual_load_ms: u64) -> Option<String> {
        let mut description = None;
        for agent in self.workers[id].agents() {
            let view = self.fleet.agents.get(agent).filter(|view| view.connected)?;
            let worker = view.workers().iter().find(|worker| worker.worker == *id)?;
            if worker.state == WorkerState::Ready {
                continue;
            }
            let status = view.loading.get(id)?;
            if worker.state != WorkerState::Loading || !is_load_hung(status, usual_load_ms) {
                return None;
            }
            let stalled_s = status.stalled_ms / 1000;
            description = Some(format!(
                "{agent}: loading has made no progress for {stalled_s} s"
            ));
        }
        description
    }

    /// Whether previous workers are missing, and could be placed.
    fn must_revert(&self, saved: &Deployment) -> bool {
        let Some(mut previous) = self.config.with_proven_settings(saved) else {
            return false;
        };
        let mut running = self.workers_with_settings(&previous);
        running.retain(|id| is_outdated(&self.workers[*id], saved, self.fleet));
        if running.len() >= self.config.desired_replicas(saved) as usize {
            return false;
        }
        previous.replicas = 1;
        let mut reverted = self.config.clone();
        reverted
            .deployments
            .insert(saved.id.clone(), previous.clone());
        !matches!(
            predict_placement(&reverted, self.fleet, &previous),
            PlacementFeasibility::Blocked(_)
        )
    }
}

fn is_load_hung(status: &LoadingStatus, usual_load_ms: u64) -> bool {
    status.loading_ms >= usual_load_ms.saturating_mul(HUNG_LOAD_FACTOR)
        && status.stalled_ms >= usual_load_ms.max(MIN_HUNG_LOAD_STALL_MS)
}
