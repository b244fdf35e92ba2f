//! The engine inside a worker: takes jobs and returns their events.
//!
//! The planner, which is the thread that calls the engine, decides what each step computes. The
//! executor owns the model and computes the steps on its own thread. The planner never waits for
//! it: it submits a step, is woken when there is a result, and polls for it. On a card, it submits
//! the next step in the meantime.
//!
//! [`Lm`] is the engine for language models, and [`embedder::Embedder`] the one for embeddings.
//! [`tuning::Tunable`] adds adapters to the first, and [`transcriber::Transcriber`] is for speech.
//! [`echo`] is one without a model, which returns made-up words and vectors at fixed times.
//! [`registry`] chooses among them. [`draft`] lets one step of a language model draw several tokens.
//!
//! This crate owns a worker process: [`serve`] talks to the agent, and [`split`] starts the other
//! processes of a split model. It may use `izar-models`, `izar-kernels` and the crates in `common`.
//! It has no async runtime, and knows no controller.
#![forbid(unsafe_code)]

pub mod batch;
pub mod blocks;
pub mod checkpoints;
pub mod draft;
pub mod echo;
pub mod embedder;
pub mod executor;
pub mod images;
pub mod inputs;
mod numerics;
pub mod pace;
pub mod registry;
pub mod sampler;
pub mod sequence;
pub mod serve;
pub mod split;
mod step;
pub mod transcriber;
pub mod tuning;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use izar_common::chat::{Class, Job, JobEvent};
use izar_common::health::Load;
use izar_common::prefix::Sketch;
use izar_models::LAYERS;
use izar_models::adapter::Lora;

use batch::Batcher;
use executor::{Computed, Executor, Facts, Outcome};
use pace::Pace;
use sampler::Grammars;
use sequence::Limits;

/// How often a long step reports progress: well within the 5 s after which a worker can count as hung.
const WATCH: Duration = Duration::from_secs(1);

/// The state of an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Loading,
    Ready,
    /// The model cannot be loaded, for this reason.
    Unloadable(String),
    /// A step failed for this reason. All jobs have failed, and the process must be restarted.
    Broken(String),
}

/// Events in order, each with the agent's number for its job.
pub type Events = Vec<(u64, JobEvent)>;

/// Runs jobs from submission to their end.
///
/// No method blocks. `poll` makes as much progress as it can; call it after `submit`, `cancel` or a
/// wake-up, and at the time that `due` returns.
pub trait Engine {
    fn submit(&mut self, now: Instant, number: u64, job: Job);
    fn cancel(&mut self, number: u64);
    fn poll(&mut self, now: Instant) -> Events;
    /// Returns when to poll next even if nothing else happens.
    fn due(&self) -> Option<Instant>;
    fn state(&self) -> &State;
    fn load(&self) -> Load;
    /// Returns a number that grows whenever the set of cached prompts changes; always 0 without a
    /// cache.
    fn cache_version(&self) -> u64;
    /// Returns a sketch of the cached prompts, so that controllers can send similar prompts here.
    fn sketch(&self) -> Sketch;
    /// Returns a number that grows with each step, and within long ones. It distinguishes a long prompt from an engine that
    /// hangs.
    fn steps(&self) -> u64;
    /// Returns the memory of a language model's weights in this process, once it is ready.
    fn weight_bytes(&self) -> usize {
        0
    }
}

/// Counts the steps of an engine, and the seconds in which a long one makes progress.
struct Watch {
    steps: u64,
    /// When to look next.
    due: Instant,
    /// [`LAYERS`] at the last look.
    layers: u64,
}

impl Default for Watch {
    fn default() -> Self {
        Self {
            steps: 0,
            due: Instant::now(),
            layers: 0,
        }
    }
}

impl Watch {
    fn restart(&mut self, now: Instant) {
        (self.due, self.layers) = (now + WATCH, LAYERS.load(Relaxed));
    }

    fn look(&mut self, now: Instant) {
        if now >= self.due {
            self.steps += u64::from(LAYERS.load(Relaxed) != self.layers);
            self.restart(now);
        }
    }
}

/// An engine for a language model.
pub struct Lm {
    executor: Executor,
    state: State,
    /// `None` until the model is loaded.
    batcher: Option<Batcher>,
    grammars: Grammars,
    max_batch: usize,
    /// For the batcher.
    pace: Pace,
    weight_bytes: usize,
    plans_ahead: bool,
    /// Steps that the executor has not finished: the current one, and perhaps one planned ahead.
    submitted: usize,
    watch: Watch,
    /// Events of jobs that ended at their submission, for the next poll.
    answers: Events,
}

