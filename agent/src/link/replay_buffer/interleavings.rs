//! Tests kept answers with random sequences of events: jobs start, produce tokens, end, are
//! cancelled, retried and dropped. A plain list of each job's events serves as the reference.

use izar_common::chat::{FinishReason, TokenUsage};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::fixtures::job;

/// A number of tokens that fills the memory after a few times.
const REPLAY_TEST_LARGE_ANSWER_TOKENS: usize = 3 << 20;

#[derive(Debug, Clone, Copy)]
enum Act {
    /// A job of a turn starts here, perhaps a later attempt that already has some tokens.
    Begin {
        turn: u128,
        delivered: usize,
        scored: bool,
    },
    /// A job produces `count` tokens.
    Give {
        job: usize,
        count: usize,
    },
    End {
        job: usize,
        well: bool,
    },
    Cancel {
        job: usize,
    },
    /// Seconds pass.
    Wait(u64),
}

/// The events of one job.
struct Given {
    turn: u128,
    scored: bool,
    entry: Arc<ReplayBufferAnswer>,
    tokens: Vec<TokenId>,
    end: Option<JobEvent>,
    ended: Option<Instant>,
    cancelled: bool,
}

fn begin(
    replay_buffer: &AnswerReplayBuffer,
    turn: u128,
    delivered: &[TokenId],
    scored: bool,
    now: Instant,
) -> Arc<ReplayBufferAnswer> {
    let mut job = WorkerJob {
        turn: TurnId(turn),
        ..job(&[1], delivered, 100)
    };
    job.sampling.logprobs = scored.then_some(1);
    replay_buffer.start_answer(&mut job, &"m.0".parse().unwrap(), None, now)
}

fn logprobs(tokens: &[TokenId]) -> Vec<TokenLogprobs> {
    tokens
        .iter()
        .map(|token| TokenLogprobs {
            logprob: -(*token as f32),
            top: vec![(*token, 0.0)],
        })
        .collect()
}

impl Given {
    fn forgotten(&self) -> bool {
        self.entry.log().is_dropped
    }

    /// What a reader must find at a position, according to the list.
    fn after(&self, position: usize) -> Option<JobEvent> {
        let tokens = &self.tokens[position
            ..self
                .tokens
                .len()
                .min(position + MAX_TOKENS_PER_REPLAYED_EVENT)];
        if tokens.is_empty() {
            return self.end.clone();
        }
        let logprobs = if self.scored {
            logprobs(tokens)
        } else {
            Vec::new()
        };
        Some(JobEvent::Tokens {
            position: position as u32,
            tokens: tokens.to_vec(),
            logprobs,
        })
    }

    /// Checks that readers see the job's events, or a failure that makes them look elsewhere.
    fn check(&self) {
        for position in [0, self.tokens.len() / 2, self.tokens.len()] {
            let found = self.entry.event_after(position);
            if self.forgotten() || (self.cancelled && position == self.tokens.len()) {
                let failed = matches!(
                    found,
                    Some(JobEvent::Failed {
                        retryable: true,
                        ..
                    })
                ) || found == self.end;
                assert!(failed && found.is_some(), "{found:?}");
            } else if !self.cancelled {
                assert_eq!(found, self.after(position));
            }
        }
    }
}

/// Performs the acts in order, and compares after each.
fn check(acts: &[Act]) {
    let replay_buffer = AnswerReplayBuffer::default();
    let mut now = Instant::now();
    let mut all: Vec<Given> = Vec::new();
    for act in acts {
        let before: Vec<bool> = all.iter().map(Given::forgotten).collect();
        match *act {
            Act::Begin {
                turn,
                delivered,
                scored,
            } => {
                let tokens: Vec<TokenId> =
                    (0..if scored { 0 } else { delivered as TokenId }).collect();
                let entry = begin(&replay_buffer, turn, &tokens, scored, now);
                all.push(Given {
                    turn,
                    scored,
                    entry,
                    tokens,
                    end: None,
                    ended: None,
                    cancelled: false,
                });
            }
            Act::Wait(seconds) => now += Duration::from_secs(seconds),
            Act::Give { job, count } => {
                let Some(given) = pick(&mut all, job) else {
                    continue;
                };
                let position = given.tokens.len() as u32;
                let count = if given.scored { count.min(1000) } else { count };
                let tokens: Vec<TokenId> = (position..).take(count).collect();
                given.tokens.extend_from_slice(&tokens);
                let logprobs = if given.scored {
                    logprobs(&tokens)
                } else {
                    Vec::new()
                };
                replay_buffer.push(
                    &given.entry,
                    &JobEvent::Tokens {
                        position,
                        tokens,
                        logprobs,
                    },
                    now,
                );
            }
            Act::End { job, well } => {
                let Some(given) = pick(&mut all, job) else {
                    continue;
                };
                let end = if well {
                    JobEvent::Done {
                        finish: FinishReason::Stop,
                        usage: TokenUsage::default(),
                    }
                } else {
                    JobEvent::Failed {
                        reason: "lost".into(),
                        retryable: true,
                    }
                };
                replay_buffer.push(&given.entry, &end, now);
                given.end = Some(end);
                given.ended = Some(now);
            }
            Act::Cancel { job } => {
                let Some(given) = pick(&mut all, job) else {
                    continue;
                };
                replay_buffer.discard_answer(&given.entry, now);
                given.cancelled = true;
            }
        }
        compare(&replay_buffer, &all, &before, now);
    }
}

