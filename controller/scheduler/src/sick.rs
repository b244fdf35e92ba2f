//! Judges workers by their results: takes out those that fail or crawl where their peers do not, has them probed,
//! and lets them return or has them restarted. Pure, and soft state; each controller judges by its own requests.
//!
//! A failure counts only once another worker has finished the same request, so bad requests take nobody out. A
//! sick worker still gets the jobs that no other can take. One that fails even a probe is taken out by its agent,
//! and only gets its turn to restart here.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, NodeId, WorkerId};
use izar_common::wire::faults::Restart;
use izar_state::Config;

use crate::fleet::{AgentView, Fleet, fails_probes};
use crate::planted::Bug;
use crate::restarts::Failing;
use crate::routing::{self, Requirements};

/// How often [`Triage::orders`] is called.
pub const TICK: Duration = Duration::from_millis(500);

/// A failure adds this much to a worker's score, and a finished request takes 1 off. So three failures in a row
/// reach the limit, and so does failing more than a fifth of the requests.
const FAILURE_SCORE: u32 = 4;
const SCORE_LIMIT: u32 = 3 * FAILURE_SCORE;

/// A probe fails if it takes this many times as long as on a peer, and the margin for noise.
const SLOWER: u32 = 3;
const MARGIN: Duration = Duration::from_millis(20);

/// The first and the longest wait. They double with each setback, and with each restart.
const PROBE_AFTER_MS: (u64, u64) = (5_000, 30_000);
const RESTART_AFTER_MS: (u64, u64) = (60_000, 3_600_000);

/// The time until reports show a restart.
const REPORTED_MS: u64 = 2_000;

/// A worker that has given no new cause for this long starts with a clean record.
const FORGET_MS: u64 = 15 * 60_000;

/// The workers that have recently given cause for concern. Only those in the plan are kept.
#[derive(Debug, Default)]
pub struct Triage {
    records: BTreeMap<WorkerId, Record>,
    /// When a deployment's last restart was ordered, until reports show it.
    restarting: BTreeMap<DeploymentId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Time the same job on both, and call [`Triage::probed`].
    Probe {
        worker: WorkerId,
        peer: Option<WorkerId>,
    },
    Restart(NodeId, Restart),
}

#[derive(Debug)]
struct Record {
    agent: NodeId,
    deployment: DeploymentId,
    score: u32,
    /// Set while it is taken out.
    symptom: Option<Symptom>,
    /// It is still in service, but needs a probe.
    is_late: bool,
    /// How often it was taken out or has failed a probe, and when it last gave any cause.
    setbacks: u32,
    noted_ms: u64,
    is_probing: bool,
    /// Its deployment has had requests since the last probe. Probes must not keep an idle model loaded.
    is_needed: bool,
    needs_restart: bool,
    restarts: u32,
    restart_from_ms: u64,
    /// Its restarts for any reason, as reported or ordered.
    known_restarts: Option<u32>,
}

#[derive(Debug)]
enum Symptom {
    Slow(String),
    Failing,
}

