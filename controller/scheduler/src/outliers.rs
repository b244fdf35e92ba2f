//! Outlier detection: ejects workers that fail or are slow where their peers are not, has them probed, and lets them
//! return or has them restarted. Pure, and soft state; each controller decides by its own requests.
//!
//! A failure counts only once another worker has finished the same request, so bad requests eject nobody. An ejected
//! worker still gets the jobs that no other can take. Slowness restarts only a worker that, once empty, is much slower
//! than it was itself: a restart cures neither load nor slower hardware, and may take many minutes. A worker that fails even a probe is taken out of service by its
//! agent; this module only decides when it may restart.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, NodeId, WorkerId};
use izar_common::wire::faults::RestartWorker;
use izar_state::ReplicatedConfig;

use crate::fleet::{AgentView, FleetView, is_failing_probes};
use crate::planted::PlantedBug;
use crate::restarts::CrashLoopKind;
use crate::routing::{self, JobRoutingRequirements};

/// How often [`OutlierDetector::due_actions`] is called.
pub const OUTLIER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A failure adds this much to a worker's score, and a finished request takes 1 off. So three failures in a row
/// reach the limit, and so does failing more than a fifth of the requests.
const EJECTION_SCORE_PER_FAILURE: u32 = 4;
const EJECTION_SCORE_THRESHOLD: u32 = 3 * EJECTION_SCORE_PER_FAILURE;

/// A probe is slow if it takes this many times as long as on a peer, or as right after loading, plus the margin for
/// noise.
const PROBE_FAILURE_SLOWDOWN_FACTOR: u32 = 3;
const PROBE_LATENCY_NOISE_MARGIN: Duration = Duration::from_millis(20);

/// Doubles with each strike.
const EJECTED_WORKER_PROBE_BACKOFF: ExponentialBackoff = ExponentialBackoff {
    first_ms: 5_000,
    max_ms: 30_000,
};
/// Doubles with each restart.
const OUTLIER_WORKER_RESTART_BACKOFF: ExponentialBackoff = ExponentialBackoff {
    first_ms: 60_000,
    max_ms: 3_600_000,
};

/// An engine finishes the current chunk of a cancelled prompt, which can take this long on a CPU.
const LAST_CHUNK_MS: u64 = 120_000;

/// The time until reports show a restart.
const RESTART_VISIBILITY_LAG_MS: u64 = 2_000;

/// A worker without a new incident for this long starts with a clean record.
const OUTLIER_RETENTION_MS: u64 = 15 * 60_000;

