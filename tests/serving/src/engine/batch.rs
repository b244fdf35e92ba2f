//! An engine's scheduler: continuous batching with chunked prefill, over a finite KV cache.
//!
//! A sequence starts when there is a batch slot and cache for its prompt. When the answers outgrow the cache, the
//! youngest sequence is preempted. Free cache keeps its tokens, and earlier prompts, until others need the space.

use std::rc::Rc;

use izar_common::chat::PriorityClass;
use izar_common::health::WorkerLoad;
use izar_common::prefix::{PREFIX_BLOCK_TOKENS, PromptBlocks};
use izar_common::wire::work::{JobProgress, JobStage};
use izar_external::progress::EngineMetrics;
use izar_scheduler::capacity::URGENT_SLOTS_PER_WORKER;

use super::prefix_cache::PrefixCache;
use super::{EngineKind, EngineProfile};
use crate::clients::CallKind;

const BLOCK_TOKENS: u32 = PREFIX_BLOCK_TOKENS as u32;

/// A prompt enters the prefix cache in parts of this size. Doing so with each chunk would only cost time.
const STORED_PART_TOKENS: u32 = 4_096;

pub struct Batch {
    profile: EngineProfile,
    max_batch: usize,
    /// In the order of admission.
    pub running: Vec<Sequence>,
    /// By class, then by age.
    pub waiting: Vec<Sequence>,
    pub prefix_cache: PrefixCache,
}

pub struct Sequence {
    pub id: u64,
    /// Both are `None` for a probe.
    pub call_kind: Option<CallKind>,
    pub call_number: Option<usize>,
    pub class: PriorityClass,
    pub prompt_tokens: u32,
    /// The part of its prompt that is the shared prefix.
    pub shared_tokens: u32,
    /// The part of its prompt that others may find in the prefix cache.
    pub blocks: Rc<PromptBlocks>,
    /// What it has found there itself, once it has looked.
    pub cached_tokens: Option<u32>,
    /// The length of its answer so far, and in the end.
    pub position: u32,
    pub max_tokens: u32,
    /// Its tokens in the KV cache. The last known one never is, because the next step computes it.
    pub computed_tokens: u32,
    /// Its tokens from this process.
    pub outputs: u32,
    /// The time since its last token, on an engine whose sequences do not share steps.
    pub decoding_us: u64,
    pub waiting_since_ms: u64,
}

pub struct Step {
    pub remaining_us: u64,
    pub chunks: Vec<Chunk>,
}

/// The tokens that a step computes for one sequence.
#[derive(Clone, Copy)]
pub struct Chunk {
    pub id: u64,
    pub tokens: u32,
}

impl Batch {
    pub fn new(profile: EngineProfile, max_batch: u32) -> Self {
        Self {
            profile,
            max_batch: max_batch as usize,
            running: Vec::new(),
            waiting: Vec::new(),
            prefix_cache: PrefixCache::default(),
        }
    }

    pub fn add(&mut self, sequence: Sequence) {
        let ahead = (self.waiting).partition_point(|other| other.class <= sequence.class);
        self.waiting.insert(ahead, sequence);
    }

    pub fn remove(&mut self, id: u64) {
        self.running.retain(|sequence| sequence.id != id);
        self.waiting.retain(|sequence| sequence.id != id);
    }

    pub fn sequences(&self) -> impl Iterator<Item = &Sequence> {
        self.running.iter().chain(&self.waiting)
    }

    pub fn jobs(&self) -> usize {
        self.running.len() + self.waiting.len()
    }

    /// What Izar's engine reports.
    pub fn load(&self) -> WorkerLoad {
        WorkerLoad {
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            blocks_used: self.reserved_tokens() / BLOCK_TOKENS,
            blocks: self.profile.cache_tokens / BLOCK_TOKENS,
        }
    }

    /// The jobs that cannot have their next token yet. Follows `agent/engine/src/batch/work.rs`.
    pub fn job_progress(&self) -> Vec<JobProgress> {
        let progress = |sequence: &Sequence, stage| JobProgress {
            job_id: sequence.id,
            stage,
            unread_tokens: sequence.unread_tokens(),
        };
        let prefills = self.running.iter().filter(|one| one.is_prefilling());
        let reading = prefills.map(|one| progress(one, JobStage::Reading));
        let waiting = (self.waiting.iter()).map(|one| progress(one, JobStage::Waiting));
        reading.chain(waiting).collect()
    }

