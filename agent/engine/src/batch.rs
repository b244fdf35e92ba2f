//! Decides which sequences each step computes. Pure: takes jobs and drawn tokens, and returns steps
//! and events.
//!
//! This is continuous batching: a job joins as soon as the batch has a place and the cache has
//! blocks for its prompt, and leaves in the step in which it ends. A step first takes one token of
//! each running answer, then chunks of new prompts, oldest first, up to a budget (`pace`). So a
//! long prompt slows down running answers a little but never stops them. When the cache runs out of
//! blocks, the youngest answer gives up its blocks and waits. It is computed again later, with the
//! same tokens. Cancelled sequences leave at once, and their tokens from the current step are
//! dropped.
//!
//! A job's class affects when it is computed, never the result. Waiting jobs are admitted by class,
//! then by age. An urgent sequence does not wait for others: it has places of its own, may take
//! blocks from others, and may abort the current step. While urgent sequences run, steps compute
//! only them, and the others pause for a bounded number of steps. For a while after that, steps
//! stay short, so that the next urgent job aborts them sooner.
//!
//! An image is encoded in the time that prompts would get, in turns with other prompts.
//!
//! While all sequences are decoding, the next step can be planned before the current one ends
//! ([`Batcher::plan_ahead`]). If an answer then reaches its end token, it has computed one token too
//! many, which is dropped.

mod drafts;

use std::collections::VecDeque;

use izar_common::chat::{Class, Job, JobEvent};
use izar_common::health::Load;
use izar_common::prefix::Sketch;
use izar_models::adapter::Lora;
use izar_models::{Batch, Wants};

use super::blocks::{Block, Blocks};
use super::checkpoints::Checkpoints;
use super::images::{self, Encoded, Images};
use super::pace::{Pace, Work};
use super::sampler::{self, Drawer, Failure, Grammars};
use super::sequence::{self, Advance, Limits, Opening, Sequence, SequenceId, Share};
pub use super::step::{Drawn, Score, Scored, Step};
use drafts::Drafts;

/// Most jobs that wait for a place in the batch. The controllers' scheduler spreads the load long
/// before this. Jobs beyond the limit are refused as retryable: another replica, or a later
/// attempt, is faster than a queue of several minutes.
///
/// Only jobs of the same or a more urgent class count, so that a flood of batch work never keeps
/// interactive work out.
pub const WAITING_LIMIT: usize = 512;

/// Most urgent sequences that run at once, in addition to a full batch. More would delay each
/// other, because their prompts are computed one after another.
pub const URGENT_PLACES: usize = 4;

const _: () = assert!(
    (URGENT_PLACES as u64) < izar_models::memory::EXTRA_SEQUENCES,
    "each place needs a slot for its state"
);

/// The longest pause for other sequences: after this many steps, or seconds, of urgent sequences
/// alone, one step computes everything. An urgent answer of eight tokens takes eight steps, at most
/// a fifth of a second if it is to be in time, so a few urgent answers never reach this limit. To
/// someone reading along, a pause of a second looks like a hiccup.
pub const PAUSE_STEPS: u32 = 32;
pub const PAUSE_SECONDS: f64 = 1.0;

/// Most prompt tokens in the step that ends such a pause. That step is never aborted, so that other
/// sequences cannot starve. A new urgent job has to wait for its end, so it must be short.
const CATCH_UP_TOKENS: usize = 64;

/// After an urgent job, another is expected for this many seconds of computing. Short steps are less
/// efficient, so a single urgent job must not cause them for ever.
const EXPECT_URGENT_SECONDS: f64 = 60.0;

/// Most rows of logits in a step for the log-probabilities of prompts, and most numbers in all
/// these rows together. All of them are in memory at the same time: 32 MiB.
const SCORED_ROWS: usize = 256;
const SCORED_LOGITS: usize = 8 << 20;

