//! The batch scheduler: decides which sequences each step computes. Pure: takes jobs and sampled tokens, and returns
//! steps and events.
//!
//! This is continuous batching with chunked prefill. A job joins as soon as there is a batch slot and the KV cache has
//! blocks for its prompt, and leaves in the step in which it ends. A step first takes one token of each decoding
//! sequence, then prefill chunks up to a token budget (`token_budget`), which the prompts share (`prefill`). So a long
//! prompt slows down running answers and short questions, but never stops them. When the KV cache runs out of blocks,
//! the youngest sequence is preempted: it frees its blocks, waits, and is recomputed later with the same tokens.
//! Cancelled sequences leave at once, and their tokens from the current step are dropped.
//!
//! Waiting jobs are admitted by class, then preempted and resumed ones before new ones, then by age. A short prompt may
//! overtake a long one that cannot join yet.
//!
//! A job's class affects when it is computed, never the result. An urgent sequence does not wait for others: it has
//! batch slots of its own, may preempt others, and may abort the current step. While urgent sequences run, steps
//! compute only them (an urgent streak), and the others pause for a bounded number of steps. For a while after that,
//! steps stay short, so that the next urgent job aborts them sooner.
//!
//! Images are encoded in the time that prefill would get, alternating with the prefill of other prompts.
//!
//! While all sequences are decoding, the next step can be scheduled before the current one ends
//! ([`BatchScheduler::schedule_ahead`]). If a sequence then samples a stop token, it has computed one token too many,
//! which is dropped.

mod drafts;
mod prefill;
mod work;

use std::collections::VecDeque;