/// Returns one of the running jobs.
fn pick(all: &mut [Given], job: usize) -> Option<&mut Given> {
    let mut running: Vec<&mut Given> = all
        .iter_mut()
        .filter(|given| given.end.is_none() && !given.cancelled)
        .collect();
    (!running.is_empty()).then(|| running.swap_remove(job % running.len()))
}

fn compare(replay_buffer: &AnswerReplayBuffer, all: &[Given], before: &[bool], now: Instant) {
    all.iter().for_each(Given::check);
    let counted: usize = all.iter().map(|given| given.entry.log().bytes).sum();
    assert_eq!(
        replay_buffer.lock().bytes,
        counted,
        "the byte count matches the entries"
    );
    assert!(counted <= MAX_REPLAY_BUFFER_BYTES);
    let holding = |(_, given): &(usize, &Given)| !given.cancelled;
    let gone = all
        .iter()
        .enumerate()
        .filter(holding)
        .map(|(_, given)| given.forgotten());
    assert!(
        gone.is_sorted_by(|a, b| a >= b),
        "the oldest is dropped first"
    );
    // The memory of the first answer that was dropped for lack of room, and of all that were dropped after it.
    let mut pressed = 0;
    for (at, given) in all.iter().enumerate() {
        let is_replaced = all[at + 1..].iter().any(|later| later.turn == given.turn);
        let is_expired = given
            .ended
            .is_some_and(|ended| ended + JOB_TAKEOVER_GRACE_PERIOD <= now);
        let is_wanted = !given.cancelled && !is_replaced && !is_expired;
        let was_just_dropped = given.forgotten() && !before.get(at).copied().unwrap_or(false);
        if was_just_dropped && (is_wanted || pressed > 0) {
            let tokens = if given.cancelled {
                0
            } else {
                given.tokens.len()
            };
            pressed +=
                BUFFERED_ANSWER_OVERHEAD_BYTES + 4 * tokens * if given.scored { 11 } else { 1 };
        }
    }
    assert!(
        pressed == 0 || pressed + counted > MAX_REPLAY_BUFFER_BYTES,
        "nothing is dropped while there is room"
    );
    for turn in 0..4 {
        let newest = all.iter().rfind(|given| given.turn == turn);
        let good = |given: &&Given| {
            !given.forgotten()
                && !given.cancelled
                && !matches!(given.end, Some(JobEvent::Failed { .. }))
        };
        let found = replay_buffer.find(TurnId(turn), 0);
        assert_eq!(
            found.is_some(),
            newest.filter(good).is_some(),
            "turn {turn}"
        );
        if let (Some(found), Some(newest)) = (found, newest) {
            assert!(
                Arc::ptr_eq(&found, &newest.entry),
                "the latest attempt counts for the turn"
            );
        }
    }
}

fn acts() -> impl Strategy<Value = Act> {
    let job = 0..8_usize;
    prop_oneof![
        3 => (0..4_u128, 0..4_usize, any::<bool>()).prop_map(|(turn, delivered, scored)| Act::Begin { turn, delivered, scored }),
        6 => (job.clone(), prop_oneof![6 => 0..700_usize, 1 => Just(REPLAY_TEST_LARGE_ANSWER_TOKENS)]).prop_map(|(job, count)| Act::Give { job, count }),
        2 => (job.clone(), prop::bool::weighted(0.8)).prop_map(|(job, well)| Act::End { job, well }),
        1 => job.prop_map(|job| Act::Cancel { job }),
        2 => (1..20_u64).prop_map(Act::Wait),
    ]
}

#[test]
fn a_replaced_attempt_takes_room_until_the_answers_before_it_are_dropped() {
    let begin = |turn| Act::Begin {
        turn,
        delivered: 0,
        scored: false,
    };
    let give = |job| Act::Give {
        job,
        count: REPLAY_TEST_LARGE_ANSWER_TOKENS,
    };
    let mut acts = vec![begin(0), begin(1), begin(1)];
    acts.extend([give(0); 5]);
    acts.push(give(1));
    check(&acts);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn kept_answers_match_the_jobs_in_any_order_of_events(acts in prop::collection::vec(acts(), 0..80)) {
        check(&acts);
    }
}