/// The running and the waiting sequences of one model.
pub struct Batcher {
    limits: Limits,
    max_batch: usize,
    grammars: Grammars,
    blocks: Blocks,
    /// In the order of admission.
    running: Vec<Sequence>,
    /// By class, then by age. New sequences have their drawer with them. For those that gave up
    /// their blocks, the executor already has it.
    waiting: VecDeque<(Sequence, Option<Drawer>)>,
    /// Blocks that the current step copies.
    copying: Vec<Block>,
    /// `None` if the model reads no images.
    features: Option<images::Cache>,
    /// The image that the executor has begun, and whether the current step continues it.
    encoding: Option<images::Key>,
    is_encoding: bool,
    /// `None` if the engine does not draft.
    drafts: Option<Drafts>,
    pace: Pace,
    /// What the current step computes.
    under_way: Work,
    /// Whether the current step computes only urgent sequences.
    urgent_only: bool,
    /// The number of such steps since the others were last computed, and their duration in seconds.
    paused: (u32, f64),
    /// The duration of all steps since the last such step.
    seconds_since_urgent: f64,
    /// The sequences in the current step, with the number of tokens that were computed before it.
    stepping: Vec<(SequenceId, usize)>,
    /// The same for the step that was planned ahead. Empty if there is none.
    ahead: Vec<(SequenceId, usize)>,
    opened: Vec<(SequenceId, Drawer)>,
    openings: Vec<Opening>,
    closed: Vec<SequenceId>,
    /// Whether the executor needs a step even if there is nothing to compute.
    needs_step: bool,
    next_id: u64,
}

impl Batcher {
    /// `blocks` is the size of the cache, at least enough for one sequence of the whole context.
    pub fn new(limits: Limits, max_batch: usize, blocks: usize, grammars: Grammars) -> Self {
        Self {
            limits,
            max_batch: max_batch.max(1),
            grammars,
            blocks: Blocks::new(blocks),
            running: Vec::new(),
            waiting: VecDeque::new(),
            copying: Vec::new(),
            features: None,
            encoding: None,
            is_encoding: false,
            drafts: None,
            pace: Pace::cpu(),
            under_way: Work::default(),
            urgent_only: false,
            paused: (0, 0.0),
            seconds_since_urgent: f64::INFINITY,
            stepping: Vec::new(),
            ahead: Vec::new(),
            opened: Vec::new(),
            openings: Vec::new(),
            closed: Vec::new(),
            needs_step: false,
            next_id: 0,
        }
    }
    /// Sets how many checkpoints are kept, if the model has state.
    pub fn with_checkpoints(mut self, limit: Option<usize>) -> Self {
        self.blocks.checkpoints = limit.map(Checkpoints::new);
        self
    }
    /// Sets the rule for the size of chunks. By default, it is that of a CPU.
    pub fn with_pace(mut self, pace: Pace) -> Self {
        self.pace = pace;
        self
    }
    pub fn with_images(mut self, reads_images: bool) -> Self {
        self.features = reads_images.then(images::Cache::default);
        self
    }

    /// Takes a job. Returns its last event if it ends at once.
    pub fn submit(&mut self, number: u64, job: Job) -> Option<JobEvent> {
        self.submit_with(number, job, None)
    }

    /// Like `submit`, with the adapter that the job names.
    pub fn submit_with(
        &mut self,
        number: u64,
        job: Job,
        adapter: Option<Lora>,
    ) -> Option<JobEvent> {
        let failed = |reason: String, retryable| Some(JobEvent::Failed { reason, retryable });
        match sequence::check(&job, &self.limits) {
            Ok(()) => {}
            // A controller knows the model's context, but not what a small cache leaves of it.
            Err(reason) if job.prompt.len() >= self.limits.context => {
                return Some(JobEvent::Refused { reason });
            }
            Err(reason) => return failed(reason, false),
        }
        if self.waiting.partition_point(|(s, _)| s.class <= job.class) >= WAITING_LIMIT {
            return failed(format!("{WAITING_LIMIT} jobs are already waiting"), true);
        }
        let drawer = match Drawer::new(&job, &self.limits.eos, &self.grammars) {
            Ok(drawer) => drawer,
            Err(reason) => return failed(reason, false),
        };
        let images = match Images::of(&job) {
            Ok(images) if images.is_empty() || self.features.is_some() => images,
            Ok(_) => return failed("the model reads no images".into(), false),
            Err(reason) => return failed(reason, false),
        };
        let mut sequence = Sequence::new(number, SequenceId(self.next_id), job);
        sequence.adapter = adapter;
        sequence.images = images;
        self.next_id += 1;
        let ended = sequence.ended(&self.limits);
        if ended.is_none() {
            let at = self
                .waiting
                .partition_point(|(s, _)| s.class <= sequence.class);
            self.waiting.insert(at, (sequence, Some(drawer)));
        }
        ended
    }
    /// Makes the next [`Batcher::plan`] return a step, if only an empty one.
    pub fn request_step(&mut self) {
        self.needs_step = true;
    }
    /// Removes a job. There is no event, because nobody waits for the job any more.
    pub fn cancel(&mut self, number: u64) {
        if let Some(at) = self.waiting.iter().position(|(s, _)| s.job == number) {
            let (sequence, drawer) = self.waiting.remove(at).expect("it is there");
            if drawer.is_none() {
                self.closed.push(sequence.id);
            }
        }
        if let Some(at) = self.running.iter().position(|s| s.job == number) {
            self.close(at);
        }
    }
    /// Ends a running sequence. The current step may still write to its blocks, but finishes before
    /// they are used again.
    fn close(&mut self, at: usize) {
        let mut sequence = self.running.remove(at);
        sequence.release(&mut self.blocks);
        self.closed.push(sequence.id);
    }

