//! Collects the results: every stream compared with an undisturbed one, and how long moved streams
//! paused.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::idle::IdleRead;
use crate::kinds::Kind;
use crate::reader::{Event, Recording};

/// A stream that ran on a process when it was hit by a fault.
struct Hit {
    killed: Instant,
    /// Its state: `waiting` for its prompt to be computed, or `answering`.
    state: String,
    /// Whether its computed tokens are lost because its agent is gone.
    lost: bool,
}

#[derive(Default)]
pub struct Tally {
    pub streams: u64,
    pub moved: Vec<Duration>,
    /// By the name of the kind. Empty with the echo model.
    pub idle_reads: HashMap<&'static str, IdleRead>,
    /// For each moved stream: how long an idle worker reads its prompt and its answer so far.
    moved_idle_reads: Vec<Duration>,
    /// For each moved stream: its pause as a multiple of that time.
    pause_ratios: Vec<f64>,
    /// Times from a client's first retry to its next event, for answers that an agent kept, and for
    /// those that were lost.
    kept: Vec<Duration>,
    computed_again: Vec<Duration>,
    repeated: u64,
    /// For each request that was retried: its longest wait for an event, all retries included.
    with_retries: Vec<Duration>,
    /// When each client's latest request ended.
    pub answered: HashMap<usize, Instant>,
    by_kind: BTreeMap<&'static str, u64>,
    by_state: BTreeMap<String, u64>,
    pub by_fault: BTreeMap<&'static str, u64>,
    pub different: Vec<String>,
    pub failed: Vec<String>,
    hit: HashMap<String, Hit>,
    ended: HashSet<String>,
}

/// The events of each choice, and those without one. The order between choices is not defined.
fn by_choice(events: &[Event]) -> BTreeMap<Option<u64>, Vec<&str>> {
    let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for event in events {
        parts
            .entry(event.choice)
            .or_default()
            .push(event.said.as_str());
    }
    parts
}

impl Tally {
    /// Records that a fault hit a turn, unless its client already has the end.
    pub fn hit(&mut self, turn: String, state: String, lost: bool, killed: Instant) {
        if !self.ended.contains(&turn) {
            self.hit
                .entry(turn)
                .and_modify(|hit| hit.lost |= lost)
                .or_insert(Hit {
                    killed,
                    state,
                    lost,
                });
        }
    }

    /// Notes how long a client waited, if it had to retry.
    pub fn time_retries(&mut self, recording: &Recording, sent: Instant) {
        if recording.repeated > 0 || !recording.resumed.is_empty() {
            self.with_retries.push(pause(&recording.at, sent));
        }
    }

    /// Checks a stream that was read to its end.
    pub fn judge(&mut self, kind: &Kind, recording: Recording) {
        let got = by_choice(&recording.events);
        let expected = by_choice(&kind.expected);
        if got != expected {
            let first = expected.iter().find_map(|(choice, expected)| {
                let got = got.get(choice).map(Vec::as_slice).unwrap_or_default();
                let at = (0..expected.len().max(got.len()))
                    .find(|at| got.get(*at) != expected.get(*at))?;
                Some(format!(
                    "event {at} of choice {choice:?} is {:?}, not {:?}",
                    got.get(at),
                    expected.get(at)
                ))
            });
            self.different.push(format!(
                "{} {}: {}",
                kind.name,
                recording.turn,
                first.unwrap_or_default()
            ));
        }
        let lost = self.hit.get(&recording.turn).is_some_and(|hit| hit.lost);
        if lost {
            &mut self.computed_again
        } else {
            &mut self.kept
        }
        .extend(&recording.resumed);
        self.repeated += recording.repeated;
        self.ended.insert(recording.turn.clone());
        let Some(Hit { killed, state, .. }) = self.hit.remove(&recording.turn) else {
            return;
        };
        let (paused_at, pause) = longest_gap(&recording.at, killed);
        self.moved.push(pause);
        if let Some(idle_read) = self.idle_reads.get(kind.name) {
            // Events do not count their tokens, so the share of events stands for that of tokens.
            let delivered = recording.at.partition_point(|at| *at <= paused_at);
            let alone = idle_read.at(delivered as f64 / recording.at.len().max(1) as f64);
            self.moved_idle_reads.push(alone);
            self.pause_ratios.push(pause.div_duration_f64(alone));
        }
        *self.by_kind.entry(kind.name).or_default() += 1;
        *self.by_state.entry(state).or_default() += 1;
    }

    /// The part of the report about streams.
    pub fn report(&self) -> Value {
        let mut report = json!({
            "streams": self.streams, "moved": self.moved.len(), "moved_by_kind": self.by_kind,
            "moved_while": self.by_state, "faults": self.by_fault,
            "different": self.different.len(), "failed": self.failed.len(),
            "pause_s": percentiles(&self.moved),
            "wait_with_retries_s": percentiles(&self.with_retries),
            "read_on": self.kept.len() + self.computed_again.len(), "asked_again": self.repeated,
            "after_retry_s": {
                "kept": percentiles(&self.kept), "computed_again": percentiles(&self.computed_again),
                "computed_again_count": self.computed_again.len(),
            },
        });
        if !self.idle_reads.is_empty() {
            report["idle_read_s"] = percentiles(&self.moved_idle_reads);
            report["pause_to_idle_read"] = percentiles_of(self.pause_ratios.clone());
        }
        report
    }
}