impl Triage {
    /// Counts a request that `worker` has finished, after the workers `failed` had answered it with an error.
    /// Returns the workers that are taken out for it.
    pub fn finished<'a>(
        &mut self,
        config: &Config,
        worker: &WorkerId,
        failed: &'a [WorkerId],
        now_ms: u64,
    ) -> Vec<&'a WorkerId> {
        for (id, record) in &mut self.records {
            let place = config.plan.workers.get(worker);
            record.is_needed |= place.is_some_and(|place| place.deployment == record.deployment);
            record.score = record.score.saturating_sub((id == worker).into());
        }
        // A request that the same worker fails and finishes is probably bad, and was only lucky in the end.
        if failed.is_empty() || failed.contains(worker) {
            return Vec::new();
        }
        let mut taken_out = Vec::new();
        for id in failed {
            let Some(record) = self.in_service(config, id, now_ms) else {
                continue;
            };
            // The more workers fail a request, the less it says about each.
            record.score += FAILURE_SCORE / failed.len() as u32;
            if record.score >= SCORE_LIMIT {
                // It has passed a probe and fails again, so only real requests show its fault.
                record.needs_restart = record.setbacks > 0;
                record.take_out(Symptom::Failing);
                taken_out.push(id);
            }
        }
        taken_out
    }

    /// Takes out a worker that is far slower than its peers.
    pub fn slow(&mut self, config: &Config, worker: &WorkerId, reason: &str, now_ms: u64) {
        if let Some(record) = self.in_service(config, worker, now_ms) {
            record.take_out(Symptom::Slow(reason.to_owned()));
        }
    }

    /// Has a worker probed whose first outputs come far later than its peers'. That alone takes none out, because
    /// their caches may explain it.
    pub fn late(&mut self, config: &Config, worker: &WorkerId, now_ms: u64) {
        if let Some(record) = self.in_service(config, worker, now_ms) {
            record.is_late = true;
        }
    }

    /// Takes the times of a probe, `None` where it failed. Returns whether the worker is back in service.
    pub fn probed(
        &mut self,
        worker: &WorkerId,
        own: Option<Duration>,
        peer: Option<Duration>,
        now_ms: u64,
    ) -> bool {
        let Some(record) = self.records.get_mut(worker).filter(|one| one.is_probing) else {
            return false;
        };
        (record.is_probing, record.noted_ms) = (false, now_ms);
        let passed = own.is_some_and(|own| peer.is_none_or(|peer| own <= SLOWER * peer + MARGIN));
        if std::mem::take(&mut record.is_late) {
            if !passed && peer.is_some() {
                record.take_out(Symptom::Slow("it answers far later than its peers".into()));
            }
            return false;
        }
        if passed {
            record.symptom = None;
            record.score = record.score.min(SCORE_LIMIT - 1);
        } else {
            record.setbacks += 1;
        }
        record.needs_restart = !passed && peer.is_some();
        passed
    }

    /// The probes and restarts that are due.
    pub fn orders(&mut self, fleet: &Fleet, config: &Config, now_ms: u64) -> Vec<Order> {
        self.restarting
            .retain(|_, at_ms| now_ms < *at_ms + REPORTED_MS);
        self.records.retain(|id, record| {
            let place = config.plan.workers.get(id);
            place.is_some_and(|place| place.agent == record.agent)
                && now_ms < record.noted_ms + FORGET_MS
        });

        let mut orders = Vec::new();
        let restarting = &mut self.restarting;
        let mut restart = |agent: &NodeId, worker: &WorkerReport, reason: &str| {
            let deployment = &worker.deployment;
            if restarting.contains_key(deployment) || is_restarting(fleet, deployment) {
                return None;
            }
            restarting.insert(deployment.clone(), now_ms);
            let order = Restart {
                worker: worker.worker.clone(),
                restarts: worker.restarts,
                reason: reason.to_owned(),
            };
            Some(Order::Restart(agent.clone(), order))
        };
        for (agent, view) in &fleet.agents {
            for worker in view.broken.iter().filter_map(|id| reported(view, id)) {
                orders.extend(restart(agent, worker, &worker.detail));
            }
        }

        for (id, record) in &mut self.records {
            let view = fleet.agents.get(&record.agent);
            let worker = view.and_then(|view| reported(view, id));
            // Each controller would otherwise restart it once more for the same fault.
            if let Some(worker) = worker
                && *record.known_restarts.get_or_insert(worker.restarts) < worker.restarts
            {
                record.restarted(worker.restarts, now_ms);
            }
            let ready = worker.filter(|worker| worker.state == WorkerState::Ready);
            let Some(worker) = ready.filter(|_| !record.is_probing) else {
                continue;
            };
            let peer = healthy_peer(fleet, config, worker, now_ms);
            let Some(symptom) = &record.symptom else {
                if record.is_late {
                    record.is_probing = true;
                    let worker = id.clone();
                    orders.push(Order::Probe { worker, peer });
                }
                continue;
            };
            let may_restart = peer.is_some()
                && now_ms >= record.restart_from_ms
                && !config.plan.workers[id].engine.is_attached();
            let probe_ms = record.noted_ms + doubled(PROBE_AFTER_MS, record.setbacks - 1);
            if record.needs_restart
                && may_restart
                && let Some(order) = restart(&record.agent, worker, symptom.reason())
            {
                orders.push(order);
                record.restarted(worker.restarts + 1, now_ms);
            } else if record.is_needed && now_ms >= probe_ms {
                (record.is_probing, record.is_needed) = (true, false);
                let worker = id.clone();
                orders.push(Order::Probe { worker, peer });
            }
        }
        orders
    }

    /// Marks the sick workers in the fleet, where routing, scaling and alerts see them.
    pub fn mark(&self, fleet: &mut Fleet) {
        for view in fleet.agents.values_mut() {
            view.slow.clear();
            view.failing.clear();
        }
        for (id, record) in &self.records {
            if let (Some(view), Some(symptom)) =
                (fleet.agents.get_mut(&record.agent), &record.symptom)
            {
                let marks = match symptom {
                    Symptom::Slow(_) => &mut view.slow,
                    Symptom::Failing => &mut view.failing,
                };
                marks.insert(id.clone(), symptom.reason().to_owned());
            }
        }
    }

    /// The record of a worker that has given a new cause, unless it is taken out already.
    fn in_service(&mut self, config: &Config, id: &WorkerId, now_ms: u64) -> Option<&mut Record> {
        let place = config.plan.workers.get(id)?;
        let record = self.records.entry(id.clone()).or_insert_with(|| Record {
            agent: place.agent.clone(),
            deployment: place.deployment.clone(),
            score: 0,
            symptom: None,
            is_late: false,
            setbacks: 0,
            noted_ms: now_ms,
            is_probing: false,
            is_needed: true,
            needs_restart: false,
            restarts: 0,
            restart_from_ms: 0,
            known_restarts: None,
        });
        if record.symptom.is_some() || Bug::IgnoresResults.is_planted() {
            return None;
        }
        record.noted_ms = now_ms;
        Some(record)
    }
}