/// The workers that have recently failed or been slow. Only those in the plan are kept.
#[derive(Debug, Default)]
pub struct OutlierDetector {
    records: BTreeMap<WorkerId, OutlierRecord>,
    /// When a deployment's last restart was ordered, until reports show it.
    restarting: BTreeMap<DeploymentId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutlierAction {
    /// Time the same job on both, and call [`OutlierDetector::record_probe`].
    Probe {
        worker: WorkerId,
        peer: Option<WorkerId>,
    },
    Restart(NodeId, RestartWorker),
}

#[derive(Debug)]
struct OutlierRecord {
    agent: NodeId,
    deployment: DeploymentId,
    score: u32,
    /// Set while it is ejected.
    ejection: Option<EjectionCause>,
    /// It is still in service, but needs a probe.
    is_late: bool,
    /// How often it was ejected or has failed a probe, and the time of its last incident.
    strikes: u32,
    last_incident_ms: u64,
    /// Set during a probe.
    probe: Option<ProbeConditions>,
    /// Its deployment has had requests since the last probe. Probes must not keep an idle model loaded.
    has_traffic: bool,
    restart_cause: Option<RestartCause>,
    restarts: u32,
    earliest_restart_ms: u64,
    /// Its restarts for any reason, as reported or ordered.
    known_restarts: Option<u32>,
}

#[derive(Debug)]
enum EjectionCause {
    Slow(String),
    Failing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestartCause {
    FailsRequests,
    SlowerThanItself,
}

/// What else a worker has done during a probe, by its reports.
#[derive(Debug, Default)]
struct ProbeConditions {
    had_requests: bool,
    was_busy: bool,
    /// Its time for the same probe right after loading.
    baseline: Option<Duration>,
}

struct ExponentialBackoff {
    first_ms: u64,
    max_ms: u64,
}

impl OutlierDetector {
    /// Counts a request that `worker` has finished, after the workers `failed` had returned an error for it. Returns
    /// the workers that are ejected for it.
    pub fn record_finished<'a>(
        &mut self,
        config: &ReplicatedConfig,
        worker: &WorkerId,
        failed: &'a [WorkerId],
        now_ms: u64,
    ) -> Vec<&'a WorkerId> {
        for (id, record) in &mut self.records {
            let placement = config.plan.workers.get(worker);
            record.has_traffic |=
                placement.is_some_and(|placement| placement.deployment == record.deployment);
            record.score = record.score.saturating_sub((id == worker).into());
        }
        // A request that the same worker fails and finishes is probably bad, and was only lucky in the end.
        if failed.is_empty() || failed.contains(worker) {
            return Vec::new();
        }
        let mut ejected = Vec::new();
        for id in failed {
            let Some(record) = self.record_incident(config, id, now_ms) else {
                continue;
            };
            // The more workers fail a request, the less it says about each.
            record.score += EJECTION_SCORE_PER_FAILURE / failed.len() as u32;
            if record.score >= EJECTION_SCORE_THRESHOLD {
                // It has passed a probe and fails again, so only real requests show its fault.
                record.restart_cause = (record.strikes > 0).then_some(RestartCause::FailsRequests);
                record.eject(EjectionCause::Failing);
                ejected.push(id);
            }
        }
        ejected
    }

    /// Ejects a worker that is far slower than its peers.
    pub fn eject_slow(
        &mut self,
        config: &ReplicatedConfig,
        worker: &WorkerId,
        reason: &str,
        now_ms: u64,
    ) {
        if let Some(record) = self.record_incident(config, worker, now_ms) {
            record.eject(EjectionCause::Slow(reason.to_owned()));
        }
    }

    /// Schedules a probe for a worker whose first outputs come far later than its peers'. That alone ejects nobody,
    /// because their prefix caches may explain it.
    pub fn record_late(&mut self, config: &ReplicatedConfig, worker: &WorkerId, now_ms: u64) {
        if let Some(record) = self.record_incident(config, worker, now_ms) {
            record.is_late = true;
        }
    }

    /// Records the times of a probe, `None` where it failed. Returns whether the worker is back in service.
    pub fn record_probe(
        &mut self,
        worker: &WorkerId,
        worker_time: Option<Duration>,
        peer_time: Option<Duration>,
        now_ms: u64,
    ) -> bool {
        let Some(record) = self.records.get_mut(worker) else {
            return false;
        };
        let Some(conditions) = record.probe.take() else {
            return false;
        };
        record.last_incident_ms = now_ms;
        let is_slower_than = |reference: Duration| {
            let limit = PROBE_FAILURE_SLOWDOWN_FACTOR * reference + PROBE_LATENCY_NOISE_MARGIN;
            worker_time.is_none_or(|worker_time| worker_time > limit)
        };
        let passed = worker_time.is_some() && !peer_time.is_some_and(is_slower_than);
        if std::mem::take(&mut record.is_late) {
            if !passed && peer_time.is_some() && !conditions.was_busy {
                record.eject(EjectionCause::Slow(
                    "it answers far later than its peers".into(),
                ));
            }
            return false;
        }
        if passed {
            record.ejection = None;
            record.score = record.score.min(EJECTION_SCORE_THRESHOLD - 1);
        } else {
            record.strikes += 1;
        }
        let has_degraded = (!conditions.had_requests
            && conditions.baseline.is_some_and(is_slower_than))
            || PlantedBug::TakesBusyForSlow.is_planted();
        record.restart_cause = (!passed && peer_time.is_some() && has_degraded)
            .then_some(RestartCause::SlowerThanItself);
        passed
    }

