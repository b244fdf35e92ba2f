//! The memory of what proposes tokens. A draft model has a block for each block of its model's cache.
//! It is never split, but every part of a split model counts it, so that all have the same blocks.

use std::sync::Arc;

use izar_common::prefix::BLOCK;
use izar_common::wire::agent::EngineOptions;

use crate::{Cache, EXTRA_SEQUENCES, Footprint, SPARE_BYTES};

/// The options with which a worker loads its draft model. A sequence has two states there: one before
/// its proposals, and one after them.
pub fn draft_options(engine: &EngineOptions) -> EngineOptions {
    EngineOptions {
        max_batch: 2 * engine.max_batch + EXTRA_SEQUENCES as u32,
        split: 1,
        draft: None,
        ..engine.clone()
    }
}

impl Footprint {
    /// Counts a draft model too.
    pub fn with_draft(self, draft: Option<Arc<Self>>) -> Self {
        Self { draft, ..self }
    }

    /// All memory of the draft model except for its cache.
    pub fn draft_bytes(&self, engine: &EngineOptions) -> u64 {
        // The process has only one context on its card.
        let shared = if engine.device.is_cuda() {
            SPARE_BYTES
        } else {
            0
        };
        let bytes = |draft: &Self| draft.fixed_bytes(&draft_options(engine)) - shared;
        self.draft.as_deref().map_or(0, bytes)
    }
}

impl Cache {
    /// Shares the budget with the cache of a draft model.
    pub fn beside(mut self, draft: Option<&Footprint>, engine: &EngineOptions) -> Self {
        if let Some(draft) = draft.map(|draft| draft.cache(&draft_options(engine))) {
            self.block_bytes += draft.bytes_for(BLOCK as u64);
            self.width = self.width.max(draft.width);
        }
        self
    }
}
