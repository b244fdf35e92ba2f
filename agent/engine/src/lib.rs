//! The engine inside a worker: takes jobs and returns their events.
//!
//! The main thread, which calls the engine, schedules what each step computes. The executor owns the model and computes
//! the steps on its own thread. The main thread never waits for it: it submits a step, is woken when there is a result,
//! and polls for it. On a GPU, it submits the next step in the meantime.
//!
//! [`LanguageModelEngine`] is the engine for language models, and [`embedder::EmbeddingEngine`] the one for embeddings.
//! [`tuning::LoraCapableEngine`] adds adapters to the first, and [`transcriber::TranscriptionEngine`] is for speech. [`echo`]
//! is an engine without a model, which returns made-up words and vectors at fixed times. [`registry`] chooses among
//! them. [`draft`] lets one step of a language model sample several tokens.
//!
//! A job for a language model becomes a [`sequence::Sequence`]. [`batch::BatchScheduler`] gives it blocks from the
//! [`block_pool::KvBlockPool`] and puts its chunks into steps. The [`executor`] runs the forward pass, and the
//! sequence's [`sampler::Sampler`] picks the token. [`batch::BatchScheduler::finish_step`] appends the token to the
//! sequence and returns the job's events.
//!
//! This crate owns a worker process: [`serve`] talks to the agent, [`calibration`] prepares the rounding of weights,
//! and [`split`] starts the other processes of a split model. It may use `izar-models`, `izar-kernels` and the crates
//! in `common`. It has no async runtime, and knows no controller.
#![forbid(unsafe_code)]

pub mod batch;
pub mod block_pool;
pub mod calibration;
pub mod checkpoints;
mod child;
pub mod draft;
pub mod echo;
pub mod embedder;
pub mod executor;
pub mod free_memory;
pub mod images;
pub mod inputs;
mod ngram_tables;
mod numerics;
pub mod registry;
pub mod sampler;
pub mod sequence;
pub mod serve;
pub mod split;
mod step;
pub mod token_budget;
pub mod transcriber;
pub mod tuning;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use izar_common::chat::{JobEvent, PriorityClass, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::wire::work::JobProgress;
use izar_models::LAYER_PROGRESS_COUNTER;
use izar_models::adapter::LoadedLora;

use batch::BatchScheduler;
use executor::{ExecutorEvent, LanguageModelProperties, ModelExecutor, StepOutput};
use sampler::GrammarMaskService;
use sequence::SequenceLimits;
use token_budget::TokenBudgetPolicy;

/// How often a long step reports progress: well within the 5 s after which a worker can count as hung.
const LONG_STEP_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineLifecycle {
    Loading,
    Ready,
    /// The model cannot be loaded, for this reason.
    LoadFailed(String),
    /// A step failed for this reason. All jobs have failed, and the process must be restarted.
    Broken(String),
}

/// Events in order, each with the id that the agent gave its job.
pub type JobEventList = Vec<(u64, JobEvent)>;

/// Runs jobs from submission to their end.
///
/// No method blocks. `poll` makes as much progress as it can; call it after `submit`, `cancel` or a wake-up, and at the
/// time that `next_poll_at` returns.
pub trait InferenceEngine {
    fn submit(&mut self, now: Instant, job_id: u64, job: WorkerJob);
    fn cancel(&mut self, job_id: u64);
    fn poll(&mut self, now: Instant) -> JobEventList;
    /// Returns when to poll next even if nothing else happens.
    fn next_poll_at(&self) -> Option<Instant>;
    fn state(&self) -> &EngineLifecycle;
    fn load(&self) -> WorkerLoad;
    /// Returns a number that grows whenever the prefix cache changes; always 0 without one.
    fn prefix_cache_version(&self) -> u64;
    /// Returns a sketch of the prefix cache, so that controllers can send similar prompts here.
    fn prefix_cache_sketch(&self) -> PrefixCacheSketch;
    /// Returns a number that grows with each step, and within long ones. It distinguishes a long prefill from an engine
    /// that hangs.
    fn progress_count(&self) -> u64;
    /// Returns the jobs that wait, or whose prompts are being read.
    fn job_progress(&self) -> Vec<JobProgress>;
    /// Returns the memory of a language model's weights in this process, once it is ready.
    fn weight_bytes(&self) -> usize {
        0
    }
}

/// Counts the steps of an engine, and the seconds in which a long one makes progress.
struct StepProgressTracker {
    count: u64,
    next_check_at: Instant,
    /// How many layers the process had begun at the last check.
    layers_begun: u64,
}

impl Default for StepProgressTracker {
    fn default() -> Self {
        Self {
            count: 0,
            next_check_at: Instant::now(),
            layers_begun: 0,
        }
    }
}

impl StepProgressTracker {
    fn restart(&mut self, now: Instant) {
        self.next_check_at = now + LONG_STEP_HEARTBEAT_INTERVAL;
        self.layers_begun = LAYER_PROGRESS_COUNTER.load(Relaxed);
    }

