//! Decides whether a silent worker hangs, from how long its recent steps took. Pure: the time is an
//! argument.
//!
//! A step takes milliseconds, or seconds with long prompts, a large model and few cores, and
//! several times longer on a busy machine. No fixed limit fits all of that. So a worker counts as
//! hung when it has jobs but has been silent for many times its longest recent step. The
//! silences of several jobs add up, because each client may give up before the limit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use izar_common::wire::agent::Device;

/// How many recent steps count: a second's worth or more.
const REMEMBERED: usize = 64;

/// A silence this many times as long as the longest step is not caused by load.
const FACTOR: u32 = 20;

/// The shortest limit, however fast the steps were: swapping or a throttled cgroup can stall a
/// machine for seconds.
const LEAST: Duration = Duration::from_secs(5);

/// The longest limit. On a CPU it also applies before the first step, which may be the slowest.
const MOST: Duration = Duration::from_secs(300);

/// The recent pace of one worker.
#[derive(Debug)]
pub struct Pulse {
    /// Times between two signs of progress while the worker had jobs.
    gaps: VecDeque<Duration>,
    last_check: Instant,
    /// Time with jobs since the last sign of progress.
    silence: Duration,
    least: Duration,
    most: Duration,
}

impl Pulse {
    pub fn new(now: Instant, device: Device, card_timeout: Duration) -> Self {
        let (least, most) = match device {
            Device::Cpu => (LEAST, MOST),
            // Earlier steps say little about one that compiles a kernel.
            Device::Cuda(_) | Device::AnyCuda => (card_timeout, card_timeout),
            // Lavapipe can take minutes for a prompt, without a sign of progress.
            Device::Wgpu => (MOST, MOST),
        };
        Self {
            gaps: VecDeque::with_capacity(REMEMBERED),
            last_check: now,
            silence: Duration::ZERO,
            least,
            most,
        }
    }

    /// Records whether the worker has jobs, and whether it has made progress since the last call.
    /// If the worker hangs, returns how long it has been silent.
    pub fn check(&mut self, now: Instant, busy: bool, progress: bool) -> Option<Duration> {
        let last_check = std::mem::replace(&mut self.last_check, now);
        if busy {
            self.silence += now.saturating_duration_since(last_check);
        }
        if !progress {
            return (self.silence >= self.limit()).then_some(self.silence);
        }
        let silence = std::mem::take(&mut self.silence);
        if busy {
            if self.gaps.len() == REMEMBERED {
                self.gaps.pop_front();
            }
            self.gaps.push_back(silence);
        }
        None
    }

    fn limit(&self) -> Duration {
        self.gaps.iter().max().map_or(self.most, |longest| {
            (*longest * FACTOR).clamp(self.least, self.most)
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
        let mut pulse = Pulse::new(begin, Device::Cpu, Duration::MAX);
        checks.chars().zip(1u32..).find_map(|(check, i)| {
            let now = begin + Duration::from_millis(every_ms) * i;
            pulse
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
