//! The engine for embeddings. It computes inputs of several jobs in each step.

use std::sync::atomic::AtomicBool;
use std::time::Instant;

use izar_common::chat::{JobEvent, TokenId, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::wire::work::JobProgress;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_models::Error;
use izar_models::encoder::TextEncoder;

use super::executor::{ExecutorEvent, ModelExecutor, StepQueue};
use super::inputs::{EmbeddingInputLimits, EmbeddingQueue, EmbeddingStepLimits};
use super::{EngineLifecycle, InferenceEngine, JobEventList, StepProgressTracker};

/// The most tokens of a step. More would not be faster, because their activations would no longer
/// fit into the processor's caches, and other jobs would wait longer.
const MAX_EMBEDDING_STEP_TOKENS: usize = 512;

/// The most bytes of a step's vectors, far below the limit of a frame.
const MAX_EMBEDDING_BYTES_PER_STEP: usize = 1 << 20;

/// What the engine must know about a loaded embedding model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EmbeddingModelProperties {
    pub limits: EmbeddingInputLimits,
    pub dimensions: usize,
}

/// An engine for an embedding model.
pub struct EmbeddingEngine {
    executor: ModelExecutor<Vec<Vec<TokenId>>, EmbeddingModelProperties, Vec<Vec<f32>>>,
    state: EngineLifecycle,
    /// `None` until the model is loaded.
    properties: Option<EmbeddingModelProperties>,
    queue: EmbeddingQueue,
    max_batch: usize,
    /// Whether the executor is computing a step.
    is_step_running: bool,
    /// On a CPU, the step of a long input takes minutes.
    progress: StepProgressTracker,
    /// Events of jobs that ended at their submission, for the next poll.
    pending_events: JobEventList,
}

impl EmbeddingEngine {
    /// Loads an encoder on a thread of its own, and calls `wake` whenever there is something to
    /// poll.
    pub fn start(
        threads: ThreadPoolConfig,
        max_batch: usize,
        load: impl FnOnce() -> Result<(TextEncoder, EmbeddingModelProperties), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (mut encoder, properties) = load()?;
            let compute_step =
                move |inputs: Vec<Vec<TokenId>>, abort_flag: &AtomicBool, _: &mut StepQueue<_>| {
                    let inputs: Vec<&[TokenId]> = inputs.iter().map(Vec::as_slice).collect();
                    encoder.embed_unless_stopped(&inputs, abort_flag)
                };
            Ok((compute_step, properties))
        };
        Ok(Self {
            executor: ModelExecutor::spawn(threads, load, wake)?,
            state: EngineLifecycle::Loading,
            properties: None,
            queue: EmbeddingQueue::default(),
            max_batch,
            is_step_running: false,
            progress: StepProgressTracker::default(),
            pending_events: Vec::new(),
        })
    }

    fn handle_executor_event(
        &mut self,
        event: ExecutorEvent<EmbeddingModelProperties, Vec<Vec<f32>>>,
        events: &mut JobEventList,
    ) {
        match event {
            ExecutorEvent::Loaded(properties) => {
                self.properties = Some(properties);
                self.state = EngineLifecycle::Ready;
            }
            ExecutorEvent::LoadFailed(reason) => self.state = EngineLifecycle::LoadFailed(reason),
            ExecutorEvent::StepFinished { output, .. } => {
                self.is_step_running = false;
                self.progress.count += 1;
                events.extend(self.queue.finish_step(output));
            }
            ExecutorEvent::StepAborted => {
                self.is_step_running = false;
                self.queue.finish_step(Vec::new());
            }
            ExecutorEvent::Broken(reason) => {
                self.is_step_running = false;
                let job_reason = "the engine failed and is being restarted";
                events.extend(self.queue.fail_all(job_reason));
                self.state = EngineLifecycle::Broken(reason);
            }
        }
    }
}

impl InferenceEngine for EmbeddingEngine {
    fn submit(&mut self, _now: Instant, job_id: u64, job: WorkerJob) {
        let final_event = match (&self.properties, &self.state) {
            (Some(properties), EngineLifecycle::Ready) => {
                self.queue.submit(job_id, &job, &properties.limits)
            }
            _ => Some(JobEvent::Failed {
                reason: "the model is not ready".into(),
                retryable: true,
            }),
        };
        self.pending_events
            .extend(final_event.map(|event| (job_id, event)));
    }
    fn cancel(&mut self, job_id: u64) {
        self.queue.cancel(job_id);
        if self.is_step_running && !self.queue.is_step_needed() {
            self.executor.abort_step();
        }
    }
    fn poll(&mut self, now: Instant) -> JobEventList {
        self.progress.check(now);
        let mut events = std::mem::take(&mut self.pending_events);
        while let Some(event) = self.executor.poll() {
            self.handle_executor_event(event, &mut events);
        }
        if let (Some(properties), EngineLifecycle::Ready, false) =
            (&self.properties, &self.state, self.is_step_running)
        {
            let inputs = self.queue.schedule(EmbeddingStepLimits {
                max_tokens: MAX_EMBEDDING_STEP_TOKENS,
                max_inputs: MAX_EMBEDDING_BYTES_PER_STEP / (4 * properties.dimensions),
            });
            if !inputs.is_empty() {
                self.executor.submit(inputs);
                self.is_step_running = true;
            }
        }
        events
    }
    fn next_poll_at(&self) -> Option<Instant> {
        self.is_step_running.then_some(self.progress.next_check_at)
    }
    fn state(&self) -> &EngineLifecycle {
        &self.state
    }
    fn load(&self) -> WorkerLoad {
        let running = self.queue.len().min(self.max_batch);
        WorkerLoad {
            running: running as u32,
            waiting: (self.queue.len() - running) as u32,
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
        self.progress.count
    }
    fn job_progress(&self) -> Vec<JobProgress> {
        self.queue.job_progress()
    }
}