    fn check(&mut self, now: Instant) {
        if now >= self.next_check_at {
            self.count += u64::from(LAYER_PROGRESS_COUNTER.load(Relaxed) != self.layers_begun);
            self.restart(now);
        }
    }
}

/// An engine for a language model.
pub struct LanguageModelEngine {
    executor: ModelExecutor,
    state: EngineLifecycle,
    /// `None` until the model is loaded.
    scheduler: Option<BatchScheduler>,
    grammar_backend: GrammarMaskService,
    max_batch: usize,
    /// For the scheduler.
    budget_policy: TokenBudgetPolicy,
    weight_bytes: usize,
    can_schedule_ahead: bool,
    /// Steps that the executor has not finished: the current one, and perhaps one scheduled ahead.
    steps_in_flight: usize,
    progress: StepProgressTracker,
    /// Events of jobs that ended at their submission, for the next poll.
    pending_events: JobEventList,
}

impl LanguageModelEngine {
    /// Takes an executor that is loading its model.
    pub fn new(
        executor: ModelExecutor,
        grammar_backend: GrammarMaskService,
        max_batch: usize,
    ) -> Self {
        Self {
            executor,
            state: EngineLifecycle::Loading,
            scheduler: None,
            grammar_backend,
            max_batch,
            budget_policy: TokenBudgetPolicy::cpu(),
            weight_bytes: 0,
            can_schedule_ahead: false,
            steps_in_flight: 0,
            progress: StepProgressTracker::default(),
            pending_events: Vec::new(),
        }
    }

    /// See [`BatchScheduler::with_budget_policy`].
    pub fn with_budget_policy(mut self, budget_policy: TokenBudgetPolicy) -> Self {
        self.budget_policy = budget_policy;
        self
    }

    /// Like [`InferenceEngine::submit`], with the adapter that the job names.
    pub fn submit_with_adapter(
        &mut self,
        job_id: u64,
        job: WorkerJob,
        adapter: Option<LoadedLora>,
    ) {
        let is_urgent = job.class == PriorityClass::Urgent;
        let final_event = match (&mut self.scheduler, &self.state) {
            (Some(scheduler), EngineLifecycle::Ready) => {
                let final_event = scheduler.submit_with_adapter(job_id, job, adapter);
                if is_urgent
                    && final_event.is_none()
                    && self.steps_in_flight > 0
                    && scheduler.may_abort_step()
                {
                    self.executor.abort_step();
                }
                final_event
            }
            _ => Some(JobEvent::Failed {
                reason: "the model is not ready".into(),
                retryable: true,
            }),
        };
        self.pending_events
            .extend(final_event.map(|event| (job_id, event)));
    }

    /// Lets the other processes of a split model free the adapters that were dropped, even if it is idle.
    fn release_adapters(&mut self) {
        self.scheduler
            .iter_mut()
            .for_each(BatchScheduler::request_step);
    }

    /// Submits the next step, unless it was scheduled ahead, and if possible the one after it.
    fn submit_steps(&mut self, now: Instant) {
        let (Some(scheduler), EngineLifecycle::Ready) = (&mut self.scheduler, &self.state) else {
            return;
        };
        self.progress.restart(now);
        if self.steps_in_flight == 0 {
            let Some(step) = scheduler.schedule() else {
                return;
            };
            self.executor.submit(step);
            self.steps_in_flight = 1;
        }
        if self.can_schedule_ahead
            && let Some(step) = scheduler.schedule_ahead()
        {
            self.executor.submit(step);
            self.steps_in_flight += 1;
        }
    }