use izar_common::chat::{JobEvent, PriorityClass, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_kernels::BLOCK_TOKENS;
use izar_models::adapter::LoadedLora;
use izar_models::{ForwardBatch, LogitsSelection};

use super::block_pool::{KvBlockId, KvBlockPool};
use super::checkpoints::StateCheckpointCache;
use super::images::{self, ImageEncodeResult, SequenceImages};
use super::sampler::{self, GrammarMaskService, Sampler, SamplingFailure};
use super::sequence::{
    self, NewDraftSequence, ScheduledChunk, Sequence, SequenceId, SequenceLimits,
    SequenceOutputEvents,
};
pub use super::step::{PromptLogprobsRequest, PromptLogprobsResult, SamplingResult, ScheduledStep};
use super::token_budget::{StepWorkload, TokenBudgetPolicy};
use drafts::DraftSchedulingState;
use prefill::PendingPrefill;

/// The most jobs that wait for a batch slot. The controllers' scheduler spreads the load long before this. Jobs beyond
/// the limit are refused as retryable: another replica, or a later attempt, is faster than a queue of several minutes.
///
/// Only the jobs ahead in the queue count, so that a flood of batch work never keeps interactive work out, nor a flood
/// of new prompts a resumed answer.
pub const MAX_WAITING_JOBS: usize = 512;

/// A waiting prompt overtakes only one that is at least this many times as long. So prompts of similar length keep
/// their order, and a step tries only a few of those that wait.
const MIN_OVERTAKING_LENGTH_RATIO: usize = 2;

/// The most urgent sequences that run at once, in addition to a full batch. More would delay each other, because their
/// prompts share one token budget.
pub const URGENT_BATCH_SLOTS: usize = 4;

const _: () = assert!(
    (URGENT_BATCH_SLOTS as u64) < izar_models::memory::EXTRA_SEQUENCE_SLOTS,
    "each urgent sequence needs a slot for its state"
);

/// The longest urgent streak: after this many steps, or seconds, of urgent sequences alone, an anti-starvation step
/// computes all sequences. An urgent answer of eight tokens takes eight steps, at most a fifth of a second if it is to
/// be in time, so a few urgent answers never reach this limit. To someone reading along, a pause of a second looks like
/// a hiccup.
pub const MAX_URGENT_STREAK_STEPS: u32 = 32;
pub const MAX_URGENT_STREAK_SECONDS: f64 = 1.0;

/// The most prefill tokens in the anti-starvation step that ends an urgent streak. That step is never aborted, so that
/// other sequences cannot starve. A new urgent job has to wait for its end, so it must be short.
const MAX_ANTI_STARVATION_PREFILL_TOKENS: usize = 64;

/// After an urgent job, another is expected for this many seconds of computing. Short steps are less
/// efficient, so a single urgent job must not cause them for ever.
const URGENT_JOB_ANTICIPATION_SECONDS: f64 = 60.0;

/// The most rows of logits that a step computes for prompt log-probabilities, and the most logits in all these rows
/// together. All of them are in memory at the same time: 32 MiB.
const MAX_PROMPT_LOGPROB_ROWS: usize = 256;
const MAX_PROMPT_LOGPROB_LOGITS: usize = 8 << 20;

/// Owns the running and the waiting sequences of one model, and schedules their steps.
pub struct BatchScheduler {
    limits: SequenceLimits,
    max_batch: usize,
    grammar_backend: GrammarMaskService,
    block_pool: KvBlockPool,
    /// In the order of admission.
    running: Vec<Sequence>,
    /// By [`WaitingSequence::queue_key`], then by age.
    waiting: VecDeque<WaitingSequence>,
    /// The source blocks of the current step's copies. They stay referenced until the step ends.
    copy_source_blocks: Vec<KvBlockId>,
    /// `None` if the model reads no images.
    image_cache: Option<images::ImageFeatureCache>,
    /// The image that the executor has begun to encode, and whether the current step continues it.
    encoding_image: Option<images::ImageCacheKey>,
    step_encodes_image: bool,
    /// `None` if the engine does not draft.
    draft_state: Option<DraftSchedulingState>,
    budget_policy: TokenBudgetPolicy,
    /// What the current step computes.
    workload: StepWorkload,
    /// Whether the current step computes only urgent sequences.
    is_urgent_only: bool,
    urgent_streak: UrgentStreak,
    /// The duration of all steps since the last urgent-only step.
    seconds_since_urgent: f64,
    /// The sequences in the current step.
    scheduled: Vec<ScheduledSequence>,
    /// Like `scheduled`, for the step that was scheduled ahead. Empty if there is none.
    scheduled_ahead: Vec<ScheduledSequence>,
    /// This field and the next two collect what the next [`ScheduledStep`] tells the executor.
    new_samplers: Vec<(SequenceId, Sampler)>,
    new_draft_sequences: Vec<NewDraftSequence>,
    finished_ids: Vec<SequenceId>,
    /// Whether the executor needs a step even if there is nothing to compute.
    needs_step: bool,
    next_sequence_id: u64,
}

/// A sequence that waits for a batch slot or for blocks.
struct WaitingSequence {
    sequence: Sequence,
    /// `None` after a preemption, because the executor keeps the sampler.
    sampler: Option<Sampler>,
    /// Whether the last step left it out for another reason than its prefix. Only then may it move to another worker.
    lacks_room: bool,
}

/// The urgent-only steps since the other sequences were last computed.
#[derive(Default)]
struct UrgentStreak {
    steps: u32,
    seconds: f64,
}

/// A sequence that has a chunk in a step.
struct ScheduledSequence {
    id: SequenceId,
    /// The number of its tokens that were computed before the step.
    computed_tokens: usize,
}

impl WaitingSequence {
    fn new(sequence: Sequence, sampler: Option<Sampler>) -> Self {
        Self {
            sequence,
            sampler,
            lacks_room: false,
        }
    }

    /// Whether the sequence has never run, here or on another worker.
    fn is_new(&self) -> bool {
        self.sampler.is_some() && !self.sequence.is_resumed
    }

    fn queue_key(&self) -> (PriorityClass, bool) {
        (self.sequence.class, self.is_new())
    }
}

impl ScheduledSequence {
    /// Call it before the tokens of the step are marked as computed.
    fn new(sequence: &Sequence) -> Self {
        Self {
            id: sequence.id,
            computed_tokens: sequence.computed_tokens(),
        }
    }
}

impl BatchScheduler {
    /// `block_count` is the size of the KV cache, at least enough for one sequence of the whole context.
    pub fn new(
        limits: SequenceLimits,
        max_batch: usize,
        block_count: usize,
        grammar_backend: GrammarMaskService,
    ) -> Self {
        Self {
            limits,
            max_batch: max_batch.max(1),
            grammar_backend,
            block_pool: KvBlockPool::new(block_count),
            running: Vec::new(),
            waiting: VecDeque::new(),
            copy_source_blocks: Vec::new(),
            image_cache: None,
            encoding_image: None,
            step_encodes_image: false,
            draft_state: None,
            budget_policy: TokenBudgetPolicy::cpu(),
            workload: StepWorkload::default(),
            is_urgent_only: false,
            urgent_streak: UrgentStreak::default(),
            seconds_since_urgent: f64::INFINITY,
            scheduled: Vec::new(),
            scheduled_ahead: Vec::new(),
            new_samplers: Vec::new(),
            new_draft_sequences: Vec::new(),
            finished_ids: Vec::new(),
            needs_step: false,
            next_sequence_id: 0,
        }
    }
    /// Sets how many state checkpoints are kept, if the model has state outside of the KV cache.
    pub fn with_checkpoints(mut self, max_state_checkpoints: Option<usize>) -> Self {
        self.block_pool.checkpoints = max_state_checkpoints.map(StateCheckpointCache::new);
        self
    }
    /// Sets how many tokens a checkpoint within a prompt costs. Call it after [`Self::with_checkpoints`].
    pub fn with_checkpoint_cost(mut self, tokens: usize) -> Self {
        if let Some(checkpoints) = &mut self.block_pool.checkpoints {
            checkpoints.cost_tokens = tokens;
        }
        self
    }
    /// Sets the policy for the token budget of prefill. By default, it is that of a CPU.
    pub fn with_budget_policy(mut self, budget_policy: TokenBudgetPolicy) -> Self {
        self.budget_policy = budget_policy;
        self
    }
    pub fn with_images(mut self, reads_images: bool) -> Self {
        self.image_cache = reads_images.then(images::ImageFeatureCache::default);
        self
    }

    /// Queues a job. Returns its last event if it ends at once.
    pub fn submit(&mut self, job_id: u64, job: WorkerJob) -> Option<JobEvent> {
        self.submit_with_adapter(job_id, job, None)
    }

    /// Like `submit`, with the adapter that the job names.
    pub fn submit_with_adapter(
        &mut self,
        job_id: u64,
        job: WorkerJob,
        adapter: Option<LoadedLora>,
    ) -> Option<JobEvent> {
        let failed = |reason: String, retryable| Some(JobEvent::Failed { reason, retryable });
        match sequence::validate_job(&job, &self.limits) {
            Ok(()) => {}
            // A controller knows the model's context length, but not how far a small KV cache shortens it.
            Err(reason) if job.prompt.len() >= self.limits.max_context => {
                return Some(JobEvent::Refused { reason });
            }
            Err(reason) => return failed(reason, false),
        }
        let is_new = job.delivered.is_empty();
        let jobs_ahead = self
            .waiting
            .partition_point(|w| w.queue_key() <= (job.class, is_new));
        if jobs_ahead >= MAX_WAITING_JOBS {
            return failed(format!("{MAX_WAITING_JOBS} jobs are already waiting"), true);
        }
        let sampler = match Sampler::new(&job, &self.limits.eos_tokens, &self.grammar_backend) {
            Ok(sampler) => sampler,
            Err(reason) => return failed(reason, false),
        };
        let images = match SequenceImages::from_job(&job) {
            Ok(images) if images.is_empty() || self.image_cache.is_some() => images,
            Ok(_) => return failed("the model reads no images".into(), false),
            Err(reason) => return failed(reason, false),
        };
        let mut sequence = Sequence::new(job_id, SequenceId(self.next_sequence_id), job);
        sequence.adapter = adapter;
        sequence.images = images;
        self.next_sequence_id += 1;
        let final_event = sequence.final_event(&self.limits);
        if final_event.is_none() {
            let waiting = WaitingSequence::new(sequence, Some(sampler));
            self.waiting.insert(jobs_ahead, waiting);
        }
        final_event
    }
    /// Makes the next [`BatchScheduler::schedule`] return a step, if only an empty one.
    pub fn request_step(&mut self) {
        self.needs_step = true;
    }
    /// Removes a job. There is no event, because nobody waits for the job any more.
    pub fn cancel(&mut self, job_id: u64) {
        if let Some(index) = self
            .waiting
            .iter()
            .position(|w| w.sequence.job_id == job_id)
        {
            let waiting = self.waiting.remove(index).expect("it is there");
            if waiting.sampler.is_none() {
                self.finished_ids.push(waiting.sequence.id);
            }
        }
        if let Some(index) = self.running.iter().position(|s| s.job_id == job_id) {
            self.finish_sequence(index);
        }
    }
    /// Ends a running sequence. The current step may still write to its blocks, but finishes before they are used
    /// again.
    fn finish_sequence(&mut self, index: usize) {
        let mut sequence = self.running.remove(index);
        sequence.free_blocks(&mut self.block_pool);
        self.finished_ids.push(sequence.id);
    }

    /// Schedules the next step, if there is anything to do. Before the next call, pass the results to
    /// [`BatchScheduler::finish_step`], or call [`BatchScheduler::abort_step`] if the step was aborted.
    pub fn schedule(&mut self) -> Option<ScheduledStep> {
        let is_anti_starvation = self.is_anti_starvation_due();
        self.is_urgent_only = self.has_urgent() && !is_anti_starvation;
        self.allocate_decode_blocks();
        let mut block_copies = Vec::new();
        self.admit_waiting(&mut block_copies);
        self.mark_those_without_room();
        let mut step = ScheduledStep {
            finished_ids: std::mem::take(&mut self.finished_ids),
            new_samplers: std::mem::take(&mut self.new_samplers),
            new_draft_sequences: std::mem::take(&mut self.new_draft_sequences),
            image_to_encode: self.schedule_image(block_copies.is_empty()),
            ..ScheduledStep::default()
        };
        if !self.try_schedule_draft_step(&mut step) {
            self.schedule_chunks(&mut step, is_anti_starvation);
        }
        self.copy_source_blocks = block_copies.iter().map(|(source, _)| *source).collect();
        step.batch.block_copies = block_copies;
        // A step without chunks does not reach the model.
        if !step.batch.chunks.is_empty() {
            self.attach_cache_changes(&mut step.batch);
        }
        let has_work = !step.batch.chunks.is_empty() || step.image_to_encode.is_some();
        let needs_step = std::mem::take(&mut self.needs_step);
        (has_work || needs_step || !step.finished_ids.is_empty()).then_some(step)
    }
    /// Fills an empty step with the next token of each decoding sequence, and then with prefill chunks.
    fn schedule_chunks(&mut self, step: &mut ScheduledStep, is_anti_starvation: bool) {
        let max_prefill_tokens = self.max_prefill_tokens(is_anti_starvation);
        let is_urgent_only = self.is_urgent_only;
        let eligible = self
            .running
            .iter_mut()
            .filter(|s| !is_urgent_only || s.class == PriorityClass::Urgent);
        let (mut prefills, decodes): (Vec<_>, Vec<_>) =
            eligible.partition(|s| s.uncomputed_tokens().len() > 1);
        prefills.sort_by_key(|s| (s.class, !s.is_resumed));
        self.workload = StepWorkload {
            is_urgent_or_image_step: is_urgent_only || self.step_encodes_image,
            has_adapters: prefills.iter().chain(&decodes).any(|s| s.adapter.is_some()),
            ..StepWorkload::default()
        };
        self.scheduled.clear();
        for sequence in decodes {
            self.workload.add_decode(sequence.computed_tokens());
            self.scheduled.push(ScheduledSequence::new(sequence));
            push_chunk(
                step,
                self.block_pool.checkpoints.as_mut(),
                sequence,
                sequence.next_chunk(1, 0, &self.limits),
            );
        }

        let chunk_lengths = prefill::chunk_lengths(
            &self.budget_policy,
            self.workload,
            &pending_prefills(&prefills, &self.limits),
            max_prefill_tokens,
        );
        for (sequence, length) in prefills.into_iter().zip(chunk_lengths) {
            if length > 0 {
                // `pending_prefills` has reserved the rows of logits for the whole chunk.
                let chunk = sequence.next_chunk(length, length, &self.limits);
                let start = sequence.computed_tokens();
                self.workload.add_prefill(start..start + chunk.token_count);
                self.scheduled.push(ScheduledSequence::new(sequence));
                push_chunk(step, self.block_pool.checkpoints.as_mut(), sequence, chunk);
            }
        }
    }
    /// The most prefill tokens that images and urgent jobs leave for the next step.
    fn max_prefill_tokens(&self, is_anti_starvation: bool) -> usize {
        if self.step_encodes_image {
            return 0;
        }
        let mut max_tokens = usize::MAX;
        if is_anti_starvation {
            max_tokens = MAX_ANTI_STARVATION_PREFILL_TOKENS;
        }
        if !self.is_urgent_only && self.seconds_since_urgent < URGENT_JOB_ANTICIPATION_SECONDS {
            max_tokens = max_tokens.min(self.budget_policy.abortable_budget());
        }
        max_tokens
    }
    /// Decides whether the next step encodes an image instead of prefilling, and which image.
    fn schedule_image(&mut self, may_encode: bool) -> Option<images::ImageEncodeRequest> {
        let image_cache = self.image_cache.as_mut()?;
        for sequence in &mut self.running {
            sequence
                .images
                .pin_next_features(sequence.computed_tokens(), image_cache);
        }
        let eligible = (self.running.iter())
            .filter(|s| !self.is_urgent_only || s.class == PriorityClass::Urgent);
        let has_prefills = (eligible.clone()).any(|s| {
            s.uncomputed_tokens().len() > 1
                && s.images.blocking_image(s.computed_tokens()).is_none()
        });
        let is_due = may_encode && !(has_prefills && self.step_encodes_image);
        let needed_images =
            eligible.filter_map(|s| Some((s.class, s.images.blocking_image(s.computed_tokens())?)));
        // Another image would discard the work on the one that was begun.
        let next = needed_images
            .min_by_key(|(class, request)| (Some(request.key) != self.encoding_image, *class));
        let request = next.filter(|_| is_due).map(|(_, request)| request.clone());
        self.step_encodes_image = request.is_some();
        self.encoding_image = request
            .as_ref()
            .map(|request| request.key)
            .or(self.encoding_image);
        request
    }
    /// Caches the features of an encoded image. If the encoding failed, so do the jobs that wait for it.
    pub fn finish_image(&mut self, encoded: ImageEncodeResult) -> Vec<(u64, JobEvent)> {
        let ImageEncodeResult { key, features } = encoded;
        let mut events = Vec::new();
        match (features, &mut self.image_cache) {
            (Ok(features), Some(image_cache)) => image_cache.insert(key, features),
            (Ok(_), None) => unreachable!("only a model with a tower encodes"),
            (Err(reason), _) => {
                let needs_image = |s: &Sequence| {
                    s.images
                        .blocking_image(s.computed_tokens())
                        .is_some_and(|request| request.key == key)
                };
                while let Some(index) = self.running.iter().position(needs_image) {
                    let reason = reason.clone();
                    events.push((self.running[index].job_id, JobEvent::Refused { reason }));
                    self.finish_sequence(index);
                }
            }
        }
        events
    }
    /// Schedules the step after the current one, if it would only decode the same sequences. It becomes the current
    /// step with the next [`BatchScheduler::finish_step`].
    pub fn schedule_ahead(&mut self) -> Option<ScheduledStep> {
        let is_steady = self.workload.prefill_tokens == 0
            && !self.has_urgent()
            && !self.wants_draft_capacity()
            && self.running.iter().all(Sequence::is_awaiting_sample);
        if !is_steady || !self.scheduled_ahead.is_empty() {
            return None;
        }
        let running = self.running.iter_mut();
        let mut continuing: Vec<_> = running
            .filter(|s| !s.has_one_token_left(&self.limits))
            .collect();
        let can_admit = !self.waiting.is_empty() && continuing.len() < self.max_batch;
        if continuing.is_empty()
            || can_admit
            || !continuing
                .iter_mut()
                .all(|s| s.ensure_block_ahead(&mut self.block_pool))
        {
            return None;
        }

        let mut step = ScheduledStep {
            finished_ids: std::mem::take(&mut self.finished_ids),
            is_scheduled_ahead: true,
            ..ScheduledStep::default()
        };
        for sequence in continuing {
            let start = sequence.computed_tokens();
            // Token 0 is a placeholder. The executor replaces it with the token that the current step samples.
            step.batch
                .push(start, &[0], LogitsSelection::Last, sequence.block_table());
            let chunk = step.batch.chunks.last_mut().expect("it was just added");
            chunk.state.sequence = sequence.id.0;
            chunk.adapter = sequence.adapter.clone();
            chunk.images = sequence.chunk_images(0);
            step.sampling_ids.push(sequence.id);
            self.scheduled_ahead.push(ScheduledSequence::new(sequence));
        }
        self.attach_cache_changes(&mut step.batch);
        self.mark_those_without_room();
        Some(step)
    }
    /// Tells the model which blocks to clear and which states to change before a step.
    fn attach_cache_changes(&mut self, batch: &mut ForwardBatch) {
        batch.blocks_to_clear = self.block_pool.take_blocks_to_clear();
        if let Some(checkpoints) = &mut self.block_pool.checkpoints {
            batch.state_changes = checkpoints.take_changes();
        }
    }
    /// Makes the step that was scheduled ahead the current one, now that its tokens are known.
    fn promote_ahead_step(&mut self) {
        self.scheduled = std::mem::take(&mut self.scheduled_ahead);
        self.workload = StepWorkload::default();
        for scheduled in &self.scheduled {
            self.workload.add_decode(scheduled.computed_tokens);
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == scheduled.id) {
                sequence.mark_computed(1);
                if let Some(checkpoints) = &mut self.block_pool.checkpoints {
                    sequence.save_checkpoint_after_step(checkpoints);
                }
            }
        }
    }
    /// Returns whether there is an urgent sequence. Urgent ones are first among the waiting.
    fn has_urgent(&self) -> bool {
        let waiting = self.waiting.front().map(|w| &w.sequence);
        self.running
            .iter()
            .chain(waiting)
            .any(|s| s.class == PriorityClass::Urgent)
    }
    /// Returns whether a new urgent job may abort the current step.
    pub fn may_abort_step(&self) -> bool {
        let has_pending_checkpoint = self
            .block_pool
            .checkpoints
            .as_ref()
            .is_some_and(StateCheckpointCache::depends_on_current_step);
        !self.is_urgent_only
            && !self.is_anti_starvation_due()
            && self.scheduled_ahead.is_empty()
            && !has_pending_checkpoint
    }
    /// Returns whether the urgent streak is so long that the next step must compute all sequences.
    fn is_anti_starvation_due(&self) -> bool {
        let UrgentStreak { steps, seconds } = self.urgent_streak;
        steps >= MAX_URGENT_STREAK_STEPS || seconds >= MAX_URGENT_STREAK_SECONDS
    }
    /// Gives every sequence in the next step a block for its next token, oldest first. If there are too few blocks,
    /// [`Self::preempt`] frees some.
    fn allocate_decode_blocks(&mut self) {
        let mut index = 0;
        while index < self.running.len() {
            let is_paused =
                self.is_urgent_only && self.running[index].class != PriorityClass::Urgent;
            if is_paused || self.running[index].ensure_decode_block(&mut self.block_pool) {
                index += 1;
            } else if self.preempt(PriorityClass::Urgent).expect("one is running") < index {
                index -= 1;
            }
        }
    }
    /// Preempts the youngest of the least urgent sequences, but none more urgent than `most_urgent_victim_class`. Returns the
    /// index that it had in `running`. It is recomputed later, with the same tokens.
    fn preempt(&mut self, most_urgent_victim_class: PriorityClass) -> Option<usize> {
        let candidates = (0..self.running.len())
            .filter(|index| self.running[*index].class >= most_urgent_victim_class);
        let index = candidates.max_by_key(|index| (self.running[*index].class, *index))?;
        let mut victim = self.running.remove(index);
        victim.free_blocks(&mut self.block_pool);
        let class_start = self
            .waiting
            .partition_point(|w| w.sequence.class < victim.class);
        let waiting = WaitingSequence::new(victim, None);
        self.waiting.insert(class_start, waiting);
        Some(index)
    }
    /// Moves waiting sequences into the batch, in order, while there are batch slots and blocks. Skips sequences that
    /// would only pause, and lets short prompts overtake one that cannot join yet.
    fn admit_waiting(&mut self, block_copies: &mut Vec<(KvBlockId, KvBlockId)>) {
        let running_urgent = |scheduler: &Self| {
            scheduler
                .running
                .iter()
                .filter(|s| s.class == PriorityClass::Urgent)
                .count()
        };
        let waiting_urgent = |scheduler: &Self| {
            scheduler
                .waiting
                .partition_point(|w| w.sequence.class == PriorityClass::Urgent)
        };
        while running_urgent(self) < URGENT_BATCH_SLOTS
            && waiting_urgent(self) > 0
            && self.try_admit(0, block_copies)
        {}
        if self.is_urgent_only {
            return;
        }

        let max_running = self.max_batch + running_urgent(self);
        let mut index = waiting_urgent(self);
        let mut blocked_index = None;
        while self.running.len() < max_running && index < self.waiting.len() {
            if blocked_index.is_some_and(|blocked| !self.may_overtake(index, blocked)) {
                index += 1;
            } else if !self.try_admit(index, block_copies) {
                if !self.may_be_overtaken(&self.waiting[index]) {
                    return;
                }
                blocked_index = Some(index);
                index += 1;
            }
        }
    }
    /// Returns whether one waiting sequence is of the same class as another that is blocked, and much shorter.
    fn may_overtake(&self, index: usize, blocked_index: usize) -> bool {
        let sequence = &self.waiting[index].sequence;
        let blocked = &self.waiting[blocked_index].sequence;
        sequence.class == blocked.class
            && MIN_OVERTAKING_LENGTH_RATIO * sequence.uncomputed_tokens().len()
                <= blocked.uncomputed_tokens().len()
    }
    /// Returns whether a sequence that cannot join would have to wait even without the younger ones. Once only their
    /// blocks keep it out, nothing overtakes it any more, so it cannot starve.
    fn may_be_overtaken(&self, blocked: &WaitingSequence) -> bool {
        if !blocked.is_new() {
            return false;
        }
        let sequence = &blocked.sequence;
        let younger_blocks: usize = self
            .running
            .iter()
            .filter(|other| other.id > sequence.id)
            .map(|other| other.block_table().len())
            .sum();
        let needed_blocks = sequence.uncomputed_tokens().len().div_ceil(BLOCK_TOKENS);
        self.block_pool.free_count() + younger_blocks < needed_blocks
            || self
                .running
                .iter()
                .any(|other| sequence.should_wait_for_prefix(other, &self.block_pool))
    }
    /// Moves one waiting sequence into the batch, if there are blocks for it.
    fn try_admit(&mut self, index: usize, block_copies: &mut Vec<(KvBlockId, KvBlockId)>) -> bool {
        let sequence = &self.waiting[index].sequence;
        let is_urgent = sequence.class == PriorityClass::Urgent;
        // An urgent sequence ignores those that are paused: it neither waits for them nor leaves
        // blocks for them.
        let competitors = || {
            self.running
                .iter()
                .filter(|s| !is_urgent || s.class == PriorityClass::Urgent)
        };
        // If a running sequence is about to compute the same prefix, wait and take it from the prefix cache.
        if competitors().any(|other| sequence.should_wait_for_prefix(other, &self.block_pool)) {
            return false;
        }
        // Each running sequence will soon need another block.
        let reserved_blocks = competitors().count();
        while !self.waiting[index].sequence.allocate_blocks(
            &mut self.block_pool,
            reserved_blocks,
            block_copies,
        ) {
            if !is_urgent || self.preempt(PriorityClass::Interactive).is_none() {
                return false;
            }
        }
        let WaitingSequence {
            sequence, sampler, ..
        } = self.waiting.remove(index).expect("it is there");
        if sampler.is_some() && self.draft_state.is_some() {
            self.new_draft_sequences
                .push(sequence.to_draft_sequence(&self.limits));
        }
        self.new_samplers
            .extend(sampler.map(|sampler| (sequence.id, sampler)));
        self.running.push(sequence);
        true
    }
    /// Records that the current step was aborted: its tokens must still be computed.
    pub fn abort_step(&mut self) {
        self.block_pool
            .checkpoints
            .iter_mut()
            .for_each(StateCheckpointCache::abort_step);
        self.block_pool
            .free(&std::mem::take(&mut self.copy_source_blocks));
        for scheduled in std::mem::take(&mut self.scheduled) {
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == scheduled.id) {
                sequence.rewind_to(scheduled.computed_tokens);
            }
        }
    }
    /// Applies the results of a step, which took `seconds`, and returns the events for the jobs.
    pub fn finish_step(
        &mut self,
        prompt_logprobs: Vec<PromptLogprobsResult>,
        mut sampled: Vec<SamplingResult>,
        seconds: f64,
    ) -> Vec<(u64, JobEvent)> {
        self.block_pool
            .checkpoints
            .iter_mut()
            .for_each(StateCheckpointCache::finish_step);
        self.budget_policy.record_step(self.workload, seconds);
        self.seconds_since_urgent = if self.is_urgent_only {
            0.0
        } else {
            self.seconds_since_urgent + seconds
        };
        let has_paused_sequences = self.running.len() + self.waiting.len() > self.scheduled.len();
        if self.is_urgent_only && has_paused_sequences {
            self.urgent_streak.steps += 1;
            self.urgent_streak.seconds += seconds;
        } else {
            self.urgent_streak = UrgentStreak::default();
        }
        self.block_pool
            .free(&std::mem::take(&mut self.copy_source_blocks));
        for scheduled in std::mem::take(&mut self.scheduled) {
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == scheduled.id) {
                sequence.cache_full_blocks(&mut self.block_pool, scheduled.computed_tokens);
                if let Some(checkpoints) = &mut self.block_pool.checkpoints {
                    sequence.roll_checkpoint(checkpoints);
                }
            }
        }
        let mut events = Vec::with_capacity(sampled.len() + prompt_logprobs.len());
        for (id, prompt_logprobs) in prompt_logprobs {
            self.apply_result(
                id,
                prompt_logprobs,
                &mut events,
                Sequence::append_prompt_logprobs,
            );
        }
        self.apply_draft_step(&mut sampled, &mut events);
        for (id, sampled) in sampled {
            let append_token =
                |s: &mut Sequence, sampled: sampler::SampledToken, limits: &SequenceLimits| {
                    s.append_token(sampled.token, sampled.logprobs, limits)
                };
            self.apply_result(id, sampled, &mut events, append_token);
        }
        self.promote_ahead_step();
        events
    }
    /// Updates a sequence with a result, and collects the events for its job. A failure ends the sequence.
    fn apply_result<T>(
        &mut self,
        id: SequenceId,
        result: Result<T, SamplingFailure>,
        events: &mut Vec<(u64, JobEvent)>,
        update_sequence: impl Fn(&mut Sequence, T, &SequenceLimits) -> SequenceOutputEvents,
    ) {
        let Some(index) = self.running.iter().position(|s| s.id == id) else {
            return;
        };
        let sequence = &mut self.running[index];
        let job_id = sequence.job_id;
        let is_finished = match result {
            Ok(result) => {
                let update = update_sequence(sequence, result, &self.limits);
                events.extend(update.events.into_iter().map(|event| (job_id, event)));
                update.is_finished
            }
            Err(failure) => {
                events.push((job_id, failure.into()));
                true
            }
        };
        if is_finished {
            self.finish_sequence(index);
        }
    }
    /// Fails every job as retryable.
    pub fn fail_all(&mut self, reason: &str) -> Vec<(u64, JobEvent)> {
        let failed = |s: Sequence| {
            (
                s.job_id,
                JobEvent::Failed {
                    reason: reason.to_owned(),
                    retryable: true,
                },
            )
        };
        let waiting = self.waiting.drain(..).map(|w| w.sequence);
        self.running.drain(..).chain(waiting).map(failed).collect()
    }
    /// A number that grows whenever the prefix cache changes.
    pub fn prefix_cache_version(&self) -> u64 {
        self.block_pool.prefix_cache_version()
    }
    /// A sketch of the prefix cache.
    pub fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        self.block_pool.prefix_cache_sketch()
    }
    pub fn load(&self) -> WorkerLoad {
        WorkerLoad {
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            blocks_used: (self.block_pool.total_count() - self.block_pool.free_count()) as u32,
            blocks: self.block_pool.total_count() as u32,
        }
    }
}

