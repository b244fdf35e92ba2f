//! Detects crash loops among the workers of one agent, and remembers which deployments have failed there.
//!
//! A report has only a worker's total of restarts, so this follows how that number rises. Pure, and soft state: every
//! controller counts, so a new leader knows what the old one knew.

use std::collections::BTreeMap;

use izar_common::health::{AgentReport, WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, WorkerId};
use izar_common::wire::worker::{CALIBRATING_STEP, LOADING_TABLES_STEP};

use crate::planted::PlantedBug;

/// A worker cannot start after this many attempts in a row, which must span `MIN_FAILED_STARTS_SPAN_MS`. The first
/// attempts follow each other within milliseconds, perhaps before a GPU's memory is free.
const CRASH_LOOP_FAILED_STARTS: u32 = 3;
const MIN_FAILED_STARTS_SPAN_MS: u64 = 5_000;

/// A worker is unstable after this many crashes, which is more than one request may cause.
const CRASHES_UNTIL_UNSTABLE: u32 = 4;

/// A restart hangs if it loads this many times as long as the last start did, and `HUNG_START_MARGIN_MS` more. An
/// agent waits far longer, because it allows for the largest models.
const HUNG_START_FACTOR: u64 = 3;
const HUNG_START_MARGIN_MS: u64 = 45_000;

/// Being ready for this long cancels a worker's crashes, and its deployment's history on this server.
const WORKER_STABLE_AFTER_MS: u64 = 600_000;

/// How long a deployment avoids a server after failing there. It doubles with every further time.
const CRASH_LOOP_INITIAL_BACKOFF_MS: u64 = 300_000;

/// The longest backoff, so that a repaired server is found without an operator.
pub(crate) const MAX_CRASH_LOOP_BACKOFF_MS: u64 = 1_800_000;

/// How long a failure is remembered. It must outlast several backoffs, or they would start over.
const CRASH_LOOP_RETENTION_MS: u64 = 4 * MAX_CRASH_LOOP_BACKOFF_MS;

/// Deployments that are remembered for one agent: several times the workers that it may have.
const MAX_CRASH_LOOP_HISTORIES: usize = 256;

/// How a worker keeps failing; the worse comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashLoopKind {
    /// It becomes ready, but is restarted again and again, or its restart hangs.
    Unstable,
    CannotStart,
}

/// The restarts on one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestartTracker {
    agent_pid: u32,
    now_ms: u64,
    workers: BTreeMap<WorkerId, FailureStreak>,
    histories: BTreeMap<DeploymentId, CrashLoopHistory>,
}

/// The crash loops of one deployment's workers on this agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CrashLoopHistory {
    /// The number of crash loops. Workers that fail at the same time count once.
    pub count: u32,
    /// When the latest crash loop was detected.
    pub detected_ms: u64,
    last_failure_ms: u64,
    is_ongoing: bool,
}

/// The recent failures of one worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FailureStreak {
    restarts: u32,
    crashes: u32,
    failed_starts: u32,
    /// When the first and the last of those starts failed.
    failed_span_ms: [u64; 2],
    /// When its present process became ready.
    ready_since_ms: Option<u64>,
    /// Since when it loads, and how long its last successful start took.
    loading_since_ms: Option<u64>,
    last_load_duration_ms: Option<u64>,
    /// The time of the last report, if the worker was loading n-gram tables then.
    loading_tables_at_ms: Option<u64>,
    is_start_hung: bool,
}

impl RestartTracker {
    pub fn crash_loop(&self, worker: &WorkerId) -> Option<CrashLoopKind> {
        self.workers.get(worker)?.crash_loop()
    }

    pub fn history(&self, deployment: &DeploymentId) -> Option<CrashLoopHistory> {
        self.histories.get(deployment).copied()
    }

    /// The deployments whose workers have kept failing here.
    pub fn failed_deployments(&self) -> impl Iterator<Item = &DeploymentId> {
        self.histories.keys()
    }

    /// Whether it is too early to try this server again.
    pub fn is_avoided_by(&self, deployment: &DeploymentId) -> bool {
        self.history(deployment).is_some_and(|history| {
            let avoid_ms = exponential_backoff_ms(CRASH_LOOP_INITIAL_BACKOFF_MS, history.count - 1)
                .min(MAX_CRASH_LOOP_BACKOFF_MS);
            history.is_ongoing || self.now_ms - history.last_failure_ms < avoid_ms
        })
    }

