//! Measures how fast workers produce tokens, and finds those that are far slower than their peers,
//! such as on a throttled GPU or a server that swaps, which report no error. Soft state; each
//! controller measures its own streams.
//!
//! Pure: times are arguments. A worker is compared with those of the same deployment that have the
//! same numerics and about the same load; without such peers it is never slow.
//! `sick` decides what becomes of a slow one.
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
const FACTOR: f64 = 6.0;

/// Measurements older than this are ignored, in seconds.
const WITHIN: u64 = 30;

/// How much must have been measured before a worker can be slow: the total time of its streams, the
/// number of measurements, and the number of different seconds within a minimum span. A single long
/// prompt delays all streams of a worker at once, for a second or two; that counts as one event,
/// however many streams there are.
const LEAST_TIME: Duration = Duration::from_secs(3);
const LEAST_MARKS: u32 = 8;
const LEAST_SECONDS: usize = 5;
const LEAST_SPAN: u64 = 5;

/// A worker that produces a token only every few seconds gives few measurements. For it, these
/// totals are enough.
const RARE_TIME: Duration = Duration::from_secs(20);
const RARE_MARKS: u32 = 3;
const RARE_SPAN: u64 = 10;

/// Longer pauses count as this long. A sequence that waited minutes for blocks of the cache says
/// nothing about the speed of its worker.
const MOST_TIME: Duration = Duration::from_secs(2);

/// Tokens that a peer must have produced before others are compared with it.
const PEER_TOKENS: u64 = 20;

/// Only workers are compared whose numbers of jobs differ by less than this factor.
const LIKE_LOAD: f64 = 2.0;

/// How often a worker is compared at most. It has many streams, and each comparison looks at all
/// peers.
const COMPARE_MS: u64 = 1_000;

/// Workers that are remembered. Those without recent tokens are forgotten first.
const WORKERS: usize = 8_192;

/// The measurements of all workers.
#[derive(Debug, Default)]
pub struct Paces {
    workers: HashMap<WorkerId, Pace>,
}

#[derive(Debug, Default)]
struct Pace {
    /// Totals for each second with any tokens: at most [`WITHIN`] of them, the newest last.
    seconds: VecDeque<Second>,
    /// When it was last compared with its peers.
    compared_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Second {
    /// The second, in Unix time.
    at: u64,
    tokens: u64,
    time: Duration,
    /// The same time, but with long pauses counted in full.
    whole: Duration,
    /// Number of measurements, and the sum of the worker's jobs at those times.
    marks: u32,
    jobs: u64,
}

/// A worker's pace: tokens per second of one stream, and the jobs that ran beside it.
#[derive(Debug, Clone, Copy)]
struct Rate {
    per_second: f64,
    jobs: f64,
    tokens: u64,
}

impl Paces {
    /// Records that one stream of a worker produced `tokens` tokens in a time, while the worker had
    /// `jobs` jobs.
    pub fn note(&mut self, worker: &WorkerId, tokens: u32, took: Duration, jobs: u32, now_ms: u64) {
        if self.workers.len() >= WORKERS && !self.workers.contains_key(worker) {
            self.workers
                .retain(|_, pace| pace.recent(now_ms).next().is_some());
            if self.workers.len() >= WORKERS {
                return;
            }
        }
        let seconds = &mut self.workers.entry(worker.clone()).or_default().seconds;
        let at = now_ms / 1_000;
        // If the clock was set back, the measurement is added to the last second.
        if seconds.back().is_none_or(|last| last.at < at) {
            if seconds.len() as u64 >= WITHIN {
                seconds.pop_front();
            }
            seconds.push_back(Second {
                at,
                ..Second::default()
            });
        }
        if let Some(last) = seconds.back_mut() {
            last.tokens += u64::from(tokens);
            last.time += took.min(MOST_TIME);
            last.whole += took;
            last.marks = last.marks.saturating_add(1);
            last.jobs += u64::from(jobs);
        }
    }

