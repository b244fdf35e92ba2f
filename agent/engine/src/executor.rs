//! The thread that owns the model: loads it and computes its steps. For a language model, it also samples the tokens.
//!
//! Faults of a device appear as panics, so the thread catches them. The model is then dropped and never used again, and
//! the main thread gets the event `Broken`. Kernels and sampling share the process's thread pool
//! (`izar_kernels::cpu::pool`). Burn's own operations use another pool, to which this thread belongs. Between steps all
//! threads sleep.

mod model_runner;
mod step_queue;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use izar_common::chat::TokenId;
use izar_kernels::cpu::cores;
use izar_kernels::cpu::pool::{self, ThreadPoolConfig};
use izar_kernels::cuda::{launch_errors, panic_message};
use izar_kernels::dry_run;
use izar_models::{Error, LoadedModel};

use super::draft::{DraftSchedulerFeedback, DraftSetup};
use super::images::ImageEncodeResult;
pub use super::step::SamplersBySequence;
use super::step::{PromptLogprobsResult, SamplingResult, ScheduledStep};
use model_runner::ModelRunner;
pub use step_queue::StepQueue;

/// The most steps that wait for the executor: the current one, and one scheduled ahead.
const MAX_QUEUED_STEPS: usize = 2;

/// The most events that wait for the main thread: of the load, of two steps, and of a failure.
const MAX_QUEUED_EXECUTOR_EVENTS: usize = 4;

/// What the executor reports. `P` holds the properties of a loaded model, and `R` the output of a step.
#[derive(Debug, PartialEq)]
pub enum ExecutorEvent<P = LanguageModelProperties, R = StepOutput> {
    Loaded(P),
    LoadFailed(String),
    /// The output of a step, and its duration.
    StepFinished {
        output: R,
        seconds: f64,
    },
    /// A step was aborted, as requested, without a result.
    StepAborted,
    Broken(String),
}

/// What the engine must know about a loaded language model.
#[derive(Debug, PartialEq)]
pub struct LanguageModelProperties {
    pub max_context: usize,
    pub vocab_size: usize,
    pub eos_tokens: Vec<TokenId>,
    pub kv_blocks: usize,
    pub max_state_checkpoints: Option<usize>,
    pub checkpoint_cost_tokens: usize,
    pub weight_bytes: usize,
    pub can_schedule_ahead: bool,
    pub reads_images: bool,
    pub has_drafter: bool,
    pub is_recurrent: bool,
}

/// The output of a language model's step.
#[derive(Debug, Default)]
pub struct StepOutput {
    pub prompt_logprobs: Vec<PromptLogprobsResult>,
    /// One for each of the step's `sampling_ids`, then one more for each accepted draft token.
    pub sampled: Vec<SamplingResult>,
    pub encoded_image: Option<ImageEncodeResult>,
    pub draft_report: Option<DraftSchedulerFeedback>,
}

/// A handle to the executor's thread, which ends after its current step when the handle is dropped. `S` is a step; for
/// the others see [`ExecutorEvent`].
pub struct ModelExecutor<S = ScheduledStep, P = LanguageModelProperties, R = StepOutput> {
    step_sender: SyncSender<S>,
    events: Receiver<ExecutorEvent<P, R>>,
    /// Set to abort the current step.
    abort_flag: Arc<AtomicBool>,
}

impl ModelExecutor {
    /// Starts the thread for a language model.
    pub fn start(
        threads: ThreadPoolConfig,
        load: impl FnOnce() -> Result<LoadedModel, Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        Self::start_with_draft(threads, || Ok((load()?, None)), wake)
    }

    /// Like [`ModelExecutor::start`], for a model that may have a draft.
    pub fn start_with_draft(
        threads: ThreadPoolConfig,
        load: impl FnOnce() -> Result<(LoadedModel, Option<DraftSetup>), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (loaded, draft_setup) = load()?;
            let (mut runner, properties) = ModelRunner::warm_up(loaded, draft_setup)?;
            Ok((
                move |step, abort_flag: &AtomicBool, queue: &mut StepQueue<_>| {
                    runner.execute_step(step, abort_flag, queue)
                },
                properties,
            ))
        };
        Self::spawn(threads, load, wake)
    }
}

