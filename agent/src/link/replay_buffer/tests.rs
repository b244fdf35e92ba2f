//! Tests of how long jobs run, and of what is evicted first.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use izar_common::chat::{FinishReason, JobEvent, OutputGrammar, TokenId, TokenLogprobs};
use izar_common::id::NumericsId;
use izar_common::quic::ReaderDeparture::{Detached, Released};
use izar_common::wire::faults::JOB_UNREAD_REASON;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::fixtures::job;

const GRACE_S: u64 = JOB_TAKEOVER_GRACE_PERIOD.as_secs();

/// A buffer whose time stands still.
struct Bench {
    buffer: AnswerReplayBuffer,
    seconds: Arc<AtomicU64>,
}

impl Bench {
    fn new() -> Self {
        let epoch = Instant::now();
        let seconds = Arc::new(AtomicU64::new(0));
        let elapsed = seconds.clone();
        let clock = move || epoch + Duration::from_secs(elapsed.load(Relaxed));
        Self {
            buffer: AnswerReplayBuffer::new(clock),
            seconds,
        }
    }

    fn wait(&self, seconds: u64) {
        self.seconds.fetch_add(seconds, Relaxed);
        self.buffer.drop_expired();
    }

    fn start(
        &self,
        turn: u128,
        change: impl FnOnce(&mut WorkerJob),
    ) -> (AnswerWriter, AnswerReader) {
        let mut job = job(&[1], &[], 100);
        job.turn = TurnId(turn);
        job.sealed_request = b"sealed".to_vec();
        change(&mut job);
        let worker = AnswerWorker {
            id: "m.0".parse().unwrap(),
            numerics: Some(NumericsId(1)),
            is_external: true,
        };
        let started = self.buffer.start_answer(&mut job, worker);
        assert!(job.sealed_request.is_empty(), "workers do not get it");
        started
    }

    fn attach(&self, turn: u128) -> Option<AnswerReader> {
        self.buffer.attach(TurnId(turn), 0)
    }

    fn must_stop(&self, writer: &AnswerWriter) -> bool {
        writer.stops_at().is_some_and(|at| at <= self.buffer.now())
    }
}

fn tokens(position: u32, tokens: &[TokenId]) -> JobEvent {
    JobEvent::Tokens {
        position,
        tokens: tokens.to_vec(),
        logprobs: Vec::new(),
    }
}

fn done() -> JobEvent {
    JobEvent::Done {
        finish: FinishReason::Stop,
        usage: Default::default(),
    }
}

#[test]
fn a_job_runs_while_any_controller_reads_it() {
    let bench = Bench::new();
    let (writer, first) = bench.start(1, |_| {});
    first.leave(Detached);
    bench.wait(GRACE_S - 1);
    assert!(!bench.must_stop(&writer));
    let second = bench.attach(1).unwrap();
    bench.attach(1).unwrap().leave(Released);
    bench.wait(1_800);
    assert_eq!(writer.stops_at(), None);
    second.leave(Detached);
    assert!(!bench.must_stop(&writer));
    bench.wait(GRACE_S);
    assert!(bench.must_stop(&writer));
}

#[test]
fn a_cancelled_job_stops_at_once_and_its_tokens_stay_for_a_while() {
    let bench = Bench::new();
    let (writer, reader) = bench.start(1, |job| job.delivered = vec![5, 6]);
    writer.push(&tokens(2, &[7]));
    drop(reader);
    assert!(bench.must_stop(&writer));
    drop(writer);
    bench.wait(GRACE_S - 1);
    let mut reader = bench.attach(1).unwrap();
    assert_eq!(reader.worker().numerics, Some(NumericsId::NOT_REPRODUCIBLE));
    assert_eq!(reader.try_next_event(), Some(tokens(0, &[5, 6, 7])));
    let end = reader.try_next_event();
    assert!(matches!(end, Some(JobEvent::Lost(loss)) if loss.reason == JOB_UNREAD_REASON));
    drop(reader);
    bench.wait(GRACE_S);
    assert!(bench.attach(1).is_none() && bench.buffer.sealed_request(TurnId(1)).is_none());
}

#[test]
fn an_answer_that_no_job_could_continue_is_not_offered() {
    let bench = Bench::new();
    let grammar = Some(OutputGrammar::Regex("a+".into()));
    let (writer, _reader) = bench.start(1, |job| job.sampling.grammar = grammar);
    writer.push(&tokens(0, &[7]));
    assert!(bench.attach(1).is_some());
    drop(writer);
    assert!(bench.attach(1).is_none());
    assert_eq!(bench.buffer.sealed_request(TurnId(1)).unwrap(), b"sealed");
}

