//! The engine for embeddings. It computes inputs of several jobs in each step.

use std::sync::atomic::AtomicBool;
use std::time::Instant;

use izar_common::chat::{Job, JobEvent, Token};
use izar_common::health::Load;
use izar_common::prefix::Sketch;
use izar_kernels::cpu::pool::Threads;
use izar_models::Error;
use izar_models::encoder::Encoder;

use super::executor::{Executor, Outcome};
use super::inputs::{Limits, Most, Queue};
use super::{Engine, Events, State, Watch};

/// The most tokens of a step. More would not be faster, because their activations would no longer
/// fit into the processor's caches, and other jobs would wait longer.
const STEP_TOKENS: usize = 512;

/// The most bytes of a step's vectors, far below the limit of a frame.
const STEP_BYTES: usize = 1 << 20;

/// What the planner must know about an encoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facts {
    pub limits: Limits,
    pub dimensions: usize,
}

/// An engine for an embedding model.
pub struct Embedder {
    executor: Executor<Vec<Vec<Token>>, Facts, Vec<Vec<f32>>>,
    state: State,
    /// `None` until the model is loaded.
    facts: Option<Facts>,
    queue: Queue,
    max_batch: usize,
    /// Whether the executor is computing a step.
    stepping: bool,
    /// On a CPU, the step of a long input takes minutes.
    watch: Watch,
    /// Events of jobs that ended at their submission, for the next poll.
    answers: Events,
}

impl Embedder {
    /// Loads an encoder on a thread of its own, and calls `wake` whenever there is something to
    /// poll.
    pub fn start(
        threads: Threads,
        max_batch: usize,
        load: impl FnOnce() -> Result<(Encoder, Facts), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (mut encoder, facts) = load()?;
            let one = move |inputs: Vec<Vec<Token>>, stop: &AtomicBool| {
                let inputs: Vec<&[Token]> = inputs.iter().map(Vec::as_slice).collect();
                encoder.embed_unless(&inputs, stop)
            };
            Ok((one, facts))
        };
        Ok(Self {
            executor: Executor::run(threads, load, wake)?,
            state: State::Loading,
            facts: None,
            queue: Queue::default(),
            max_batch,
            stepping: false,
            watch: Watch::default(),
            answers: Vec::new(),
        })
    }

    fn take(&mut self, outcome: Outcome<Facts, Vec<Vec<f32>>>, events: &mut Events) {
        match outcome {
            Outcome::Loaded(facts) => {
                self.facts = Some(facts);
                self.state = State::Ready;
            }
            Outcome::Unloadable(reason) => self.state = State::Unloadable(reason),
            Outcome::Stepped { results, .. } => {
                self.stepping = false;
                self.watch.steps += 1;
                events.extend(self.queue.finish(results));
            }
            Outcome::Aborted => {
                self.stepping = false;
                self.queue.finish(Vec::new());
            }
            Outcome::Broken(reason) => {
                self.stepping = false;
                let why = "the engine failed and is being restarted";
                events.extend(self.queue.fail_all(why));
                self.state = State::Broken(reason);
            }
        }
    }
}

impl Engine for Embedder {
    fn submit(&mut self, _now: Instant, number: u64, job: Job) {
        let answer = match (&self.facts, &self.state) {
            (Some(facts), State::Ready) => self.queue.submit(number, &job, &facts.limits),
            _ => Some(JobEvent::Failed {
                reason: "the model is not ready".into(),
                retryable: true,
            }),
        };
        self.answers.extend(answer.map(|event| (number, event)));
    }
    fn cancel(&mut self, number: u64) {
        self.queue.cancel(number);
        if self.stepping && !self.queue.wants_step() {
            self.executor.abort();
        }
    }
    fn poll(&mut self, now: Instant) -> Events {
        self.watch.look(now);
        let mut events = std::mem::take(&mut self.answers);
        while let Some(outcome) = self.executor.poll() {
            self.take(outcome, &mut events);
        }
        if let (Some(facts), State::Ready, false) = (&self.facts, &self.state, self.stepping) {
            let inputs = self.queue.plan(Most {
                tokens: STEP_TOKENS,
                inputs: STEP_BYTES / (4 * facts.dimensions),
            });
            if !inputs.is_empty() {
                self.executor.submit(inputs);
                self.stepping = true;
            }
        }
        events
    }
    fn due(&self) -> Option<Instant> {
        self.stepping.then_some(self.watch.due)
    }
    fn state(&self) -> &State {
        &self.state
    }
    fn load(&self) -> Load {
        let running = self.queue.len().min(self.max_batch);
        Load {
            running: running as u32,
            waiting: (self.queue.len() - running) as u32,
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
        self.watch.steps
    }
}