    fn handle_executor_event(&mut self, event: ExecutorEvent, events: &mut JobEventList) {
        match event {
            ExecutorEvent::Loaded(LanguageModelProperties {
                max_context,
                vocab_size,
                eos_tokens,
                kv_blocks,
                max_state_checkpoints,
                checkpoint_cost_tokens,
                weight_bytes,
                can_schedule_ahead,
                reads_images,
                has_drafter,
                is_recurrent,
            }) => {
                self.weight_bytes = weight_bytes;
                self.can_schedule_ahead = can_schedule_ahead;
                let limits = SequenceLimits {
                    max_context,
                    vocab_size,
                    eos_tokens,
                };
                let scheduler = BatchScheduler::new(
                    limits,
                    self.max_batch,
                    kv_blocks,
                    self.grammar_backend.clone(),
                )
                .with_budget_policy(self.budget_policy.clone())
                .with_checkpoints(max_state_checkpoints)
                .with_checkpoint_cost(checkpoint_cost_tokens)
                .with_images(reads_images);
                self.scheduler = Some(if has_drafter {
                    scheduler.with_drafts(is_recurrent)
                } else {
                    scheduler
                });
                self.state = EngineLifecycle::Ready;
            }
            ExecutorEvent::LoadFailed(reason) => self.state = EngineLifecycle::LoadFailed(reason),
            ExecutorEvent::StepFinished {
                output:
                    StepOutput {
                        prompt_logprobs,
                        sampled,
                        encoded_image,
                        draft_report,
                    },
                mut seconds,
            } => {
                self.steps_in_flight -= 1;
                self.progress.count += 1;
                let scheduler = self.scheduler.as_mut().expect("a step follows the load");
                if let Some(draft_report) = draft_report {
                    scheduler.record_draft_report(&draft_report);
                    // The token budget for prefill is based on the time of steps without draft tokens.
                    seconds *= draft_report.time_share_without_drafts;
                }
                events.extend(scheduler.finish_step(prompt_logprobs, sampled, seconds));
                events.extend(
                    encoded_image
                        .into_iter()
                        .flat_map(|result| scheduler.finish_image(result)),
                );
            }
            ExecutorEvent::StepAborted => {
                self.steps_in_flight -= 1;
                self.progress.count += 1;
                self.scheduler
                    .as_mut()
                    .expect("a step follows the load")
                    .abort_step();
            }
            ExecutorEvent::Broken(reason) => {
                self.steps_in_flight = 0;
                if let Some(scheduler) = &mut self.scheduler {
                    events.extend(scheduler.fail_all("the engine failed and is being restarted"));
                }
                self.state = EngineLifecycle::Broken(reason);
            }
        }
    }
}

impl InferenceEngine for LanguageModelEngine {
    fn submit(&mut self, _now: Instant, job_id: u64, job: WorkerJob) {
        self.submit_with_adapter(job_id, job, None);
    }

