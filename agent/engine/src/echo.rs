//! The echo model: deterministic words and vectors at fixed times, without weights, for tests and
//! benchmarks.
//!
//! Each answer has its own schedule: the first token comes `first_token_us` after the job, and each
//! further one `next_token_us` later, without drift. Any number of answers run at once. A poll
//! returns all tokens that are due, one event for each as from a real model, and nothing runs
//! between polls. The vectors of an embedding job follow the same schedule as the tokens of an
//! answer.
//!
//! A test that must act in the middle of an answer holds it at a token: see [`EchoEngine::with_holds`].

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use izar_common::chat::{
    EmbeddingInputs, FinishReason, JobEvent, JobTask, TokenId, TokenLogprobs, TokenUsage, WorkerJob,
};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::probe::is_probe;
use izar_common::wire::work::JobProgress;

use crate::sampler::splitmix64;
use crate::sequence::{self, SequenceLimits};
use crate::{EngineLifecycle, InferenceEngine, JobEventList, inputs};

/// Most answers at once, counting cancelled ones until their next token would be due. Far more than
/// any benchmark needs; further jobs are refused as retryable.
const MAX_RUNNING_ECHO_ANSWERS: usize = 1 << 16;

/// Tokens that are due within this time are returned together. A step costs several tens of
/// microseconds in system calls, and no test measures less than 200 µs.
const ECHO_TOKEN_COALESCING_WINDOW: Duration = Duration::from_micros(100);

/// Most events in a poll, so that a frame stays far below its limit. The rest follow immediately.
const MAX_ECHO_EVENTS_PER_POLL: usize = 8192;

/// The most tokens that an answer returns in a row before other answers are served.
const MAX_ECHO_BURST_TOKENS: usize = 64;

/// How often a held answer checks whether it may continue.
const PAUSED_ECHO_ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(25);

struct EchoAnswer {
    /// Distinguishes this answer from an earlier one with the same job id.
    serial: u64,
    prompt_tokens: u32,
    prompt_hash: u64,
    /// For an embedding job, the vectors that have not been returned.
    vectors: Option<std::vec::IntoIter<Vec<f32>>>,
    /// How many tokens or vectors of the answer have been returned, including delivered ones.
    returned_count: u32,
    /// The number of tokens at which the answer ends.
    max_tokens: u32,
    /// Prompt tokens to return before the answer, and the position of the first.
    echo_tokens: Vec<TokenId>,
    echo_position: u32,
    /// How many positions the returned prompt takes, before the answer's first.
    echo_len: u32,
    /// If the job wants log-probabilities, the number of alternatives.
    top_logprobs: Option<u8>,
    /// When the next token or vector is due.
    due_at: Instant,
    /// The file with which a test can hold the answer.
    hold_file: Option<PathBuf>,
}

/// When an answer's next token or vector is due. Timers are ordered by time, then by serial number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EchoOutputTimer {
    due_at: Instant,
    serial: u64,
    job_id: u64,
}

/// The engine of the echo model.
pub struct EchoEngine {
    limits: SequenceLimits,
    first_token_delay: Duration,
    token_interval: Duration,
    answers: HashMap<u64, EchoAnswer>,
    /// The timer of each answer's next token. Entries of cancelled answers are skipped.
    timers: BinaryHeap<Reverse<EchoOutputTimer>>,
    last_serial: u64,
    /// Events of jobs that ended at their submission, for the next poll.
    pending_events: JobEventList,
    hold_folder: Option<PathBuf>,
}

impl EchoEngine {
    pub fn new(first_token_us: u64, next_token_us: u64, max_context: usize) -> Self {
        Self {
            limits: SequenceLimits {
                max_context,
                vocab_size: izar_text::echo::VOCAB_SIZE as usize,
                eos_tokens: Vec::new(),
            },
            first_token_delay: Duration::from_micros(first_token_us),
            token_interval: Duration::from_micros(next_token_us),
            answers: HashMap::new(),
            timers: BinaryHeap::new(),
            last_serial: 0,
            pending_events: Vec::new(),
            hold_folder: None,
        }
    }

