//! Finds the workers of one agent that keep failing, and remembers which deployments have failed there.
//!
//! A report has only a worker's total of restarts, so this follows how that number rises. Pure, and soft
//! state: every controller counts, so a new leader knows what the old one knew.

use std::collections::BTreeMap;

use izar_common::health::{Report, WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, WorkerId};

use crate::planted::Bug;

/// A worker cannot start after this many attempts in a row, which must span `FAILED_STARTS_MS`. The
/// first attempts follow each other within milliseconds, perhaps before a card's memory is free.
const FAILED_STARTS: u32 = 3;
const FAILED_STARTS_MS: u64 = 5_000;

/// A worker is unstable after this many crashes, which is more than one request may cause.
const CRASHES: u32 = 4;

/// A restart hangs if it loads this many times as long as the last start did, and `OVERDUE_MS` more. An
/// agent waits far longer, because it allows for the largest models.
const OVERDUE_TIMES: u64 = 3;
const OVERDUE_MS: u64 = 45_000;

/// Being ready for this long cancels a worker's crashes, and clears its server.
const STABLE_MS: u64 = 600_000;

/// How long a deployment avoids a server after failing there. It doubles with every further time.
const AVOID_MS: u64 = 300_000;

/// The longest back-off, so that a repaired server is found without an operator.
pub(crate) const BACK_OFF_LIMIT_MS: u64 = 1_800_000;

/// How long a failure is remembered. It must outlast several back-offs, or they would start over.
const REMEMBER_MS: u64 = 4 * BACK_OFF_LIMIT_MS;

/// Deployments that are remembered for one agent: several times the workers that it may have.
const SETBACK_LIMIT: usize = 256;

/// How a worker keeps failing; the worse comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failing {
    /// It becomes ready, but is restarted again and again, or its restart hangs.
    Unstable,
    CannotStart,
}

/// The restarts on one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restarts {
    agent_pid: u32,
    now_ms: u64,
    workers: BTreeMap<WorkerId, Streak>,
    setbacks: BTreeMap<DeploymentId, Setback>,
}

/// A deployment's workers have kept failing on this agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Setback {
    /// How often. Workers that fail at the same time count once.
    pub count: u32,
    /// When the latest of them was found to keep failing.
    pub found_ms: u64,
    failed_ms: u64,
    is_ongoing: bool,
}

/// The recent failures of one worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Streak {
    restarts: u32,
    crashes: u32,
    failed_starts: u32,
    /// When the first and the last of those starts failed.
    failed_ms: [u64; 2],
    /// When its present process became ready.
    ready_ms: Option<u64>,
    /// Since when it loads, and how long its last successful start took.
    loading_ms: Option<u64>,
    took_ms: Option<u64>,
    is_overdue: bool,
}

impl Restarts {
    pub fn failing(&self, worker: &WorkerId) -> Option<Failing> {
        self.workers.get(worker)?.failing()
    }

    pub fn setback(&self, deployment: &DeploymentId) -> Option<Setback> {
        self.setbacks.get(deployment).copied()
    }

    /// The deployments whose workers have kept failing here.
    pub fn failed(&self) -> impl Iterator<Item = &DeploymentId> {
        self.setbacks.keys()
    }

    /// Whether it is too early to try this server again.
    pub fn is_avoided_by(&self, deployment: &DeploymentId) -> bool {
        self.setback(deployment).is_some_and(|setback| {
            let avoid_ms = doubled(AVOID_MS, setback.count - 1).min(BACK_OFF_LIMIT_MS);
            setback.is_ongoing || self.now_ms - setback.failed_ms < avoid_ms
        })
    }

    pub(crate) fn keep_setbacks(&mut self, stays: impl Fn(&DeploymentId) -> bool) {
        self.setbacks.retain(|id, _| stays(id));
    }

