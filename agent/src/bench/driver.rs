//! Runs an engine as a worker does: submits jobs, takes events, and sleeps while the executor
//! computes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use izar_common::chat::{
    EmbeddingInputs, JobEvent, JobTask, PriorityClass, SamplingOptions, TokenId, WorkerJob,
};
use izar_common::health::WorkerLoad;
use izar_common::id::{DeploymentId, Hash, ItemId, TurnId};
use izar_common::tune::{
    FineTuningWorkerRequest, FineTuningWorkerResponse, MAX_ADAPTER_PART_BYTES, TuningUploadKind,
};
use izar_common::wire::agent::EngineOptions;
use izar_engine::calibration::Calibrator;
use izar_engine::registry;
use izar_engine::{EngineLifecycle, InferenceEngine, JobEventList};

use super::local::BenchmarkModelFiles;

/// How long to wait for an event. Even a large model on a slow machine needs far less for a step.
const BENCH_ENGINE_EVENT_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to wait for a model to load. The largest have 700 GB.
const BENCH_MODEL_LOAD_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// A single pending wake-up is enough, because a poll takes everything that has happened.
const MAX_PENDING_BENCH_WAKEUPS: usize = 1;

/// Whether the model's EOS tokens end an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EosPolicy {
    Ignore,
    Stop,
}

/// What an engine calls whenever there is something to poll.
pub type WakeCallback = Box<dyn Fn() + Send + Sync>;

/// Drives an engine from a synchronous benchmark, and numbers its jobs.
pub struct BenchmarkEngineDriver {
    engine: Box<dyn InferenceEngine>,
    wakeups: Receiver<()>,
    last_job_id: u64,
    /// Applies to all jobs.
    pub top_p: f32,
    adapter: Option<ItemId>,
}

impl BenchmarkEngineDriver {
    /// Starts the engine for a language model and waits until it is ready.
    pub fn start(model: &BenchmarkModelFiles, options: &EngineOptions) -> anyhow::Result<Self> {
        // Only calibrating needs a tokenizer, which a synthetic model may lack.
        let mut text_bundle = None;
        if options.is_calibrated {
            let file = tempfile::NamedTempFile::new().context("create a temporary file")?;
            std::fs::write(&file, serde_json::to_vec(&model.text_bundle()?)?)
                .context("write the tokenizer to a temporary file")?;
            text_bundle = Some(file);
        }
        let path = text_bundle.as_ref().map(|file| file.path().to_owned());
        let spec = model.load_request(options);
        Self::start_with(|wake| registry::start(spec, path, Calibrator::default(), wake.into()))
    }

    /// Starts an engine and waits until it is ready.
    pub fn start_with(
        start: impl FnOnce(WakeCallback) -> anyhow::Result<Box<dyn InferenceEngine>>,
    ) -> anyhow::Result<Self> {
        let (wake, wakeups) = sync_channel(MAX_PENDING_BENCH_WAKEUPS);
        let wake = move || {
            // If a wake-up is already pending, it is enough for both.
            let _ = wake.try_send(());
        };
        let mut driver = Self {
            engine: start(Box::new(wake))?,
            wakeups,
            last_job_id: 0,
            top_p: 1.0,
            adapter: None,
        };
        while *driver.engine.state() != EngineLifecycle::Ready {
            driver
                .wait_for_wakeup(BENCH_MODEL_LOAD_TIMEOUT)
                .context("wait for the model")?;
            driver.poll()?;
        }
        Ok(driver)
    }

    /// The memory of the weights, in bytes.
    pub fn weight_bytes(&self) -> u64 {
        self.engine.weight_bytes() as u64
    }

    /// Submits a job and returns its number.
    pub fn submit(
        &mut self,
        prompt: &[TokenId],
        max_tokens: usize,
        temperature: f32,
        eos_policy: EosPolicy,
    ) -> u64 {
        self.submit_with_class(
            PriorityClass::default(),
            prompt,
            max_tokens,
            temperature,
            eos_policy,
        )
    }
    /// Like [`BenchmarkEngineDriver::submit`], for a job of another class.
    pub fn submit_with_class(
        &mut self,
        class: PriorityClass,
        prompt: &[TokenId],
        max_tokens: usize,
        temperature: f32,
        eos_policy: EosPolicy,
    ) -> u64 {
        let sampling = SamplingOptions {
            temperature,
            top_p: self.top_p,
            seed: self.last_job_id + 1,
            max_tokens: max_tokens as u32,
            ignore_eos: eos_policy == EosPolicy::Ignore,
            ..SamplingOptions::default()
        };
        let task = JobTask::answer(self.adapter, Vec::new());
        self.submit_task(class, task, prompt.to_vec(), sampling)
    }

