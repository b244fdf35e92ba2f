//! What the trainer's thread computes. Each task first checks its memory, because the kernel would
//! otherwise kill the worker, and with it the answers that it serves.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use izar_common::chat::JobEvent;
use izar_common::tune::{
    FineTuningWorkerResponse, TrainingExample, TrainingMemoryFit, TrainingMemoryQuery,
    TrainingStepRequest,
};
use izar_common::wire::Extensible;
use izar_kernels::cpu::memory;
use izar_kernels::gradients::TrainingThrottleHook;
use izar_models::adapter::LoraBaseModel;
use izar_models::training::{FrozenBaseModel, LoraTrainingState};

use crate::{free_memory, split};

/// A new job must leave one part in this many of its memory free. The allocator keeps some of what steps free, which
/// must not make a later step fail.
const TRAINING_MEMORY_MARGIN_DIVISOR: u64 = 8;

/// The output of a task, or the event that ends its job.
pub type TrainingTaskResult = Result<TrainingTaskOutput, JobEvent>;

/// What a task that has succeeded gives back.
pub struct TrainingTaskOutput {
    /// The run, if the task had one.
    pub run: Option<LoraTrainingState>,
    pub response: FineTuningWorkerResponse,
}

/// A tuning request, with the run that it names.
pub enum TuningWorkerRequest {
    Check(TrainingMemoryQuery),
    Train(LoraTrainingState, TrainingStepRequest),
    Evaluate(LoraTrainingState, Vec<TrainingExample>),
}

/// Runs training tasks on the frozen base model, which the first task loads.
pub struct TrainingTaskRunner<'a> {
    spec: &'a split::ModelLoadSpec,
    throttle: &'a TrainingThrottleHook,
    frozen_model: Option<FrozenBaseModel>,
}

impl<'a> TrainingTaskRunner<'a> {
    pub fn new(spec: &'a split::ModelLoadSpec, throttle: &'a TrainingThrottleHook) -> Self {
        Self {
            spec,
            throttle,
            frozen_model: None,
        }
    }

    /// Fails soon after `abort_flag` is set.
    pub fn run_task(
        &mut self,
        base: &LoraBaseModel,
        task: TuningWorkerRequest,
        abort_flag: &AtomicBool,
    ) -> TrainingTaskResult {
        let cancelled = || failed_event("the step was cancelled".to_owned(), false);
        match task {
            TuningWorkerRequest::Check(query) => Ok(TrainingTaskOutput {
                run: None,
                response: FineTuningWorkerResponse::Checked(Extensible(
                    self.check_memory(base, &query)?,
                )),
            }),
            TuningWorkerRequest::Train(mut run, step) => {
                let frozen_model = self.load_if_memory_allows(base, &run, &step.examples)?;
                let computed = frozen_model.gradient(&run.adapter, &step.examples, abort_flag);
                let (loss, gradient) = computed.ok_or_else(cancelled)?;
                let is_finite = run.optimizer_step(&gradient, step.number, step.learning_rate);
                let loss = if is_finite { loss } else { f32::NAN };
                Ok(TrainingTaskOutput {
                    run: Some(run),
                    response: FineTuningWorkerResponse::Trained { loss },
                })
            }
            TuningWorkerRequest::Evaluate(run, examples) => {
                let frozen_model = self.load_if_memory_allows(base, &run, &examples)?;
                let loss = frozen_model
                    .evaluate(&run.adapter, &examples, abort_flag)
                    .ok_or_else(cancelled)?;
                Ok(TrainingTaskOutput {
                    run: Some(run),
                    response: FineTuningWorkerResponse::Trained { loss },
                })
            }
        }
    }

    fn check_memory(
        &mut self,
        base: &LoraBaseModel,
        query: &TrainingMemoryQuery,
    ) -> Result<TrainingMemoryFit, JobEvent> {
        let tokens = query.tokens as usize;
        let checkpoint_bytes = LoraTrainingState::estimate_bytes(base, query.rank as usize) as u64;
        // The run does not exist yet, and its gradients take as much again.
        let needed_bytes = self.extra_bytes_needed(base, tokens) + 2 * checkpoint_bytes;
        let margin = if query.has_begun {
            0
        } else {
            needed_bytes / TRAINING_MEMORY_MARGIN_DIVISOR
        };
        let shortage = memory_shortage(base, tokens, needed_bytes + margin);
        if shortage.is_none() {
            self.ensure_loaded(base)?;
        }
        Ok(TrainingMemoryFit {
            checkpoint_bytes,
            shortage,
        })
    }

    /// Loads the model, after another check: other processes may have taken memory since the job was checked.
    fn load_if_memory_allows(
        &mut self,
        base: &LoraBaseModel,
        run: &LoraTrainingState,
        examples: &[TrainingExample],
    ) -> Result<&FrozenBaseModel, JobEvent> {
        let lengths = examples.iter().map(|example| example.tokens.len());
        let tokens = lengths.max().unwrap_or(0);
        let gradient_bytes = 3 * run.adapter.matrices().map(size_of_val).sum::<usize>();
        match memory_shortage(
            base,
            tokens,
            self.extra_bytes_needed(base, tokens) + gradient_bytes as u64,
        ) {
            Some(reason) => Err(failed_event(reason, true)),
            None => self.ensure_loaded(base),
        }
    }

    /// The bytes that the model needs for an example of this many tokens, beyond those that it already has.
    fn extra_bytes_needed(&self, base: &LoraBaseModel, tokens: usize) -> u64 {
        let memory = FrozenBaseModel::estimate_memory(base, tokens);
        match self.frozen_model {
            Some(_) => memory.activation_bytes,
            None => memory.weight_bytes + memory.loading_bytes.max(memory.activation_bytes),
        }
    }

    fn ensure_loaded(&mut self, base: &LoraBaseModel) -> Result<&FrozenBaseModel, JobEvent> {
        let frozen_model = match self.frozen_model.take() {
            Some(frozen_model) => frozen_model,
            None => self
                .spec
                .open_weights()
                .and_then(|source| FrozenBaseModel::load(base.clone(), &source, self.throttle))
                .map_err(|error| failed_event(format!("{:#}", anyhow::Error::new(error)), true))?,
        };
        Ok(self.frozen_model.insert(frozen_model))
    }
}

pub fn failed_event(reason: String, retryable: bool) -> JobEvent {
    JobEvent::Failed { reason, retryable }
}

/// Describes what is missing, if `needed_bytes` are not free.
fn memory_shortage(base: &LoraBaseModel, tokens: usize, needed_bytes: u64) -> Option<String> {
    let free = free_memory::read(Path::new("/"))?;
    let bytes = free.bytes + memory::free_buffer_bytes() as u64;
    (bytes < needed_bytes).then(|| {
        let limit = free.cgroup_limit.map(|limit| format!(" within the {} MiB of its container or service", limit >> 20));
        format!(
            "training needs {} MiB of memory, including {} MiB for the longest example of {tokens} tokens, but the agent has {} MiB free{}",
            needed_bytes.div_ceil(1 << 20),
            FrozenBaseModel::estimate_memory(base, tokens).activation_bytes.div_ceil(1 << 20),
            bytes >> 20,
            limit.unwrap_or_default(),
        )
    })
}