    pub(crate) fn retain_histories(&mut self, keep: impl Fn(&DeploymentId) -> bool) {
        self.histories.retain(|id, _| keep(id));
    }

    pub(crate) fn observe(&mut self, report: &AgentReport, now_ms: u64) {
        // Operators restart an agent after repairing its server.
        if report.pid != self.agent_pid {
            *self = Self::default();
            self.agent_pid = report.pid;
        }
        self.now_ms = now_ms;

        let previous_streaks = std::mem::take(&mut self.workers);
        for worker in &report.workers {
            let previous = match previous_streaks.get(&worker.worker) {
                Some(streak) if streak.restarts <= worker.restarts => *streak,
                // Earlier restarts may be months old.
                _ => FailureStreak {
                    restarts: worker.restarts,
                    ..FailureStreak::default()
                },
            };
            let streak = previous.updated(worker, now_ms);
            let has_failed = streak.restarts > previous.restarts || streak.is_start_hung;
            if streak.crash_loop().is_some() && has_failed {
                self.record_failure(&worker.deployment, previous.crash_loop().is_none());
            }
            self.workers.insert(worker.worker.clone(), streak);
        }
        self.expire_histories(report);
    }

    fn record_failure(&mut self, deployment: &DeploymentId, is_new: bool) {
        if is_new && self.histories.len() < MAX_CRASH_LOOP_HISTORIES {
            let history = self.histories.entry(deployment.clone()).or_default();
            history.count += u32::from(!history.is_ongoing);
            history.is_ongoing = true;
            history.detected_ms = self.now_ms;
        }
        if let Some(history) = self.histories.get_mut(deployment) {
            history.last_failure_ms = self.now_ms;
        }
    }

    fn expire_histories(&mut self, report: &AgentReport) {
        let now_ms = self.now_ms;
        self.histories.retain(|id, history| {
            // The clock may have gone back.
            history.detected_ms = history.detected_ms.min(now_ms);
            history.last_failure_ms = history.last_failure_ms.min(now_ms);

            let worker_reports = report
                .workers
                .iter()
                .filter(|worker| worker.deployment == *id);
            let mut streaks = worker_reports.map(|worker| self.workers[&worker.worker]);
            history.is_ongoing = streaks.clone().any(|streak| streak.crash_loop().is_some());
            let has_recovered = streaks.any(|streak| {
                streak.is_stable(now_ms) && streak.ready_since_ms >= Some(history.last_failure_ms)
            });
            history.is_ongoing
                || (!has_recovered && now_ms - history.last_failure_ms < CRASH_LOOP_RETENTION_MS)
        });
    }
}

impl FailureStreak {
    fn updated(mut self, worker: &WorkerReport, now_ms: u64) -> Self {
        let mut failures = worker.restarts - self.restarts;
        self.restarts = worker.restarts;
        if failures > 0 && self.ready_since_ms.take().is_some() {
            self.crashes += 1;
            failures -= 1;
        }
        if failures > 0 {
            self.failed_span_ms = match self.failed_starts {
                0 => [now_ms; 2],
                _ => [self.failed_span_ms[0].min(now_ms), now_ms],
            };
            self.failed_starts += failures;
        }
        // The last start may have reused a calibration, so loading counts from the end of this one. The agent ends a
        // calibration that hangs.
        let is_calibrating = worker.detail.starts_with(CALIBRATING_STEP);
        // Nor does the time for n-gram tables count, because the last start may have left them on disk.
        let paused_ms = self
            .loading_tables_at_ms
            .map_or(0, |at_ms| now_ms.saturating_sub(at_ms));
        let is_loading_tables =
            worker.state == WorkerState::Loading && worker.detail.starts_with(LOADING_TABLES_STEP);
        self.loading_tables_at_ms = is_loading_tables.then_some(now_ms);
        let loading_since_ms = self
            .loading_since_ms
            .take()
            .filter(|_| failures == 0 && !is_calibrating)
            .map(|since_ms| since_ms + paused_ms);
        let loaded_for_ms = loading_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        if worker.state == WorkerState::Loading {
            self.loading_since_ms = loading_since_ms.or(Some(now_ms));
            let timeout_ms = self
                .last_load_duration_ms
                .map(|ms| HUNG_START_FACTOR * ms + HUNG_START_MARGIN_MS);
            self.is_start_hung |= timeout_ms.is_some() && loaded_for_ms >= timeout_ms;
        }
        if matches!(worker.state, WorkerState::Ready | WorkerState::Fenced) {
            self.failed_starts = 0;
            self.is_start_hung = false;
            self.last_load_duration_ms = loaded_for_ms.or(self.last_load_duration_ms);
            self.ready_since_ms = Some(self.ready_since_ms.unwrap_or(now_ms).min(now_ms));
        }
        if self.is_stable(now_ms) {
            self.crashes = 0;
        }
        self
    }