/// Events may still have been in transit at the time of the kill, so the pause is the longest gap
/// after it.
fn pause(at: &[Instant], killed: Instant) -> Duration {
    longest_gap(at, killed).1
}

/// The start and the length of the longest time without an event after the kill.
fn longest_gap(at: &[Instant], killed: Instant) -> (Instant, Duration) {
    let later = at.iter().copied().filter(|at| *at > killed);
    let starts = std::iter::once(killed).chain(later.clone());
    starts
        .zip(later)
        .map(|(from, to)| (from, to - from))
        .max_by_key(|(_, length)| *length)
        .unwrap_or((killed, Duration::ZERO))
}

/// In seconds.
fn percentiles(times: &[Duration]) -> Value {
    percentiles_of(times.iter().map(Duration::as_secs_f64).collect())
}

fn percentiles_of(mut values: Vec<f64>) -> Value {
    values.sort_by(f64::total_cmp);
    let at = |share: f64| {
        let at = ((values.len() as f64 * share).ceil() as usize).clamp(1, values.len().max(1)) - 1;
        values.get(at).copied().unwrap_or_default()
    };
    json!({ "p50": at(0.5), "p99": at(0.99), "max": at(1.0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_the_longest_time_without_an_event_after_the_kill() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let events = [at(0), at(900), at(1000), at(1500), at(1600)];
        assert_eq!(pause(&events, at(990)), Duration::from_millis(500));
        assert_eq!(
            pause(&events, at(1010)),
            Duration::from_millis(490),
            "it begins with the kill"
        );
        assert_eq!(
            pause(&events, at(1700)),
            Duration::ZERO,
            "everything had come"
        );
    }

    #[test]
    fn a_lost_or_repeated_token_is_a_difference_but_the_order_between_choices_is_not() {
        let event = |choice, said: &str| Event {
            choice: Some(choice),
            said: said.into(),
        };
        let expected = vec![event(0, "a"), event(1, "x"), event(0, "b")];
        let kind = Kind {
            name: "greedy",
            body: Value::Null,
            expected,
        };
        for (events, different) in [
            (vec![event(1, "x"), event(0, "a"), event(0, "b")], 0),
            (vec![event(0, "a"), event(1, "x")], 1),
            (
                vec![event(0, "a"), event(0, "a"), event(1, "x"), event(0, "b")],
                1,
            ),
        ] {
            let mut tally = Tally::default();
            tally.judge(
                &kind,
                Recording {
                    events,
                    ..Recording::default()
                },
            );
            assert_eq!(tally.different.len(), different, "{:?}", tally.different);
        }
    }

    #[test]
    fn kept_and_recomputed_answers_are_reported_separately() {
        let kind = Kind {
            name: "greedy",
            body: Value::Null,
            expected: Vec::new(),
        };
        let mut tally = Tally::default();
        let second = Duration::from_secs(1);
        for (turn, lost, seconds) in [("a", false, 1), ("b", true, 3)] {
            tally.hit(turn.into(), "answering".into(), lost, Instant::now());
            tally.judge(
                &kind,
                Recording {
                    turn: turn.into(),
                    resumed: vec![seconds * second],
                    ..Recording::default()
                },
            );
        }
        let report = tally.report();
        assert_eq!(report["after_retry_s"]["kept"]["max"], 1.0);
        assert_eq!(report["after_retry_s"]["computed_again"]["max"], 3.0);
        assert_eq!(
            (&report["read_on"], &report["moved"]),
            (&json!(2), &json!(2))
        );
    }

    #[test]
    fn a_pause_is_compared_with_reading_the_prompt_and_the_answer_so_far() {
        let kind = Kind {
            name: "greedy",
            body: Value::Null,
            expected: Vec::new(),
        };
        let mut tally = Tally::default();
        assert!(tally.report().get("pause_to_idle_read").is_none());

        let idle_read = IdleRead {
            prompt: Duration::from_secs(1),
            prompt_and_answer: Duration::from_secs(3),
        };
        tally.idle_reads.insert(kind.name, idle_read);
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        // The second of four events is in transit during the kill.
        tally.hit("a".into(), "answering".into(), false, at(1));
        let recording = Recording {
            turn: "a".into(),
            at: vec![at(0), at(2), at(8), at(9)],
            ..Recording::default()
        };
        tally.judge(&kind, recording);

        let report = tally.report();
        assert_eq!(report["idle_read_s"]["p50"], 2.0);
        assert_eq!(report["pause_to_idle_read"]["p99"], 3.0);
    }

    #[test]
    fn percentiles_are_observed_values() {
        let times: Vec<_> = (1..=100).rev().map(Duration::from_secs).collect();
        assert_eq!(
            percentiles(&times),
            json!({ "p50": 50.0, "p99": 99.0, "max": 100.0 })
        );
        assert_eq!(
            percentiles(&[]),
            json!({ "p50": 0.0, "p99": 0.0, "max": 0.0 })
        );
    }
}