    /// What an external engine reports. Its cache usage grows with each chunk.
    pub fn metrics(&self) -> EngineMetrics {
        let used_tokens = cache_tokens(self.running.iter(), |one| one.computed_tokens);
        EngineMetrics {
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            cache_usage: f64::from(used_tokens) / f64::from(self.profile.cache_tokens),
            cache_tokens: Some(self.profile.cache_tokens.into()),
        }
    }

    /// The next step, if there are jobs. Steps that only decode are merged, as far as they fit into `available_us`.
    pub fn schedule(&mut self, available_us: u64, now_ms: u64) -> Option<Step> {
        if self.jobs() == 0 {
            return None;
        }
        self.assign_cache(now_ms);

        let mut chunks = self.prefill_chunks();
        let prefill_tokens = chunks.iter().map(|chunk| chunk.tokens).sum();
        let decodes = self.running.len() - chunks.len();
        let duration_us = self.profile.step_duration_us(decodes, prefill_tokens);
        let merged_steps = if chunks.is_empty() {
            (available_us / duration_us).max(1)
        } else {
            1
        };
        let decoding = self.running.iter().filter(|one| !one.is_prefilling());
        chunks.extend(decoding.map(|one| Chunk {
            id: one.id,
            tokens: merged_steps as u32,
        }));
        Some(Step {
            remaining_us: merged_steps * duration_us,
            chunks,
        })
    }

    /// Adds a finished chunk to the cache, and returns its sequence unless that was cancelled.
    pub fn finish_chunk(&mut self, chunk: Chunk) -> Option<&mut Sequence> {
        let sequence = self.running.iter_mut().find(|one| one.id == chunk.id)?;
        let before = sequence.reusable_tokens();
        sequence.computed_tokens += chunk.tokens;
        let after = sequence.reusable_tokens();
        let is_complete = after > before && after == sequence.block_tokens();
        if is_complete || after / STORED_PART_TOKENS > before / STORED_PART_TOKENS {
            (self.prefix_cache).store(&sequence.blocks, (after / BLOCK_TOKENS) as usize);
        }
        Some(sequence)
    }

    /// Decides which sequences run, and makes room for them.
    pub fn assign_cache(&mut self, now_ms: u64) {
        self.preempt(now_ms);
        self.admit();
        self.evict();
    }

    /// Starts waiting sequences, in order.
    pub fn admit(&mut self) {
        while (self.waiting.first()).is_some_and(|next| self.can_admit(next)) {
            let mut sequence = self.waiting.remove(0);
            // Such an engine looks when it begins to read the prompt.
            if !self.profile.overlaps_prefill {
                sequence.use_cache(&mut self.prefix_cache);
            }
            self.running.push(sequence);
        }
    }

    /// Whether there is a batch slot and cache for one more sequence.
    pub fn has_room_for(&self, next: &Sequence) -> bool {
        // Each running sequence will soon need another block.
        let needed_tokens = cache_tokens(self.running.iter().chain([next]), Sequence::known_tokens)
            + BLOCK_TOKENS * self.running.len() as u32;
        self.running.len() < self.max_batch && needed_tokens <= self.profile.cache_tokens
    }

    fn can_admit(&self, next: &Sequence) -> bool {
        if self.running.is_empty() {
            return true;
        }
        let is_izar = self.profile.kind == EngineKind::Izar;
        if is_izar && next.class == PriorityClass::Urgent {
            return self.running.len() < self.max_batch + URGENT_SLOTS_PER_WORKER as usize;
        }
        // An external engine starts a prompt only in a step that has tokens left for it.
        let unread_tokens: u32 = self.running.iter().map(Sequence::unread_tokens).sum();
        let has_budget = is_izar || unread_tokens < self.profile.chunk_tokens;
        has_budget && self.has_room_for(next)
    }