    /// The probes and restarts that are due.
    pub fn due_actions(
        &mut self,
        fleet: &FleetView,
        config: &ReplicatedConfig,
        now_ms: u64,
    ) -> Vec<OutlierAction> {
        self.restarting
            .retain(|_, at_ms| now_ms < *at_ms + RESTART_VISIBILITY_LAG_MS);
        self.records.retain(|id, record| {
            let placement = config.plan.workers.get(id);
            placement.is_some_and(|placement| placement.agent == record.agent)
                && now_ms < record.last_incident_ms + OUTLIER_RETENTION_MS
        });

        let mut actions = Vec::new();
        let restarting = &mut self.restarting;
        let mut try_restart = |agent: &NodeId, worker: &WorkerReport, reason: &str| {
            let deployment = &worker.deployment;
            if restarting.contains_key(deployment) || is_restarting(fleet, deployment) {
                return None;
            }
            restarting.insert(deployment.clone(), now_ms);
            let action = RestartWorker {
                worker: worker.worker.clone(),
                restarts: worker.restarts,
                reason: reason.to_owned(),
            };
            Some(OutlierAction::Restart(agent.clone(), action))
        };
        for (agent, view) in &fleet.agents {
            for worker in view
                .broken_workers
                .iter()
                .filter_map(|id| worker_report(view, id))
            {
                actions.extend(try_restart(agent, worker, &worker.detail));
            }
        }

        for (id, record) in &mut self.records {
            let view = fleet.agents.get(&record.agent);
            let worker = view.and_then(|view| worker_report(view, id));
            // Each controller would otherwise restart it once more for the same fault.
            if let Some(worker) = worker
                && *record.known_restarts.get_or_insert(worker.restarts) < worker.restarts
            {
                record.record_restart(worker.restarts, now_ms);
            }
            let ready = worker.filter(|worker| worker.state == WorkerState::Ready);
            let Some((view, worker)) = view.zip(ready) else {
                continue;
            };
            let conditions = ProbeConditions::of(view, worker, now_ms);
            if let Some(probe) = &mut record.probe {
                probe.had_requests |= conditions.had_requests;
                probe.was_busy |= conditions.was_busy;
                continue;
            }
            let peer = healthy_peer(fleet, config, worker, now_ms);
            let Some(cause) = &record.ejection else {
                record.is_late &= !conditions.was_busy;
                if record.is_late {
                    record.probe = Some(conditions);
                    let worker = id.clone();
                    actions.push(OutlierAction::Probe { worker, peer });
                }
                continue;
            };
            let needs_restart = match record.restart_cause {
                Some(RestartCause::SlowerThanItself) => !conditions.had_requests,
                Some(RestartCause::FailsRequests) => true,
                None => false,
            };
            let may_restart = peer.is_some()
                && now_ms >= record.earliest_restart_ms
                && !config.plan.workers[id].engine.is_attached();
            let next_probe_ms =
                record.last_incident_ms + EJECTED_WORKER_PROBE_BACKOFF.delay_ms(record.strikes - 1);
            if needs_restart
                && may_restart
                && let Some(action) = try_restart(&record.agent, worker, cause.reason())
            {
                actions.push(action);
                record.record_restart(worker.restarts + 1, now_ms);
            } else if record.has_traffic && now_ms >= next_probe_ms {
                record.probe = Some(conditions);
                record.has_traffic = false;
                let worker = id.clone();
                actions.push(OutlierAction::Probe { worker, peer });
            }
        }
        actions
    }

    /// Marks the ejected workers in the fleet, where routing, scaling and alerts see them.
    pub fn mark_ejected(&self, fleet: &mut FleetView) {
        for view in fleet.agents.values_mut() {
            view.slow_workers.clear();
            view.failing_workers.clear();
        }
        for (id, record) in &self.records {
            if let (Some(view), Some(cause)) =
                (fleet.agents.get_mut(&record.agent), &record.ejection)
            {
                let marks = match cause {
                    EjectionCause::Slow(_) => &mut view.slow_workers,
                    EjectionCause::Failing => &mut view.failing_workers,
                };
                marks.insert(id.clone(), cause.reason().to_owned());
            }
        }
    }