impl Record {
    fn restarted(&mut self, total: u32, now_ms: u64) {
        self.known_restarts = Some(total);
        self.restart_from_ms = now_ms + doubled(RESTART_AFTER_MS, self.restarts);
        self.restarts += 1;
        self.needs_restart = false;
        self.noted_ms = now_ms;
    }

    fn take_out(&mut self, symptom: Symptom) {
        self.symptom = Some(symptom);
        self.setbacks += 1;
        self.is_needed = true;
    }
}

impl Symptom {
    fn reason(&self) -> &str {
        match self {
            Self::Slow(reason) => reason,
            Self::Failing => "it fails requests that its peers finish",
        }
    }
}

fn doubled((first_ms, most_ms): (u64, u64), times: u32) -> u64 {
    (first_ms << times.min(16)).min(most_ms)
}

fn reported<'a>(view: &'a AgentView, id: &WorkerId) -> Option<&'a WorkerReport> {
    let mut workers = view.workers().iter();
    workers.find(|worker| view.connected && worker.worker == *id)
}

/// Whether a replica is between two processes. Nothing waits for one that cannot start.
fn is_restarting(fleet: &Fleet, deployment: &DeploymentId) -> bool {
    let mut connected = fleet.agents.values().filter(|view| view.connected);
    connected.any(|view| {
        view.workers().iter().any(|worker| {
            let is_down = match worker.state {
                WorkerState::Fetching | WorkerState::Loading => worker.restarts > 0,
                WorkerState::Backoff => !fails_probes(worker),
                WorkerState::Ready | WorkerState::Fenced => false,
            };
            is_down
                && worker.deployment == *deployment
                && view.restarts.failing(&worker.worker) != Some(Failing::CannotStart)
        })
    })
}

/// The least loaded replica that is in service.
fn healthy_peer(
    fleet: &Fleet,
    config: &Config,
    worker: &WorkerReport,
    now_ms: u64,
) -> Option<WorkerId> {
    let required = Requirements::any(&worker.deployment, worker.revision, now_ms);
    routing::ready_workers(fleet, config, &required)
        .filter(|(_, view, peer)| peer.worker != worker.worker && !view.is_sick(&peer.worker))
        .min_by_key(|(.., peer)| peer.load.jobs())
        .map(|(.., peer)| peer.worker.clone())
}

#[cfg(test)]
mod tests;
