//! Straggler detection: measures how fast workers produce tokens, and finds those that are far slower than their peers
//! without reporting an error, such as on a throttled GPU or a server that swaps. Soft state; each controller measures
//! its own streams.
//!
//! Pure: times are arguments. A worker is compared with those of the same deployment that have the same numerics id and
//! about the same load; without such peers it is never slow. `outliers` decides what happens to a slow worker.
//!
//! Limitation: urgent jobs of other controllers are unknown here. A worker pauses its other jobs
//! most of the time while it computes urgent ones (see the worker's batch). So a worker that has
//! urgent jobs for seconds on end, while its peers have none, may be considered slow. That is wrong
//! about the GPU, but right about what other jobs would experience there.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use izar_common::id::WorkerId;

/// A worker is slow if its peers produce at least this many times as many tokens. Smaller
/// differences can come from the load: twice as many jobs, a long prompt beside them, or
/// another program on the server.
const STRAGGLER_SLOWDOWN_FACTOR: f64 = 6.0;

/// Measurements older than this are ignored, in seconds.
const STRAGGLER_MEASUREMENT_WINDOW_S: u64 = 30;

/// How much must have been measured before a worker can be slow: the total time of its streams, the
/// number of measurements, and the number of different seconds within a minimum span. A single long
/// prompt delays all streams of a worker at once, for a second or two; that counts as one event,
/// however many streams there are.
const MIN_STRAGGLER_MEASURED_TIME: Duration = Duration::from_secs(3);
const MIN_STRAGGLER_MEASUREMENTS: u32 = 8;
const MIN_STRAGGLER_DISTINCT_SECONDS: usize = 5;
const MIN_STRAGGLER_MEASUREMENT_SPAN_S: u64 = 5;

/// A worker that produces a token only every few seconds gives sparse measurements. For it, these totals are enough.
const MIN_SPARSE_THROUGHPUT_MEASURED_TIME: Duration = Duration::from_secs(20);
const MIN_SPARSE_THROUGHPUT_MEASUREMENTS: u32 = 3;
const MIN_SPARSE_THROUGHPUT_SPAN_S: u64 = 10;

/// Longer gaps between tokens count as this long. A sequence that waited minutes for blocks of the KV cache says
/// nothing about the speed of its worker.
const MAX_COUNTED_TOKEN_GAP: Duration = Duration::from_secs(2);

/// Tokens that a peer must have produced before others are compared with it.
const MIN_STRAGGLER_BASELINE_TOKENS: u64 = 20;

/// Two workers are compared only if their numbers of jobs differ by at most this factor.
const MAX_COMPARABLE_PEER_LOAD_RATIO: f64 = 2.0;

/// The minimum time between two comparisons of a worker. It has many streams, and each comparison reads all peers.
const STRAGGLER_COMPARISON_INTERVAL_MS: u64 = 1_000;

/// At this limit, the workers without recent tokens are forgotten first.
const MAX_STRAGGLER_TRACKED_WORKERS: usize = 8_192;

/// The measurements of all workers.
#[derive(Debug, Default)]
pub struct StragglerDetector {
    workers: HashMap<WorkerId, ThroughputHistory>,
}

#[derive(Debug, Default)]
struct ThroughputHistory {
    /// Totals for each second with any tokens: at most [`STRAGGLER_MEASUREMENT_WINDOW_S`] of them, the newest last.
    buckets: VecDeque<ThroughputBucket>,
    /// When it was last compared with its peers.
    compared_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ThroughputBucket {
    /// The second, in Unix time.
    unix_s: u64,
    tokens: u64,
    capped_time: Duration,
    /// The same time, but with long gaps counted in full.
    total_time: Duration,
    /// Number of measurements, and the sum of the worker's jobs at those times.
    measurements: u32,
    jobs_sum: u64,
}

/// A worker's decode speed: tokens per second of one stream, and the mean number of jobs in its batch.
#[derive(Debug, Clone, Copy)]
struct DecodeRate {
    tokens_per_s: f64,
    mean_jobs: f64,
    tokens: u64,
}

impl StragglerDetector {
    /// Records that one stream of a worker produced `tokens` tokens in `elapsed`, while the worker had `jobs` jobs.
    pub fn record_tokens(
        &mut self,
        worker: &WorkerId,
        tokens: u32,
        elapsed: Duration,
        jobs: u32,
        now_ms: u64,
    ) {
        if self.workers.len() >= MAX_STRAGGLER_TRACKED_WORKERS && !self.workers.contains_key(worker)
        {
            self.workers
                .retain(|_, history| history.recent_buckets(now_ms).next().is_some());
            if self.workers.len() >= MAX_STRAGGLER_TRACKED_WORKERS {
                return;
            }
        }
        let buckets = &mut self.workers.entry(worker.clone()).or_default().buckets;
        let now_s = now_ms / 1_000;
        // If the clock was set back, the measurement is added to the last second.
        if buckets.back().is_none_or(|last| last.unix_s < now_s) {
            if buckets.len() as u64 >= STRAGGLER_MEASUREMENT_WINDOW_S {
                buckets.pop_front();
            }
            buckets.push_back(ThroughputBucket {
                unix_s: now_s,
                ..ThroughputBucket::default()
            });
        }
        if let Some(last) = buckets.back_mut() {
            last.tokens += u64::from(tokens);
            last.capped_time += elapsed.min(MAX_COUNTED_TOKEN_GAP);
            last.total_time += elapsed;
            last.measurements = last.measurements.saturating_add(1);
            last.jobs_sum += u64::from(jobs);
        }
    }

