//! Remembers which requests a worker had when it crashed. Pure: the time is an argument.
//!
//! The controllers draw the conclusions, from the crashes of all agents.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use izar_common::id::WorkerId;
use izar_common::wire::Tagged;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::faults::{CRASH_MEMORY_MS, Crash, Faults, Fingerprint, Suspect};

/// The suspects of one crash, and of all together, so that they fit into a frame. The oldest crashes are
/// forgotten first.
const SUSPECTS_OF_A_CRASH: usize = 256;
const SUSPECTS: usize = 2_048;

/// A crashed worker is expected back within this many of its load times, or else the shortest time.
const AWAITED_LOADS: u32 = 3;
const AWAITED_LEAST: Duration = Duration::from_secs(45);

/// After this many failed starts, the fault is the server's. One may fail because the crashed process still held
/// the card's memory.
const FAILED_STARTS: u32 = 2;

/// Why a worker has ended, as far as its requests are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// It exited, faulted, hung, ran out of memory, or stopped answering. Any request can do that.
    Crashed,
    /// Its engine is gone, and it is unknown whether somebody ended it.
    Vanished,
    /// Its engine was ended by a signal that people send. A wrapper may have sent that after a crash.
    Signalled,
    /// An operator or Izar ended the worker itself.
    Ended,
}

/// The recent crashes on this agent.
#[derive(Debug, Default)]
pub struct Crashes {
    entries: VecDeque<Entry>,
    count: u64,
}

#[derive(Debug)]
struct Entry {
    crash: Crash,
    at: Instant,
    awaited_for: Duration,
    /// `None` once the worker has been ready again.
    failed_starts: Option<u32>,
}

impl Cause {
    /// The less certain a crash is, the closer it must follow the start of a request. So a stream outlives any
    /// number of kills.
    fn implicates(self, suspect: &Suspect) -> bool {
        match self {
            Self::Crashed => true,
            Self::Vanished => suspect.outputs <= 1,
            Self::Signalled => suspect.outputs == 0,
            Self::Ended => false,
        }
    }
}

impl Crashes {
    /// Records the end of a worker that had the jobs `present`, unless none of them can be the cause.
    pub fn record(
        &mut self,
        spec: &WorkerSpec,
        cause: Cause,
        mut present: Vec<Suspect>,
        load_time: Duration,
        now: Instant,
    ) -> Option<Crash> {
        present.retain(|suspect| cause.implicates(suspect));
        if present.is_empty() {
            return None;
        }
        self.count += 1;
        let mut crash = Crash {
            number: self.count,
            deployment: spec.deployment.clone(),
            worker: spec.worker.clone(),
            is_awaited: true,
            suspects: Vec::new(),
        };
        present.sort_by_key(|one| (std::cmp::Reverse(one.origin.suspicion), one.outputs));
        for suspect in present {
            let has_room = crash.suspects.len() < SUSPECTS_OF_A_CRASH;
            if has_room && crash.suspect(&suspect.origin.request).is_none() {
                crash.suspects.push(suspect);
            }
        }
        self.entries.push_back(Entry {
            crash: crash.clone(),
            at: now,
            awaited_for: AWAITED_LEAST.max(AWAITED_LOADS * load_time),
            failed_starts: Some(0),
        });
        let size = |entry: &Entry| entry.crash.suspects.len().max(1);
        while self.entries.iter().map(size).sum::<usize>() > SUSPECTS {
            self.entries.pop_front();
        }
        Some(crash)
    }

    /// A new process of the worker is ready.
    pub fn restarted(&mut self, worker: &WorkerId) {
        for entry in self.entries.iter_mut().filter(|one| one.is_open(worker)) {
            entry.failed_starts = None;
            entry.crash.is_awaited = false;
        }
    }

    pub fn failed_to_start(&mut self, worker: &WorkerId) {
        for entry in self.entries.iter_mut().filter(|one| one.is_open(worker)) {
            entry.failed_starts = entry.failed_starts.map(|count| count + 1);
        }
        self.entries
            .retain(|entry| entry.failed_starts < Some(FAILED_STARTS));
    }

    /// Forgets the crash from which the worker has not returned, because no request has caused it.
    pub fn withdraw(&mut self, worker: &WorkerId) {
        self.entries.retain(|entry| !entry.is_open(worker));
    }

    pub fn acquit(&mut self, request: &Fingerprint) {
        for entry in &mut self.entries {
            entry.crash.acquit(request);
        }
    }

    /// The message for controllers, with the crashes that still count.
    pub fn report(&mut self, broken: Vec<WorkerId>, now: Instant) -> Faults {
        self.entries.retain_mut(|entry| {
            let (age, crash) = (now - entry.at, &mut entry.crash);
            crash.is_awaited &= age < entry.awaited_for;
            age < Duration::from_millis(CRASH_MEMORY_MS)
                && (crash.is_awaited || !crash.suspects.is_empty())
        });
        let crashes = self.entries.iter().map(|entry| entry.crash.clone());
        Faults {
            last: self.count,
            crashes: crashes.map(Tagged).collect(),
            broken,
        }
    }
}

impl Entry {
    fn is_open(&self, worker: &WorkerId) -> bool {
        self.failed_starts.is_some() && self.crash.worker == *worker
    }
}

#[cfg(test)]
mod tests {
    use izar_common::wire::faults::{Origin, Suspicion};
    use izar_common::wire::{self, Wire, agent::Up};

    use super::*;

    /// Records a crash of `m.0`, whose requests had these numbers of outputs. Returns how many are suspects.
    fn crash(
        crashes: &mut Crashes,
        cause: Cause,
        outputs: std::ops::Range<u32>,
        now: Instant,
    ) -> usize {
        let suspect = |outputs| {
            let work = u64::MAX - u64::from(outputs);
            let origin = Origin {
                request: Fingerprint {
                    work,
                    body: Some(work),
                },
                key: "k".repeat(60).parse().unwrap(),
                suspicion: Suspicion::LastChance,
            };
            Suspect { origin, outputs }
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
            Cause::Crashed,
            Cause::Vanished,
            Cause::Signalled,
            Cause::Ended,
        ];
        let suspects =
            causes.map(|cause| crash(&mut Crashes::default(), cause, 0..9, Instant::now()));
        assert_eq!(suspects, [9, 2, 1, 0]);
    }

    #[test]
    fn a_crash_is_the_servers_fault_if_the_worker_does_not_start_again() {
        let (mut crashes, now) = (Crashes::default(), Instant::now());
        let worker = "m.0".parse().unwrap();
        crash(&mut crashes, Cause::Crashed, 0..1, now);
        crashes.restarted(&worker);
        crash(&mut crashes, Cause::Crashed, 0..1, now);
        for left in [2, 1, 1] {
            crashes.failed_to_start(&worker);
            assert_eq!(crashes.report(Vec::new(), now).crashes.len(), left);
        }
    }

    #[test]
    fn any_number_of_crashes_fits_a_frame_and_expires() {
        for suspects in [1, 300] {
            let (mut crashes, now) = (Crashes::default(), Instant::now());
            for _ in 0..2 * SUSPECTS as u32 / suspects {
                crash(&mut crashes, Cause::Crashed, 0..suspects, now);
            }
            let message = Up::Faults(Tagged(crashes.report(Vec::new(), now)));
            assert!(wire::to_bytes(&message).len() < Up::LIMIT * 2 / 3);
            let later = now + Duration::from_millis(CRASH_MEMORY_MS);
            assert_eq!(crashes.report(Vec::new(), later).crashes, []);
        }
    }
}