    /// Compares a worker with its peers. Returns the reason if it has just been found to be slow.
    pub fn compare<'a>(
        &mut self,
        worker: &WorkerId,
        peers: impl Iterator<Item = &'a WorkerId>,
        now_ms: u64,
    ) -> Option<String> {
        let pace = self.workers.get_mut(worker)?;
        let lately = pace
            .compared_ms
            .is_some_and(|at| now_ms.saturating_sub(at) < COMPARE_MS);
        if lately {
            return None;
        }
        pace.compared_ms = Some(now_ms);
        let own = pace.rate(now_ms).filter(|_| pace.is_evidence(now_ms))?;
        let like = |rate: &Rate| rate.tokens >= PEER_TOKENS && alike(rate.jobs, own.jobs);
        let rates = peers
            .filter_map(|peer| self.workers.get(peer)?.rate(now_ms))
            .filter(like);
        let mut rates: Vec<f64> = rates.map(|rate| rate.per_second).collect();
        rates.sort_by(f64::total_cmp);
        let median = *rates.get(rates.len() / 2)?;
        if own.per_second * FACTOR > median {
            return None;
        }
        let reason = format!(
            "it produces {:.1} tokens/s while its peers produce {median:.1}",
            own.per_second
        );
        let pace = self
            .workers
            .get_mut(worker)
            .expect("the worker exists, as checked above");
        // When it returns, it is measured again from scratch.
        pace.seconds.clear();
        Some(reason)
    }
}

fn alike(a: f64, b: f64) -> bool {
    let (a, b) = (a.max(1.0), b.max(1.0));
    a <= b * LIKE_LOAD && b <= a * LIKE_LOAD
}

impl Pace {
    fn recent(&self, now_ms: u64) -> impl Iterator<Item = &Second> {
        self.seconds
            .iter()
            .filter(move |second| (now_ms / 1_000).saturating_sub(second.at) < WITHIN)
    }

    fn rate(&self, now_ms: u64) -> Option<Rate> {
        let (mut tokens, mut time, mut jobs, mut marks) = (0_u64, Duration::ZERO, 0_u64, 0_u32);
        for second in self.recent(now_ms) {
            tokens += second.tokens;
            time += second.time;
            jobs += second.jobs;
            marks += second.marks;
        }
        let (per_second, jobs) = (
            tokens as f64 / time.as_secs_f64(),
            jobs as f64 / f64::from(marks),
        );
        (marks > 0 && !time.is_zero()).then_some(Rate {
            per_second,
            jobs,
            tokens,
        })
    }