    fn is_stable(&self, now_ms: u64) -> bool {
        self.ready_since_ms
            .is_some_and(|since_ms| now_ms >= since_ms + WORKER_STABLE_AFTER_MS)
    }

    fn crash_loop(&self) -> Option<CrashLoopKind> {
        if PlantedBug::StaysOnBrokenServer.is_planted() {
            return None;
        }
        let [first_ms, last_ms] = self.failed_span_ms;
        if self.failed_starts >= CRASH_LOOP_FAILED_STARTS
            && last_ms - first_ms >= MIN_FAILED_STARTS_SPAN_MS
        {
            return Some(CrashLoopKind::CannotStart);
        }
        (self.crashes >= CRASHES_UNTIL_UNSTABLE || self.is_start_hung)
            .then_some(CrashLoopKind::Unstable)
    }
}

pub(crate) fn exponential_backoff_ms(first_ms: u64, doublings: u32) -> u64 {
    first_ms.saturating_mul(2_u64.saturating_pow(doublings))
}

#[cfg(test)]
mod tests {
    use izar_common::health::WorkerLoad;
    use izar_common::id::Hash;
    use izar_common::wire::worker::{CalibrationProgress, LOADING_STEP};

    use super::*;

    fn report(state: WorkerState, restarts: u32, detail: &str) -> WorkerReport {
        WorkerReport {
            worker: "m.0".parse().unwrap(),
            deployment: "m".parse().unwrap(),
            revision: Hash([0; 32]),
            state,
            pid: Some(1),
            load: WorkerLoad::default(),
            max_batch: 1,
            restarts,
            numerics: None,
            detail: detail.into(),
            share: 100,
        }
    }

    #[test]
    fn the_time_for_tables_does_not_make_a_restart_hang() {
        let loading = |restarts, detail: &str| report(WorkerState::Loading, restarts, detail);
        let streak = FailureStreak::default()
            .updated(&loading(0, LOADING_STEP), 0)
            .updated(&report(WorkerState::Ready, 0, ""), 10_000)
            .updated(&loading(1, LOADING_STEP), 20_000)
            .updated(&loading(1, LOADING_TABLES_STEP), 30_000)
            .updated(&loading(1, LOADING_TABLES_STEP), 3_600_000)
            .updated(&loading(1, LOADING_STEP), 3_610_000)
            .updated(&loading(1, LOADING_STEP), 3_670_000);
        assert_eq!(streak.crash_loop(), None);

        let streak = streak.updated(&loading(1, LOADING_STEP), 3_680_000);
        assert_eq!(streak.crash_loop(), Some(CrashLoopKind::Unstable));
    }

    #[test]
    fn a_restart_does_not_hang_while_it_calibrates_but_may_afterwards() {
        let loading = |restarts, detail: &str| report(WorkerState::Loading, restarts, detail);
        let calibrating = loading(1, &CalibrationProgress::default().describe());
        let streak = FailureStreak::default()
            .updated(&loading(0, LOADING_STEP), 0)
            .updated(&report(WorkerState::Ready, 0, ""), 10_000)
            .updated(&calibrating, 20_000)
            .updated(&calibrating, 3_600_000)
            .updated(&loading(1, LOADING_STEP), 3_610_000);
        assert_eq!(streak.crash_loop(), None);

        let streak = streak.updated(&loading(1, LOADING_STEP), 3_700_000);
        assert_eq!(streak.crash_loop(), Some(CrashLoopKind::Unstable));
    }
}