impl Lm {
    /// Takes an executor that is loading its model.
    pub fn new(executor: Executor, grammars: Grammars, max_batch: usize) -> Self {
        Self {
            executor,
            state: State::Loading,
            batcher: None,
            grammars,
            max_batch,
            pace: Pace::cpu(),
            weight_bytes: 0,
            plans_ahead: false,
            submitted: 0,
            watch: Watch::default(),
            answers: Vec::new(),
        }
    }

    /// See [`Batcher::with_pace`].
    pub fn with_pace(mut self, pace: Pace) -> Self {
        self.pace = pace;
        self
    }

    /// Like [`Engine::submit`], with the adapter that the job names.
    pub fn submit_with(&mut self, number: u64, job: Job, adapter: Option<Lora>) {
        let urgent = job.class == Class::Urgent;
        let answer = match (&mut self.batcher, &self.state) {
            (Some(batcher), State::Ready) => {
                let answer = batcher.submit_with(number, job, adapter);
                if urgent && answer.is_none() && self.submitted > 0 && batcher.may_abort() {
                    self.executor.abort();
                }
                answer
            }
            _ => Some(JobEvent::Failed {
                reason: "the model is not ready".into(),
                retryable: true,
            }),
        };
        self.answers.extend(answer.map(|event| (number, event)));
    }

    /// Lets the other processes of a split model free the adapters that were dropped, even if it is idle.
    fn release_adapters(&mut self) {
        self.batcher.iter_mut().for_each(Batcher::request_step);
    }

    /// Submits the next step, unless it was planned ahead, and if possible the one after it.
    fn plan(&mut self, now: Instant) {
        let (Some(batcher), State::Ready) = (&mut self.batcher, &self.state) else {
            return;
        };
        self.watch.restart(now);
        if self.submitted == 0 {
            let Some(step) = batcher.plan() else { return };
            self.executor.submit(step);
            self.submitted = 1;
        }
        if self.plans_ahead
            && let Some(step) = batcher.plan_ahead()
        {
            self.executor.submit(step);
            self.submitted += 1;
        }
    }

    fn take(&mut self, outcome: Outcome, events: &mut Events) {
        match outcome {
            Outcome::Loaded(Facts {
                context,
                vocabulary,
                eos,
                blocks,
                checkpoints,
                weight_bytes,
                plans_ahead,
                reads_images,
                drafts,
                is_recurrent,
            }) => {
                self.weight_bytes = weight_bytes;
                self.plans_ahead = plans_ahead;
                let limits = Limits {
                    context,
                    vocabulary,
                    eos,
                };
                let batcher = Batcher::new(limits, self.max_batch, blocks, self.grammars.clone())
                    .with_pace(self.pace.clone())
                    .with_checkpoints(checkpoints)
                    .with_images(reads_images);
                self.batcher = Some(match drafts {
                    true => batcher.with_drafts(is_recurrent),
                    false => batcher,
                });
                self.state = State::Ready;
            }
            Outcome::Unloadable(reason) => self.state = State::Unloadable(reason),
            Outcome::Stepped {
                results:
                    Computed {
                        scored,
                        drawn,
                        encoded,
                        report,
                    },
                mut seconds,
            } => {
                self.submitted -= 1;
                self.watch.steps += 1;
                let batcher = self.batcher.as_mut().expect("a step follows the load");
                if let Some(report) = report {
                    batcher.take_report(&report);
                    // The pace of prompts follows that of steps without proposals.
                    seconds *= report.plain_share;
                }
                events.extend(batcher.finish(scored, drawn, seconds));
                events.extend(encoded.into_iter().flat_map(|e| batcher.take_encoded(e)));
            }
            Outcome::Aborted => {
                self.submitted -= 1;
                self.watch.steps += 1;
                self.batcher
                    .as_mut()
                    .expect("a step follows the load")
                    .abort();
            }
            Outcome::Broken(reason) => {
                self.submitted = 0;
                if let Some(batcher) = &mut self.batcher {
                    events.extend(batcher.fail_all("the engine failed and is being restarted"));
                }
                self.state = State::Broken(reason);
            }
        }
    }
}

impl Engine for Lm {
    fn submit(&mut self, _now: Instant, number: u64, job: Job) {
        self.submit_with(number, job, None);
    }

