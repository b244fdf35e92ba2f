//! The engine for speech. A job is one piece of a recording, and jobs run one after the other, the most
//! urgent first.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use izar_common::chat::{Class, Finish, Job, JobEvent, Logprobs, Task, Token, Usage};
use izar_common::health::Load;
use izar_common::prefix::Sketch;
use izar_formats::model::whisper::PIECE_SAMPLES;
use izar_kernels::cpu::pool::Threads;
use izar_models::Error;
use izar_models::whisper::{Chance, Whisper};

use super::executor::{Executor, Outcome};
use super::inputs::Limits;
use super::sampler::mix;
use super::{Engine, Events, State, Watch};

/// An engine for a speech model.
pub struct Transcriber {
    executor: Executor<Piece, Limits, Heard>,
    state: State,
    limits: Option<Limits>,
    /// By class and job number. The agent limits how many jobs a worker has.
    waiting: BTreeMap<(Class, u64), Piece>,
    /// The current job's number, with its usage so far.
    running: Option<(u64, Usage)>,
    watch: Watch,
    /// Events of jobs that ended at their submission, for the next poll.
    answers: Events,
}

struct Piece {
    samples: Vec<i16>,
    prompt: Vec<Token>,
    max_tokens: usize,
    temperature: f32,
    seed: u64,
    /// How many tokens the controller has already. They are computed again, but not sent.
    delivered: usize,
    is_scored: bool,
}

/// The new tokens of a piece, with log-probabilities if its job asks for them.
type Heard = (Vec<Token>, Vec<Logprobs>);

impl Transcriber {
    /// See [`super::embedder::Embedder::start`].
    pub fn start(
        threads: Threads,
        load: impl FnOnce() -> Result<(Whisper, Limits), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (whisper, limits) = load()?;
            let one = move |piece: Piece, stop: &AtomicBool| {
                let uniform = |at: usize| {
                    let bits = mix(mix(piece.seed).wrapping_add(at as u64));
                    (bits >> 11) as f64 / (1_u64 << 53) as f64
                };
                let chance = (piece.temperature > 0.0).then_some(Chance {
                    temperature: piece.temperature,
                    uniform: &uniform,
                });
                let (samples, prompt) = (&piece.samples, &piece.prompt);
                let heard = whisper.transcribe(samples, prompt, piece.max_tokens, chance, stop)?;
                let tokens: Vec<_> = heard.tokens.into_iter().skip(piece.delivered).collect();
                let scored = if piece.is_scored { tokens.len() } else { 0 };
                Some((tokens, vec![heard.confidence; scored]))
            };
            Ok((one, limits))
        };
        Ok(Self {
            executor: Executor::run(threads, load, wake)?,
            state: State::Loading,
            limits: None,
            waiting: BTreeMap::new(),
            running: None,
            watch: Watch::default(),
            answers: Vec::new(),
        })
    }

    fn take(&mut self, outcome: Outcome<Limits, Heard>, events: &mut Events) {
        match outcome {
            Outcome::Loaded(limits) => (self.limits, self.state) = (Some(limits), State::Ready),
            Outcome::Unloadable(reason) => self.state = State::Unloadable(reason),
            // The worker exits, and the agent fails its jobs.
            Outcome::Broken(reason) => self.state = State::Broken(reason),
            Outcome::Aborted => self.running = None,
            Outcome::Stepped {
                results: (tokens, logprobs),
                ..
            } => {
                let (number, mut usage) = self.running.take().expect("a step has a job");
                let position = usage.completion_tokens;
                usage.completion_tokens += tokens.len() as u32;
                events.push((
                    number,
                    JobEvent::Tokens {
                        position,
                        tokens,
                        logprobs,
                    },
                ));
                events.push((
                    number,
                    JobEvent::Done {
                        finish: Finish::Stop,
                        usage,
                    },
                ));
            }
        }
    }
}

impl Piece {
    fn of(job: Job, limits: &Limits) -> Result<Self, &'static str> {
        let Task::Transcribe(sound) = &job.task else {
            return Err("the model only transcribes speech");
        };
        let is_known = |token: &Token| (*token as usize) < limits.vocabulary;
        if !(1..limits.context).contains(&job.prompt.len()) || !job.prompt.iter().all(is_known) {
            return Err("the prompt does not fit the model");
        }
        let samples = sound.as_chunks().0.iter().take(PIECE_SAMPLES);
        Ok(Self {
            samples: samples.map(|bytes| i16::from_le_bytes(*bytes)).collect(),
            max_tokens: job.sampling.max_tokens as usize,
            temperature: job.sampling.temperature,
            seed: job.sampling.seed,
            delivered: job.delivered.len(),
            is_scored: job.sampling.logprobs.is_some(),
            prompt: job.prompt,
        })
    }
}

impl Engine for Transcriber {
    fn submit(&mut self, _now: Instant, number: u64, job: Job) {
        let (class, limits) = (job.class, self.limits.as_ref());
        match limits
            .ok_or("the model is not ready")
            .and_then(|limits| Piece::of(job, limits))
        {
            Ok(piece) => drop(self.waiting.insert((class, number), piece)),
            Err(reason) => {
                let (reason, retryable) = (reason.to_owned(), limits.is_none());
                self.answers
                    .push((number, JobEvent::Failed { reason, retryable }));
            }
        }
    }

    fn cancel(&mut self, number: u64) {
        self.waiting.retain(|(_, other), _| *other != number);
        if self.running.is_some_and(|(running, _)| running == number) {
            self.executor.abort();
        }
    }

    fn poll(&mut self, now: Instant) -> Events {
        self.watch.look(now);
        let mut events = std::mem::take(&mut self.answers);
        while let Some(outcome) = self.executor.poll() {
            self.take(outcome, &mut events);
        }
        if self.running.is_none()
            && let Some(((_, number), piece)) = self.waiting.pop_first()
        {
            let usage = Usage {
                prompt_tokens: piece.prompt.len() as u32,
                completion_tokens: piece.delivered as u32,
                ..Usage::default()
            };
            self.running = Some((number, usage));
            self.executor.submit(piece);
        }
        events
    }

    fn due(&self) -> Option<Instant> {
        self.running.map(|_| self.watch.due)
    }

    fn state(&self) -> &State {
        &self.state
    }

    fn load(&self) -> Load {
        Load {
            running: self.running.is_some().into(),
            waiting: self.waiting.len() as u32,
            ..Load::default()
        }
    }

    fn cache_version(&self) -> u64 {
        0
    }

    fn sketch(&self) -> Sketch {
        Sketch::default()
    }

    fn steps(&self) -> u64 {
        self.watch.steps
    }
}
