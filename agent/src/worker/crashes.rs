//! Remembers which requests a worker had when it crashed. Pure: the time is an argument.
//!
//! The controllers draw the conclusions, from the crashes of all agents.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use izar_common::id::WorkerId;
use izar_common::wire::Extensible;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::faults::{
    CRASH_SUSPICION_WINDOW_MS, CrashSuspectRequest, RequestRetryFingerprint, WorkerCrash,
    WorkerFaultReport,
};

/// Limits for the suspects of one crash, and of all together, so that they fit into a frame. The oldest crashes are
/// forgotten first.
const MAX_SUSPECTS_PER_CRASH: usize = 256;
const MAX_TOTAL_CRASH_SUSPECTS: usize = 2_048;

/// A crashed worker is expected back within this many times its model's load time, but gets at least the minimum.
const RESTART_WAIT_LOAD_TIME_FACTOR: u32 = 3;
const MIN_WORKER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// After this many failed starts, the fault is the server's. One may fail because the crashed process still held
/// the GPU's memory.
const FAILED_STARTS_TO_BLAME_HOST: u32 = 2;

/// Why a worker has ended, as far as its requests are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerExitCause {
    /// It exited, faulted, hung, ran out of memory, or stopped answering. Any request can do that.
    Crashed,
    /// Its engine is gone, and it is unknown whether somebody ended it.
    Vanished,
    /// Its engine was ended by a signal that people send. A wrapper may have sent that after a crash.
    Signalled,
    /// An operator or Izar ended the worker itself.
    Terminated,
}

/// The recent crashes on this agent.
#[derive(Debug, Default)]
pub struct WorkerCrashHistory {
    entries: VecDeque<CrashRecord>,
    last_number: u64,
}

#[derive(Debug)]
struct CrashRecord {
    crash: WorkerCrash,
    crashed_at: Instant,
    restart_wait: Duration,
    /// The time since the last crash of its suspects, without the time in which its worker was starting.
    age: Duration,
    aged_at: Instant,
    /// `None` once the worker has been ready again.
    failed_starts: Option<u32>,
}

impl WorkerExitCause {
    /// Whether this exit counts against a request. The less certain a crash is, the closer it must follow the start of
    /// the request. So a streaming answer survives any number of kills.
    fn implicates(self, suspect: &CrashSuspectRequest) -> bool {
        match self {
            Self::Crashed => true,
            Self::Vanished => suspect.outputs <= 1,
            Self::Signalled => suspect.outputs == 0,
            Self::Terminated => false,
        }
    }
}

impl WorkerCrashHistory {
    /// Records the end of a worker that had the jobs `candidates`, unless none of them can be the cause.
    pub fn record(
        &mut self,
        spec: &WorkerSpec,
        cause: WorkerExitCause,
        mut candidates: Vec<CrashSuspectRequest>,
        load_time: Duration,
        now: Instant,
    ) -> Option<WorkerCrash> {
        candidates.retain(|suspect| cause.implicates(suspect));
        if candidates.is_empty() {
            return None;
        }
        self.last_number += 1;
        let mut crash = WorkerCrash {
            number: self.last_number,
            deployment: spec.deployment.clone(),
            worker: spec.worker.clone(),
            is_awaited: true,
            suspects: Vec::new(),
        };
        candidates.sort_by_key(|candidate| {
            (
                std::cmp::Reverse(candidate.origin.suspicion),
                candidate.outputs,
            )
        });
        for suspect in candidates {
            let has_capacity = crash.suspects.len() < MAX_SUSPECTS_PER_CRASH;
            if has_capacity && crash.find_suspect(&suspect.origin.request).is_none() {
                crash.suspects.push(suspect);
            }
        }
        for entry in &mut self.entries {
            let mut earlier = entry.crash.suspects.iter();
            if earlier.any(|suspect| crash.find_suspect(&suspect.origin.request).is_some()) {
                entry.age = Duration::ZERO;
            }
        }
        self.entries.push_back(CrashRecord {
            crash: crash.clone(),
            age: Duration::ZERO,
            aged_at: now,
            crashed_at: now,
            restart_wait: MIN_WORKER_RECOVERY_TIMEOUT
                .max(RESTART_WAIT_LOAD_TIME_FACTOR * load_time),
            failed_starts: Some(0),
        });
        let size = |entry: &CrashRecord| entry.crash.suspects.len().max(1);
        while self.entries.iter().map(size).sum::<usize>() > MAX_TOTAL_CRASH_SUSPECTS {
            self.entries.pop_front();
        }
        Some(crash)
    }

    /// Records that a new process of the worker is ready.
    pub fn record_restart(&mut self, worker: &WorkerId) {
        for entry in self
            .entries
            .iter_mut()
            .filter(|record| record.awaits_restart(worker))
        {
            entry.failed_starts = None;
            entry.crash.is_awaited = false;
        }
    }

    pub fn record_failed_start(&mut self, worker: &WorkerId) {
        for entry in self
            .entries
            .iter_mut()
            .filter(|record| record.awaits_restart(worker))
        {
            entry.failed_starts = entry.failed_starts.map(|count| count + 1);
        }
        self.entries
            .retain(|entry| entry.failed_starts < Some(FAILED_STARTS_TO_BLAME_HOST));
    }

    /// Forgets the crash from which the worker has not returned, because no request has caused it.
    pub fn withdraw_crash(&mut self, worker: &WorkerId) {
        self.entries.retain(|entry| !entry.awaits_restart(worker));
    }