    /// Gives an idle engine the file of an adapter, which all later answers use.
    pub fn load_adapter(&mut self, file: &[u8]) -> anyhow::Result<()> {
        let name = ItemId(TurnId(self.last_job_id.into()));
        for (index, part) in file.chunks(MAX_ADAPTER_PART_BYTES).enumerate() {
            let task = JobTask::Tune(FineTuningWorkerRequest::Put {
                name,
                content: TuningUploadKind::Adapter,
                offset: (index * MAX_ADAPTER_PART_BYTES) as u32,
                total: file.len() as u32,
                bytes: part.to_vec(),
            });
            self.submit_task(
                PriorityClass::default(),
                task,
                Vec::new(),
                SamplingOptions::default(),
            );
            let events = self.next_events()?;
            if !matches!(
                events[..],
                [(_, JobEvent::Tuned(FineTuningWorkerResponse::Stored { .. }))]
            ) {
                bail!("the engine has not stored the adapter: {events:?}");
            }
        }
        self.adapter = Some(name);
        Ok(())
    }

    /// Submits a job for the embeddings of these inputs, and returns its number.
    pub fn submit_embeddings(&mut self, inputs: &[Vec<TokenId>]) -> u64 {
        let task = JobTask::Embed(EmbeddingInputs {
            lengths: inputs.iter().map(|input| input.len() as u32).collect(),
            delivered: 0,
        });
        self.submit_task(
            PriorityClass::default(),
            task,
            inputs.concat(),
            SamplingOptions::default(),
        )
    }

    /// Submits any job, and returns its number.
    pub fn submit_task(
        &mut self,
        class: PriorityClass,
        task: JobTask,
        prompt: Vec<TokenId>,
        sampling: SamplingOptions,
    ) -> u64 {
        self.last_job_id += 1;
        let job = WorkerJob {
            turn: TurnId(self.last_job_id.into()),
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
            sealed_request: Vec::new(),
        };
        self.engine.submit(Instant::now(), self.last_job_id, job);
        self.last_job_id
    }
    pub fn cancel(&mut self, job: u64) {
        self.engine.cancel(job);
    }

    pub fn load(&self) -> WorkerLoad {
        self.engine.load()
    }

    /// The number of sequences in the batch.
    pub fn running_sequences(&self) -> u32 {
        self.engine.load().running
    }

    /// Returns the next events, or none if the deadline passes first.
    pub fn next_events_until(&mut self, deadline: Option<Instant>) -> anyhow::Result<JobEventList> {
        let Some(deadline) = deadline else {
            return self.next_events();
        };
        loop {
            let events = self.poll()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !events.is_empty() || remaining.is_zero() {
                return Ok(events);
            }
            if let Err(RecvTimeoutError::Disconnected) = self
                .wakeups
                .recv_timeout(remaining.min(BENCH_ENGINE_EVENT_TIMEOUT))
            {
                bail!("the executor ended");
            }
        }
    }

    /// Returns the next events, at least one. A failed job is an error, because benchmarks submit
    /// only valid jobs.
    pub fn next_events(&mut self) -> anyhow::Result<JobEventList> {
        loop {
            let events = self.poll()?;
            if !events.is_empty() {
                return Ok(events);
            }
            self.wait_for_wakeup(BENCH_ENGINE_EVENT_TIMEOUT)?;
        }
    }

    /// Waits until each of these jobs has had an event, and drops all events until then.
    pub fn await_first_tokens(&mut self, jobs: &[u64]) -> anyhow::Result<()> {
        let mut pending = jobs.to_vec();
        while !pending.is_empty() {
            let events = self.next_events()?;
            pending.retain(|job| !events.iter().any(|(number, _)| number == job));
        }
        Ok(())
    }

    /// Waits until nothing runs any more, and drops the remaining events.
    pub fn wait_until_idle(&mut self) -> anyhow::Result<()> {
        self.poll()?;
        // Steps with cancelled jobs may still be running.
        while self.engine.load().jobs() > 0 || self.engine.next_poll_at().is_some() {
            self.wait_for_wakeup(BENCH_ENGINE_EVENT_TIMEOUT)?;
            self.poll()?;
        }
        Ok(())
    }

    fn poll(&mut self) -> anyhow::Result<JobEventList> {
        let mut events = self.engine.poll(Instant::now());
        // It is neither output nor an end, and `Done` has the same count.
        events.retain(|(_, event)| !matches!(event, JobEvent::CacheHit(_)));
        if let EngineLifecycle::LoadFailed(reason) | EngineLifecycle::Broken(reason) =
            self.engine.state()
        {
            bail!("{reason}");
        }
        for (_, event) in &events {
            if let JobEvent::Failed { reason, .. } = event {
                bail!("a job failed: {reason}");
            }
        }
        Ok(events)
    }
    fn wait_for_wakeup(&self, timeout: Duration) -> anyhow::Result<()> {
        let limit = self
            .engine
            .next_poll_at()
            .map_or(timeout, |due| due.saturating_duration_since(Instant::now()));
        match self.wakeups.recv_timeout(limit) {
            Err(RecvTimeoutError::Timeout) if limit == timeout => {
                bail!("no event for {} s", timeout.as_secs())
            }
            Err(RecvTimeoutError::Disconnected) => bail!("the executor ended"),
            Ok(()) | Err(RecvTimeoutError::Timeout) => Ok(()),
        }
    }
}