    /// Plans the next step, if there is anything to do. Before the next call, pass the results to
    /// [`Batcher::finish`], or call [`Batcher::abort`] if the step was aborted.
    pub fn plan(&mut self) -> Option<Step> {
        let catch_up = self.others_are_due();
        self.urgent_only = self.has_urgent() && !catch_up;
        self.make_room();
        let mut copied = Vec::new();
        self.admit(&mut copied);
        let (closed, opened) = (
            std::mem::take(&mut self.closed),
            std::mem::take(&mut self.opened),
        );
        let mut step = Step {
            closed,
            opened,
            openings: std::mem::take(&mut self.openings),
            encode: self.next_encoding(copied.is_empty()),
            ..Step::default()
        };
        if !self.plan_room(&mut step) {
            self.plan_chunks(&mut step, catch_up);
        }
        self.copying = copied.iter().map(|(from, _)| *from).collect();
        step.batch.copied = copied;
        // A step without chunks does not reach the model.
        if !step.batch.chunks.is_empty() {
            self.add_changes(&mut step.batch);
        }
        let has_work = !step.batch.chunks.is_empty() || step.encode.is_some();
        let needs_step = std::mem::take(&mut self.needs_step);
        (has_work || needs_step || !step.closed.is_empty()).then_some(step)
    }
    /// Fills an empty step with the next token of each answer, and with chunks of prompts.
    fn plan_chunks(&mut self, step: &mut Step, catch_up: bool) {
        let urgent_only = self.urgent_only;
        let taken = self
            .running
            .iter_mut()
            .filter(|s| !urgent_only || s.class == Class::Urgent);
        let (mut prompts, answers): (Vec<_>, Vec<_>) = taken.partition(|s| s.pending().len() > 1);
        prompts.sort_by_key(|s| s.class);
        self.under_way = Work {
            is_unusual: urgent_only || self.is_encoding,
            has_adapters: prompts.iter().chain(&answers).any(|s| s.adapter.is_some()),
            ..Work::default()
        };
        self.stepping.clear();
        for sequence in answers {
            self.under_way.add_answer(sequence.computed());
            self.stepping.push((sequence.id, sequence.computed()));
            add(
                step,
                self.blocks.checkpoints.as_mut(),
                sequence,
                sequence.share(1, 0, &self.limits),
            );
        }

        let mut rows = SCORED_ROWS
            .min(SCORED_LOGITS / self.limits.vocabulary.max(1))
            .max(1);
        let mut ready = Vec::new();
        for sequence in &prompts {
            let most = sequence.share(usize::MAX, rows, &self.limits).tokens;
            ready.push(sequence.computed()..sequence.computed() + most);
        }
        let mut budget = match self.is_encoding {
            true => 0,
            false => self.pace.budget(self.under_way, &ready),
        };
        if catch_up {
            budget = budget.min(CATCH_UP_TOKENS);
        }
        if !urgent_only && self.seconds_since_urgent < EXPECT_URGENT_SECONDS {
            budget = budget.min(self.pace.abortable());
        }
        for sequence in prompts {
            let share = sequence.share(budget, rows, &self.limits);
            if share.tokens > 0 {
                let start = sequence.computed();
                self.under_way.add_chunk(start..start + share.tokens);
                self.stepping.push((sequence.id, start));
                add(step, self.blocks.checkpoints.as_mut(), sequence, share);
                (budget, rows) = (budget - share.tokens, rows - share.scores.min(rows));
            }
        }
    }
    /// Decides whether the next step encodes an image instead of computing prompts, and which.
    fn next_encoding(&mut self, may_encode: bool) -> Option<images::Order> {
        let cache = self.features.as_mut()?;
        for sequence in &mut self.running {
            sequence.images.prepare(sequence.computed(), cache);
        }
        let taken = (self.running.iter()).filter(|s| !self.urgent_only || s.class == Class::Urgent);
        let has_prompts = (taken.clone())
            .any(|s| s.pending().len() > 1 && s.images.wanted(s.computed()).is_none());
        let is_due = may_encode && !(has_prompts && self.is_encoding);
        let wanted = taken.filter_map(|s| Some((s.class, s.images.wanted(s.computed())?)));
        // Another image would discard the work on the one that was begun.
        let next = wanted.min_by_key(|(class, order)| (Some(order.key) != self.encoding, *class));
        let order = next.filter(|_| is_due).map(|(_, order)| order.clone());
        self.is_encoding = order.is_some();
        self.encoding = order.as_ref().map(|order| order.key).or(self.encoding);
        order
    }
    /// Takes a finished encoding. If it failed, so do the jobs that wait for it.
    pub fn take_encoded(&mut self, (key, result): Encoded) -> Vec<(u64, JobEvent)> {
        let mut events = Vec::new();
        match (result, &mut self.features) {
            (Ok(features), Some(cache)) => cache.insert(key, features),
            (Ok(_), None) => unreachable!("only a model with a tower encodes"),
            (Err(reason), _) => {
                let waits = |s: &Sequence| {
                    s.images
                        .wanted(s.computed())
                        .is_some_and(|order| order.key == key)
                };
                while let Some(at) = self.running.iter().position(waits) {
                    let reason = reason.clone();
                    events.push((self.running[at].job, JobEvent::Refused { reason }));
                    self.close(at);
                }
            }
        }
        events
    }
    /// Plans the step after the current one, if it would only continue the same answers. It becomes
    /// the current step with the next [`Batcher::finish`].
    pub fn plan_ahead(&mut self) -> Option<Step> {
        let is_steady = self.under_way.tokens == 0
            && !self.has_urgent()
            && !self.wants_room()
            && self.running.iter().all(Sequence::is_drawing);
        if !is_steady || !self.ahead.is_empty() {
            return None;
        }
        let running = self.running.iter_mut();
        let mut continuing: Vec<_> = running.filter(|s| !s.has_one_left(&self.limits)).collect();
        let could_join = !self.waiting.is_empty() && continuing.len() < self.max_batch;
        if continuing.is_empty()
            || could_join
            || !continuing
                .iter_mut()
                .all(|s| s.grow_ahead(&mut self.blocks))
        {
            return None;
        }

        let mut step = Step {
            closed: std::mem::take(&mut self.closed),
            is_ahead: true,
            ..Step::default()
        };
        for sequence in continuing {
            let start = sequence.computed();
            step.batch.push(start, &[0], Wants::Last, sequence.blocks());
            let chunk = step.batch.chunks.last_mut().expect("it was just added");
            chunk.state.sequence = sequence.id.0;
            chunk.adapter = sequence.adapter.clone();
            chunk.images = sequence.chunk_images(0);
            step.draws.push(sequence.id);
            self.ahead.push((sequence.id, start));
        }
        self.add_changes(&mut step.batch);
        Some(step)
    }
    /// Tells the model what to do with blocks and states before a step.
    fn add_changes(&mut self, batch: &mut Batch) {
        batch.cleared = self.blocks.take_cleared();
        if let Some(checkpoints) = &mut self.blocks.checkpoints {
            batch.states = checkpoints.take_changes();
        }
    }
    /// Makes the step that was planned ahead the current one, now that its tokens are known.
    fn enter_ahead(&mut self) {
        self.stepping = std::mem::take(&mut self.ahead);
        self.under_way = Work::default();
        for (id, computed) in &self.stepping {
            self.under_way.add_answer(*computed);
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == *id) {
                sequence.compute(1);
                if let Some(checkpoints) = &mut self.blocks.checkpoints {
                    sequence.save_after_step(checkpoints);
                }
            }
        }
    }
    /// Returns whether there is an urgent sequence. Urgent ones are first among the waiting.
    fn has_urgent(&self) -> bool {
        let waiting = self.waiting.front().map(|(sequence, _)| sequence);
        self.running
            .iter()
            .chain(waiting)
            .any(|s| s.class == Class::Urgent)
    }
    /// Returns whether a new urgent job may abort the current step.
    pub fn may_abort(&self) -> bool {
        let is_awaited = self
            .blocks
            .checkpoints
            .as_ref()
            .is_some_and(Checkpoints::awaits_step);
        !self.urgent_only && !self.others_are_due() && self.ahead.is_empty() && !is_awaited
    }
    /// Returns whether the others have paused so long that the next step must compute everything.
    fn others_are_due(&self) -> bool {
        let (steps, seconds) = self.paused;
        steps >= PAUSE_STEPS || seconds >= PAUSE_SECONDS
    }
    /// Gives every answer in the next step a block for its next token, oldest first. If there are
    /// too few blocks, [`Self::displace`] frees some.
    fn make_room(&mut self) {
        let mut at = 0;
        while at < self.running.len() {
            let pauses = self.urgent_only && self.running[at].class != Class::Urgent;
            if pauses || self.running[at].grow(&mut self.blocks) {
                at += 1;
            } else if self.displace(Class::Urgent).expect("one is running") < at {
                at -= 1;
            }
        }
    }
    /// Removes the youngest of the least urgent sequences from the batch, but none more urgent than
    /// `least`. Returns where it was. It is computed again later, with the same tokens.
    fn displace(&mut self, least: Class) -> Option<usize> {
        let victims = (0..self.running.len()).filter(|at| self.running[*at].class >= least);
        let at = victims.max_by_key(|at| (self.running[*at].class, *at))?;
        let mut victim = self.running.remove(at);
        victim.release(&mut self.blocks);
        let first = self
            .waiting
            .partition_point(|(s, _)| s.class < victim.class);
        self.waiting.insert(first, (victim, None));
        Some(at)
    }
    /// Moves waiting sequences into the batch, in order, while there are places and blocks. Skips
    /// sequences that would only pause.
    fn admit(&mut self, copied: &mut Vec<(Block, Block)>) {
        let urgent = |b: &Self| {
            b.running
                .iter()
                .filter(|s| s.class == Class::Urgent)
                .count()
        };
        let first = |b: &Self| b.waiting.partition_point(|(s, _)| s.class == Class::Urgent);
        while urgent(self) < URGENT_PLACES && first(self) > 0 && self.admit_one(0, copied) {}
        if self.urgent_only {
            return;
        }
        while self.running.len() - urgent(self) < self.max_batch
            && first(self) < self.waiting.len()
            && self.admit_one(first(self), copied)
        {}
    }
    /// Moves one waiting sequence into the batch, if there are blocks for it.
    fn admit_one(&mut self, at: usize, copied: &mut Vec<(Block, Block)>) -> bool {
        let next = &self.waiting[at].0;
        let urgent = next.class == Class::Urgent;
        // An urgent sequence ignores those that are paused: it neither waits for them nor leaves
        // blocks for them.
        let beside = || {
            self.running
                .iter()
                .filter(|s| !urgent || s.class == Class::Urgent)
        };
        // If a running sequence is about to compute the same beginning, wait and share it.
        if beside().any(|other| next.could_share_soon(other, &self.blocks)) {
            return false;
        }
        // Each running answer will soon need another block.
        let reserve = beside().count();
        while !self.waiting[at].0.admit(&mut self.blocks, reserve, copied) {
            if !urgent || self.displace(Class::Interactive).is_none() {
                return false;
            }
        }
        let (next, drawer) = self.waiting.remove(at).expect("it is there");
        if drawer.is_some() && self.drafts.is_some() {
            self.openings.push(next.opening(&self.limits));
        }
        self.opened.extend(drawer.map(|drawer| (next.id, drawer)));
        self.running.push(next);
        true
    }
    /// Records that the current step was aborted: its tokens must still be computed.
    pub fn abort(&mut self) {
        self.blocks
            .checkpoints
            .iter_mut()
            .for_each(Checkpoints::abort);
        self.blocks.give_back(&std::mem::take(&mut self.copying));
        for (id, from) in std::mem::take(&mut self.stepping) {
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == id) {
                sequence.take_back(from);
            }
        }
    }
    /// Takes the results of a step and its duration in seconds, and returns the events for the
    /// jobs.
    pub fn finish(
        &mut self,
        scored: Vec<Scored>,
        mut drawn: Vec<Drawn>,
        seconds: f64,
    ) -> Vec<(u64, JobEvent)> {
        self.blocks
            .checkpoints
            .iter_mut()
            .for_each(Checkpoints::finish);
        self.pace.learn(self.under_way, seconds);
        self.seconds_since_urgent = match self.urgent_only {
            true => 0.0,
            false => self.seconds_since_urgent + seconds,
        };
        let others = self.running.len() + self.waiting.len() > self.stepping.len();
        let (steps, before) = self.paused;
        self.paused = if self.urgent_only && others {
            (steps + 1, before + seconds)
        } else {
            (0, 0.0)
        };
        self.blocks.give_back(&std::mem::take(&mut self.copying));
        for (id, from) in std::mem::take(&mut self.stepping) {
            if let Some(sequence) = self.running.iter_mut().find(|s| s.id == id) {
                sequence.name_filled(&mut self.blocks, from);
            }
        }
        let mut events = Vec::with_capacity(drawn.len() + scored.len());
        for (id, scored) in scored {
            self.apply(id, scored, &mut events, Sequence::take_scores);
        }
        self.take_checked(&mut drawn, &mut events);
        for (id, drawn) in drawn {
            let advance = |s: &mut Sequence, drawn: sampler::Drawn, limits: &Limits| {
                s.advance(drawn.token, drawn.logprobs, limits)
            };
            self.apply(id, drawn, &mut events, advance);
        }
        self.enter_ahead();
        events
    }
    /// Passes a result to its sequence, and the resulting events to its job.
    fn apply<T>(
        &mut self,
        id: SequenceId,
        result: Result<T, Failure>,
        events: &mut Vec<(u64, JobEvent)>,
        take: impl Fn(&mut Sequence, T, &Limits) -> Advance,
    ) {
        let Some(at) = self.running.iter().position(|s| s.id == id) else {
            return;
        };
        let sequence = &mut self.running[at];
        let job = sequence.job;
        let ended = match result {
            Ok(result) => {
                let advance = take(sequence, result, &self.limits);
                events.extend(advance.events.into_iter().map(|event| (job, event)));
                advance.ended
            }
            Err(failure) => {
                events.push((job, failure.into()));
                true
            }
        };
        if ended {
            self.close(at);
        }
    }
    /// Fails every job as retryable.
    pub fn fail_all(&mut self, reason: &str) -> Vec<(u64, JobEvent)> {
        let failed = |s: Sequence| {
            (
                s.job,
                JobEvent::Failed {
                    reason: reason.to_owned(),
                    retryable: true,
                },
            )
        };
        let waiting = self.waiting.drain(..).map(|(sequence, _)| sequence);
        self.running.drain(..).chain(waiting).map(failed).collect()
    }
    /// A number that grows whenever the set of cached prompts changes.
    pub fn cache_version(&self) -> u64 {
        self.blocks.changes()
    }
    /// A sketch of the cached prompts.
    pub fn sketch(&self) -> Sketch {
        self.blocks.sketch()
    }
    pub fn load(&self) -> Load {
        Load {
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            blocks_used: (self.blocks.count() - self.blocks.available()) as u32,
            blocks: self.blocks.count() as u32,
        }
    }
}