impl<S, P, R> ModelExecutor<S, P, R>
where
    S: Send + 'static,
    P: Send + 'static,
    R: Send + 'static,
{
    /// Starts the thread. `load` returns the model as a function that computes a step, or returns `None` soon after its
    /// second argument is set. The thread calls `wake` after each event.
    pub fn spawn<C: FnMut(S, &AtomicBool, &mut StepQueue<S>) -> Option<R> + Send + 'static>(
        threads: ThreadPoolConfig,
        load: impl FnOnce() -> Result<(C, P), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let (step_sender, step_receiver) = sync_channel(MAX_QUEUED_STEPS);
        let (event_sender, events) = sync_channel(MAX_QUEUED_EXECUTOR_EVENTS);
        pool::start(&threads);
        let abort_flag = Arc::new(AtomicBool::new(false));
        let thread_abort_flag = abort_flag.clone();
        let run = move || {
            let send_event = |event| {
                // If the main thread has ended, nobody needs the event, and this thread ends when no more steps can
                // come.
                let _ = event_sender.send(event);
                wake();
            };
            if let Err(last_event) = run_executor(
                &threads,
                load,
                StepQueue::new(step_receiver),
                &thread_abort_flag,
                &send_event,
            ) {
                send_event(last_event);
            }
        };
        std::thread::Builder::new()
            .name("executor".into())
            .spawn(run)?;
        Ok(Self {
            step_sender,
            events,
            abort_flag,
        })
    }
    /// Submits a step, which runs after those before it.
    pub fn submit(&self, step: S) {
        self.abort_flag.store(false, Relaxed);
        // A broken executor has already reported that in its last event.
        let _ = self.step_sender.try_send(step);
    }
    /// Asks the executor to abort the current step. The step's event shows whether that was still possible.
    pub fn abort_step(&self) {
        self.abort_flag.store(true, Relaxed);
    }
    /// Returns the next event, if there is one.
    pub fn poll(&self) -> Option<ExecutorEvent<P, R>> {
        self.events.try_recv().ok()
    }
}

/// Loads the model and computes steps until the handle is dropped. An error is the last event to report.
fn run_executor<
    S: Send,
    P: Send,
    R: Send,
    C: FnMut(S, &AtomicBool, &mut StepQueue<S>) -> Option<R> + Send,
>(
    threads: &ThreadPoolConfig,
    load: impl FnOnce() -> Result<(C, P), Error> + Send,
    mut steps: StepQueue<S>,
    abort_flag: &AtomicBool,
    send_event: &impl Fn(ExecutorEvent<P, R>),
) -> Result<(), ExecutorEvent<P, R>> {
    // This thread belongs to the pool, so that a step starts at once, without waking another
    // thread.
    threads.bind(0);
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(threads.count)
        .thread_name(|i| format!("compute-{i}"));
    let pool_threads = threads.clone();
    let pool = pool.start_handler(move |i| pool_threads.bind(i));
    let pool = pool
        .use_current_thread()
        .build()
        .map_err(|error| ExecutorEvent::LoadFailed(error.to_string()))?;
    let loaded = catch_panic(|| pool.install(load));
    let loaded =
        loaded.map_err(|panic| ExecutorEvent::LoadFailed(format!("loading panicked: {panic}")))?;
    let (mut compute_step, properties) = loaded
        .map_err(|error| ExecutorEvent::LoadFailed(format!("{:#}", anyhow::Error::new(error))))?;
    launch_errors::check().map_err(|error| ExecutorEvent::LoadFailed(error.to_string()))?;
    send_event(ExecutorEvent::Loaded(properties));
    while let Some(step) = steps.pop() {
        let started_at = Instant::now();
        let core_claim = cores::claim();
        let output = catch_faults(|| pool.install(|| compute_step(step, abort_flag, &mut steps)));
        drop(core_claim);
        send_event(match output.map_err(ExecutorEvent::Broken)? {
            Some(output) => ExecutorEvent::StepFinished {
                output,
                seconds: dry_run::step_duration(started_at).as_secs_f64(),
            },
            None => ExecutorEvent::StepAborted,
        });
    }
    Ok(())
}

/// Runs a closure and turns a panic, or work that a GPU has refused, into its message.
pub(super) fn catch_faults<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    let result = catch_panic(run)?;
    launch_errors::check().map_err(|error| error.to_string())?;
    Ok(result)
}

fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    // Unwind safety: only the model may be left half changed, and it is dropped after a panic.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(panic.as_ref()))
}
