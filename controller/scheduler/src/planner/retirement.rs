//! Decides when a retiring worker stops. Planned work waits for answers that cannot move.
//!
//! An answer cannot move if no ready replica has the same revision and options, or if it is structured output of an
//! external engine. Only two things cut it: a limit that an operator gave for a drain, and [`WORKER_RETIRING_TIMEOUT_MS`] if a
//! missing replica needs the worker's room. There is no timer for progress here, because the controllers and the agent
//! already end an answer that stops advancing.

use izar_common::id::{NodeId, WorkerId};
use izar_state::{Deployment, ReplicatedConfig, Standing, WorkerPlacement};

use super::{
    MIN_WORKER_RETIRING_TIME_MS, PlacementPlanBuilder, WORKER_RETIRING_TIMEOUT_MS, is_agent_lost,
};
use crate::fleet::{AgentView, FleetView};

/// How long answers that can move may take to finish in a drain without a limit. Most end by then, which saves reading
/// their prompts again.
const DRAIN_GRACE_MS: u64 = 30_000;

/// How many answers of a worker could not continue elsewhere. Zero unless it retires or its agent is being drained.
pub fn immovable_answers(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    id: &WorkerId,
    placement: &WorkerPlacement,
) -> u32 {
    let builder = PlacementPlanBuilder::without_clock(config, fleet);
    if placement.retiring_ms.is_none() && builder.drain_within_ms(placement).is_none() {
        return 0;
    }
    builder.count_immovable(id, placement).unwrap_or(0)
}

impl PlacementPlanBuilder<'_> {
    /// Removes the retiring workers that are no longer awaited.
    pub(super) fn remove_retired(&mut self) {
        let now_ms = self.times.now_ms;
        for placement in self.workers.to_mut().values_mut() {
            // The clock was ahead. The worker would keep its memory until that time.
            if placement.retiring_ms > Some(now_ms + WORKER_RETIRING_TIMEOUT_MS) {
                placement.retiring_ms = Some(now_ms);
            }
        }

        let retired: Vec<WorkerId> = self
            .workers
            .iter()
            .filter(|(id, placement)| self.has_retired(id, placement))
            .map(|(id, _)| id.clone())
            .collect();
        for id in &retired {
            self.workers.to_mut().remove(id);
        }
    }

    fn has_retired(&self, id: &WorkerId, placement: &WorkerPlacement) -> bool {
        let Some(since_ms) = placement.retiring_ms else {
            return false;
        };
        let Some(view) = self.reporting_agent(&placement.agent) else {
            return is_agent_lost(self.fleet, self.times, &placement.agent);
        };
        let age_ms = self.times.now_ms.saturating_sub(since_ms);
        if age_ms < MIN_WORKER_RETIRING_TIME_MS {
            return false;
        }
        if is_idle(view, id) {
            return true;
        }

        let timeout_ms = match self.drain_within_ms(placement) {
            Some(limit_ms) if limit_ms < Standing::MAX_WITHIN_MS => return age_ms >= limit_ms,
            Some(_) if self.has_ready_peer(placement) => DRAIN_GRACE_MS,
            _ => WORKER_RETIRING_TIMEOUT_MS,
        };
        // An agent that has just connected reports its work a moment after its workers.
        let is_awaited = self
            .count_immovable(id, placement)
            .is_none_or(|count| count > 0);
        if is_awaited {
            age_ms >= WORKER_RETIRING_TIMEOUT_MS && self.is_room_needed(placement)
        } else {
            age_ms >= timeout_ms
        }
    }

    /// An agent that is connected and has sent its first report. Before that, all its workers would look idle.
    fn reporting_agent(&self, agent: &NodeId) -> Option<&AgentView> {
        let view = self.fleet.agents.get(agent)?;
        (view.connected && view.report.is_some()).then_some(view)
    }

    /// The shortest `within_ms` of a worker's agents; `None` if none of them is being drained.
    fn drain_within_ms(&self, placement: &WorkerPlacement) -> Option<u64> {
        let within_ms = |agent: &NodeId| match self.config.cordon_state(agent)? {
            Standing::Draining { within_ms } => Some(within_ms),
            Standing::Cordoned => None,
        };
        placement.agents().filter_map(within_ms).min()
    }

    /// Counts the answers of a worker that cannot move; `None` if it has not reported its work.
    fn count_immovable(&self, id: &WorkerId, placement: &WorkerPlacement) -> Option<u32> {
        let work = &self.reporting_agent(&placement.agent)?.work.get(id)?.work;
        let count = if !self.has_ready_peer(placement) {
            work.requests
        } else if placement.engine.external.is_some() {
            work.structured_requests
        } else {
            0
        };
        Some(count)
    }

    /// Whether a worker that stays gives the same answers as one that leaves.
    fn has_ready_peer(&self, leaving: &WorkerPlacement) -> bool {
        self.workers.iter().any(|(id, peer)| {
            peer.deployment == leaving.deployment
                && peer.retiring_ms.is_none()
                && peer.revision == leaving.revision
                && peer.engine.equals_ignoring_placement(&leaving.engine)
                && self.drain_within_ms(peer).is_none()
                && self.is_worker_ready(id)
        })
    }

    /// Whether a deployment lacks a replica that can start only where a retiring worker is.
    fn is_room_needed(&self, retiring: &WorkerPlacement) -> bool {
        let mut trial = self.clone();
        trial
            .workers
            .to_mut()
            .retain(|_, placement| placement.retiring_ms.is_none());
        self.config.deployments.values().any(|deployment| {
            self.lacks_replica(deployment)
                && self.best_candidate(deployment).is_none()
                && trial.fits_instead_of(deployment, retiring)
        })
    }

    /// Whether fewer workers serve or start than a deployment wants. The next step of a rollout is no such lack, as
    /// long as outdated workers serve in its place.
    fn lacks_replica(&self, deployment: &Deployment) -> bool {
        let conforming = self.conforming_workers(deployment);
        let present = self.active_workers(deployment).filter(|(id, placement)| {
            (self.is_worker_ready(id) || conforming.contains(id))
                && !is_agent_lost(self.fleet, self.times, &placement.agent)
        });
        present.count() < self.config.desired_replicas(deployment) as usize
    }
}

fn is_idle(view: &AgentView, id: &WorkerId) -> bool {
    let reported = view.workers().iter().find(|worker| worker.worker == *id);
    !view.in_flight.contains_key(id) && reported.is_none_or(|worker| worker.load.jobs() == 0)
}