    pub(crate) fn observe(&mut self, report: &Report, now_ms: u64) {
        // Operators restart an agent after repairing its server.
        if report.pid != self.agent_pid {
            *self = Self::default();
            self.agent_pid = report.pid;
        }
        self.now_ms = now_ms;

        let known = std::mem::take(&mut self.workers);
        for worker in &report.workers {
            let before = match known.get(&worker.worker) {
                Some(streak) if streak.restarts <= worker.restarts => *streak,
                // Earlier restarts may be months old.
                _ => Streak {
                    restarts: worker.restarts,
                    ..Streak::default()
                },
            };
            let streak = before.after(worker, now_ms);
            let has_failed = streak.restarts > before.restarts || streak.is_overdue;
            if streak.failing().is_some() && has_failed {
                self.note_failure(&worker.deployment, before.failing().is_none());
            }
            self.workers.insert(worker.worker.clone(), streak);
        }
        self.age_setbacks(report);
    }

    fn note_failure(&mut self, deployment: &DeploymentId, is_new: bool) {
        if is_new && self.setbacks.len() < SETBACK_LIMIT {
            let setback = self.setbacks.entry(deployment.clone()).or_default();
            setback.count += u32::from(!setback.is_ongoing);
            setback.is_ongoing = true;
            setback.found_ms = self.now_ms;
        }
        if let Some(setback) = self.setbacks.get_mut(deployment) {
            setback.failed_ms = self.now_ms;
        }
    }

    fn age_setbacks(&mut self, report: &Report) {
        let now_ms = self.now_ms;
        self.setbacks.retain(|id, setback| {
            // The clock may have gone back.
            setback.found_ms = setback.found_ms.min(now_ms);
            setback.failed_ms = setback.failed_ms.min(now_ms);

            let own = report.workers.iter().filter(|one| one.deployment == *id);
            let mut own = own.map(|worker| self.workers[&worker.worker]);
            setback.is_ongoing = own.clone().any(|streak| streak.failing().is_some());
            let is_cured = own.any(|streak| {
                streak.is_stable(now_ms) && streak.ready_ms >= Some(setback.failed_ms)
            });
            setback.is_ongoing || (!is_cured && now_ms - setback.failed_ms < REMEMBER_MS)
        });
    }
}

impl Streak {
    fn after(mut self, worker: &WorkerReport, now_ms: u64) -> Self {
        let mut failures = worker.restarts - self.restarts;
        self.restarts = worker.restarts;
        if failures > 0 && self.ready_ms.take().is_some() {
            self.crashes += 1;
            failures -= 1;
        }
        if failures > 0 {
            self.failed_ms = match self.failed_starts {
                0 => [now_ms; 2],
                _ => [self.failed_ms[0].min(now_ms), now_ms],
            };
            self.failed_starts += failures;
        }
        let loading_ms = self.loading_ms.take().filter(|_| failures == 0);
        let loaded_for_ms = loading_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        if worker.state == WorkerState::Loading {
            self.loading_ms = loading_ms.or(Some(now_ms));
            let limit_ms = self.took_ms.map(|ms| OVERDUE_TIMES * ms + OVERDUE_MS);
            self.is_overdue |= limit_ms.is_some() && loaded_for_ms >= limit_ms;
        }
        if matches!(worker.state, WorkerState::Ready | WorkerState::Fenced) {
            self.failed_starts = 0;
            self.is_overdue = false;
            self.took_ms = loaded_for_ms.or(self.took_ms);
            self.ready_ms = Some(self.ready_ms.unwrap_or(now_ms).min(now_ms));
        }
        if self.is_stable(now_ms) {
            self.crashes = 0;
        }
        self
    }

    fn is_stable(&self, now_ms: u64) -> bool {
        self.ready_ms
            .is_some_and(|since_ms| now_ms >= since_ms + STABLE_MS)
    }

    fn failing(&self) -> Option<Failing> {
        if Bug::StaysOnBrokenServer.is_planted() {
            return None;
        }
        let [first_ms, last_ms] = self.failed_ms;
        if self.failed_starts >= FAILED_STARTS && last_ms - first_ms >= FAILED_STARTS_MS {
            return Some(Failing::CannotStart);
        }
        (self.crashes >= CRASHES || self.is_overdue).then_some(Failing::Unstable)
    }
}

pub(crate) fn doubled(first_ms: u64, times: u32) -> u64 {
    first_ms.saturating_mul(2_u64.saturating_pow(times))
}
