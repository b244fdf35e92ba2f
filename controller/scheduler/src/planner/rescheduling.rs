//! Reschedules workers in a crash loop to another server, or else to other GPUs of the same server.
//!
//! A deployment moves one worker at a time. Each placement that fails doubles the backoff before the next move, because
//! the cause is then more likely the model. A worker without a better placement stays, and its agent keeps restarting
//! it.

use std::cmp::Reverse;

use izar_common::id::{NodeId, WorkerId};
use izar_state::Deployment;

use super::PlacementPlanBuilder;
use super::fit::PlacementCandidate;
use crate::restarts::{CrashLoopKind, MAX_CRASH_LOOP_BACKOFF_MS, exponential_backoff_ms};

/// The backoff before the second move. The first one does not wait.
const RESCHEDULE_BACKOFF_MS: u64 = 5_000;

/// The longest backoff before trying another server while a replica is healthy, which shows that the model works.
const PROVEN_MODEL_RESCHEDULE_BACKOFF_MS: u64 = 15_000;

impl PlacementPlanBuilder<'_> {
    /// A worker's crash loop, if it has one. The members of a group restart together, so the worst of them counts.
    pub(super) fn crash_loop(&self, id: &WorkerId) -> Option<CrashLoopKind> {
        let agents = self.workers.get(id)?.agents();
        let views = agents.filter_map(|agent| self.fleet.agents.get(agent));
        views
            .filter(|view| view.connected)
            .filter_map(|view| view.restarts.crash_loop(id))
            .max()
    }

    /// Whether a worker is expected to become ready, as far as is known.
    pub(super) fn is_starting(&self, id: &WorkerId) -> bool {
        let view = self.fleet.agents.get(&self.workers[id].agent);
        view.is_some_and(|view| view.connected && !view.broken_workers.contains(id))
            && !self.is_worker_ready(id)
            && self.crash_loop(id).is_none()
    }

    /// Whether a worker is ready, and not ejected.
    pub(super) fn is_healthy(&self, id: &WorkerId) -> bool {
        self.is_worker_ready(id) && !self.fleet.agents[&self.workers[id].agent].is_ejected(id)
    }

    pub(super) fn has_failed_on(&self, agent: &NodeId, deployment: &Deployment) -> bool {
        let view = self.fleet.agents.get(agent);
        view.is_some_and(|view| view.restarts.history(&deployment.id).is_some())
    }

    /// In how many placements a deployment has recently failed.
    pub(super) fn failed_placement_count(&self, deployment: &Deployment) -> u32 {
        let counts = self
            .fleet
            .crash_loop_histories(&deployment.id)
            .map(|history| history.count);
        counts.sum::<u32>().div_ceil(deployment.engine.nodes())
    }

    pub(super) fn reschedule_failing(&mut self, deployment: &Deployment) {
        if self
            .active_workers(deployment)
            .all(|(id, _)| self.crash_loop(id).is_none())
        {
            return;
        }
        let conforming = self.conforming_workers(deployment);
        if conforming.len() > deployment.replicas as usize
            || conforming.iter().any(|id| self.is_starting(id))
        {
            return;
        }
        let (mut failing, others): (Vec<_>, Vec<_>) = conforming
            .iter()
            .partition(|id| self.crash_loop(id).is_some());
        failing.sort_by_key(|id| Reverse(self.crash_loop(id)));

        let detected_ms = self
            .fleet
            .crash_loop_histories(&deployment.id)
            .map(|history| history.detected_ms);
        let waited_ms = self
            .times
            .now_ms
            .saturating_sub(detected_ms.max().unwrap_or(0));
        let earlier_failures = self.failed_placement_count(deployment).saturating_sub(1);
        let backoff_ms =
            exponential_backoff_ms(RESCHEDULE_BACKOFF_MS, earlier_failures) - RESCHEDULE_BACKOFF_MS;
        let is_due = waited_ms >= backoff_ms.min(MAX_CRASH_LOOP_BACKOFF_MS);
        let is_urgent = waited_ms >= PROVEN_MODEL_RESCHEDULE_BACKOFF_MS
            && others.iter().any(|id| self.is_healthy(id));
        let Some(worst) = failing.first().filter(|_| is_due || is_urgent) else {
            return;
        };

        if let Some(candidate) = self.candidate_on_other_server(deployment, worst) {
            self.replace_worker(deployment, worst, candidate);
        } else if is_due && self.can_regroup(deployment, worst) {
            self.retire(worst);
        } else if is_due {
            let mut moves = failing.iter();
            if let Some((id, candidate)) =
                moves.find_map(|id| Some((id, self.candidate_on_other_gpus(deployment, id)?)))
            {
                self.replace_worker(deployment, id, candidate);
            }
        }
    }

    /// A candidate on another server. An attached engine has none, because Izar cannot start it elsewhere.
    pub(super) fn candidate_on_other_server(
        &self,
        deployment: &Deployment,
        id: &WorkerId,
    ) -> Option<PlacementCandidate> {
        if deployment.engine.is_attached() {
            return None;
        }
        let mut candidates = self.candidates_by_agent(deployment);
        candidates.retain(|agent, candidate| {
            !candidate.penalty.is_avoided && self.workers[id].for_agent(agent).is_none()
        });
        self.choose_candidate(&candidates, deployment)
    }

    fn candidate_on_other_gpus(
        &self,
        deployment: &Deployment,
        id: &WorkerId,
    ) -> Option<PlacementCandidate> {
        let placement = &self.workers[id];
        if placement.engine.is_attached() || placement.engine.nodes() > 1 {
            return None;
        }
        let placements: Vec<_> = self
            .workers
            .values()
            .filter_map(|other| other.for_agent(&placement.agent))
            .collect();
        let candidate = self
            .best_candidate_on(&placement.agent, &placements, deployment)
            .ok()?;
        (candidate.device != placement.engine.device).then_some(candidate)
    }

    /// Whether a group that is down would get at least one other server, if it gave up its own.
    fn can_regroup(&self, deployment: &Deployment, id: &WorkerId) -> bool {
        if deployment.engine.nodes() == 1 || self.is_worker_ready(id) {
            return false;
        }
        let mut trial = self.clone();
        trial.workers.to_mut().remove(id);
        let is_new = |agent| self.workers[id].for_agent(agent).is_none();
        trial.place_workers(deployment, std::slice::from_ref(id)) == 1
            && trial.workers[id].agents().any(is_new)
    }

    /// An unstable worker serves between its restarts, so it stays until its successor makes it surplus.
    fn replace_worker(
        &mut self,
        deployment: &Deployment,
        id: &WorkerId,
        candidate: PlacementCandidate,
    ) {
        let Some(successor) = self.free_ids(deployment, 1).pop() else {
            return;
        };
        self.assign(successor, deployment, candidate);
        if self.crash_loop(id) == Some(CrashLoopKind::CannotStart) {
            self.retire(id);
        }
    }
}
