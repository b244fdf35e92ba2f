//! The echo model: deterministic words and vectors at fixed times, without weights, for tests and
//! benchmarks.
//!
//! Each answer has its own schedule: the first token comes `first_token_us` after the job, and each
//! further one `next_token_us` later, without drift. Any number of answers run at once. A poll
//! returns all tokens that are due, one event for each as from a real model, and nothing runs
//! between polls. The vectors of an embedding job follow the same schedule as the tokens of an
//! answer.
//!
//! A test that must act in the middle of an answer holds it at a token: see [`Echo::with_holds`].

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use izar_common::chat::{Finish, Inputs, Job, JobEvent, Logprobs, Task, Token, Usage};
use izar_common::health::Load;
use izar_common::prefix::Sketch;
use izar_common::probe::is_probe;

use crate::sampler::mix;
use crate::sequence::{self, Limits};
use crate::{Engine, Events, State, inputs};

/// Most answers at once, counting cancelled ones until their next token would be due. Far more than
/// any benchmark needs; further jobs are refused as retryable.
const ANSWER_LIMIT: usize = 1 << 16;

/// Tokens that are due within this time are returned together. A step costs several tens of
/// microseconds in system calls, and no test measures less than 200 µs.
const GRAIN: Duration = Duration::from_micros(100);

/// Most events in a poll, so that a frame stays far below its limit. The rest follow immediately.
const EVENT_LIMIT: usize = 8192;

/// How many tokens an answer returns in a row before it is the others' turn.
const TURN_TOKENS: usize = 64;

/// How often a held answer checks whether it may continue.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(25);

struct Answer {
    /// Distinguishes it from an earlier answer with the same number.
    serial: u64,
    prompt_tokens: u32,
    /// A hash of the prompt.
    hash: u64,
    /// For an embedding job, the vectors that have not been returned.
    vectors: Option<std::vec::IntoIter<Vec<f32>>>,
    /// How many tokens or vectors of the answer have been returned, including delivered ones.
    given: u32,
    last: u32,
    /// Prompt tokens to return before the answer, and the position of the first.
    echo: Vec<Token>,
    echo_from: u32,
    /// How many positions the returned prompt takes, before the answer's first.
    echoed: u32,
    /// If the job wants log-probabilities, the number of alternatives.
    logprobs: Option<u8>,
    /// When the next token or vector is due.
    due: Instant,
    /// The file with which a test can hold it.
    hold_file: Option<PathBuf>,
}

/// The engine of the echo model.
pub struct Echo {
    limits: Limits,
    first: Duration,
    next: Duration,
    answers: HashMap<u64, Answer>,
    /// (time, serial, number) of each answer's next token. Entries of cancelled answers are
    /// skipped.
    due: BinaryHeap<Reverse<(Instant, u64, u64)>>,
    serial: u64,
    /// Events of jobs that ended at their submission, for the next poll.
    immediate: Events,
    hold_folder: Option<PathBuf>,
}

