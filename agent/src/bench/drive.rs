//! Runs an engine as a worker does: submits jobs, takes events, and sleeps while the executor
//! computes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use izar_common::chat::{Class, Inputs, Job, JobEvent, Sampling, Task, Token};
use izar_common::health::Load;
use izar_common::id::{DeploymentId, Hash, ItemId, TurnId};
use izar_common::tune::{Content, Order, PART_BYTES, Reply};
use izar_common::wire::agent::EngineOptions;
use izar_engine::registry;
use izar_engine::{Engine, Events, State};

use super::local::Local;

/// How long to wait for an event. Even a large model on a slow machine needs far less for a step.
const STALL: Duration = Duration::from_secs(600);

/// How long to wait for a model to load. The largest have 700 GB.
const LOAD_STALL: Duration = Duration::from_secs(2 * 3600);

/// A single pending wake-up is enough, because a poll takes everything that has happened.
const WAKES: usize = 1;

/// Whether the model's end tokens end an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ends {
    Ignored,
    Heeded,
}

/// What an engine calls whenever there is something to poll.
pub type Wake = Box<dyn Fn() + Send + Sync>;

/// An engine, with numbers for its jobs.
pub struct Drive {
    engine: Box<dyn Engine>,
    woken: Receiver<()>,
    jobs: u64,
    /// For all jobs.
    pub top_p: f32,
    adapter: Option<ItemId>,
}

impl Drive {
    /// Starts the engine for a language model and waits until it is ready.
    pub fn start(model: &Local, options: &EngineOptions) -> anyhow::Result<Self> {
        Self::run(|wake| registry::start(model.load(options), None, wake.into()))
    }

    /// Starts an engine and waits until it is ready.
    pub fn run(
        start: impl FnOnce(Wake) -> anyhow::Result<Box<dyn Engine>>,
    ) -> anyhow::Result<Self> {
        let (wake, woken) = sync_channel(WAKES);
        let wake = move || {
            // If a wake-up is already pending, it is enough for both.
            let _ = wake.try_send(());
        };
        let mut drive = Self {
            engine: start(Box::new(wake))?,
            woken,
            jobs: 0,
            top_p: 1.0,
            adapter: None,
        };
        while *drive.engine.state() != State::Ready {
            drive.wait(LOAD_STALL).context("wait for the model")?;
            drive.poll()?;
        }
        Ok(drive)
    }

    /// The memory of the weights, in bytes.
    pub fn weight_bytes(&self) -> u64 {
        self.engine.weight_bytes() as u64
    }

    /// Submits a job and returns its number.
    pub fn submit(
        &mut self,
        prompt: &[Token],
        max_tokens: usize,
        temperature: f32,
        ends: Ends,
    ) -> u64 {
        self.submit_as(Class::default(), prompt, max_tokens, temperature, ends)
    }
    /// Like [`Drive::submit`], for a job of another class.
    pub fn submit_as(
        &mut self,
        class: Class,
        prompt: &[Token],
        max_tokens: usize,
        temperature: f32,
        ends: Ends,
    ) -> u64 {
        let sampling = Sampling {
            temperature,
            top_p: self.top_p,
            seed: self.jobs + 1,
            max_tokens: max_tokens as u32,
            ignore_eos: ends == Ends::Ignored,
            ..Sampling::default()
        };
        let task = Task::answer(self.adapter, Vec::new());
        self.give(class, task, prompt.to_vec(), sampling)
    }

    /// Gives an idle engine the file of an adapter, which all later answers use.
    pub fn adapt(&mut self, file: &[u8]) -> anyhow::Result<()> {
        let name = ItemId(TurnId(self.jobs.into()));
        for (index, part) in file.chunks(PART_BYTES).enumerate() {
            let task = Task::Tune(Order::Put {
                name,
                content: Content::Adapter,
                offset: (index * PART_BYTES) as u32,
                total: file.len() as u32,
                bytes: part.to_vec(),
            });
            self.give(Class::default(), task, Vec::new(), Sampling::default());
            let events = self.events()?;
            if !matches!(events[..], [(_, JobEvent::Tuned(Reply::Stored { .. }))]) {
                bail!("the engine has not stored the adapter: {events:?}");
            }
        }
        self.adapter = Some(name);
        Ok(())
    }