    fn preempt(&mut self, now_ms: u64) {
        while self.running.len() > 1 && self.reserved_tokens() > self.profile.cache_tokens {
            let can_wait = |one: &Sequence| one.class != PriorityClass::Urgent;
            let Some(youngest) = self.running.iter().rposition(can_wait) else {
                return;
            };
            let mut victim = self.running.remove(youngest);
            victim.waiting_since_ms = now_ms;
            let ahead = (self.waiting).partition_point(|other| other.class < victim.class);
            self.waiting.insert(ahead, victim);
        }
    }

    /// Drops the cached tokens that no running sequence uses, as far as their space is needed.
    fn evict(&mut self) {
        let mut free_tokens = (self.profile.cache_tokens).saturating_sub(self.reserved_tokens());
        for sequence in &mut self.waiting {
            sequence.computed_tokens = sequence.computed_tokens.min(free_tokens);
            free_tokens -= sequence.computed_tokens;
        }
        let used_tokens = cache_tokens(self.running.iter(), Sequence::reusable_tokens);
        // The room for a prompt that has not looked yet must not cost it its own prefix.
        let max_tokens = if self.profile.overlaps_prefill {
            self.profile.cache_tokens
        } else {
            used_tokens + free_tokens
        };
        (self.prefix_cache).evict_down_to((max_tokens / BLOCK_TOKENS) as usize);
    }

    /// One chunk for each prompt that is being read, perhaps an empty one. The oldest prompts come first, but Izar's
    /// engine gives up to half of a step to the shortest.
    fn prefill_chunks(&self) -> Vec<Chunk> {
        let prefills = self.running.iter().filter(|one| one.is_prefilling());
        let shortest = (prefills.clone())
            .min_by_key(|one| one.unread_tokens())
            .filter(|_| self.profile.kind == EngineKind::Izar);
        let half_step = self.profile.chunk_tokens / 2;
        let short_share = shortest.map_or(0, |one| one.unread_tokens().min(half_step));

        let mut budget = self.profile.chunk_tokens - short_share;
        let mut chunks = Vec::new();
        for sequence in prefills {
            let is_shortest = shortest.is_some_and(|one| one.id == sequence.id);
            let share = if is_shortest { short_share } else { 0 };
            let from_budget = (sequence.unread_tokens() - share).min(budget);
            budget -= from_budget;
            chunks.push(Chunk {
                id: sequence.id,
                tokens: share + from_budget,
            });
        }
        chunks
    }

    fn reserved_tokens(&self) -> u32 {
        cache_tokens(self.running.iter(), Sequence::known_tokens)
    }
}

impl Sequence {
    pub fn known_tokens(&self) -> u32 {
        self.prompt_tokens + self.position
    }

    /// Skips the blocks that the prefix cache holds.
    pub fn use_cache(&mut self, cache: &mut PrefixCache) {
        let blocks = cache.cached_blocks(&self.blocks);
        cache.store(&self.blocks, blocks);
        let tokens = (blocks as u32 * BLOCK_TOKENS).min(self.known_tokens() - 1);
        self.computed_tokens = self.computed_tokens.max(tokens);
        self.cached_tokens.get_or_insert(tokens);
    }

    fn block_tokens(&self) -> u32 {
        self.blocks.hashes().len() as u32 * BLOCK_TOKENS
    }

    /// Its computed tokens that others may find.
    fn reusable_tokens(&self) -> u32 {
        self.computed_tokens.min(self.block_tokens())
    }

    pub fn unread_tokens(&self) -> u32 {
        self.known_tokens() - self.computed_tokens
    }

    pub fn is_prefilling(&self) -> bool {
        self.unread_tokens() > 1
    }
}

/// The cache that some sequences take with the first `length` tokens of each. The shared prefix counts once.
fn cache_tokens<'a>(
    sequences: impl Iterator<Item = &'a Sequence>,
    length: fn(&Sequence) -> u32,
) -> u32 {
    let mut prefix_tokens = 0;
    let mut own_tokens = 0;
    for sequence in sequences {
        let shared_tokens = length(sequence).min(sequence.shared_tokens);
        prefix_tokens = shared_tokens.max(prefix_tokens);
        own_tokens += length(sequence) - shared_tokens;
    }
    prefix_tokens + own_tokens
}