    pub fn clear_suspect(&mut self, request: &RequestRetryFingerprint) {
        for entry in &mut self.entries {
            entry.crash.clear_suspect(request);
        }
    }

    /// The message for controllers, with the crashes that still count. `starting` lists the workers that have not
    /// loaded their models.
    pub fn report(
        &mut self,
        broken: Vec<WorkerId>,
        starting: &[&WorkerId],
        now: Instant,
    ) -> WorkerFaultReport {
        self.entries.retain_mut(|entry| {
            let crash = &mut entry.crash;
            let elapsed = now - std::mem::replace(&mut entry.aged_at, now);
            if !starting.contains(&&crash.worker) {
                entry.age += elapsed;
            }
            crash.is_awaited &= now - entry.crashed_at < entry.restart_wait;
            entry.age < Duration::from_millis(CRASH_SUSPICION_WINDOW_MS)
                && (crash.is_awaited || !crash.suspects.is_empty())
        });
        let crashes = self.entries.iter().map(|entry| entry.crash.clone());
        WorkerFaultReport {
            last: self.last_number,
            crashes: crashes.map(Extensible).collect(),
            broken,
        }
    }
}

impl CrashRecord {
    fn awaits_restart(&self, worker: &WorkerId) -> bool {
        self.failed_starts.is_some() && self.crash.worker == *worker
    }
}

#[cfg(test)]
mod tests {
    use izar_common::wire::faults::{CrashSuspicionLevel, JobRequestIdentity};
    use izar_common::wire::{self, WireMessage, agent::AgentToController};

    use super::*;

    /// Records a crash of `m.0`, whose requests had these numbers of outputs. Returns how many are suspects.
    fn crash(
        crashes: &mut WorkerCrashHistory,
        cause: WorkerExitCause,
        outputs: std::ops::Range<u32>,
        now: Instant,
    ) -> usize {
        let suspect = |outputs| {
            let work = u64::MAX - u64::from(outputs);
            let origin = JobRequestIdentity {
                request: RequestRetryFingerprint {
                    work,
                    body: Some(work),
                },
                key: "k".repeat(60).parse().unwrap(),
                suspicion: CrashSuspicionLevel::LastChance,
            };
            CrashSuspectRequest { origin, outputs }
        };
        let spec = &crate::reconcile::tests::specs("m.0")[0];
        let crash = crashes.record(
            spec,
            cause,
            outputs.map(suspect).collect(),
            Duration::ZERO,
            now,
        );
        crash.map_or(0, |crash| crash.suspects.len())
    }

    #[test]
    fn a_kill_implicates_no_answer_that_has_begun() {
        let causes = [
            WorkerExitCause::Crashed,
            WorkerExitCause::Vanished,
            WorkerExitCause::Signalled,
            WorkerExitCause::Terminated,
        ];
        let suspects = causes.map(|cause| {
            crash(
                &mut WorkerCrashHistory::default(),
                cause,
                0..9,
                Instant::now(),
            )
        });
        assert_eq!(suspects, [9, 2, 1, 0]);
    }

    #[test]
    fn a_crash_is_the_servers_fault_if_the_worker_does_not_start_again() {
        let mut crashes = WorkerCrashHistory::default();
        let now = Instant::now();
        let worker = "m.0".parse().unwrap();
        crash(&mut crashes, WorkerExitCause::Crashed, 0..1, now);
        crashes.record_restart(&worker);
        crash(&mut crashes, WorkerExitCause::Crashed, 0..1, now);
        for left in [2, 1, 1] {
            crashes.record_failed_start(&worker);
            assert_eq!(crashes.report(Vec::new(), &[], now).crashes.len(), left);
        }
    }

    #[test]
    fn a_crash_is_remembered_during_loads_and_from_the_last_crash_on() {
        let mut crashes = WorkerCrashHistory::default();
        let worker = "m.0".parse().unwrap();
        let mut now = Instant::now();
        let minutes = |count: u64| Duration::from_secs(60 * count);
        for count in 1..=3 {
            crash(&mut crashes, WorkerExitCause::Crashed, 0..1, now);
            now += minutes(90);
            crashes.report(Vec::new(), &[&worker], now);
            crashes.record_restart(&worker);
            now += minutes(29);
            assert_eq!(crashes.report(Vec::new(), &[], now).crashes.len(), count);
        }
        now += minutes(1);
        assert_eq!(crashes.report(Vec::new(), &[], now).crashes, []);
    }

    #[test]
    fn any_number_of_crashes_fits_a_frame_and_expires() {
        for suspects in [1, 300] {
            let mut crashes = WorkerCrashHistory::default();
            let now = Instant::now();
            for _ in 0..2 * MAX_TOTAL_CRASH_SUSPECTS as u32 / suspects {
                crash(&mut crashes, WorkerExitCause::Crashed, 0..suspects, now);
            }
            let message =
                AgentToController::Faults(Extensible(crashes.report(Vec::new(), &[], now)));
            assert!(wire::to_bytes(&message).len() < AgentToController::MAX_PAYLOAD_BYTES * 2 / 3);
            let later = now + Duration::from_millis(CRASH_SUSPICION_WINDOW_MS);
            assert_eq!(crashes.report(Vec::new(), &[], later).crashes, []);
        }
    }
}
