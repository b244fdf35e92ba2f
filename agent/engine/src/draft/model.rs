//! A draft model. Its cache has the same blocks as the model's, so it shares prefixes like the model does.
//!
//! It reads a sequence only when that pays, so a busy worker spends nothing on it. A count for each block
//! says how far it has got. If it has state, a sequence has a checkpoint before its proposals.

use std::collections::HashMap;

use izar_common::chat::Token;
use izar_common::image::is_placeholder;
use izar_common::prefix::Name;
use izar_kernels::{Logits, TOKENS};
use izar_models::state::StateChange;
use izar_models::{Batch, CausalLm, Chunk, Loaded};

/// A loaded draft model, and what its cache holds.
pub struct Model {
    model: Box<dyn CausalLm>,
    /// The most tokens of a sequence.
    pub context: usize,
    vocabulary: usize,
    /// How many positions of each block, from the first, hold the same tokens as the model's block.
    filled: Vec<u8>,
    /// The length of each sequence's checkpoint; `None` without state.
    saved: Option<HashMap<u64, usize>>,
    /// For the next batch.
    changes: Vec<StateChange>,
}

impl Model {
    pub fn new(loaded: Loaded) -> Self {
        Self {
            model: loaded.model,
            context: loaded.context,
            vocabulary: loaded.vocabulary,
            filled: vec![0; loaded.blocks],
            saved: loaded.checkpoints.map(|_| HashMap::new()),
            changes: Vec::new(),
        }
    }

    pub fn can_read(&self, token: Token) -> bool {
        !is_placeholder(token) && (token as usize) < self.vocabulary
    }

    /// Follows a step of the model, before anything is proposed for it.
    pub fn observe(&mut self, batch: &Batch) {
        if !batch.cleared.is_empty() || !batch.copied.is_empty() {
            self.model.forward(&Batch {
                cleared: batch.cleared.clone(),
                copied: batch.copied.clone(),
                ..Batch::default()
            });
        }
        for &(from, to) in &batch.copied {
            self.filled[to as usize] = self.filled[from as usize];
        }
        for chunk in &batch.chunks {
            for (index, block) in chunk.blocks.iter().enumerate().skip(chunk.start / TOKENS) {
                let filled = &mut self.filled[*block as usize];
                *filled = (*filled).min(chunk.start.saturating_sub(index * TOKENS) as u8);
            }
        }
    }

    /// Drops the states of all sequences but those of these chunks, for which there are enough slots.
    pub fn retain(&mut self, chunks: &[Chunk]) {
        let Some(saved) = &mut self.saved else { return };
        let is_gone = |id: &u64| chunks.iter().all(|chunk| chunk.state.sequence != *id);
        for (id, _) in saved.extract_if(|id, _| is_gone(id)) {
            self.changes
                .extend([StateChange::End(id), StateChange::Forget(name(id))]);
        }
    }

    /// How many tokens it has read of the sequence of a chunk that it has observed.
    pub fn known(&self, chunk: &Chunk) -> usize {
        let filled = |block: &u32| usize::from(self.filled[*block as usize]);
        let full = chunk
            .blocks
            .iter()
            .take_while(|b| filled(b) == TOKENS)
            .count();
        let cached = full * TOKENS + chunk.blocks.get(full).map_or(0, filled);
        match &self.saved {
            Some(saved) => saved
                .get(&chunk.state.sequence)
                .filter(|length| **length <= cached)
                .map_or(0, |length| *length),
            None => cached,
        }
    }

    /// Computes tokens that are certain, from where it [knows](Model::known) each sequence.
    pub fn read(&mut self, batch: Batch) -> Logits {
        let mut saves = Vec::new();
        if let Some(saved) = &mut self.saved {
            for chunk in &batch.chunks {
                let id = chunk.state.sequence;
                if chunk.start > 0 {
                    self.changes.push(StateChange::Restore(id, name(id)));
                }
                saves.push(StateChange::Save(id, name(id)));
                saved.insert(id, chunk.start + chunk.tokens);
            }
        }
        let logits = self.forward(batch);
        self.changes = saves;
        logits
    }

    /// Computes proposals, which follow the last call.
    pub fn forward(&mut self, mut batch: Batch) -> Logits {
        for chunk in &batch.chunks {
            let end = chunk.start + chunk.tokens;
            for (index, block) in chunk.blocks.iter().enumerate().skip(chunk.start / TOKENS) {
                let filled = &mut self.filled[*block as usize];
                *filled = (*filled).max((end - index * TOKENS).min(TOKENS) as u8);
            }
        }
        batch.states = std::mem::take(&mut self.changes);
        self.model.forward(&batch)
    }
}

/// The name of a sequence's checkpoint.
fn name(sequence: u64) -> Name {
    u128::from(sequence).to_le_bytes()
}
