//! Prefix caching for a model with state outside of the KV cache, such as recurrent state (`izar_models::state`):
//! tracks the checkpoints of that state. Pure.
//!
//! Such a model cannot continue from cached blocks alone; it also needs the state at their end. That can be as
//! large as thousands of cached tokens, so it is saved only where another prompt is likely to continue:
//! at the last full block of a prompt and of an answer, and where a prompt departs from a cached one. A long prompt
//! also has one rolling checkpoint, from which it continues after a cancellation or a preemption.
//!
//! Source: Pan et al. 2025, "Marconi: Prefix Caching for the Era of Hybrid LLMs".

use std::collections::HashMap;
use std::ops::Range;

use izar_common::prefix::PrefixBlockHash;
use izar_kernels::BLOCK_TOKENS;
use izar_models::state::SequenceStateChange;

/// Rolling checkpoints divide a prompt into at most this many parts, each of at least this many tokens.
const MAX_ROLLING_CHECKPOINT_INTERVALS: usize = 4;
const MIN_ROLLING_CHECKPOINT_INTERVAL_TOKENS: usize = 4096;

/// They are also this many times as far apart as they cost, so that they slow a prompt by less than a tenth. V4.1 must
/// pass about 2,400 tokens through its upper layers for each.
const MIN_ROLLING_INTERVAL_PER_COST: usize = 10;

/// The state checkpoints that the model holds. Each is identified by the hash of the block that it follows.
#[derive(Debug, Default)]
pub struct StateCheckpointCache {
    max_state_checkpoints: usize,
    /// See `LoadedModel::checkpoint_cost_tokens`.
    pub cost_tokens: usize,
    /// When each checkpoint was last used, by `lru_clock`.
    last_used: HashMap<PrefixBlockHash, u64>,
    lru_clock: u64,
    /// The checkpoints that the current step saves.
    pending_saves: Vec<PrefixBlockHash>,
    /// What the model must do before the next step.
    pending_changes: Vec<SequenceStateChange>,
}

impl StateCheckpointCache {
    pub fn new(max_state_checkpoints: usize) -> Self {
        Self {
            max_state_checkpoints,
            ..Self::default()
        }
    }

    /// Returns the positions, ascending, at which a prompt saves its rolling checkpoint while it computes the
    /// `uncached` ones. These must begin at a block boundary.
    pub fn rolling_positions(&self, uncached: Range<usize>) -> Vec<usize> {
        let interval = uncached
            .len()
            .div_ceil(MAX_ROLLING_CHECKPOINT_INTERVALS)
            .max(MIN_ROLLING_CHECKPOINT_INTERVAL_TOKENS)
            .max(MIN_ROLLING_INTERVAL_PER_COST * self.cost_tokens)
            .next_multiple_of(BLOCK_TOKENS);
        uncached.step_by(interval).skip(1).collect()
    }

    /// The length of the longest prefix that ends at a checkpoint, in blocks.
    pub fn usable_blocks(&self, block_hashes: &[PrefixBlockHash]) -> usize {
        block_hashes
            .iter()
            .rposition(|hash| self.last_used.contains_key(hash))
            .map_or(0, |last| last + 1)
    }

    /// Like [`StateCheckpointCache::usable_blocks`], and marks the checkpoint as recently used.
    pub fn touch_newest(&mut self, block_hashes: &[PrefixBlockHash]) -> usize {
        let blocks = self.usable_blocks(block_hashes);
        if let Some(hash) = block_hashes[..blocks].last() {
            self.touch(*hash);
        }
        blocks
    }

    /// Drops a checkpoint, if it exists.
    pub fn evict(&mut self, hash: PrefixBlockHash) {
        if self.last_used.remove(&hash).is_some() {
            self.pending_changes.push(SequenceStateChange::Forget(hash));
        }
    }

    pub fn restore(&mut self, sequence_id: u64, hash: PrefixBlockHash) {
        self.touch(hash);
        self.pending_changes
            .push(SequenceStateChange::Restore(sequence_id, hash));
    }

