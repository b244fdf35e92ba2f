//! Keeps an estimate true across faults. An average alone would remember a stall long after its end,
//! and the requests that it refuses teach it nothing.
//!
//! - One stall counts as one slow job, however long it was and however many jobs it hit.
//! - Jobs that contradict the estimate several times in a row replace it.
//! - While the estimate refuses requests, one of them now and then runs as a *probe*. If that is in
//!   time, it replaces the estimate.

use std::time::{Duration, Instant};

use super::Running;
use super::estimate::{Estimate, Lesson};
use crate::planted::Bug;

/// A job that takes this many times as long as expected has stalled. It counts as if it had taken no longer.
const STALL: f64 = 4.0;
/// After this many stalls without a normal job between them, the workers have become slow.
const STALLS: u32 = 3;

/// A job is a surprise if it takes this many times as long as expected, or the inverse.
const SURPRISE: f64 = 2.0;
/// After this many surprisingly fast jobs in a row, the workers have become fast. A few such jobs
/// may only have found their prompts in a cache.
const FAST_JOBS: u32 = 5;

/// An estimate is in doubt for this many jobs after its start or a surprisingly slow job: about as
/// many as it remembers.
const DOUBTED_JOBS: u32 = 30;
/// How long an estimate that is in doubt may refuse requests without a probe.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// After this time without a finished job or a probe, any estimate may be wrong.
const STALE: Duration = Duration::from_secs(10);

/// An estimate, and the evidence against it.
#[derive(Debug, Clone, Default)]
pub struct Forecast {
    pub estimate: Estimate,
    /// When the last job ended, or the last probe began.
    last: Option<Instant>,
    /// Jobs that began earlier belong to a time that is over.
    replaced: Option<Instant>,
    /// When the first job of the last stall ended.
    stalled: Option<Instant>,
    stalls: u32,
    fast_jobs: u32,
    calm_jobs: u32,
    /// The first refusal since the last probe ended.
    refused: Option<Instant>,
    running_probes: u32,
}

impl Forecast {
    /// Decides whether a request that seems unable to meet its deadline runs as a probe.
    pub fn admit_probe(&mut self, now: Instant) -> bool {
        let is_stale = self.last.is_none_or(|last| last + STALE <= now);
        let is_due = self.calm_jobs < DOUBTED_JOBS
            && !Bug::RemembersStall.is_planted()
            && self.running_probes == 0
            && *self.refused.get_or_insert(now) + PROBE_AFTER <= now;
        if !is_stale && !is_due {
            return false;
        }
        self.last = Some(now);
        self.refused = None;
        self.running_probes += 1;
        true
    }

    /// Learns from a job that has ended. Returns whether that has replaced the estimate.
    pub(super) fn ended(&mut self, job: &Running, lesson: Option<Lesson>, now: Instant) -> bool {
        self.running_probes -= u32::from(job.is_probe);
        let Some(mut lesson) = lesson.filter(|_| Some(job.begun) >= self.replaced) else {
            return false;
        };
        self.last = Some(now);

        let size = job.request.size;
        if Bug::RemembersStall.is_planted() {
            self.estimate.learn(size, job.load, job.guess.raw, &lesson);
            return false;
        }
        let slowness = self.estimate.slowness(size, job.load, &lesson);
        let has_stalled = slowness > STALL;
        if has_stalled {
            if Some(job.begun) < self.stalled {
                return false;
            }
            self.stalled = Some(now);
        }
        count_in_a_row(&mut self.stalls, has_stalled);
        count_in_a_row(&mut self.fast_jobs, slowness < 1.0 / SURPRISE);
        count_in_a_row(&mut self.calm_jobs, slowness < SURPRISE);

        let is_refuted = job.is_probe && Some(now) <= job.request.deadline;
        if is_refuted || self.stalls >= STALLS || self.fast_jobs >= FAST_JOBS {
            if is_refuted {
                self.estimate.forget_length(size);
            }
            self.estimate.forget_times();
            self.estimate.learn(size, job.load, 0.0, &lesson);
            self.replaced = Some(now);
            self.stalls = 0;
            self.fast_jobs = 0;
            self.calm_jobs = 0;
            return true;
        }

        if has_stalled {
            lesson.first = lesson.first.mul_f64(STALL / slowness);
            lesson.whole = lesson.whole.mul_f64(STALL / slowness);
        }
        self.estimate.learn(size, job.load, job.guess.raw, &lesson);
        false
    }
}

fn count_in_a_row(count: &mut u32, goes_on: bool) {
    *count = if goes_on { count.saturating_add(1) } else { 0 };
}