/// Adds the next tokens of a sequence to a step. With `checkpoints`, it saves those that are due.
fn add(
    step: &mut Step,
    checkpoints: Option<&mut Checkpoints>,
    sequence: &mut Sequence,
    share: Share,
) {
    let Share {
        tokens,
        wants,
        scores,
        draws,
    } = share;
    if scores > 0 {
        let row = step.draws.len()
            + step
                .scores
                .iter()
                .map(|score| score.tokens.len())
                .sum::<usize>();
        let (tokens, count) = (sequence.unsent(scores).to_vec(), sequence.alternatives);
        step.scores.push(Score {
            sequence: sequence.id,
            row,
            tokens,
            count,
        });
    }
    if draws {
        step.draws.push(sequence.id);
    }
    step.batch.push(
        sequence.computed(),
        &sequence.pending()[..tokens],
        wants,
        sequence.blocks(),
    );
    let chunk = step.batch.chunks.last_mut().expect("it was just added");
    chunk.adapter = sequence.adapter.clone();
    chunk.images = sequence.chunk_images(tokens);
    chunk.state.sequence = sequence.id.0;
    if let Some(checkpoints) = checkpoints {
        chunk.state = sequence.state_use(tokens, checkpoints);
    }
    sequence.compute(tokens);
}

#[cfg(test)]
mod pacing;
#[cfg(test)]
mod tests;
