//! The memory of a draft model for speculative decoding. It has a KV block for each block of the target model. It is
//! never split, but every rank of a split model counts it, so that all ranks have the same number of blocks.

use std::sync::Arc;

use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::agent::EngineOptions;

use crate::{EXTRA_SEQUENCE_SLOTS, GPU_HEADROOM_BYTES, KvCacheSizing, ModelFootprint};

/// The options with which a worker loads its draft model. A sequence has two states there: one before
/// its proposals, and one after them.
pub fn draft_options(engine: &EngineOptions) -> EngineOptions {
    EngineOptions {
        max_batch: 2 * engine.max_batch + EXTRA_SEQUENCE_SLOTS as u32,
        split: 1,
        draft: None,
        ..engine.clone()
    }
}

impl ModelFootprint {
    /// Counts a draft model too.
    pub fn with_draft(self, draft: Option<Arc<Self>>) -> Self {
        Self { draft, ..self }
    }

    /// All memory of the draft model except for its KV cache.
    pub fn draft_bytes(&self, engine: &EngineOptions) -> u64 {
        // Both models share one CUDA context, so the headroom counts only once.
        let shared_bytes = if engine.device.is_cuda() {
            GPU_HEADROOM_BYTES
        } else {
            0
        };
        let bytes = |draft: &Self| draft.fixed_bytes(&draft_options(engine)) - shared_bytes;
        self.draft.as_deref().map_or(0, bytes)
    }
}

impl KvCacheSizing {
    /// Shares the budget with the KV cache of a draft model.
    pub fn with_draft_model(
        mut self,
        draft: Option<&ModelFootprint>,
        engine: &EngineOptions,
    ) -> Self {
        if let Some(draft) = draft.map(|draft| draft.kv_cache(&draft_options(engine))) {
            self.block_bytes += draft.bytes_for(PREFIX_BLOCK_TOKENS as u64);
            self.max_token_elements = self.max_token_elements.max(draft.max_token_elements);
        }
        self
    }
}
