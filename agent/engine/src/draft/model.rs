//! Runs a draft model. Its KV cache has the same block ids as the target model's, so it shares prefixes in the same
//! way.
//!
//! The draft model prefills a sequence only when that pays, so a busy worker spends nothing on it. A count for each
//! block says how far it has got. If it has state outside of the KV cache, each sequence has a checkpoint before its
//! draft tokens.

use std::collections::HashMap;

use izar_common::chat::TokenId;
use izar_common::image::is_placeholder;
use izar_common::prefix::PrefixBlockHash;
use izar_kernels::{BLOCK_TOKENS, Logits};
use izar_models::state::SequenceStateChange;
use izar_models::{CausalLm, ForwardBatch, LoadedModel, SequenceChunk};

/// A loaded draft model, and what its KV cache holds.
pub struct DraftModelRunner {
    model: Box<dyn CausalLm>,
    /// The most tokens of a sequence.
    pub max_context: usize,
    vocab_size: usize,
    /// How many positions of each block, from the first, hold the same tokens as the target model's block.
    filled_positions: Vec<u8>,
    /// The length of each sequence's checkpoint; `None` without state.
    checkpoint_lengths: Option<HashMap<u64, usize>>,
    /// The state changes for the next batch.
    pending_changes: Vec<SequenceStateChange>,
}

impl DraftModelRunner {
    pub fn new(loaded: LoadedModel) -> Self {
        Self {
            model: loaded.model,
            max_context: loaded.max_context,
            vocab_size: loaded.vocab_size,
            filled_positions: vec![0; loaded.kv_blocks],
            checkpoint_lengths: loaded.max_state_checkpoints.map(|_| HashMap::new()),
            pending_changes: Vec::new(),
        }
    }

    pub fn supports_token(&self, token: TokenId) -> bool {
        !is_placeholder(token) && (token as usize) < self.vocab_size
    }

    /// Mirrors the block changes of a step of the target model, before anything is proposed for it.
    pub fn mirror_step(&mut self, batch: &ForwardBatch) {
        if !batch.blocks_to_clear.is_empty() || !batch.block_copies.is_empty() {
            self.model.forward(&ForwardBatch {
                blocks_to_clear: batch.blocks_to_clear.clone(),
                block_copies: batch.block_copies.clone(),
                ..ForwardBatch::default()
            });
        }
        for &(from, to) in &batch.block_copies {
            self.filled_positions[to as usize] = self.filled_positions[from as usize];
        }
        for chunk in &batch.chunks {
            for (index, block) in chunk
                .block_table
                .iter()
                .enumerate()
                .skip(chunk.start / BLOCK_TOKENS)
            {
                let filled = &mut self.filled_positions[*block as usize];
                *filled = (*filled).min(chunk.start.saturating_sub(index * BLOCK_TOKENS) as u8);
            }
        }
    }

    /// Drops the states of all sequences but those of these chunks, for which there are enough slots.
    pub fn retain_states(&mut self, chunks: &[SequenceChunk]) {
        let Some(checkpoint_lengths) = &mut self.checkpoint_lengths else {
            return;
        };
        let is_gone = |id: &u64| chunks.iter().all(|chunk| chunk.state.sequence != *id);
        for (id, _) in checkpoint_lengths.extract_if(|id, _| is_gone(id)) {
            self.pending_changes.extend([
                SequenceStateChange::End(id),
                SequenceStateChange::Forget(checkpoint_key(id)),
            ]);
        }
    }

    /// How many tokens of a chunk's sequence the draft model has prefilled. The chunk's step must have been mirrored.
    pub fn prefilled_tokens(&self, chunk: &SequenceChunk) -> usize {
        let filled = |block: &u32| usize::from(self.filled_positions[*block as usize]);
        let full_blocks = chunk
            .block_table
            .iter()
            .take_while(|b| filled(b) == BLOCK_TOKENS)
            .count();
        let cached_tokens =
            full_blocks * BLOCK_TOKENS + chunk.block_table.get(full_blocks).map_or(0, filled);
        match &self.checkpoint_lengths {
            Some(checkpoint_lengths) => checkpoint_lengths
                .get(&chunk.state.sequence)
                .filter(|length| **length <= cached_tokens)
                .map_or(0, |length| *length),
            None => cached_tokens,
        }
    }

    /// Computes tokens that are certain. Each chunk starts at its [`DraftModelRunner::prefilled_tokens`].
    pub fn prefill(&mut self, batch: ForwardBatch) -> Logits {
        let mut saves = Vec::new();
        if let Some(checkpoint_lengths) = &mut self.checkpoint_lengths {
            for chunk in &batch.chunks {
                let id = chunk.state.sequence;
                if chunk.start > 0 {
                    self.pending_changes
                        .push(SequenceStateChange::Restore(id, checkpoint_key(id)));
                }
                saves.push(SequenceStateChange::Save(id, checkpoint_key(id)));
                checkpoint_lengths.insert(id, chunk.start + chunk.token_count);
            }
        }
        let logits = self.forward(batch);
        self.pending_changes = saves;
        logits
    }

    /// Computes draft tokens, which follow the tokens of the last call.
    pub fn forward(&mut self, mut batch: ForwardBatch) -> Logits {
        for chunk in &batch.chunks {
            let end = chunk.start + chunk.token_count;
            for (index, block) in chunk
                .block_table
                .iter()
                .enumerate()
                .skip(chunk.start / BLOCK_TOKENS)
            {
                let filled = &mut self.filled_positions[*block as usize];
                *filled = (*filled).max((end - index * BLOCK_TOKENS).min(BLOCK_TOKENS) as u8);
            }
        }
        batch.state_changes = std::mem::take(&mut self.pending_changes);
        self.model.forward(&batch)
    }
}

/// The key of a sequence's checkpoint.
fn checkpoint_key(sequence_id: u64) -> PrefixBlockHash {
    u128::from(sequence_id).to_le_bytes()
}