impl Echo {
    pub fn new(first_token_us: u64, next_token_us: u64, context: usize) -> Self {
        Self {
            limits: Limits {
                context,
                vocabulary: izar_text::echo::VOCABULARY as usize,
                eos: Vec::new(),
            },
            first: Duration::from_micros(first_token_us),
            next: Duration::from_micros(next_token_us),
            answers: HashMap::new(),
            due: BinaryHeap::new(),
            serial: 0,
            immediate: Vec::new(),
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
    fn accept(&mut self, now: Instant, number: u64, job: &Job) -> Option<JobEvent> {
        if let Task::Embed(Inputs { delivered, .. }) = &job.task {
            return self.accept_inputs(now, number, job, *delivered);
        }
        if let Err(reason) = sequence::check(job, &self.limits) {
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
        if let Some(full) = self.full() {
            return Some(full);
        }
        let prompt_tokens = job.prompt.len() as u32;
        let given = job.answered().len() as u32;
        let (echoed, echo_from) = (job.echoed(), job.delivered.len() - job.answered().len());
        let echo = job.prompt[job.prompt.len() - (echoed - echo_from)..].to_vec();
        let last = job
            .sampling
            .max_tokens
            .min(self.limits.context as u32 - prompt_tokens);
        if given >= last && echo.is_empty() {
            return Some(done(prompt_tokens, given));
        }
        let hash = job
            .prompt
            .iter()
            .fold(0, |hash, token| mix(hash ^ u64::from(*token)));
        let (serial, due) = self.schedule(now, number);
        let logprobs = job.sampling.logprobs;
        let (echoed, echo_from) = (echoed as u32, echo_from as u32);
        let hold_folder = self.hold_folder.as_ref().filter(|_| !is_probe(job));
        let hold_file = hold_folder.map(|folder| folder.join(job.deployment.as_str()));
        let answer = Answer {
            serial,
            prompt_tokens,
            hash,
            vectors: None,
            given,
            last,
            echo,
            echo_from,
            echoed,
            logprobs,
            due,
            hold_file,
        };
        self.answers.insert(number, answer);
        None
    }

    /// Accepts an embedding job, or returns its last event if it ends at once.
    fn accept_inputs(
        &mut self,
        now: Instant,
        number: u64,
        job: &Job,
        delivered: u32,
    ) -> Option<JobEvent> {
        let limits = inputs::Limits {
            context: self.limits.context,
            vocabulary: self.limits.vocabulary,
        };
        let vectors: Vec<_> = match inputs::open(job, &limits) {
            Ok(inputs) => inputs.iter().map(|input| vector(input)).collect(),
            Err(reason) => {
                return Some(JobEvent::Failed {
                    reason,
                    retryable: false,
                });
            }
        };
        let prompt_tokens = job.prompt.len() as u32;
        if vectors.is_empty() {
            return Some(inputs::done(prompt_tokens));
        }
        if let Some(full) = self.full() {
            return Some(full);
        }
        let (serial, due) = self.schedule(now, number);
        let answer = Answer {
            serial,
            prompt_tokens,
            hash: 0,
            vectors: Some(vectors.into_iter()),
            given: delivered,
            last: 0,
            echo: Vec::new(),
            echo_from: 0,
            echoed: 0,
            logprobs: None,
            due,
            hold_file: None,
        };
        self.answers.insert(number, answer);
        None
    }

    /// Returns the refusal of a further job if too many are running.
    fn full(&self) -> Option<JobEvent> {
        (self.due.len() >= ANSWER_LIMIT).then(|| JobEvent::Failed {
            reason: format!("{ANSWER_LIMIT} answers are already running"),
            retryable: true,
        })
    }

    /// Schedules the first token or vector of a job. Returns its serial number and when it is due.
    fn schedule(&mut self, now: Instant, number: u64) -> (u64, Instant) {
        let due = now + self.first;
        self.serial += 1;
        self.due.push(Reverse((due, self.serial, number)));
        (self.serial, due)
    }

    /// Returns the due tokens or vectors of an answer through `give`. Returns when the next is due, or `None`
    /// after the last.
    fn due_events(
        answer: &mut Answer,
        next: Duration,
        until: Instant,
        mut give: impl FnMut(JobEvent),
    ) -> Option<Instant> {
        let held_at = answer.hold_file.as_deref().and_then(read_hold);
        for _ in 0..TURN_TOKENS {
            if answer.due > until {
                break;
            }
            if let Some(vectors) = &mut answer.vectors {
                give(JobEvent::Embeddings {
                    first: answer.given,
                    vectors: vectors.next().into_iter().collect(),
                });
                answer.given += 1;
                answer.due += next;
                if vectors.len() == 0 {
                    give(inputs::done(answer.prompt_tokens));
                    return None;
                }
                continue;
            }
            // The model is always certain: its word has probability 1.
            let sure = |token: Token, count: u8| Logprobs {
                logprob: 0.0,
                top: (0..count.min(1)).map(|_| (token, 0.0)).collect(),
            };
            if !answer.echo.is_empty() {
                let tokens = std::mem::take(&mut answer.echo);
                let logprobs = tokens
                    .iter()
                    .filter_map(|token| Some(sure(*token, answer.logprobs?)))
                    .collect();
                give(JobEvent::Tokens {
                    position: answer.echo_from,
                    tokens,
                    logprobs,
                });
            }
            if answer.given >= answer.last {
                give(done(answer.prompt_tokens, answer.given));
                return None;
            }
            if held_at.is_some_and(|tokens| answer.given >= tokens) {
                answer.due = until + HOLD_POLL_INTERVAL;
                break;
            }
            let token = word(answer.hash, answer.given);
            let logprobs = answer
                .logprobs
                .map(|count| sure(token, count))
                .into_iter()
                .collect();
            give(JobEvent::Tokens {
                position: answer.echoed + answer.given,
                tokens: vec![token],
                logprobs,
            });
            answer.given += 1;
            answer.due += next;
            if answer.given == answer.last {
                give(done(answer.prompt_tokens, answer.given));
                return None;
            }
        }
        Some(answer.due)
    }
}

/// Returns how many tokens a hold allows, or `None` without a hold. A file without a number allows
/// none, because a test may be in the middle of writing it.
fn read_hold(file: &Path) -> Option<u32> {
    let text = std::fs::read_to_string(file).ok()?;
    Some(text.trim().parse().unwrap_or(0))
}

/// Returns the word at a position of the answer.
fn word(hash: u64, position: u32) -> Token {
    let words = izar_text::echo::VOCABULARY - izar_text::echo::FIRST_WORD;
    izar_text::echo::FIRST_WORD
        + (mix(hash ^ u64::from(position) << 32) % u64::from(words)) as Token
}

/// Returns the embedding of an input: how often each pair of neighbouring tokens occurs, with the
/// pairs divided among the dimensions by their hashes. So similar texts have similar vectors.
fn vector(input: &[Token]) -> Vec<f32> {
    let mut counts = [0.0_f32; izar_text::echo::DIMENSIONS as usize];
    let mut previous = 0;
    for token in input {
        let pair = mix(u64::from(previous) << 32 | u64::from(*token));
        counts[(pair % u64::from(izar_text::echo::DIMENSIONS)) as usize] += 1.0;
        previous = *token;
    }
    let length = counts.iter().map(|c| c * c).sum::<f32>().sqrt();
    counts.iter().map(|count| count / length).collect()
}

fn done(prompt_tokens: u32, completion_tokens: u32) -> JobEvent {
    JobEvent::Done {
        finish: Finish::Length,
        usage: Usage {
            prompt_tokens,
            cached_tokens: 0,
            completion_tokens,
            ..Usage::default()
        },
    }
}

impl Engine for Echo {
    fn submit(&mut self, now: Instant, number: u64, job: Job) {
        let answer = self.accept(now, number, &job);
        self.immediate.extend(answer.map(|event| (number, event)));
    }
    fn cancel(&mut self, number: u64) {
        self.answers.remove(&number);
    }
    fn poll(&mut self, now: Instant) -> Events {
        let mut events = std::mem::take(&mut self.immediate);
        let until = now + GRAIN;
        while let Some(&Reverse((at, serial, number))) = self.due.peek()
            && at <= until
            && events.len() < EVENT_LIMIT
        {
            self.due.pop();
            let Some(answer) = self.answers.get_mut(&number).filter(|a| a.serial == serial) else {
                continue;
            };
            match Self::due_events(answer, self.next, until, |event| {
                events.push((number, event))
            }) {
                // A new serial puts it behind other answers that are due at the same time.
                Some(due) => {
                    self.serial += 1;
                    answer.serial = self.serial;
                    self.due.push(Reverse((due, self.serial, number)));
                }
                None => drop(self.answers.remove(&number)),
            }
        }
        events
    }
    fn due(&self) -> Option<Instant> {
        // Linux wakes a sleeping thread about half a grain late (its timer slack), so ask for that
        // much less.
        self.due
            .peek()
            .map(|Reverse((at, ..))| at.checked_sub(GRAIN / 2).unwrap_or(*at))
    }
    fn state(&self) -> &State {
        &State::Ready
    }
    fn load(&self) -> Load {
        Load {
            running: self.answers.len() as u32,
            ..Load::default()
        }
    }
    fn cache_version(&self) -> u64 {
        // It has no cache.
        0
    }
    fn sketch(&self) -> Sketch {
        Sketch::default()
    }
    fn steps(&self) -> u64 {
        // It computes no steps.
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::tests::embedding;
    use crate::sequence::tests::job;

    const MS: Duration = Duration::from_millis(1);

    fn tokens(events: &Events, number: u64) -> Vec<Token> {
        let of = events.iter().filter(|(n, _)| *n == number);
        of.filter_map(|(_, e)| {
            if let JobEvent::Tokens { tokens, .. } = e {
                Some(tokens[0])
            } else {
                None
            }
        })
        .collect()
    }
    fn ended(events: &Events) -> usize {
        events
            .iter()
            .filter(|(_, e)| matches!(e, JobEvent::Done { .. }))
            .count()
    }

    #[test]
    fn tokens_come_at_their_times_and_not_before() {
        let (mut echo, start) = (Echo::new(5000, 2000, 100), Instant::now());
        echo.submit(start, 1, job(&[1, 2], &[], 3));
        assert_eq!(echo.due(), Some(start + 5 * MS - GRAIN / 2));
        assert_eq!(echo.poll(start + 4 * MS), []);
        assert_eq!(tokens(&echo.poll(start + 5 * MS), 1).len(), 1);
        assert_eq!(echo.due(), Some(start + 7 * MS - GRAIN / 2));
        let rest = echo.poll(start + 20 * MS);
        assert_eq!(
            (tokens(&rest, 1).len(), ended(&rest), echo.due()),
            (2, 1, None)
        );
    }

    #[test]
    fn answers_depend_on_prompt_and_position_alone() {
        let answer = |prompt: &[Token], delivered: &[Token]| {
            let (mut echo, start) = (Echo::new(0, 0, 100), Instant::now());
            echo.submit(start, 1, job(prompt, delivered, 8));
            tokens(&echo.poll(start), 1)
        };
        let whole = answer(&[1, 2, 3], &[]);
        assert_eq!((whole.len(), answer(&[1, 2, 3], &[])), (8, whole.clone()));
        assert_ne!(answer(&[1, 2, 4], &[]), whole);
        assert_eq!(answer(&[1, 2, 3], &whole[..3]), whole[3..]);
        assert!(
            whole
                .iter()
                .all(|t| (izar_text::echo::FIRST_WORD..izar_text::echo::VOCABULARY).contains(t))
        );
    }

    #[test]
    fn every_token_is_an_event_of_its_own_with_its_position() {
        let (mut echo, start) = (Echo::new(0, 0, 100), Instant::now());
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
        assert_eq!(events[3].1, done(1, 3));
    }

    #[test]
    fn long_answers_take_turns_and_a_poll_is_bounded() {
        let (mut echo, start) = (Echo::new(0, 0, 100_000), Instant::now());
        (0..2).for_each(|i| echo.submit(start, i, job(&[1], &[], 50_000)));
        let events = echo.poll(start);
        assert!(events.len() < EVENT_LIMIT + TURN_TOKENS + 1);
        assert!(tokens(&events, 0).len().abs_diff(tokens(&events, 1).len()) <= TURN_TOKENS);
        assert!(echo.due().unwrap() <= start);
        let (mut all, mut polls) = (events.len(), 0);
        while echo.due().is_some() && polls < 100 {
            all += echo.poll(start).len();
            polls += 1;
        }
        assert_eq!(all, 100_002);
    }

    #[test]
    fn cancelled_answers_fall_silent_and_their_number_may_come_again() {
        let (mut echo, start) = (Echo::new(1000, 1000, 100), Instant::now());
        echo.submit(start, 1, job(&[1], &[], 3));
        echo.cancel(1);
        assert_eq!(echo.load().jobs(), 0);
        echo.submit(start + 5 * MS, 1, job(&[1], &[], 3));
        assert_eq!(echo.poll(start + 2 * MS), []);
        assert_eq!(tokens(&echo.poll(start + 6 * MS), 1).len(), 1);
    }

    /// A model without delays, and the file that holds the answers to [`job`].
    fn holdable(folder: &Path) -> (Echo, PathBuf) {
        let echo = Echo::new(0, 0, 100).with_holds(Some(folder.to_owned()));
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
        assert!(echo.due().unwrap() > start, "it does not spin");
        assert_eq!(echo.poll(start + 100 * MS), []);
        assert_eq!(echo.load().jobs(), 1);

        std::fs::write(&hold, "").unwrap();
        assert_eq!(echo.poll(start + 200 * MS), []);
        std::fs::write(&hold, "5").unwrap();
        assert_eq!(tokens(&echo.poll(start + 300 * MS), 2), whole[3..5]);

        std::fs::remove_file(&hold).unwrap();
        let rest = echo.poll(start + 400 * MS);
        assert_eq!(tokens(&rest, 2), whole[5..]);
        assert_eq!((ended(&rest), echo.due()), (1, None));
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
        assert_eq!((echo.load().jobs(), echo.due()), (0, None));
    }

    #[test]
    fn short_answers_probes_and_other_deployments_are_not_held() {
        let folder = tempfile::tempdir().unwrap();
        let (mut echo, hold) = holdable(folder.path());
        let start = Instant::now();
        std::fs::write(hold, "3").unwrap();
        let mut probe = job(&[10, 11, 12, 13], &[], 8);
        probe.class = izar_common::chat::Class::Urgent;
        let mut other = job(&[1], &[], 8);
        other.deployment = "other".parse().unwrap();
        echo.submit(start, 1, job(&[1], &[], 3));
        echo.submit(start, 2, probe);
        echo.submit(start, 3, other);
        assert_eq!((ended(&echo.poll(start)), echo.due()), (3, None));
    }

    #[test]
    fn words_are_sure_and_follow_no_grammar() {
        let (mut echo, start) = (Echo::new(0, 0, 100), Instant::now());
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
            [Logprobs {
                logprob: 0.0,
                top: vec![(tokens[0], 0.0)]
            }]
        );
        asking.sampling.grammar = Some(izar_common::chat::Grammar::JsonObject);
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
        let (mut echo, start) = (Echo::new(0, 0, 100), Instant::now());
        let scoring = |delivered: &[Token], max_tokens| {
            let mut job = job(&[1, 2, 3], delivered, max_tokens);
            (job.sampling.echo, job.sampling.logprobs) = (true, Some(1));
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
            matches!(whole[1].1, JobEvent::Tokens { position: 2, .. }) && whole[2].1 == done(3, 1)
        );
        echo.submit(start, 2, scoring(&[2], 0));
        let rest = echo.poll(start);
        assert!(
            matches!(&rest[0].1, JobEvent::Tokens { position: 1, tokens, .. } if *tokens == [3]),
            "{rest:?}"
        );
        assert_eq!((rest.len(), &rest[1].1), (2, &done(3, 0)));
    }

    #[test]
    fn vectors_have_length_1_and_come_one_by_one_after_the_delivered_ones() {
        let (mut echo, start) = (Echo::new(5000, 2000, 100), Instant::now());
        let inputs: [&[Token]; 3] = [&[1, 2, 3, 4], &[9, 8], &[1, 2, 3, 5]];
        let vectors = |events: &Events, from: u32| {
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
        assert_eq!((all.len(), &events[3].1), (3, &inputs::done(10)));
        let cosine =
            |a: usize, b: usize| -> f32 { all[a].iter().zip(&all[b]).map(|(a, b)| a * b).sum() };
        assert!((cosine(0, 0) - 1.0).abs() < 1e-6);
        assert!(cosine(0, 2) > 0.7 && cosine(0, 2) > cosine(0, 1));
        echo.submit(start, 3, embedding(&inputs, 2));
        assert_eq!(vectors(&echo.poll(start + 20 * MS), 2), all[2..]);
        echo.submit(start, 4, embedding(&inputs, 3));
        assert_eq!(echo.poll(start + 20 * MS), [(4, inputs::done(10))]);
    }

    #[test]
    fn the_context_bounds_an_answer_and_full_ones_end_at_once() {
        let (mut echo, start) = (Echo::new(0, 0, 10), Instant::now());
        echo.submit(start, 1, job(&[1; 8], &[], 50));
        assert_eq!(echo.poll(start).last(), Some(&(1, done(8, 2))));
        echo.submit(start, 2, job(&[1], &[300, 301], 2));
        assert_eq!(echo.poll(start), [(2, done(1, 2))]);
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