    /// Returns the record of a worker with a new incident, unless the worker is ejected already.
    fn record_incident(
        &mut self,
        config: &ReplicatedConfig,
        id: &WorkerId,
        now_ms: u64,
    ) -> Option<&mut OutlierRecord> {
        let placement = config.plan.workers.get(id)?;
        let record = self
            .records
            .entry(id.clone())
            .or_insert_with(|| OutlierRecord {
                agent: placement.agent.clone(),
                deployment: placement.deployment.clone(),
                score: 0,
                ejection: None,
                is_late: false,
                strikes: 0,
                last_incident_ms: now_ms,
                probe: None,
                has_traffic: true,
                restart_cause: None,
                restarts: 0,
                earliest_restart_ms: 0,
                known_restarts: None,
            });
        if record.ejection.is_some() || PlantedBug::IgnoresResults.is_planted() {
            return None;
        }
        record.last_incident_ms = now_ms;
        Some(record)
    }
}

impl OutlierRecord {
    fn record_restart(&mut self, total_restarts: u32, now_ms: u64) {
        self.known_restarts = Some(total_restarts);
        self.earliest_restart_ms = now_ms + OUTLIER_WORKER_RESTART_BACKOFF.delay_ms(self.restarts);
        self.restarts += 1;
        self.restart_cause = None;
        self.last_incident_ms = now_ms;
    }

    fn eject(&mut self, cause: EjectionCause) {
        self.ejection = Some(cause);
        self.strikes += 1;
        self.has_traffic = true;
    }
}

impl ProbeConditions {
    fn of(view: &AgentView, worker: &WorkerReport, now_ms: u64) -> Self {
        let Some(known) = view.work.get(&worker.worker) else {
            return Self::default();
        };
        if PlantedBug::TakesBusyForSlow.is_planted() {
            return Self::default();
        }
        let has_prefilled = known.has_prefilled_since(now_ms.saturating_sub(LAST_CHUNK_MS));
        Self {
            had_requests: known.work.requests > 0 || has_prefilled,
            // An external engine lets a probe wait behind a prompt, or for cache.
            was_busy: known.is_prefilling() || worker.load.waiting > 0,
            baseline: known.work.baseline_probe_us.map(Duration::from_micros),
        }
    }
}

impl EjectionCause {
    fn reason(&self) -> &str {
        match self {
            Self::Slow(reason) => reason,
            Self::Failing => "it fails requests that its peers finish",
        }
    }
}

impl ExponentialBackoff {
    fn delay_ms(&self, doublings: u32) -> u64 {
        (self.first_ms << doublings.min(16)).min(self.max_ms)
    }
}

fn worker_report<'a>(view: &'a AgentView, id: &WorkerId) -> Option<&'a WorkerReport> {
    let mut workers = view.workers().iter();
    workers.find(|worker| view.connected && worker.worker == *id)
}

/// Whether a replica is between two processes. Nothing waits for one that cannot start.
fn is_restarting(fleet: &FleetView, deployment: &DeploymentId) -> bool {
    let mut connected = fleet.agents.values().filter(|view| view.connected);
    connected.any(|view| {
        view.workers().iter().any(|worker| {
            let is_down = match worker.state {
                WorkerState::Fetching | WorkerState::Loading => worker.restarts > 0,
                WorkerState::Backoff => !is_failing_probes(worker),
                WorkerState::Ready | WorkerState::Fenced => false,
            };
            is_down
                && worker.deployment == *deployment
                && view.restarts.crash_loop(&worker.worker) != Some(CrashLoopKind::CannotStart)
        })
    })
}

/// The least loaded replica that is in service.
fn healthy_peer(
    fleet: &FleetView,
    config: &ReplicatedConfig,
    worker: &WorkerReport,
    now_ms: u64,
) -> Option<WorkerId> {
    let requirements = JobRoutingRequirements::any(&worker.deployment, worker.revision, now_ms);
    routing::ready_workers(fleet, config, &requirements)
        .filter(|(_, view, peer)| peer.worker != worker.worker && !view.is_ejected(&peer.worker))
        .min_by_key(|(.., peer)| peer.load.jobs())
        .map(|(.., peer)| peer.worker.clone())
}

#[cfg(test)]
mod tests;