    /// Lets tests hold answers. While the folder has a file with a deployment's name and the number
    /// N in it, each answer of that deployment stops after its first N tokens, including those that
    /// another worker has delivered. It continues at its usual pace when N grows or the file is gone.
    ///
    /// Probes and embeddings are never held, so the worker stays in service.
    pub fn with_holds(mut self, folder: Option<PathBuf>) -> Self {
        self.hold_folder = folder;
        self
    }

    /// Accepts a job, or returns its last event if it ends at once.
    fn accept_job(&mut self, now: Instant, job_id: u64, job: &WorkerJob) -> Option<JobEvent> {
        if let JobTask::Embed(EmbeddingInputs { delivered, .. }) = &job.task {
            return self.accept_embedding_job(now, job_id, job, *delivered);
        }
        if let Err(reason) = sequence::validate_job(job, &self.limits) {
            return Some(JobEvent::Failed {
                reason,
                retryable: false,
            });
        }
        if job.sampling.grammar.is_some() {
            let reason = "the echo model cannot follow a grammar".to_owned();
            return Some(JobEvent::Failed {
                reason,
                retryable: false,
            });
        }
        if let Some(refusal) = self.refusal_if_full() {
            return Some(refusal);
        }
        let prompt_tokens = job.prompt.len() as u32;
        let returned_count = job.answer_tokens().len() as u32;
        let echo_len = job.echoed_len();
        let echo_position = job.delivered.len() - job.answer_tokens().len();
        let echo_tokens = job.prompt[job.prompt.len() - (echo_len - echo_position)..].to_vec();
        let max_tokens = job
            .sampling
            .max_tokens
            .min(self.limits.max_context as u32 - prompt_tokens);
        if returned_count >= max_tokens && echo_tokens.is_empty() {
            return Some(done_event(prompt_tokens, returned_count));
        }
        let prompt_hash = job.prompt.iter().fold(0, |prompt_hash, token| {
            splitmix64(prompt_hash ^ u64::from(*token))
        });
        let EchoOutputTimer { serial, due_at, .. } = self.schedule(now, job_id);
        let top_logprobs = job.sampling.logprobs;
        let echo_len = echo_len as u32;
        let echo_position = echo_position as u32;
        let hold_folder = self.hold_folder.as_ref().filter(|_| !is_probe(job));
        let hold_file = hold_folder.map(|folder| folder.join(job.deployment.as_str()));
        let answer = EchoAnswer {
            serial,
            prompt_tokens,
            prompt_hash,
            vectors: None,
            returned_count,
            max_tokens,
            echo_tokens,
            echo_position,
            echo_len,
            top_logprobs,
            due_at,
            hold_file,
        };
        self.answers.insert(job_id, answer);
        None
    }

    /// Accepts an embedding job, or returns its last event if it ends at once.
    fn accept_embedding_job(
        &mut self,
        now: Instant,
        job_id: u64,
        job: &WorkerJob,
        delivered: u32,
    ) -> Option<JobEvent> {
        let limits = inputs::EmbeddingInputLimits {
            max_context: self.limits.max_context,
            vocab_size: self.limits.vocab_size,
        };
        let vectors: Vec<_> = match inputs::remaining_inputs(job, &limits) {
            Ok(inputs) => inputs.iter().map(|input| embed(input)).collect(),
            Err(reason) => {
                return Some(JobEvent::Failed {
                    reason,
                    retryable: false,
                });
            }
        };
        let prompt_tokens = job.prompt.len() as u32;
        if vectors.is_empty() {
            return Some(inputs::done_event(prompt_tokens));
        }
        if let Some(refusal) = self.refusal_if_full() {
            return Some(refusal);
        }
        let EchoOutputTimer { serial, due_at, .. } = self.schedule(now, job_id);
        let answer = EchoAnswer {
            serial,
            prompt_tokens,
            prompt_hash: 0,
            vectors: Some(vectors.into_iter()),
            returned_count: delivered,
            max_tokens: 0,
            echo_tokens: Vec::new(),
            echo_position: 0,
            echo_len: 0,
            top_logprobs: None,
            due_at,
            hold_file: None,
        };
        self.answers.insert(job_id, answer);
        None
    }