#[test]
fn a_newer_attempt_stops_the_older_unless_that_is_read() {
    let bench = Bench::new();
    let (oldest, reader) = bench.start(1, |_| {});
    reader.leave(Detached);
    let (older, reader) = bench.start(1, |_| {});
    assert!(bench.must_stop(&oldest));
    bench.buffer.supersede(TurnId(1), 0);
    assert!(bench.attach(1).is_none() && !bench.must_stop(&older));
    reader.leave(Detached);
    assert!(bench.must_stop(&older));
}

#[test]
fn a_continued_answer_keeps_the_log_probabilities_of_its_older_attempt() {
    let bench = Bench::new();
    let scored = JobEvent::Tokens {
        position: 0,
        tokens: vec![5],
        logprobs: vec![TokenLogprobs {
            logprob: -1.0,
            top: Vec::new(),
        }],
    };
    let start = |delivered: &[TokenId]| {
        bench.start(1, |job| {
            job.sampling.logprobs = Some(0);
            job.delivered = delivered.to_vec();
        })
    };
    start(&[]).0.push(&scored);
    let _continued = start(&[5]);
    assert_eq!(bench.attach(1).unwrap().try_next_event(), Some(scored));
    let _diverged = start(&[6]);
    assert!(bench.attach(1).is_none());
}

#[test]
fn a_finished_choice_is_kept_while_another_runs() {
    let bench = Bench::new();
    bench.start(1, |_| {}).0.push(&done());
    let _second = bench.start(1, |job| job.choice = 1);
    bench.wait(1_800);
    assert_eq!(bench.attach(1).unwrap().try_next_event(), Some(done()));
}

#[test]
fn finished_requests_evict_neither_a_running_answer_nor_one_that_is_awaited() {
    let bench = Bench::new();
    let _running = bench.start(1, |_| {});
    bench.start(2, |_| {}).0.push(&tokens(0, &[7]));
    let (writer, reader) = bench.start(3, |_| {});
    writer.push(&done());
    reader.leave(Detached);
    drop(writer);
    for turn in 4..2_000 {
        let (writer, _) = bench.start(turn, |job| job.sealed_request = vec![0; 60_000]);
        writer.push(&done());
    }
    for turn in [1, 2, 3, 1_999] {
        assert!(bench.buffer.sealed_request(TurnId(turn)).is_some());
        assert!(bench.attach(turn).is_some());
    }
    assert!(bench.attach(4).is_none());
}

/// A job of the property test, with all that it has written.
struct TestJob {
    turn: u128,
    writer: AnswerWriter,
    reader: AnswerReader,
    tokens: Vec<TokenId>,
    read: Vec<TokenId>,
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn running_answers_stay_whole_and_the_rest_fits_the_limit(
        acts in prop::collection::vec((0..6_u8, 0..8_u128, 0..700_u32), 0..80),
    ) {
        let bench = Bench::new();
        let mut running: Vec<TestJob> = Vec::new();
        for (act, turn, size) in acts {
            let found = running.iter().position(|job| job.turn == turn);
            match (act, found) {
                (_, None) => {
                    let (writer, reader) = bench.start(turn, |job| job.sealed_request = vec![0; size as usize * 40_000]);
                    running.push(TestJob { turn, writer, reader, tokens: Vec::new(), read: Vec::new() });
                }
                (0, Some(at)) => running.swap_remove(at).writer.push(&done()),
                (1, Some(at)) => drop(running.swap_remove(at)),
                (2, Some(_)) => bench.wait(u64::from(size / 20)),
                (3, Some(at)) => {
                    running[at].reader = bench.attach(turn).unwrap();
                    running[at].read.clear();
                }
                (_, Some(at)) => {
                    let position = running[at].tokens.len() as u32;
                    let more = Vec::from_iter(position..position + size);
                    running[at].writer.push(&tokens(position, &more));
                    running[at].tokens.extend(more);
                }
            }
            for job in &mut running {
                while let Some(JobEvent::Tokens { position, tokens, .. }) = job.reader.try_next_event() {
                    prop_assert_eq!(position as usize, job.read.len());
                    job.read.extend(tokens);
                }
                prop_assert_eq!(&job.read, &job.tokens);
                prop_assert_eq!(job.writer.stops_at(), None);
            }
            prop_assert!(bench.buffer.lock().bytes <= MAX_REPLAY_BUFFER_BYTES);
        }
        drop(running);
        bench.wait(GRACE_S);
        let state = bench.buffer.lock();
        prop_assert!(state.turns.is_empty() && state.eviction_order.is_empty() && state.bytes == 0);
    }
}