    /// Compares a worker with its peers. Returns the reason if it has just been found to be slow.
    pub fn check_worker<'a>(
        &mut self,
        worker: &WorkerId,
        peers: impl Iterator<Item = &'a WorkerId>,
        now_ms: u64,
    ) -> Option<String> {
        let history = self.workers.get_mut(worker)?;
        let is_throttled = history.compared_ms.is_some_and(|compared_ms| {
            now_ms.saturating_sub(compared_ms) < STRAGGLER_COMPARISON_INTERVAL_MS
        });
        if is_throttled {
            return None;
        }
        history.compared_ms = Some(now_ms);
        let own_rate = history
            .rate(now_ms)
            .filter(|_| history.has_enough_measurements(now_ms))?;
        let is_comparable = |rate: &DecodeRate| {
            rate.tokens >= MIN_STRAGGLER_BASELINE_TOKENS
                && is_similar_load(rate.mean_jobs, own_rate.mean_jobs)
        };
        let rates = peers
            .filter_map(|peer| self.workers.get(peer)?.rate(now_ms))
            .filter(is_comparable);
        let mut rates: Vec<f64> = rates.map(|rate| rate.tokens_per_s).collect();
        rates.sort_by(f64::total_cmp);
        let median = *rates.get(rates.len() / 2)?;
        if own_rate.tokens_per_s * STRAGGLER_SLOWDOWN_FACTOR > median {
            return None;
        }
        let reason = format!(
            "it produces {:.1} tokens/s while its peers produce {median:.1}",
            own_rate.tokens_per_s
        );
        let history = self
            .workers
            .get_mut(worker)
            .expect("the worker exists, as checked above");
        // When it returns, it is measured again from scratch.
        history.buckets.clear();
        Some(reason)
    }
}

fn is_similar_load(a: f64, b: f64) -> bool {
    let a = a.max(1.0);
    let b = b.max(1.0);
    a <= b * MAX_COMPARABLE_PEER_LOAD_RATIO && b <= a * MAX_COMPARABLE_PEER_LOAD_RATIO
}

impl ThroughputHistory {
    fn recent_buckets(&self, now_ms: u64) -> impl Iterator<Item = &ThroughputBucket> {
        self.buckets.iter().filter(move |bucket| {
            (now_ms / 1_000).saturating_sub(bucket.unix_s) < STRAGGLER_MEASUREMENT_WINDOW_S
        })
    }

    fn rate(&self, now_ms: u64) -> Option<DecodeRate> {
        let mut tokens = 0_u64;
        let mut time = Duration::ZERO;
        let mut jobs = 0_u64;
        let mut measurements = 0_u32;
        for bucket in self.recent_buckets(now_ms) {
            tokens += bucket.tokens;
            time += bucket.capped_time;
            jobs += bucket.jobs_sum;
            measurements += bucket.measurements;
        }
        let tokens_per_s = tokens as f64 / time.as_secs_f64();
        let jobs = jobs as f64 / f64::from(measurements);
        (measurements > 0 && !time.is_zero()).then_some(DecodeRate {
            tokens_per_s,
            mean_jobs: jobs,
            tokens,
        })
    }