    /// Submits a job for the embeddings of these inputs, and returns its number.
    pub fn embed(&mut self, inputs: &[Vec<Token>]) -> u64 {
        let task = Task::Embed(Inputs {
            lengths: inputs.iter().map(|input| input.len() as u32).collect(),
            delivered: 0,
        });
        self.give(Class::default(), task, inputs.concat(), Sampling::default())
    }

    fn give(&mut self, class: Class, task: Task, prompt: Vec<Token>, sampling: Sampling) -> u64 {
        self.jobs += 1;
        let job = Job {
            turn: TurnId(self.jobs.into()),
            choice: 0,
            attempt: 0,
            deployment: DeploymentId::new("bench").expect("a plain name"),
            revision: Hash([0; 32]),
            task,
            prompt,
            delivered: Vec::new(),
            sampling,
            cache_salt: [0; 16],
            numerics: None,
            class,
            capsule: Vec::new(),
        };
        self.engine.submit(Instant::now(), self.jobs, job);
        self.jobs
    }
    pub fn cancel(&mut self, job: u64) {
        self.engine.cancel(job);
    }

    pub fn load(&self) -> Load {
        self.engine.load()
    }

    /// The number of sequences in the batch.
    pub fn running(&self) -> u32 {
        self.engine.load().running
    }

    /// Returns the next events, or none if the time limit passes first.
    pub fn events_until(&mut self, limit: Option<Instant>) -> anyhow::Result<Events> {
        let Some(limit) = limit else {
            return self.events();
        };
        loop {
            let events = self.poll()?;
            let left = limit.saturating_duration_since(Instant::now());
            if !events.is_empty() || left.is_zero() {
                return Ok(events);
            }
            if let Err(RecvTimeoutError::Disconnected) = self.woken.recv_timeout(left.min(STALL)) {
                bail!("the executor ended");
            }
        }
    }

    /// Returns the next events, at least one. A failed job is an error, because benchmarks submit
    /// only valid jobs.
    pub fn events(&mut self) -> anyhow::Result<Events> {
        loop {
            let events = self.poll()?;
            if !events.is_empty() {
                return Ok(events);
            }
            self.wait(STALL)?;
        }
    }

    /// Waits until each of these jobs has had an event, and drops all events until then.
    pub fn await_first_tokens(&mut self, jobs: &[u64]) -> anyhow::Result<()> {
        let mut silent = jobs.to_vec();
        while !silent.is_empty() {
            let events = self.events()?;
            silent.retain(|job| !events.iter().any(|(number, _)| number == job));
        }
        Ok(())
    }

    /// Waits until nothing runs any more, and drops the remaining events.
    pub fn settle(&mut self) -> anyhow::Result<()> {
        self.poll()?;
        // Steps with cancelled jobs may still be running.
        while self.engine.load().jobs() > 0 || self.engine.due().is_some() {
            self.wait(STALL)?;
            self.poll()?;
        }
        Ok(())
    }

    fn poll(&mut self) -> anyhow::Result<Events> {
        let events = self.engine.poll(Instant::now());
        if let State::Unloadable(reason) | State::Broken(reason) = self.engine.state() {
            bail!("{reason}");
        }
        for (_, event) in &events {
            if let JobEvent::Failed { reason, .. } = event {
                bail!("a job failed: {reason}");
            }
        }
        Ok(events)
    }
    fn wait(&self, stall: Duration) -> anyhow::Result<()> {
        let limit = self
            .engine
            .due()
            .map_or(stall, |due| due.saturating_duration_since(Instant::now()));
        match self.woken.recv_timeout(limit) {
            Err(RecvTimeoutError::Timeout) if limit == stall => {
                bail!("no event for {} s", stall.as_secs())
            }
            Err(RecvTimeoutError::Disconnected) => bail!("the executor ended"),
            Ok(()) | Err(RecvTimeoutError::Timeout) => Ok(()),
        }
    }
}