    fn cancel(&mut self, job_id: u64) {
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.cancel(job_id);
        }
    }
    fn poll(&mut self, now: Instant) -> JobEventList {
        if self.steps_in_flight > 0 {
            self.progress.check(now);
        }
        let mut events = std::mem::take(&mut self.pending_events);
        let mut is_between_steps = self.steps_in_flight == 0;
        while let Some(event) = self.executor.poll() {
            self.handle_executor_event(event, &mut events);
            is_between_steps = true;
        }
        if is_between_steps {
            self.submit_steps(now);
        }
        events
    }
    fn next_poll_at(&self) -> Option<Instant> {
        (self.steps_in_flight > 0).then_some(self.progress.next_check_at)
    }
    fn state(&self) -> &EngineLifecycle {
        &self.state
    }
    fn load(&self) -> WorkerLoad {
        self.scheduler
            .as_ref()
            .map_or(WorkerLoad::default(), BatchScheduler::load)
    }
    fn prefix_cache_version(&self) -> u64 {
        self.scheduler
            .as_ref()
            .map_or(0, BatchScheduler::prefix_cache_version)
    }
    fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        self.scheduler.as_ref().map_or(
            PrefixCacheSketch::default(),
            BatchScheduler::prefix_cache_sketch,
        )
    }
    fn progress_count(&self) -> u64 {
        self.progress.count
    }
    fn job_progress(&self) -> Vec<JobProgress> {
        let scheduler = self.scheduler.as_ref();
        scheduler.map_or_else(Vec::new, BatchScheduler::job_progress)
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
    use izar_models::{CausalLm, Error, ForwardBatch, LoadedModel, WarmUpPlan};

    use super::sequence::tests::job;
    use super::*;

    /// How long a test waits for an outcome.
    const LIMIT: Duration = Duration::from_secs(180);

    /// Answers with the last token plus 1; panics at token 13.
    struct Counter;

    impl CausalLm for Counter {
        fn forward(&mut self, batch: &ForwardBatch) -> Logits {
            assert!(!batch.tokens.contains(&13), "a kernel broke");
            let wanted = batch.logit_rows();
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

    fn start(
        load: impl FnOnce() -> Result<LoadedModel, Error> + Send + 'static,
    ) -> (LanguageModelEngine, Receiver<()>) {
        let (say, woken) = sync_channel(16);
        let wake = move || say.send(()).expect("the test listens");
        let mut engine = LanguageModelEngine::new(
            ModelExecutor::start(
                izar_kernels::cpu::pool::ThreadPoolConfig::unpinned(1),
                load,
                wake,
            )
            .unwrap(),
            GrammarMaskService::new(None),
            4,
        );
        wait(&mut engine, &woken);
        (engine, woken)
    }
    fn counter() -> (LanguageModelEngine, Receiver<()>) {
        counter_that(false)
    }
    fn counter_that(can_schedule_ahead: bool) -> (LanguageModelEngine, Receiver<()>) {
        start(move || {
            Ok(LoadedModel {
                max_state_checkpoints: None,
                checkpoint_cost_tokens: 0,
                model: Box::new(Counter),
                vision_tower: None,
                max_context: 100,
                vocab_size: 16,
                eos_tokens: vec![9],
                kv_blocks: 64,
                warm_up: WarmUpPlan::NONE,
                max_draft_tokens: 0,
                is_recurrent: false,
                can_schedule_ahead,
            })
        })
    }
    /// Waits for the next outcome, then polls.
    fn wait(engine: &mut LanguageModelEngine, woken: &Receiver<()>) -> JobEventList {
        woken.recv_timeout(LIMIT).expect("an outcome in time");
        engine.poll(Instant::now())
    }

    #[test]
    fn jobs_that_come_during_a_step_join_the_next() {
        let (mut engine, woken) = counter();
        assert_eq!(*engine.state(), EngineLifecycle::Ready);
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
        let tokens = |job_id| {
            let of = events.iter().filter(move |(n, _)| *n == job_id);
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

        while engine.next_poll_at().is_some() {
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
        (0..6).for_each(|job_id| engine.submit(Instant::now(), job_id, job(&[12], &[], 50)));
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
        assert_eq!(
            *engine.state(),
            EngineLifecycle::Broken("a kernel broke".into())
        );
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
        for (job_id, event) in events {
            let JobEvent::Tokens {
                tokens, logprobs, ..
            } = event
            else {
                continue;
            };
            let asked = job_id == 1;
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
        let state = |(engine, _): (LanguageModelEngine, _)| engine.state().clone();
        let missing = start(|| Err(izar_formats::model::Error::NoFile("x".into()).into()));
        assert_eq!(
            state(missing),
            EngineLifecycle::LoadFailed("the model has no file `x`".into())
        );
        let broken = start(|| panic!("no device"));
        assert_eq!(
            state(broken),
            EngineLifecycle::LoadFailed("loading panicked: no device".into())
        );
    }

    #[test]
    fn a_long_step_reports_the_progress_of_its_layers() {
        struct Stuck(Receiver<()>);
        impl CausalLm for Stuck {
            fn forward(&mut self, batch: &ForwardBatch) -> Logits {
                let _ = self.0.recv();
                Counter.forward(batch)
            }
            fn weight_bytes(&self) -> usize {
                0
            }
        }
        let (release, stuck) = sync_channel(0);
        let (mut engine, woken) = start(|| {
            Ok(LoadedModel {
                model: Box::new(Stuck(stuck)),
                vision_tower: None,
                max_context: 100,
                vocab_size: 16,
                eos_tokens: Vec::new(),
                kv_blocks: 64,
                max_state_checkpoints: None,
                checkpoint_cost_tokens: 0,
                warm_up: WarmUpPlan::NONE,
                max_draft_tokens: 0,
                is_recurrent: false,
                can_schedule_ahead: false,
            })
        });
        engine.submit(Instant::now(), 1, job(&[5], &[], 1));
        engine.poll(Instant::now());
        LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
        engine.poll(engine.next_poll_at().expect("it watches the step"));
        assert_eq!(engine.progress_count(), 1);
        drop(release);
        wait(&mut engine, &woken);
    }
}