    /// Returns the refusal of a further job if too many are running.
    fn refusal_if_full(&self) -> Option<JobEvent> {
        (self.timers.len() >= MAX_RUNNING_ECHO_ANSWERS).then(|| JobEvent::Failed {
            reason: format!("{MAX_RUNNING_ECHO_ANSWERS} answers are already running"),
            retryable: true,
        })
    }

    /// Schedules the first token or vector of a job.
    fn schedule(&mut self, now: Instant, job_id: u64) -> EchoOutputTimer {
        let due_at = now + self.first_token_delay;
        self.last_serial += 1;
        let timer = EchoOutputTimer {
            due_at,
            serial: self.last_serial,
            job_id,
        };
        self.timers.push(Reverse(timer));
        timer
    }

    /// Passes the due tokens or vectors of an answer to `emit`. Returns when the next is due, or `None` after the last.
    fn emit_due_events(
        answer: &mut EchoAnswer,
        token_interval: Duration,
        until: Instant,
        mut emit: impl FnMut(JobEvent),
    ) -> Option<Instant> {
        let held_at = answer.hold_file.as_deref().and_then(read_hold);
        for _ in 0..MAX_ECHO_BURST_TOKENS {
            if answer.due_at > until {
                break;
            }
            if let Some(vectors) = &mut answer.vectors {
                emit(JobEvent::Embeddings {
                    first: answer.returned_count,
                    vectors: vectors.next().into_iter().collect(),
                });
                answer.returned_count += 1;
                answer.due_at += token_interval;
                if vectors.len() == 0 {
                    emit(inputs::done_event(answer.prompt_tokens));
                    return None;
                }
                continue;
            }
            // The model is always certain: its word has probability 1.
            let certain_logprobs = |token: TokenId, count: u8| TokenLogprobs {
                logprob: 0.0,
                top: (0..count.min(1)).map(|_| (token, 0.0)).collect(),
            };
            if !answer.echo_tokens.is_empty() {
                let tokens = std::mem::take(&mut answer.echo_tokens);
                let logprobs = tokens
                    .iter()
                    .filter_map(|token| Some(certain_logprobs(*token, answer.top_logprobs?)))
                    .collect();
                emit(JobEvent::Tokens {
                    position: answer.echo_position,
                    tokens,
                    logprobs,
                });
            }
            if answer.returned_count >= answer.max_tokens {
                emit(done_event(answer.prompt_tokens, answer.returned_count));
                return None;
            }
            if held_at.is_some_and(|tokens| answer.returned_count >= tokens) {
                answer.due_at = until + PAUSED_ECHO_ANSWER_POLL_INTERVAL;
                break;
            }
            let token = word_at(answer.prompt_hash, answer.returned_count);
            let logprobs = answer
                .top_logprobs
                .map(|count| certain_logprobs(token, count))
                .into_iter()
                .collect();
            emit(JobEvent::Tokens {
                position: answer.echo_len + answer.returned_count,
                tokens: vec![token],
                logprobs,
            });
            answer.returned_count += 1;
            answer.due_at += token_interval;
            if answer.returned_count == answer.max_tokens {
                emit(done_event(answer.prompt_tokens, answer.returned_count));
                return None;
            }
        }
        Some(answer.due_at)
    }
}

/// Returns how many tokens a hold allows, or `None` without a hold. A file without a number allows
/// none, because a test may be in the middle of writing it.
fn read_hold(file: &Path) -> Option<u32> {
    let text = std::fs::read_to_string(file).ok()?;
    Some(text.trim().parse().unwrap_or(0))
}

/// Returns the word at a position of the answer.
fn word_at(prompt_hash: u64, position: u32) -> TokenId {
    let word_count = izar_text::echo::VOCAB_SIZE - izar_text::echo::ECHO_FIRST_WORD_TOKEN;
    izar_text::echo::ECHO_FIRST_WORD_TOKEN
        + (splitmix64(prompt_hash ^ u64::from(position) << 32) % u64::from(word_count)) as TokenId
}

