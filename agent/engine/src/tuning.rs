//! Adds LoRA adapters to the engine of a language model: caches those that jobs name, and trains new ones.
//!
//! Training has a thread of its own, on the CPU even if the model is on a GPU, which pauses whenever the engine has a
//! job. So it gets only the time that requests leave, and delays one by at most a single matmul. Its priority makes it
//! give way to other processes too.

mod adapters;
mod run_store;
mod task;
mod trainer;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use izar_common::chat::{JobEvent, JobTask, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::id::ItemId;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::tune::{
    FineTuningWorkerRequest, FineTuningWorkerResponse, MAX_ADAPTER_BYTES, MAX_LORA_RANK,
    TrainingExample, TuningUploadKind,
};
use izar_common::wire::work::JobProgress;
use izar_kernels::LoraWeights;
use izar_models::adapter::LoraBaseModel;
use izar_models::training::LoraTrainingState;

use super::{
    EngineLifecycle, InferenceEngine, JobEventList, LanguageModelEngine, StepProgressTracker,
};
use crate::{free_memory, split};
use run_store::TrainingRunStore;
use trainer::LoraTrainer;

/// An engine for a language model and its adapters.
pub struct LoraCapableEngine {
    inner: LanguageModelEngine,
    spec: split::ModelLoadSpec,
    /// Read at the first use.
    base_model: Option<LoraBaseModel>,
    adapters: adapters::AdapterCache,
    run_store: TrainingRunStore,
    trainer: LoraTrainer,
    /// The requests that wait for the trainer, with their job ids. The agent limits how many jobs a worker has.
    waiting: VecDeque<(u64, FineTuningWorkerRequest)>,
    training: Option<RunningTrainingTask>,
    progress: StepProgressTracker,
    /// Events for the next poll.
    pending_events: JobEventList,
}

/// The request that the trainer is computing.
#[derive(Clone, Copy)]
struct RunningTrainingTask {
    job_id: u64,
    /// The run that goes back to the store afterwards, if the request names one.
    run_name: Option<ItemId>,
}

impl LoraCapableEngine {
    /// `inner` serves the model of `spec`. `wake` is called whenever there is something to poll.
    pub fn new(
        inner: LanguageModelEngine,
        spec: split::ModelLoadSpec,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        let budget = LoraWeights::memory_budget(izar_sizing::adapter_budget(&spec.engine) as usize);
        Self {
            inner,
            adapters: adapters::AdapterCache::new(budget, spec.rank_count()),
            trainer: LoraTrainer::new(spec.clone(), wake),
            spec,
            base_model: None,
            run_store: TrainingRunStore::default(),
            waiting: VecDeque::new(),
            training: None,
            progress: StepProgressTracker::default(),
            pending_events: Vec::new(),
        }
    }

    /// Returns the response, or `None` if it comes later.
    fn handle_tuning_request(
        &mut self,
        now: Instant,
        job_id: u64,
        request: FineTuningWorkerRequest,
    ) -> Result<Option<FineTuningWorkerResponse>, String> {
        let base = match &mut self.base_model {
            Some(base) => base,
            None => {
                let base = self
                    .spec
                    .open_weights()
                    .and_then(|source| LoraBaseModel::from_weights(&source));
                self.base_model
                    .insert(base.map_err(|error| error.to_string())?)
            }
        };
        match request {
            FineTuningWorkerRequest::Put {
                name,
                content,
                offset,
                total,
                bytes,
            } => {
                let part = run_store::AdapterUploadPart {
                    offset: offset as usize,
                    total: total as usize,
                    bytes,
                };
                if content == TuningUploadKind::Checkpoint {
                    return self
                        .run_store
                        .put_checkpoint_part(now, base, name, part)
                        .map(Some);
                }
                if offset == 0
                    && let Some(free) = free_memory::read(Path::new("/"))
                {
                    self.adapters.set_free_memory(free.bytes as usize);
                }
                self.adapters.put_part(now, base, job_id, name, part)
            }
            FineTuningWorkerRequest::Get { run, offset } => Ok(Some(
                self.run_store
                    .read_checkpoint_part(now, run, offset as usize),
            )),
            FineTuningWorkerRequest::Train(_)
            | FineTuningWorkerRequest::Check(_)
            | FineTuningWorkerRequest::Evaluate(_) => {
                validate_request(&request, base)?;
                self.waiting.push_back((job_id, request));
                Ok(None)
            }
        }
    }

    fn poll_adapters(&mut self, now: Instant) {
        let Some(base) = &self.base_model else { return };
        let have_expired = self.adapters.expire(now);
        let responses = self.adapters.poll(now, base);
        if self.spec.rank_count() > 1 && (have_expired || !responses.is_empty()) {
            self.inner.release_adapters();
        }
        self.pending_events.extend(responses);
        // The agent must not take the wait for another adapter's transfer for a hang.
        if self.adapters.has_waiting() && self.inner.load().jobs() == 0 {
            self.progress.count += 1;
        }
    }