    fn cancel(&mut self, number: u64) {
        if let Some(batcher) = &mut self.batcher {
            batcher.cancel(number);
        }
    }
    fn poll(&mut self, now: Instant) -> Events {
        if self.submitted > 0 {
            self.watch.look(now);
        }
        let mut events = std::mem::take(&mut self.answers);
        let mut is_between_steps = self.submitted == 0;
        while let Some(outcome) = self.executor.poll() {
            self.take(outcome, &mut events);
            is_between_steps = true;
        }
        if is_between_steps {
            self.plan(now);
        }
        events
    }
    fn due(&self) -> Option<Instant> {
        (self.submitted > 0).then_some(self.watch.due)
    }
    fn state(&self) -> &State {
        &self.state
    }
    fn load(&self) -> Load {
        self.batcher.as_ref().map_or(Load::default(), Batcher::load)
    }
    fn cache_version(&self) -> u64 {
        self.batcher.as_ref().map_or(0, Batcher::cache_version)
    }
    fn sketch(&self) -> Sketch {
        self.batcher
            .as_ref()
            .map_or(Sketch::default(), Batcher::sketch)
    }
    fn steps(&self) -> u64 {
        self.watch.steps
    }
    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};
    use std::time::Duration;

    use izar_kernels::Logits;
    use izar_models::{Batch, CausalLm, Error, Loaded, WarmUp};

    use super::sequence::tests::job;
    use super::*;

    /// How long a test waits for an outcome.
    const LIMIT: Duration = Duration::from_secs(180);

    /// Answers with the last token plus 1; panics at token 13.
    struct Counter;

    impl CausalLm for Counter {
        fn forward(&mut self, batch: &Batch) -> Logits {
            assert!(!batch.tokens.contains(&13), "a kernel broke");
            let wanted = batch.wanted();
            let mut values = vec![0.0; wanted.len() * 16];
            (0..).zip(wanted).for_each(|(row, at)| {
                values[row * 16 + (batch.tokens[at] as usize + 1) % 16] = 1.0
            });
            Logits::new(values, 16)
        }
        fn weight_bytes(&self) -> usize {
            0
        }
    }

    fn start(load: impl FnOnce() -> Result<Loaded, Error> + Send + 'static) -> (Lm, Receiver<()>) {
        let (say, woken) = sync_channel(16);
        let wake = move || say.send(()).expect("the test listens");
        let mut engine = Lm::new(
            Executor::start(izar_kernels::cpu::pool::Threads::any(1), load, wake).unwrap(),
            Grammars::new(None),
            4,
        );
        wait(&mut engine, &woken);
        (engine, woken)
    }
    fn counter() -> (Lm, Receiver<()>) {
        counter_that(false)
    }
    fn counter_that(plans_ahead: bool) -> (Lm, Receiver<()>) {
        start(move || {
            Ok(Loaded {
                checkpoints: None,
                model: Box::new(Counter),
                tower: None,
                context: 100,
                vocabulary: 16,
                eos: vec![9],
                blocks: 64,
                warm_up: WarmUp::NONE,
                draft_tokens: 0,
                is_recurrent: false,
                plans_ahead,
            })
        })
    }
    /// Waits for the next outcome, then polls.
    fn wait(engine: &mut Lm, woken: &Receiver<()>) -> Events {
        woken.recv_timeout(LIMIT).expect("an outcome in time");
        engine.poll(Instant::now())
    }

    #[test]
    fn jobs_that_come_during_a_step_join_the_next() {
        let (mut engine, woken) = counter();
        assert_eq!(*engine.state(), State::Ready);
        let now = Instant::now();
        engine.submit(now, 1, job(&[5], &[], 50));
        assert_eq!(engine.poll(now), []);
        engine.submit(now, 2, job(&[7], &[], 50));
        let mut events = Vec::new();
        while events
            .iter()
            .filter(|(_, e)| matches!(e, JobEvent::Done { .. }))
            .count()
            < 2
        {
            events.extend(wait(&mut engine, &woken));
        }
        let tokens = |number| {
            let of = events.iter().filter(move |(n, _)| *n == number);
            of.filter_map(|(_, e)| {
                if let JobEvent::Tokens { tokens, .. } = e {
                    Some(tokens[0])
                } else {
                    None
                }
            })
        };
        assert_eq!(
            (tokens(1).collect::<Vec<_>>(), tokens(2).collect::<Vec<_>>()),
            (vec![6, 7, 8], vec![8])
        );
        assert_eq!(engine.load().jobs(), 0);
    }

    #[test]
    fn a_step_that_was_planned_ahead_runs_without_the_planner() {
        let (mut engine, woken) = counter_that(true);
        engine.submit(Instant::now(), 1, job(&[4], &[], 50));
        engine.poll(Instant::now());
        woken.recv_timeout(LIMIT).expect("the first step ends");
        let mut events = wait(&mut engine, &woken);
        assert_eq!(events.len(), 2, "{events:?}");

        while engine.due().is_some() {
            events.extend(wait(&mut engine, &woken));
        }
        let token = |(_, event): &(u64, JobEvent)| match event {
            JobEvent::Tokens { tokens, .. } => Some(tokens[0]),
            _ => None,
        };
        let tokens: Vec<_> = events.iter().map(token).collect();
        assert_eq!(tokens, [Some(5), Some(6), Some(7), Some(8), None]);
        assert_eq!(engine.load().blocks_used, 0);
    }

    #[test]
    fn a_panic_fails_every_job_as_retryable_and_breaks_the_engine() {
        let (mut engine, woken) = counter();
        (0..6).for_each(|number| engine.submit(Instant::now(), number, job(&[12], &[], 50)));
        engine.poll(Instant::now());
        wait(&mut engine, &woken);
        let events = wait(&mut engine, &woken);
        assert_eq!(events.len(), 6);
        assert!(
            events.iter().all(|(_, e)| matches!(
                e,
                JobEvent::Failed {
                    retryable: true,
                    ..
                }
            )),
            "{events:?}"
        );
        assert_eq!(*engine.state(), State::Broken("a kernel broke".into()));
        engine.submit(Instant::now(), 9, job(&[1], &[], 1));
        assert!(matches!(
            engine.poll(Instant::now())[..],
            [(
                9,
                JobEvent::Failed {
                    retryable: true,
                    ..
                }
            )]
        ));
    }

    #[test]
    fn a_token_brings_its_log_probabilities_to_the_job_that_asked_for_them() {
        let (mut engine, woken) = counter();
        let mut asking = job(&[5], &[], 1);
        asking.sampling.logprobs = Some(2);
        engine.submit(Instant::now(), 1, asking);
        engine.submit(Instant::now(), 2, job(&[5], &[], 1));
        let mut events = engine.poll(Instant::now());
        while events.len() < 4 {
            events.extend(wait(&mut engine, &woken));
        }
        for (number, event) in events {
            let JobEvent::Tokens {
                tokens, logprobs, ..
            } = event
            else {
                continue;
            };
            let asked = number == 1;
            assert_eq!((tokens, logprobs.len()), (vec![6], usize::from(asked)));
            assert!(
                logprobs
                    .iter()
                    .all(|l| l.top.len() == 2 && l.top[0] == (6, l.logprob)),
                "{logprobs:?}"
            );
        }
    }

    #[test]
    fn a_load_that_fails_or_panics_reports_its_reason() {
        let state = |(engine, _): (Lm, _)| engine.state().clone();
        let missing = start(|| Err(izar_formats::model::Error::NoFile("x".into()).into()));
        assert_eq!(
            state(missing),
            State::Unloadable("the model has no file `x`".into())
        );
        let broken = start(|| panic!("no device"));
        assert_eq!(
            state(broken),
            State::Unloadable("loading panicked: no device".into())
        );
    }

    #[test]
    fn a_long_step_reports_the_progress_of_its_layers() {
        struct Stuck(Receiver<()>);
        impl CausalLm for Stuck {
            fn forward(&mut self, batch: &Batch) -> Logits {
                let _ = self.0.recv();
                Counter.forward(batch)
            }
            fn weight_bytes(&self) -> usize {
                0
            }
        }
        let (release, stuck) = sync_channel(0);
        let (mut engine, woken) = start(|| {
            Ok(Loaded {
                model: Box::new(Stuck(stuck)),
                tower: None,
                context: 100,
                vocabulary: 16,
                eos: Vec::new(),
                blocks: 64,
                checkpoints: None,
                warm_up: WarmUp::NONE,
                draft_tokens: 0,
                is_recurrent: false,
                plans_ahead: false,
            })
        });
        engine.submit(Instant::now(), 1, job(&[5], &[], 1));
        engine.poll(Instant::now());
        LAYERS.fetch_add(1, Relaxed);
        engine.poll(engine.due().expect("it watches the step"));
        assert_eq!(engine.steps(), 1);
        drop(release);
        wait(&mut engine, &woken);
    }
}