    /// Whether enough was measured to call the worker slow.
    fn has_enough_measurements(&self, now_ms: u64) -> bool {
        let buckets: Vec<&ThroughputBucket> = self.recent_buckets(now_ms).collect();
        let capped_time: Duration = buckets.iter().map(|bucket| bucket.capped_time).sum();
        let total_time: Duration = buckets.iter().map(|bucket| bucket.total_time).sum();
        let measurements: u32 = buckets.iter().map(|bucket| bucket.measurements).sum();
        let span_s = buckets
            .first()
            .zip(buckets.last())
            .map_or(0, |(first, last)| last.unix_s - first.unix_s);
        let has_dense_measurements = capped_time >= MIN_STRAGGLER_MEASURED_TIME
            && measurements >= MIN_STRAGGLER_MEASUREMENTS
            && buckets.len() >= MIN_STRAGGLER_DISTINCT_SECONDS
            && span_s >= MIN_STRAGGLER_MEASUREMENT_SPAN_S;
        has_dense_measurements
            || (total_time >= MIN_SPARSE_THROUGHPUT_MEASURED_TIME
                && measurements >= MIN_SPARSE_THROUGHPUT_MEASUREMENTS
                && span_s >= MIN_SPARSE_THROUGHPUT_SPAN_S)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> WorkerId {
        text.parse().unwrap()
    }

    /// Records a token every `ms` milliseconds on three streams, between two seconds.
    fn give(
        stragglers: &mut StragglerDetector,
        worker: &str,
        ms: u64,
        jobs: u32,
        from: u64,
        to: u64,
    ) {
        for at in (from * 3..=to * 3).map(|third| third * 1_000 / 3) {
            stragglers.record_tokens(&id(worker), 1, Duration::from_millis(ms), jobs, at);
        }
    }

    /// Each worker produces a token every so many milliseconds, with a number of jobs. Returns the
    /// reason if the first one is slow.
    fn check(workers: &[(&str, u64, u32)]) -> Option<String> {
        let mut stragglers = StragglerDetector::default();
        workers
            .iter()
            .for_each(|(worker, ms, jobs)| give(&mut stragglers, worker, *ms, *jobs, 1, 9));
        let peers: Vec<WorkerId> = workers[1..].iter().map(|(worker, ..)| id(worker)).collect();
        stragglers.check_worker(&id(workers[0].0), peers.iter(), 9_000)
    }

    #[test]
    fn a_worker_that_produces_almost_nothing_is_slow_despite_few_measurements() {
        let check = |every_s: u64, measurements: u64| {
            let mut stragglers = StragglerDetector::default();
            give(&mut stragglers, "m.1", 20, 1, 1, 40);
            for mark in 1..=measurements {
                stragglers.record_tokens(
                    &id("m.0"),
                    1,
                    Duration::from_secs(every_s),
                    1,
                    (10 + mark * every_s) * 1_000,
                );
            }
            stragglers
                .check_worker(
                    &id("m.0"),
                    [id("m.1")].iter(),
                    (10 + measurements * every_s) * 1_000,
                )
                .is_some()
        };
        assert!(check(5, 5) && check(8, 3));
        assert!(!check(8, 2), "two may be chance");
        assert!(!check(3, 3), "so may a few seconds");
    }

    #[test]
    fn a_tenth_of_the_peers_is_slow_and_a_fifth_is_not() {
        let slow = check(&[("m.0", 400, 4), ("m.1", 50, 4), ("m.2", 40, 4)]);
        assert_eq!(
            slow.as_deref(),
            Some("it produces 2.5 tokens/s while its peers produce 25.0")
        );
        assert_eq!(
            check(&[("m.0", 250, 4), ("m.1", 50, 4), ("m.2", 50, 4)]),
            None
        );
    }

    #[test]
    fn without_peers_of_similar_load_no_worker_is_slow() {
        assert_eq!(check(&[("m.0", 1_000, 4)]), None);
        assert_eq!(check(&[("m.0", 1_000, 32), ("m.1", 10, 1)]), None);
        assert!(check(&[("m.0", 1_000, 32), ("m.1", 10, 16)]).is_some());
    }

    #[test]
    fn the_median_of_the_peers_decides_and_not_the_fastest() {
        assert_eq!(
            check(&[
                ("m.0", 100, 1),
                ("m.1", 1, 1),
                ("m.2", 100, 1),
                ("m.3", 100, 1)
            ]),
            None
        );
    }

    #[test]
    fn a_worker_of_many_streams_is_compared_once_a_second() {
        let mut stragglers = StragglerDetector::default();
        give(&mut stragglers, "m.1", 10, 1, 0, 30);
        give(&mut stragglers, "m.0", 12, 1, 0, 20);
        let peers = [id("m.1")];
        let slow = |stragglers: &mut StragglerDetector, now_ms| {
            stragglers
                .check_worker(&id("m.0"), peers.iter(), now_ms)
                .is_some()
        };
        assert!(!slow(&mut stragglers, 20_000), "it is as fast as the other");
        (0..500).for_each(|_| give(&mut stragglers, "m.0", 1_000, 1, 20, 20));
        assert!(!slow(
            &mut stragglers,
            20_000 + STRAGGLER_COMPARISON_INTERVAL_MS / 2
        ));
        assert!(!slow(
            &mut stragglers,
            20_000 + STRAGGLER_COMPARISON_INTERVAL_MS - 1
        ));
        assert!(
            slow(&mut stragglers, 20_000 + STRAGGLER_COMPARISON_INTERVAL_MS),
            "however often it was asked meanwhile"
        );
    }

    #[test]
    fn few_measurements_are_no_evidence() {
        // `times` measurements, `apart` seconds from each other.
        let check = |times: u64, apart: u64, ms: u64, later: u64| {
            let mut stragglers = StragglerDetector::default();
            give(&mut stragglers, "m.1", 10, 1, 0, 60);
            (0..times).for_each(|at| {
                stragglers.record_tokens(
                    &id("m.0"),
                    1,
                    Duration::from_millis(ms),
                    1,
                    at * apart * 1_000,
                )
            });
            let now_ms = ((times - 1) * apart + later) * 1_000;
            stragglers
                .check_worker(&id("m.0"), [id("m.1")].iter(), now_ms)
                .is_some()
        };
        assert!(check(8, 1, 1_000, 0));
        assert!(!check(7, 1, 1_000, 0), "it gave something too seldom");
        assert!(!check(8, 1, 300, 0), "of too short a time");
        assert!(
            !check(8, 1, 1_000, STRAGGLER_MEASUREMENT_WINDOW_S),
            "long ago"
        );
        assert!(!check(8, 0, 1_000, 0), "all at once");
    }

    #[test]
    fn many_streams_that_one_long_prompt_delays_are_no_evidence() {
        for streams in [8, 64] {
            let mut stragglers = StragglerDetector::default();
            give(&mut stragglers, "m.1", 10, 8, 0, 9);
            (0..streams).for_each(|_| {
                stragglers.record_tokens(&id("m.0"), 1, Duration::from_millis(1_500), 8, 1_500)
            });
            assert_eq!(
                stragglers.check_worker(&id("m.0"), [id("m.1")].iter(), 1_500),
                None,
                "{streams}"
            );
            // Nor are they if it happens again within five seconds.
            (0..streams).for_each(|_| {
                stragglers.record_tokens(&id("m.0"), 1, Duration::from_millis(1_500), 8, 4_500)
            });
            assert_eq!(
                stragglers.check_worker(&id("m.0"), [id("m.1")].iter(), 4_500),
                None,
                "{streams}"
            );
        }
    }

    #[test]
    fn a_sequence_that_waited_minutes_for_blocks_does_not_make_its_worker_slow() {
        let mut stragglers = StragglerDetector::default();
        give(&mut stragglers, "m.1", 10, 1, 0, 9);
        give(&mut stragglers, "m.0", 10, 1, 0, 9);
        stragglers.record_tokens(&id("m.0"), 1, Duration::from_secs(300), 1, 9_000);
        assert_eq!(
            stragglers.check_worker(&id("m.0"), [id("m.1")].iter(), 9_000),
            None
        );
    }

    #[test]
    fn a_slow_worker_is_reported_once() {
        let mut stragglers = StragglerDetector::default();
        for (worker, ms) in [("m.0", 1_000), ("m.1", 10)] {
            give(&mut stragglers, worker, ms, 1, 0, 9);
        }
        let now_ms = 9_000;
        assert!(
            stragglers
                .check_worker(&id("m.0"), [id("m.1")].iter(), now_ms)
                .is_some()
        );
        assert!(
            stragglers
                .check_worker(
                    &id("m.0"),
                    [id("m.1")].iter(),
                    now_ms + STRAGGLER_COMPARISON_INTERVAL_MS
                )
                .is_none()
        );
    }
}