    fn start_next_task(&mut self) {
        while let (None, Some(base)) = (self.training, &self.base_model)
            && let Some((job_id, request)) = self.waiting.pop_front()
        {
            match take_task(&mut self.run_store, base, request) {
                Some((run_name, task)) => {
                    self.training = Some(RunningTrainingTask { job_id, run_name });
                    self.trainer.submit(base.clone(), task);
                }
                None => self
                    .pending_events
                    .push((job_id, JobEvent::Tuned(FineTuningWorkerResponse::Missing))),
            }
        }
    }
}

/// Joins a request with its run, and returns the run's name too. Returns `None` if the run is lost.
fn take_task(
    run_store: &mut TrainingRunStore,
    base: &LoraBaseModel,
    request: FineTuningWorkerRequest,
) -> Option<(Option<ItemId>, task::TuningWorkerRequest)> {
    match request {
        FineTuningWorkerRequest::Check(query) => {
            Some((None, task::TuningWorkerRequest::Check(query.0)))
        }
        FineTuningWorkerRequest::Train(step) => {
            let new_run =
                || (step.number == 1).then(|| LoraTrainingState::new(base, step.rank as usize));
            let run = run_store.take_run(step.run).or_else(new_run)?;
            Some((Some(step.run), task::TuningWorkerRequest::Train(run, step)))
        }
        FineTuningWorkerRequest::Evaluate(evaluation) => {
            let run = match evaluation.run {
                Some(name) => run_store.take_run(name)?,
                // A new adapter changes nothing.
                None => LoraTrainingState::new(base, 1),
            };
            Some((
                evaluation.run,
                task::TuningWorkerRequest::Evaluate(run, evaluation.0.examples),
            ))
        }
        FineTuningWorkerRequest::Put { .. } | FineTuningWorkerRequest::Get { .. } => None,
    }
}

/// Controllers have checked the examples, but wrong ones must never reach the kernels.
fn validate_request(request: &FineTuningWorkerRequest, base: &LoraBaseModel) -> Result<(), String> {
    let is_valid = |example: &TrainingExample| {
        let mut tokens = example.tokens.iter();
        (1..example.tokens.len()).contains(&(example.prompt as usize))
            && tokens.all(|token| (*token as usize) < base.config.vocab_size)
    };
    let are_valid =
        |examples: &[TrainingExample]| !examples.is_empty() && examples.iter().all(is_valid);
    let (rank, has_valid_examples) = match request {
        FineTuningWorkerRequest::Check(query) => (query.rank as usize, true),
        FineTuningWorkerRequest::Train(step) => (step.rank as usize, are_valid(&step.examples)),
        FineTuningWorkerRequest::Evaluate(evaluation) => (1, are_valid(&evaluation.examples)),
        FineTuningWorkerRequest::Put { .. } | FineTuningWorkerRequest::Get { .. } => return Ok(()),
    };
    if LoraTrainingState::estimate_bytes(base, rank) > MAX_ADAPTER_BYTES {
        return Err("a checkpoint would be larger than 1 GiB; use a lower rank".to_owned());
    }
    if has_valid_examples && (1..=MAX_LORA_RANK).contains(&rank) {
        Ok(())
    } else {
        Err("the examples do not fit the model".to_owned())
    }
}

impl InferenceEngine for LoraCapableEngine {
    fn submit(&mut self, now: Instant, job_id: u64, job: WorkerJob) {
        let event = match job.task {
            JobTask::Tune(request) => match self.handle_tuning_request(now, job_id, request) {
                Ok(response) => response.map(JobEvent::Tuned),
                Err(reason) => Some(JobEvent::Refused { reason }),
            },
            _ => match job.task.adapter().map(|name| self.adapters.get(now, name)) {
                Some(None) => Some(JobEvent::Tuned(FineTuningWorkerResponse::Missing)),
                adapter => {
                    return self
                        .inner
                        .submit_with_adapter(job_id, job, adapter.flatten());
                }
            },
        };
        self.pending_events
            .extend(event.map(|event| (job_id, event)));
    }

    fn cancel(&mut self, job_id: u64) {
        self.waiting.retain(|(other_id, _)| *other_id != job_id);
        if self
            .training
            .is_some_and(|training| training.job_id == job_id)
        {
            self.trainer.abort();
        }
        self.adapters.cancel(job_id);
        self.inner.cancel(job_id);
    }

    fn poll(&mut self, now: Instant) -> JobEventList {
        self.poll_adapters(now);
        let mut events = self.inner.poll(now);
        self.trainer.set_paused(self.inner.load().jobs() > 0);
        if let Some(RunningTrainingTask { job_id, run_name }) = self.training {
            // On a busy machine, a step crawls. The agent must not take that for a hang.
            if now >= self.progress.next_check_at
                && self.inner.load().jobs() == 0
                && self.trainer.is_starved()
            {
                self.progress.count += 1;
            }
            self.progress.check(now);
            if let Some(outcome) = self.trainer.poll() {
                self.training = None;
                let event = match outcome {
                    Ok(task::TrainingTaskOutput { run, response }) => {
                        if let Some((name, run)) = run_name.zip(run) {
                            self.run_store.return_run(now, name, run);
                        }
                        JobEvent::Tuned(response)
                    }
                    Err(event) => event,
                };
                events.push((job_id, event));
            }
        }
        self.start_next_task();
        self.run_store.evict(now);
        events.append(&mut self.pending_events);
        events
    }

    fn next_poll_at(&self) -> Option<Instant> {
        let watch = self.training.map(|_| self.progress.next_check_at);
        [
            self.inner.next_poll_at(),
            watch,
            self.run_store.next_expiry(),
            self.adapters.next_poll_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn state(&self) -> &EngineLifecycle {
        self.inner.state()
    }

    fn load(&self) -> WorkerLoad {
        // Training does not count, because it gives way to every request.
        self.inner.load()
    }

    fn prefix_cache_version(&self) -> u64 {
        self.inner.prefix_cache_version()
    }

    fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        self.inner.prefix_cache_sketch()
    }

    fn progress_count(&self) -> u64 {
        self.inner.progress_count() + self.progress.count
    }

    fn job_progress(&self) -> Vec<JobProgress> {
        self.inner.job_progress()
    }

    fn weight_bytes(&self) -> usize {
        self.inner.weight_bytes()
    }
}