    pub fn end_sequence(&mut self, sequence_id: u64) {
        self.pending_changes
            .push(SequenceStateChange::End(sequence_id));
    }

    /// Returns whether the next step shall save this checkpoint. The checkpoint `replaces` is evicted.
    pub fn try_save(&mut self, hash: PrefixBlockHash, replaces: Option<PrefixBlockHash>) -> bool {
        let should_save = self.reserve_slot(hash, replaces);
        self.pending_saves.extend(should_save.then_some(hash));
        should_save
    }

    /// Saves the state that a sequence has after the current step, which must not be aborted.
    pub fn save_after_step(
        &mut self,
        sequence_id: u64,
        hash: PrefixBlockHash,
        replaces: Option<PrefixBlockHash>,
    ) {
        if self.reserve_slot(hash, replaces) {
            self.touch(hash);
            self.pending_changes
                .push(SequenceStateChange::Save(sequence_id, hash));
        }
    }

    /// Saves the state that a sequence had after `length` tokens, in the step that has just ended.
    pub fn save_at(
        &mut self,
        sequence_id: u64,
        length: usize,
        hash: PrefixBlockHash,
        replaces: Option<PrefixBlockHash>,
    ) {
        if self.reserve_slot(hash, replaces) {
            self.touch(hash);
            self.pending_changes
                .push(SequenceStateChange::SaveAt(sequence_id, length, hash));
        }
    }

    /// Drops what a sequence has computed beyond `length` tokens.
    pub fn truncate(&mut self, sequence_id: u64, length: usize) {
        self.pending_changes
            .push(SequenceStateChange::Keep(sequence_id, length));
    }

    /// Whether [`StateCheckpointCache::save_after_step`] depends on the current step, which then must not be aborted.
    pub fn depends_on_current_step(&self) -> bool {
        self.pending_changes
            .iter()
            .any(|change| matches!(change, SequenceStateChange::Save(..)))
    }

    /// Returns what the model must do before the next step.
    pub fn take_changes(&mut self) -> Vec<SequenceStateChange> {
        std::mem::take(&mut self.pending_changes)
    }

    /// An aborted step saves nothing.
    pub fn abort_step(&mut self) {
        self.pending_saves.clear();
    }

    /// Records the checkpoints that a finished step has saved.
    pub fn finish_step(&mut self) {
        for hash in std::mem::take(&mut self.pending_saves) {
            self.touch(hash);
        }
    }

    /// Makes space for a new checkpoint. Evicts the least recently used one before the save, because the model may have
    /// no memory beyond the limit. Returns false if the new one exists already, or the step saves too many.
    fn reserve_slot(&mut self, hash: PrefixBlockHash, replaces: Option<PrefixBlockHash>) -> bool {
        if let Some(replaced) = replaces {
            self.evict(replaced);
        }
        if self.last_used.contains_key(&hash) {
            self.touch(hash);
            return false;
        }
        if self.pending_saves.contains(&hash)
            || self.pending_saves.len() >= self.max_state_checkpoints
        {
            return false;
        }
        if self.last_used.len() + self.pending_saves.len() >= self.max_state_checkpoints
            && let Some((oldest, _)) = self
                .last_used
                .iter()
                .min_by_key(|(_, last_used)| **last_used)
        {
            self.evict(*oldest);
        }
        true
    }

    fn touch(&mut self, hash: PrefixBlockHash) {
        self.lru_clock += 1;
        self.last_used.insert(hash, self.lru_clock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costly_rolling_checkpoints_are_far_apart() {
        let mut checkpoints = StateCheckpointCache::new(4);
        assert_eq!(checkpoints.rolling_positions(0..10_000), [4_096, 8_192]);
        checkpoints.cost_tokens = 2_400;
        assert_eq!(checkpoints.rolling_positions(0..50_000), [24_000, 48_000]);
    }
}