/// Returns the embedding of an input: how often each pair of neighbouring tokens occurs, with the
/// pairs divided among the dimensions by their hashes. So similar texts have similar vectors.
fn embed(input: &[TokenId]) -> Vec<f32> {
    let mut counts = [0.0_f32; izar_text::echo::ECHO_EMBEDDING_DIMENSIONS as usize];
    let mut previous = 0;
    for token in input {
        let pair = splitmix64(u64::from(previous) << 32 | u64::from(*token));
        counts[(pair % u64::from(izar_text::echo::ECHO_EMBEDDING_DIMENSIONS)) as usize] += 1.0;
        previous = *token;
    }
    let length = counts.iter().map(|c| c * c).sum::<f32>().sqrt();
    counts.iter().map(|count| count / length).collect()
}

fn done_event(prompt_tokens: u32, completion_tokens: u32) -> JobEvent {
    JobEvent::Done {
        finish: FinishReason::Length,
        usage: TokenUsage {
            prompt_tokens,
            cached_tokens: 0,
            completion_tokens,
            ..TokenUsage::default()
        },
    }
}

impl InferenceEngine for EchoEngine {
    fn submit(&mut self, now: Instant, job_id: u64, job: WorkerJob) {
        let final_event = self.accept_job(now, job_id, &job);
        self.pending_events
            .extend(final_event.map(|event| (job_id, event)));
    }
    fn cancel(&mut self, job_id: u64) {
        self.answers.remove(&job_id);
    }
    fn poll(&mut self, now: Instant) -> JobEventList {
        let mut events = std::mem::take(&mut self.pending_events);
        let until = now + ECHO_TOKEN_COALESCING_WINDOW;
        while let Some(&Reverse(timer)) = self.timers.peek()
            && timer.due_at <= until
            && events.len() < MAX_ECHO_EVENTS_PER_POLL
        {
            self.timers.pop();
            let EchoOutputTimer { serial, job_id, .. } = timer;
            let Some(answer) = self.answers.get_mut(&job_id).filter(|a| a.serial == serial) else {
                continue;
            };
            match Self::emit_due_events(answer, self.token_interval, until, |event| {
                events.push((job_id, event))
            }) {
                // A new serial puts it behind other answers that are due at the same time.
                Some(due_at) => {
                    self.last_serial += 1;
                    answer.serial = self.last_serial;
                    self.timers.push(Reverse(EchoOutputTimer {
                        due_at,
                        serial: self.last_serial,
                        job_id,
                    }));
                }
                None => drop(self.answers.remove(&job_id)),
            }
        }
        events
    }
    fn next_poll_at(&self) -> Option<Instant> {
        // Linux wakes a sleeping thread about half of `ECHO_TOKEN_COALESCING_WINDOW` late (its timer slack), so ask for that much
        // less.
        let due_at = self.timers.peek().map(|Reverse(timer)| timer.due_at)?;
        Some(
            due_at
                .checked_sub(ECHO_TOKEN_COALESCING_WINDOW / 2)
                .unwrap_or(due_at),
        )
    }
    fn state(&self) -> &EngineLifecycle {
        &EngineLifecycle::Ready
    }
    fn load(&self) -> WorkerLoad {
        WorkerLoad {
            running: self.answers.len() as u32,
            ..WorkerLoad::default()
        }
    }
    fn prefix_cache_version(&self) -> u64 {
        // It has no cache.
        0
    }
    fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        PrefixCacheSketch::default()
    }
    fn progress_count(&self) -> u64 {
        // It computes no steps.
        0
    }
    fn job_progress(&self) -> Vec<JobProgress> {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::tests::embedding;
    use crate::sequence::tests::job;

    const MS: Duration = Duration::from_millis(1);

    fn tokens(events: &JobEventList, job_id: u64) -> Vec<TokenId> {
        let of = events.iter().filter(|(n, _)| *n == job_id);
        of.filter_map(|(_, e)| {
            if let JobEvent::Tokens { tokens, .. } = e {
                Some(tokens[0])
            } else {
                None
            }
        })
        .collect()
    }
    fn ended(events: &JobEventList) -> usize {
        events
            .iter()
            .filter(|(_, e)| matches!(e, JobEvent::Done { .. }))
            .count()
    }

    #[test]
    fn tokens_come_at_their_times_and_not_before() {
        let mut echo = EchoEngine::new(5000, 2000, 100);
        let start = Instant::now();
        echo.submit(start, 1, job(&[1, 2], &[], 3));
        assert_eq!(
            echo.next_poll_at(),
            Some(start + 5 * MS - ECHO_TOKEN_COALESCING_WINDOW / 2)
        );
        assert_eq!(echo.poll(start + 4 * MS), []);
        assert_eq!(tokens(&echo.poll(start + 5 * MS), 1).len(), 1);
        assert_eq!(
            echo.next_poll_at(),
            Some(start + 7 * MS - ECHO_TOKEN_COALESCING_WINDOW / 2)
        );
        let rest = echo.poll(start + 20 * MS);
        assert_eq!(
            (tokens(&rest, 1).len(), ended(&rest), echo.next_poll_at()),
            (2, 1, None)
        );
    }

    #[test]
    fn answers_depend_on_prompt_and_position_alone() {
        let answer = |prompt: &[TokenId], delivered: &[TokenId]| {
            let mut echo = EchoEngine::new(0, 0, 100);
            let start = Instant::now();
            echo.submit(start, 1, job(prompt, delivered, 8));
            tokens(&echo.poll(start), 1)
        };
        let whole = answer(&[1, 2, 3], &[]);
        assert_eq!((whole.len(), answer(&[1, 2, 3], &[])), (8, whole.clone()));
        assert_ne!(answer(&[1, 2, 4], &[]), whole);
        assert_eq!(answer(&[1, 2, 3], &whole[..3]), whole[3..]);
        assert!(whole.iter().all(|t| {
            (izar_text::echo::ECHO_FIRST_WORD_TOKEN..izar_text::echo::VOCAB_SIZE).contains(t)
        }));
    }

    #[test]
    fn every_token_is_an_event_of_its_own_with_its_position() {
        let mut echo = EchoEngine::new(0, 0, 100);
        let start = Instant::now();
        echo.submit(start, 1, job(&[1], &[], 3));
        let events = echo.poll(start);
        let positions: Vec<u32> = events
            .iter()
            .filter_map(|(_, e)| {
                if let JobEvent::Tokens { position, .. } = e {
                    Some(*position)
                } else {
                    None
                }
            })
            .collect();
        assert_eq!(positions, [0, 1, 2]);
        assert_eq!(events[3].1, done_event(1, 3));
    }

    #[test]
    fn long_answers_take_turns_and_a_poll_is_bounded() {
        let mut echo = EchoEngine::new(0, 0, 100_000);
        let start = Instant::now();
        (0..2).for_each(|i| echo.submit(start, i, job(&[1], &[], 50_000)));
        let events = echo.poll(start);
        assert!(events.len() < MAX_ECHO_EVENTS_PER_POLL + MAX_ECHO_BURST_TOKENS + 1);
        assert!(
            tokens(&events, 0).len().abs_diff(tokens(&events, 1).len()) <= MAX_ECHO_BURST_TOKENS
        );
        assert!(echo.next_poll_at().unwrap() <= start);
        let mut all = events.len();
        let mut polls = 0;
        while echo.next_poll_at().is_some() && polls < 100 {
            all += echo.poll(start).len();
            polls += 1;
        }
        assert_eq!(all, 100_002);
    }

    #[test]
    fn cancelled_answers_fall_silent_and_their_number_may_come_again() {
        let mut echo = EchoEngine::new(1000, 1000, 100);
        let start = Instant::now();
        echo.submit(start, 1, job(&[1], &[], 3));
        echo.cancel(1);
        assert_eq!(echo.load().jobs(), 0);
        echo.submit(start + 5 * MS, 1, job(&[1], &[], 3));
        assert_eq!(echo.poll(start + 2 * MS), []);
        assert_eq!(tokens(&echo.poll(start + 6 * MS), 1).len(), 1);
    }

    /// A model without delays, and the file that holds the answers to [`job`].
    fn holdable(folder: &Path) -> (EchoEngine, PathBuf) {
        let echo = EchoEngine::new(0, 0, 100).with_holds(Some(folder.to_owned()));
        (echo, folder.join("d"))
    }

    #[test]
    fn a_held_answer_stops_at_its_token_until_the_hold_is_raised_or_removed() {
        let folder = tempfile::tempdir().unwrap();
        let (mut echo, hold) = holdable(folder.path());
        let start = Instant::now();
        echo.submit(start, 1, job(&[1], &[], 8));
        let whole = tokens(&echo.poll(start), 1);
        assert_eq!(whole.len(), 8);

        std::fs::write(&hold, "3\n").unwrap();
        echo.submit(start, 2, job(&[1], &[], 8));
        assert_eq!(tokens(&echo.poll(start), 2), whole[..3]);
        assert!(echo.next_poll_at().unwrap() > start, "it does not spin");
        assert_eq!(echo.poll(start + 100 * MS), []);
        assert_eq!(echo.load().jobs(), 1);

        std::fs::write(&hold, "").unwrap();
        assert_eq!(echo.poll(start + 200 * MS), []);
        std::fs::write(&hold, "5").unwrap();
        assert_eq!(tokens(&echo.poll(start + 300 * MS), 2), whole[3..5]);

        std::fs::remove_file(&hold).unwrap();
        let rest = echo.poll(start + 400 * MS);
        assert_eq!(tokens(&rest, 2), whole[5..]);
        assert_eq!((ended(&rest), echo.next_poll_at()), (1, None));
    }

    #[test]
    fn a_hold_counts_delivered_tokens_and_lets_a_cancelled_answer_go() {
        let folder = tempfile::tempdir().unwrap();
        let (mut echo, hold) = holdable(folder.path());
        let start = Instant::now();
        std::fs::write(hold, "3").unwrap();
        echo.submit(start, 1, job(&[1], &[300, 301], 8));
        assert_eq!(tokens(&echo.poll(start), 1).len(), 1);

        echo.cancel(1);
        assert_eq!(echo.poll(start + 100 * MS), []);
        assert_eq!((echo.load().jobs(), echo.next_poll_at()), (0, None));
    }

    #[test]
    fn short_answers_probes_and_other_deployments_are_not_held() {
        let folder = tempfile::tempdir().unwrap();
        let (mut echo, hold) = holdable(folder.path());
        let start = Instant::now();
        std::fs::write(hold, "3").unwrap();
        let mut probe = job(&[10, 11, 12, 13], &[], 8);
        probe.class = izar_common::chat::PriorityClass::Urgent;
        let mut other = job(&[1], &[], 8);
        other.deployment = "other".parse().unwrap();
        echo.submit(start, 1, job(&[1], &[], 3));
        echo.submit(start, 2, probe);
        echo.submit(start, 3, other);
        assert_eq!((ended(&echo.poll(start)), echo.next_poll_at()), (3, None));
    }

    #[test]
    fn words_are_sure_and_follow_no_grammar() {
        let mut echo = EchoEngine::new(0, 0, 100);
        let start = Instant::now();
        let mut asking = job(&[1], &[], 1);
        asking.sampling.logprobs = Some(5);
        echo.submit(start, 1, asking.clone());
        let events = echo.poll(start);
        let (
            _,
            JobEvent::Tokens {
                tokens, logprobs, ..
            },
        ) = &events[0]
        else {
            panic!("{events:?}")
        };
        assert_eq!(
            *logprobs,
            [TokenLogprobs {
                logprob: 0.0,
                top: vec![(tokens[0], 0.0)]
            }]
        );
        asking.sampling.grammar = Some(izar_common::chat::OutputGrammar::JsonObject);
        echo.submit(start, 2, asking);
        assert!(matches!(
            echo.poll(start)[0].1,
            JobEvent::Failed {
                retryable: false,
                ..
            }
        ));
    }

    #[test]
    fn a_scored_prompt_comes_before_its_answer() {
        let mut echo = EchoEngine::new(0, 0, 100);
        let start = Instant::now();
        let scoring = |delivered: &[TokenId], max_tokens| {
            let mut job = job(&[1, 2, 3], delivered, max_tokens);
            job.sampling.echo = true;
            job.sampling.logprobs = Some(1);
            job
        };
        echo.submit(start, 1, scoring(&[], 1));
        let whole = echo.poll(start);
        let JobEvent::Tokens {
            position: 0,
            tokens,
            logprobs,
        } = &whole[0].1
        else {
            panic!("{whole:?}")
        };
        assert_eq!((tokens.as_slice(), logprobs.len()), (&[2, 3][..], 2));
        assert!(
            matches!(whole[1].1, JobEvent::Tokens { position: 2, .. })
                && whole[2].1 == done_event(3, 1)
        );
        echo.submit(start, 2, scoring(&[2], 0));
        let rest = echo.poll(start);
        assert!(
            matches!(&rest[0].1, JobEvent::Tokens { position: 1, tokens, .. } if *tokens == [3]),
            "{rest:?}"
        );
        assert_eq!((rest.len(), &rest[1].1), (2, &done_event(3, 0)));
    }

    #[test]
    fn vectors_have_length_1_and_come_one_by_one_after_the_delivered_ones() {
        let mut echo = EchoEngine::new(5000, 2000, 100);
        let start = Instant::now();
        let inputs: [&[TokenId]; 3] = [&[1, 2, 3, 4], &[9, 8], &[1, 2, 3, 5]];
        let vectors = |events: &JobEventList, from: u32| {
            let each = (from..)
                .zip(events)
                .map_while(|(at, (_, event))| match event {
                    JobEvent::Embeddings { first, vectors } => {
                        assert_eq!((*first, vectors.len()), (at, 1));
                        Some(vectors[0].clone())
                    }
                    _ => None,
                });
            each.collect::<Vec<_>>()
        };
        echo.submit(start, 1, embedding(&inputs, 0));
        assert_eq!(echo.poll(start + 4 * MS), []);
        assert_eq!(vectors(&echo.poll(start + 5 * MS), 0).len(), 1);
        echo.submit(start, 2, embedding(&inputs, 0));
        echo.cancel(1);
        let events = echo.poll(start + 20 * MS);
        let all = vectors(&events, 0);
        assert_eq!((all.len(), &events[3].1), (3, &inputs::done_event(10)));
        let cosine =
            |a: usize, b: usize| -> f32 { all[a].iter().zip(&all[b]).map(|(a, b)| a * b).sum() };
        assert!((cosine(0, 0) - 1.0).abs() < 1e-6);
        assert!(cosine(0, 2) > 0.7 && cosine(0, 2) > cosine(0, 1));
        echo.submit(start, 3, embedding(&inputs, 2));
        assert_eq!(vectors(&echo.poll(start + 20 * MS), 2), all[2..]);
        echo.submit(start, 4, embedding(&inputs, 3));
        assert_eq!(echo.poll(start + 20 * MS), [(4, inputs::done_event(10))]);
    }

    #[test]
    fn the_context_bounds_an_answer_and_full_ones_end_at_once() {
        let mut echo = EchoEngine::new(0, 0, 10);
        let start = Instant::now();
        echo.submit(start, 1, job(&[1; 8], &[], 50));
        assert_eq!(echo.poll(start).last(), Some(&(1, done_event(8, 2))));
        echo.submit(start, 2, job(&[1], &[300, 301], 2));
        assert_eq!(echo.poll(start), [(2, done_event(1, 2))]);
        echo.submit(start, 3, job(&[1; 10], &[], 1));
        assert!(matches!(
            echo.poll(start)[0].1,
            JobEvent::Failed {
                retryable: false,
                ..
            }
        ));
    }
}
