//! Measures how long a worker loads its model, and whether it makes progress. Controllers decide what follows.
//!
//! Progress is a new step of starting up, a calibration that advances, or processes that read data or fill memory, as
//! `/proc` shows for any engine. CPU time and log lines do not count: ranks that wait for each other spin, and say
//! that they wait.

use std::pin::pin;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::tasks;
use izar_common::wire::loading::LoadingStatus;
use izar_external::processes;

const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// 1 MB/s: far below the slowest conversion of weights, and far above the health checks of an engine that hangs.
const MIN_PROGRESS_BYTES_PER_MS: u64 = 1_000;

/// Follows the loads of one worker, over all its restarts.
#[derive(Default)]
pub struct LoadingMonitor(Mutex<LoadingTracker>);

/// Pure: times are arguments.
#[derive(Default)]
struct LoadingTracker {
    status: LoadingStatus,
    attempt: Option<LoadAttempt>,
}

struct LoadAttempt {
    began_at: Instant,
    sampled_at: Instant,
    /// [`loaded_bytes`] at that time.
    bytes: u64,
}

impl LoadingMonitor {
    /// Runs `loading`, and meanwhile samples the process `pid` and its descendants.
    pub async fn watch<T>(&self, pid: Option<u32>, loading: impl Future<Output = T>) -> T {
        self.lock().begin(Instant::now());
        let mut loading = pin!(loading);
        loop {
            let sampling = async move {
                tokio::time::sleep(LOAD_SAMPLE_INTERVAL).await;
                tasks::blocking(move || pid.map_or(0, loaded_bytes)).await
            };
            let bytes = tokio::select! {
                outcome = &mut loading => return outcome,
                bytes = sampling => bytes,
            };
            self.lock().record_sample(bytes, Instant::now());
        }
    }

    /// Records that a step of starting up has begun.
    pub fn record_step(&self) {
        self.lock().status.stalled_ms = 0;
    }

    /// Records that the calibration has advanced.
    pub fn record_calibration(&self) {
        self.lock().record_calibration(Instant::now());
    }

    /// Records that the load has succeeded. Call it before the worker is reported as ready.
    pub fn record_ready(&self) {
        self.lock().finish(Instant::now());
    }

    pub fn status(&self) -> LoadingStatus {
        self.lock().status
    }

    fn lock(&self) -> MutexGuard<'_, LoadingTracker> {
        self.0.lock().expect("no panic while the tracker is held")
    }
}

impl LoadingTracker {
    fn begin(&mut self, now: Instant) {
        self.status.stalled_ms = 0;
        self.attempt = Some(LoadAttempt {
            began_at: now,
            sampled_at: now,
            bytes: 0,
        });
    }

    fn record_sample(&mut self, bytes: u64, now: Instant) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        let elapsed_ms = (now - attempt.sampled_at).as_millis() as u64;
        // The sum falls when a process ends.
        let new_bytes = bytes.saturating_sub(attempt.bytes);
        attempt.sampled_at = now;
        attempt.bytes = bytes;

        self.status.loading_ms += elapsed_ms;
        if new_bytes >= elapsed_ms * MIN_PROGRESS_BYTES_PER_MS {
            self.status.stalled_ms = 0;
        } else {
            self.status.stalled_ms += elapsed_ms;
        }
    }

    /// The load time predicts later starts, which do not calibrate. So it begins when the calibration ends.
    fn record_calibration(&mut self, now: Instant) {
        self.status.stalled_ms = 0;
        if let Some(attempt) = &mut self.attempt {
            attempt.began_at = now;
        }
    }

    fn finish(&mut self, now: Instant) {
        let load_time = self.attempt.take().map(|attempt| now - attempt.began_at);
        self.status = LoadingStatus {
            last_load_ms: load_time.map(|time| time.as_millis() as u64),
            ..LoadingStatus::default()
        };
    }
}

/// What a process and its descendants have read, plus their peak memory. Only its growth has a meaning. Blocks.
///
/// `rchar` counts calls of `read`. Mapped files show in `read_bytes` if they come from a disk, and in `VmHWM` if they
/// are cached.
fn loaded_bytes(worker: u32) -> u64 {
    let of_process = |pid: u32| {
        let read = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let io = read("io");
        let peak_memory_kib = parse_counter(&read("status"), "VmHWM:");
        parse_counter(&io, "rchar:") + parse_counter(&io, "read_bytes:") + 1024 * peak_memory_kib
    };
    let pids = processes::with_descendants(worker);
    pids.into_iter().map(of_process).sum()
}

/// The number after `name` in a file of `/proc`, or 0.
fn parse_counter(file: &[u8], name: &str) -> u64 {
    let text = String::from_utf8_lossy(file);
    let rest = text.lines().find_map(|line| line.strip_prefix(name));
    let number = rest.and_then(|rest| rest.split_whitespace().next());
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(loading_s: u64, stalled_s: u64, last_load_s: Option<u64>) -> LoadingStatus {
        LoadingStatus {
            loading_ms: loading_s * 1000,
            stalled_ms: stalled_s * 1000,
            last_load_ms: last_load_s.map(|seconds| seconds * 1000),
        }
    }

    #[test]
    fn reading_weights_is_progress_and_a_trickle_is_not() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut tracker = LoadingTracker::default();
        tracker.begin(start);
        tracker.record_sample(600_000_000, at(60));
        assert_eq!(tracker.status, status(60, 0, None));
        tracker.record_sample(601_000_000, at(120));
        tracker.record_sample(500_000_000, at(180));
        assert_eq!(tracker.status, status(180, 120, None));
        tracker.record_sample(600_000_000, at(240));
        assert_eq!(tracker.status, status(240, 0, None));
    }

    #[test]
    fn failed_attempts_count_as_loading_but_not_towards_the_load_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut tracker = LoadingTracker::default();
        tracker.begin(start);
        tracker.record_sample(0, at(1800));
        tracker.begin(at(1810));
        tracker.record_sample(0, at(1870));
        assert_eq!(tracker.status, status(1860, 60, None));
        tracker.finish(at(2710));
        assert_eq!(tracker.status, status(0, 0, Some(900)));
    }

    #[test]
    fn calibrating_is_progress_but_no_part_of_the_load_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut tracker = LoadingTracker::default();
        tracker.begin(start);
        tracker.record_sample(0, at(3600));
        tracker.record_calibration(at(3600));
        assert_eq!(tracker.status, status(3600, 0, None));
        tracker.finish(at(4500));
        assert_eq!(tracker.status, status(0, 0, Some(900)));
    }

    #[test]
    fn the_counters_of_a_process_are_found() {
        let file = b"Name:\tpython\xff\nVmHWM:\t    2048 kB\n";
        assert_eq!(parse_counter(file, "VmHWM:"), 2048);
        assert_eq!(parse_counter(file, "rchar:"), 0);
        assert!(loaded_bytes(std::process::id()) > 0);
    }
}