    /// Whether enough was measured to call the worker slow.
    fn is_evidence(&self, now_ms: u64) -> bool {
        let seconds: Vec<&Second> = self.recent(now_ms).collect();
        let time: Duration = seconds.iter().map(|second| second.time).sum();
        let whole: Duration = seconds.iter().map(|second| second.whole).sum();
        let marks: u32 = seconds.iter().map(|second| second.marks).sum();
        let span = seconds
            .first()
            .zip(seconds.last())
            .map_or(0, |(first, last)| last.at - first.at);
        let often = time >= LEAST_TIME
            && marks >= LEAST_MARKS
            && seconds.len() >= LEAST_SECONDS
            && span >= LEAST_SPAN;
        often || (whole >= RARE_TIME && marks >= RARE_MARKS && span >= RARE_SPAN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> WorkerId {
        text.parse().unwrap()
    }

    /// Records a token every `ms` milliseconds on three streams, between two seconds.
    fn give(paces: &mut Paces, worker: &str, ms: u64, jobs: u32, from: u64, to: u64) {
        for at in (from * 3..=to * 3).map(|third| third * 1_000 / 3) {
            paces.note(&id(worker), 1, Duration::from_millis(ms), jobs, at);
        }
    }

    /// Each worker produces a token every so many milliseconds, with a number of jobs. Returns the
    /// reason if the first one is slow.
    fn check(workers: &[(&str, u64, u32)]) -> Option<String> {
        let mut paces = Paces::default();
        workers
            .iter()
            .for_each(|(worker, ms, jobs)| give(&mut paces, worker, *ms, *jobs, 1, 9));
        let peers: Vec<WorkerId> = workers[1..].iter().map(|(worker, ..)| id(worker)).collect();
        paces.compare(&id(workers[0].0), peers.iter(), 9_000)
    }

    #[test]
    fn a_worker_that_produces_almost_nothing_is_slow_despite_few_measurements() {
        let check = |every_s: u64, marks: u64| {
            let mut paces = Paces::default();
            give(&mut paces, "m.1", 20, 1, 1, 40);
            for mark in 1..=marks {
                paces.note(
                    &id("m.0"),
                    1,
                    Duration::from_secs(every_s),
                    1,
                    (10 + mark * every_s) * 1_000,
                );
            }
            paces
                .compare(
                    &id("m.0"),
                    [id("m.1")].iter(),
                    (10 + marks * every_s) * 1_000,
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
        let mut paces = Paces::default();
        give(&mut paces, "m.1", 10, 1, 0, 30);
        give(&mut paces, "m.0", 12, 1, 0, 20);
        let peers = [id("m.1")];
        let slow =
            |paces: &mut Paces, now_ms| paces.compare(&id("m.0"), peers.iter(), now_ms).is_some();
        assert!(!slow(&mut paces, 20_000), "it is as fast as the other");
        (0..500).for_each(|_| give(&mut paces, "m.0", 1_000, 1, 20, 20));
        assert!(!slow(&mut paces, 20_000 + COMPARE_MS / 2));
        assert!(!slow(&mut paces, 20_000 + COMPARE_MS - 1));
        assert!(
            slow(&mut paces, 20_000 + COMPARE_MS),
            "however often it was asked meanwhile"
        );
    }

    #[test]
    fn few_measurements_are_no_evidence() {
        // `times` measurements, `apart` seconds from each other.
        let check = |times: u64, apart: u64, ms: u64, later: u64| {
            let mut paces = Paces::default();
            give(&mut paces, "m.1", 10, 1, 0, 60);
            (0..times).for_each(|at| {
                paces.note(
                    &id("m.0"),
                    1,
                    Duration::from_millis(ms),
                    1,
                    at * apart * 1_000,
                )
            });
            let now_ms = ((times - 1) * apart + later) * 1_000;
            paces
                .compare(&id("m.0"), [id("m.1")].iter(), now_ms)
                .is_some()
        };
        assert!(check(8, 1, 1_000, 0));
        assert!(!check(7, 1, 1_000, 0), "it gave something too seldom");
        assert!(!check(8, 1, 300, 0), "of too short a time");
        assert!(!check(8, 1, 1_000, WITHIN), "long ago");
        assert!(!check(8, 0, 1_000, 0), "all at once");
    }

    #[test]
    fn many_streams_that_one_long_prompt_delays_are_no_evidence() {
        for streams in [8, 64] {
            let mut paces = Paces::default();
            give(&mut paces, "m.1", 10, 8, 0, 9);
            (0..streams)
                .for_each(|_| paces.note(&id("m.0"), 1, Duration::from_millis(1_500), 8, 1_500));
            assert_eq!(
                paces.compare(&id("m.0"), [id("m.1")].iter(), 1_500),
                None,
                "{streams}"
            );
            // Nor are they if it happens again within five seconds.
            (0..streams)
                .for_each(|_| paces.note(&id("m.0"), 1, Duration::from_millis(1_500), 8, 4_500));
            assert_eq!(
                paces.compare(&id("m.0"), [id("m.1")].iter(), 4_500),
                None,
                "{streams}"
            );
        }
    }

    #[test]
    fn a_sequence_that_waited_minutes_for_blocks_does_not_make_its_worker_slow() {
        let mut paces = Paces::default();
        give(&mut paces, "m.1", 10, 1, 0, 9);
        give(&mut paces, "m.0", 10, 1, 0, 9);
        paces.note(&id("m.0"), 1, Duration::from_secs(300), 1, 9_000);
        assert_eq!(paces.compare(&id("m.0"), [id("m.1")].iter(), 9_000), None);
    }

    #[test]
    fn a_slow_worker_is_reported_once() {
        let mut paces = Paces::default();
        for (worker, ms) in [("m.0", 1_000), ("m.1", 10)] {
            give(&mut paces, worker, ms, 1, 0, 9);
        }
        let now_ms = 9_000;
        assert!(
            paces
                .compare(&id("m.0"), [id("m.1")].iter(), now_ms)
                .is_some()
        );
        assert!(
            paces
                .compare(&id("m.0"), [id("m.1")].iter(), now_ms + COMPARE_MS)
                .is_none()
        );
    }
}
