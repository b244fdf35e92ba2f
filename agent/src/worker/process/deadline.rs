//! Decides when the agent gives up on a worker that is starting. Pure.
//!
//! Loading has a timeout that grows with the model's files. How long calibrating takes depends on the cores too, so it
//! may go on for as long as it advances, and the time for loading begins after it. So may loading n-gram tables.

use std::time::{Duration, Instant};

use izar_common::wire::worker::{CALIBRATING_STEP, LOADING_TABLES_STEP};

/// How long a model may take to load, plus a second for each `MIN_MODEL_LOAD_BYTES_PER_SECOND` bytes. One core converts about
/// 15 MB of FP4 weights to int4 in a second.
const MIN_WORKER_MODEL_LOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const MIN_MODEL_LOAD_BYTES_PER_SECOND: u64 = 10_000_000;

/// How long such a step may make no progress: enough to calibrate a layer of the largest dense model on a few cores.
const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The deadline of one start.
pub struct StartupDeadline {
    load_timeout: Duration,
    /// The present step, if it may go on for as long as it advances.
    advancing_step: Option<&'static str>,
    /// When loading began, or when that step last advanced.
    counted_from: Instant,
}

impl StartupDeadline {
    pub fn new(now: Instant, model_bytes: u64, gpu_timeout: Duration) -> Self {
        let load_timeout = MIN_WORKER_MODEL_LOAD_TIMEOUT
            + Duration::from_secs(model_bytes / MIN_MODEL_LOAD_BYTES_PER_SECOND);
        Self {
            load_timeout: load_timeout.max(gpu_timeout),
            advancing_step: None,
            counted_from: now,
        }
    }

    /// Records that the calibration has begun or advanced.
    pub fn record_calibration(&mut self, now: Instant) {
        self.advancing_step = Some(CALIBRATING_STEP);
        self.counted_from = now;
    }

    /// Records that loading the n-gram tables has begun or advanced.
    pub fn record_table_loading(&mut self, now: Instant) {
        self.advancing_step = Some(LOADING_TABLES_STEP);
        self.counted_from = now;
    }

    /// Records that another step has begun, which ends those two.
    pub fn record_step(&mut self, now: Instant) {
        if self.advancing_step.take().is_some() {
            self.counted_from = now;
        }
    }

    pub fn time_left(&self, now: Instant) -> Duration {
        self.timeout().saturating_sub(now - self.counted_from)
    }

    /// Why the worker is ended when no time is left.
    pub fn expiry_reason(&self) -> String {
        let seconds = self.timeout().as_secs();
        // Whole sentences, so that the console's translations can be checked against them.
        match self.advancing_step {
            Some(LOADING_TABLES_STEP) => {
                format!("loading the n-gram tables has made no progress for {seconds} s")
            }
            Some(_) => format!("calibrating has made no progress for {seconds} s"),
            None => format!("the model was not loaded within {seconds} s"),
        }
    }

    fn timeout(&self) -> Duration {
        if self.advancing_step.is_some() {
            STALL_TIMEOUT
        } else {
            self.load_timeout
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    /// A model of this size may load for 130 minutes.
    const MODEL_BYTES: u64 = 60_000_000_000;

    #[test]
    fn a_calibration_goes_on_while_it_advances_and_takes_no_time_from_loading() {
        let start = Instant::now();
        let at = |minutes: u32| start + minutes * MINUTE;
        let mut deadline = StartupDeadline::new(start, MODEL_BYTES, MINUTE);
        for minutes in (0..=600).step_by(20) {
            assert!(!deadline.time_left(at(minutes)).is_zero());
            deadline.record_calibration(at(minutes));
        }
        deadline.record_step(at(610));
        // Later steps do not extend the time.
        deadline.record_step(at(700));
        assert_eq!(deadline.time_left(at(700)), 40 * MINUTE);
        assert_eq!(
            deadline.expiry_reason(),
            "the model was not loaded within 7800 s"
        );
    }

    #[test]
    fn tables_load_for_as_long_as_they_advance_whatever_the_timeout_of_a_gpu_is() {
        let start = Instant::now();
        let at = |minutes: u32| start + minutes * MINUTE;
        let mut deadline = StartupDeadline::new(start, MODEL_BYTES, Duration::from_secs(1));
        for minutes in (120..=600).step_by(20) {
            assert!(!deadline.time_left(at(minutes)).is_zero());
            deadline.record_table_loading(at(minutes));
        }
        assert!(deadline.time_left(at(630)).is_zero());
        assert_eq!(
            deadline.expiry_reason(),
            "loading the n-gram tables has made no progress for 1800 s"
        );

        // Warming up follows, and has time of its own.
        deadline.record_step(at(620));
        assert_eq!(deadline.time_left(at(620)), 130 * MINUTE);
    }

    #[test]
    fn a_calibration_that_stops_advancing_is_ended() {
        let start = Instant::now();
        let mut deadline = StartupDeadline::new(start, MODEL_BYTES, MINUTE);
        deadline.record_calibration(start);
        assert!(deadline.time_left(start + 30 * MINUTE).is_zero());
        assert_eq!(
            deadline.expiry_reason(),
            "calibrating has made no progress for 1800 s"
        );
    }
}
