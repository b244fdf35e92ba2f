//! Keeps a latency model accurate across faults. An average alone would remember a stall long after its end, and the
//! requests that it refuses give no measurements.
//!
//! - One stall counts as one slow job, however long it was and however many jobs it hit.
//! - Jobs that contradict the model several times in a row reset it.
//! - While the model causes refusals, one of those requests now and then runs as a *probe*. If the probe is in time, it
//!   resets the model.

use std::time::{Duration, Instant};

use super::RunningRequest;
use super::latency_model::{JobMeasurement, LatencyModel};
use crate::planted::PlantedBug;

/// A job that takes this many times as long as expected has stalled. It counts as if it had taken no longer.
const STALL_SLOWDOWN_FACTOR: f64 = 4.0;
/// After this many stalls without a normal job between them, the workers have become slow.
const STALLS_BEFORE_PREDICTOR_RESET: u32 = 3;

/// A job is an outlier if it takes this many times as long as expected, or the inverse.
const JOB_DURATION_OUTLIER_FACTOR: f64 = 2.0;
/// After this many fast outliers in a row, the workers have become fast. A few such jobs may only have found their
/// prompts in a prefix cache.
const FAST_JOBS_BEFORE_PREDICTOR_RESET: u32 = 5;

/// The model is not trusted for this many jobs after its start or a slow outlier: about as many as it remembers.
const JOBS_BEFORE_LATENCY_MODEL_TRUSTED: u32 = 30;
/// How long a model that is not trusted may cause refusals without a probe.
const LATENCY_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a finished job or a probe, any model may be wrong.
const LATENCY_MODEL_STALE_AFTER: Duration = Duration::from_secs(10);

/// A latency model, and the evidence against it.
#[derive(Debug, Clone, Default)]
pub struct LatencyPredictor {
    pub model: LatencyModel,
    /// When the last job ended, or the last probe began.
    last_activity: Option<Instant>,
    /// When the model was last reset. Jobs that were dispatched earlier are ignored.
    reset_at: Option<Instant>,
    /// When the first job of the last stall ended.
    stalled_at: Option<Instant>,
    stall_streak: u32,
    fast_streak: u32,
    normal_streak: u32,
    /// The first refusal since the last probe ended.
    first_refused_at: Option<Instant>,
    running_estimate_probes: u32,
}

impl LatencyPredictor {
    /// Decides whether a request that seems unable to meet its deadline runs as a probe.
    pub fn admit_probe(&mut self, now: Instant) -> bool {
        let is_stale = self
            .last_activity
            .is_none_or(|last| last + LATENCY_MODEL_STALE_AFTER <= now);
        let is_due = self.normal_streak < JOBS_BEFORE_LATENCY_MODEL_TRUSTED
            && !PlantedBug::RemembersStall.is_planted()
            && self.running_estimate_probes == 0
            && *self.first_refused_at.get_or_insert(now) + LATENCY_PROBE_INTERVAL <= now;
        if !is_stale && !is_due {
            return false;
        }
        self.last_activity = Some(now);
        self.first_refused_at = None;
        self.running_estimate_probes += 1;
        true
    }

    /// Learns from a job that has ended. Returns whether that has reset the model.
    pub(super) fn record_end(
        &mut self,
        job: &RunningRequest,
        measurement: Option<JobMeasurement>,
        now: Instant,
    ) -> bool {
        self.running_estimate_probes -= u32::from(job.is_estimate_probe);
        let Some(mut measurement) =
            measurement.filter(|_| Some(job.dispatched_at) >= self.reset_at)
        else {
            return false;
        };
        self.last_activity = Some(now);

        let size = job.request.size;
        if PlantedBug::RemembersStall.is_planted() {
            self.model
                .learn(size, job.load, job.estimate.uncorrected_s, &measurement);
            return false;
        }
        let slowness = self.model.slowness(size, job.load, &measurement);
        let has_stalled = slowness > STALL_SLOWDOWN_FACTOR;
        if has_stalled {
            if Some(job.dispatched_at) < self.stalled_at {
                return false;
            }
            self.stalled_at = Some(now);
        }
        update_streak(&mut self.stall_streak, has_stalled);
        update_streak(
            &mut self.fast_streak,
            slowness < 1.0 / JOB_DURATION_OUTLIER_FACTOR,
        );
        update_streak(
            &mut self.normal_streak,
            slowness < JOB_DURATION_OUTLIER_FACTOR,
        );

        let is_refuted = job.is_estimate_probe && Some(now) <= job.request.deadline;
        if is_refuted
            || self.stall_streak >= STALLS_BEFORE_PREDICTOR_RESET
            || self.fast_streak >= FAST_JOBS_BEFORE_PREDICTOR_RESET
        {
            if is_refuted {
                self.model.reset_answer_length(size);
            }
            self.model.reset_speeds();
            self.model.learn(size, job.load, 0.0, &measurement);
            self.reset_at = Some(now);
            self.stall_streak = 0;
            self.fast_streak = 0;
            self.normal_streak = 0;
            return true;
        }

        if has_stalled {
            measurement.first_token_time = measurement
                .first_token_time
                .mul_f64(STALL_SLOWDOWN_FACTOR / slowness);
            measurement.total_time = measurement
                .total_time
                .mul_f64(STALL_SLOWDOWN_FACTOR / slowness);
        }
        self.model
            .learn(size, job.load, job.estimate.uncorrected_s, &measurement);
        false
    }
}

fn update_streak(streak: &mut u32, continues: bool) {
    *streak = if continues {
        streak.saturating_add(1)
    } else {
        0
    };
}