/// Describes what each of `sequences` could prefill in a step. They get the step's rows for prompt log-probabilities
/// in order.
fn pending_prefills(sequences: &[&mut Sequence], limits: &SequenceLimits) -> Vec<PendingPrefill> {
    let mut logprob_rows_left = MAX_PROMPT_LOGPROB_ROWS
        .min(MAX_PROMPT_LOGPROB_LOGITS / limits.vocab_size.max(1))
        .max(1);
    let mut prefills = Vec::with_capacity(sequences.len());
    for sequence in sequences {
        let largest_chunk = sequence.next_chunk(usize::MAX, logprob_rows_left, limits);
        logprob_rows_left -= largest_chunk.logprob_rows;
        let start = sequence.computed_tokens();
        prefills.push(PendingPrefill {
            class: sequence.class,
            is_resumed: sequence.is_resumed,
            tokens_left: sequence.uncomputed_tokens().len(),
            positions: start..start + largest_chunk.token_count,
        });
    }
    prefills
}

/// Adds the next chunk of a sequence to a step. With `checkpoints`, the step also saves the checkpoints that are due.
fn push_chunk(
    step: &mut ScheduledStep,
    checkpoints: Option<&mut StateCheckpointCache>,
    sequence: &mut Sequence,
    scheduled_chunk: ScheduledChunk,
) {
    let ScheduledChunk {
        token_count,
        logits_selection,
        logprob_rows,
        samples_token,
    } = scheduled_chunk;
    if logprob_rows > 0 {
        let first_row = step.sampling_ids.len()
            + step
                .logprob_requests
                .iter()
                .map(|request| request.tokens.len())
                .sum::<usize>();
        let tokens = sequence.unsent_prompt_tokens(logprob_rows).to_vec();
        let top_logprobs = sequence.top_logprobs;
        step.logprob_requests.push(PromptLogprobsRequest {
            sequence_id: sequence.id,
            first_row,
            tokens,
            top_logprobs,
        });
    }
    if samples_token {
        step.sampling_ids.push(sequence.id);
    }
    step.batch.push(
        sequence.computed_tokens(),
        &sequence.uncomputed_tokens()[..token_count],
        logits_selection,
        sequence.block_table(),
    );
    let chunk = step.batch.chunks.last_mut().expect("it was just added");
    chunk.adapter = sequence.adapter.clone();
    chunk.images = sequence.chunk_images(token_count);
    chunk.state.sequence = sequence.id.0;
    if let Some(checkpoints) = checkpoints {
        chunk.state = sequence.plan_checkpoints(token_count, checkpoints);
    }
    sequence.mark_computed(token_count);
}

#[cfg(test)]
mod pacing;
#[cfg(test)]
mod tests;
