//! Decides whether a silent worker hangs, from how long its recent steps took. Pure: the time is an
//! argument.
//!
//! A step takes milliseconds, or seconds with long prompts, a large model and few cores, and
//! several times longer on a busy machine. No fixed limit fits all of that. So a worker counts as
//! hung when it has jobs but has been silent for many times its longest recent step. The
//! silences of several jobs add up, because each client may give up before the limit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use izar_common::wire::agent::ComputeDevice;

/// How many recent steps count: a second's worth or more.
const HANG_DETECTION_WINDOW_STEPS: usize = 64;

/// A silence this many times as long as the longest step is not caused by load.
const HANG_TIMEOUT_STEP_FACTOR: u32 = 20;

/// Applies however fast the steps were: swapping or a throttled cgroup can stall a machine for seconds.
const MIN_HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// On a CPU this timeout also applies before the first step, which may be the slowest.
const MAX_HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// Detects that a worker hangs, with a timeout that adapts to its recent step times.
#[derive(Debug)]
pub struct HangDetector {
    /// Times between two signs of progress while the worker had jobs.
    step_times: VecDeque<Duration>,
    last_check: Instant,
    /// Time with jobs since the last sign of progress.
    silence: Duration,
    min_timeout: Duration,
    max_timeout: Duration,
}

impl HangDetector {
    pub fn new(now: Instant, device: ComputeDevice, gpu_timeout: Duration) -> Self {
        let (min_timeout, max_timeout) = match device {
            ComputeDevice::Cpu => (MIN_HANG_TIMEOUT, MAX_HANG_TIMEOUT),
            // Earlier steps say little about one that compiles a kernel.
            ComputeDevice::Cuda(_) | ComputeDevice::AnyCuda => (gpu_timeout, gpu_timeout),
            // Lavapipe can take minutes for a prompt, without a sign of progress.
            ComputeDevice::Wgpu => (MAX_HANG_TIMEOUT, MAX_HANG_TIMEOUT),
        };
        Self {
            step_times: VecDeque::with_capacity(HANG_DETECTION_WINDOW_STEPS),
            last_check: now,
            silence: Duration::ZERO,
            min_timeout,
            max_timeout,
        }
    }

    /// Records whether the worker has jobs, and whether it has made progress since the last call.
    /// If the worker hangs, returns how long it has been silent.
    pub fn check(&mut self, now: Instant, is_busy: bool, has_progressed: bool) -> Option<Duration> {
        let last_check = std::mem::replace(&mut self.last_check, now);
        if is_busy {
            self.silence += now.saturating_duration_since(last_check);
        }
        if !has_progressed {
            return (self.silence >= self.timeout()).then_some(self.silence);
        }
        let silence = std::mem::take(&mut self.silence);
        if is_busy {
            if self.step_times.len() == HANG_DETECTION_WINDOW_STEPS {
                self.step_times.pop_front();
            }
            self.step_times.push_back(silence);
        }
        None
    }

    fn timeout(&self) -> Duration {
        self.step_times
            .iter()
            .max()
            .map_or(self.max_timeout, |longest| {
                (*longest * HANG_TIMEOUT_STEP_FACTOR).clamp(self.min_timeout, self.max_timeout)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a worker every `every_ms` milliseconds, one character each: `#` progress, `.` none,
    /// `_` no jobs, `+` progress without jobs. Returns the number of the check at which it counts as
    /// hung, and its silence in milliseconds.
    fn hangs_after(every_ms: u64, checks: &str) -> Option<(u32, u128)> {
        let begin = Instant::now();
        let mut hang_detector = HangDetector::new(begin, ComputeDevice::Cpu, Duration::MAX);
        checks.chars().zip(1u32..).find_map(|(check, i)| {
            let now = begin + Duration::from_millis(every_ms) * i;
            hang_detector
                .check(now, "#.".contains(check), "#+".contains(check))
                .map(|silence| (i, silence.as_millis()))
        })
    }

    #[test]
    fn a_worker_hangs_when_it_is_silent_for_many_of_its_own_steps() {
        assert_eq!(
            hangs_after(1_000, &("##".to_owned() + &".".repeat(30))),
            Some((22, 20_000)),
            "a step a second"
        );
        assert_eq!(
            hangs_after(200, &("##".to_owned() + &".".repeat(30))),
            Some((27, 5_000)),
            "never sooner than 5 s"
        );
        assert_eq!(
            hangs_after(1_000, &("#....#".to_owned() + &".".repeat(100))),
            Some((106, 100_000)),
            "one step took 5 s"
        );
    }

    #[test]
    fn the_first_step_may_take_minutes() {
        assert_eq!(hangs_after(1_000, &".".repeat(299)), None);
        assert_eq!(hangs_after(1_000, &".".repeat(301)), Some((300, 300_000)));
    }

    #[test]
    fn a_hang_is_noticed_although_each_client_gives_up_early() {
        let hung = "##".to_owned() + &".....__".repeat(5);
        assert_eq!(hangs_after(200, &hung), Some((35, 5_000)));
        let slow = "##".to_owned() + &".....+_".repeat(50);
        assert_eq!(hangs_after(200, &slow), None, "each step has ended");
    }

    #[test]
    fn without_jobs_silence_means_nothing() {
        let checks = "##".to_owned() + &"_".repeat(1_000) + &".".repeat(10);
        assert_eq!(
            hangs_after(200, &checks),
            None,
            "the time starts with the job"
        );
    }
}
