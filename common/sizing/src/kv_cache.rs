//! How many tokens a KV cache of some size holds, and the reverse.

use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype};
use izar_formats::model::config::{AttentionSpec, DecoderConfig, LayerSpec};

use crate::weights::largest_shard;
use crate::windows;

/// The maximum number of state checkpoints (saved states of sequences). They take at most a quarter of the KV cache.
const MAX_STATE_CHECKPOINTS: u64 = 1024;

/// Recurrent states are so large that a small KV cache would hold none. So this many state checkpoints are reserved
/// beside the cache.
const RESERVED_STATE_CHECKPOINTS: u64 = 4;

/// The sequences that need a state beyond a full batch: urgent sequences, and one for the warm-up.
pub const EXTRA_SEQUENCE_SLOTS: u64 = 5;

/// The most memory for state checkpoints of sliding windows, on all GPUs of a worker together.
const MAX_SLIDING_WINDOW_CHECKPOINT_BYTES: u64 = 4 << 30;

/// The CPU's kernels store values in whole SIMD vectors of this many elements.
const CPU_SIMD_LANES: usize = 16;

/// A GPU's kernels index a layer's KV cache with 32-bit integers.
const MAX_LAYER_KV_CACHE_ELEMENTS: usize = 1 << 31;

/// The sizes of the KV cache in one process or GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvCacheSizing {
    /// The memory of one block of tokens in all layers.
    pub block_bytes: u64,
    /// The most elements that one buffer has for a token.
    pub max_token_elements: usize,
    pub(crate) state_bytes: u64,
    pub(crate) is_on_gpu: bool,
    split: u64,
    /// The sequences that have a recurrent state at once; 0 in other models.
    recurrent_sequences: u64,
}

impl KvCacheSizing {
    pub fn new(config: &DecoderConfig, engine: &EngineOptions) -> Self {
        let is_on_gpu =
            engine.device != ComputeDevice::Cpu && engine.kernels != KernelBackend::Reference;
        let split = engine.split.max(1) as usize;
        let mut layers = config.layers.clone();
        for layer in layers.iter_mut().filter(|_| is_on_gpu) {
            // A GPU has only its own shard of the KV heads.
            if let AttentionSpec::Gqa { kv_heads, .. } = &mut layer.attention {
                *kv_heads = kv_heads.div_ceil(split);
            }
        }
        for layer in &mut layers {
            if let AttentionSpec::Recurrent(spec) = &mut layer.attention {
                layer.heads = largest_shard(spec.groups(), layer.heads, split);
                if !spec.is_tiled {
                    spec.key_heads = spec.key_heads.div_ceil(split);
                }
            }
        }
        let is_recurrent = layers.iter().any(|layer| layer.recurrent().is_some());
        // Even a model with nothing but windows needs a bounded number of blocks.
        let min_elements = layers[0].kv_entry_dim() * PREFIX_BLOCK_TOKENS / 4;
        let elements = layers
            .iter()
            .map(padded_block_elements)
            .sum::<usize>()
            .max(min_elements);
        let element_bytes = match engine.cache {
            KvCacheDtype::F16 | KvCacheDtype::Bf16 => 2,
            KvCacheDtype::F32 => 4,
        };
        let width = |layer: &LayerSpec| layer.kv_entry_dim().max(layer.index_key_dim());
        let state_bytes =
            match windows::bytes(config, engine, 1) - windows::bytes(config, engine, 0) {
                paged @ 1.. if is_on_gpu => paged,
                _ => layers
                    .iter()
                    .filter_map(LayerSpec::state_bytes)
                    .sum::<usize>() as u64,
            };
        Self {
            block_bytes: elements as u64 * element_bytes,
            max_token_elements: layers.iter().map(width).max().unwrap_or(1),
            state_bytes,
            recurrent_sequences: if is_recurrent {
                u64::from(engine.max_batch) + EXTRA_SEQUENCE_SLOTS
            } else {
                0
            },
            is_on_gpu,
            split: split as u64,
        }
    }

    pub fn token_bytes(&self) -> u64 {
        self.block_bytes / PREFIX_BLOCK_TOKENS as u64
    }

    /// The number of state checkpoints that a KV cache of `budget` bytes has, if the model has state.
    pub fn state_checkpoints(&self, budget: u64) -> u64 {
        let reserved = if self.recurrent_sequences > 0 {
            RESERVED_STATE_CHECKPOINTS
        } else {
            0
        };
        reserved + self.checkpoints_in_budget(budget)
    }

    /// The number of recurrent states, for sequences and checkpoints together.
    pub fn state_slots(&self, budget: u64) -> u64 {
        match self.recurrent_sequences {
            0 => 0,
            sequences => sequences + self.state_checkpoints(budget),
        }
    }

    /// The memory of the recurrent states that are not part of the budget.
    pub fn reserved_bytes(&self) -> u64 {
        self.state_slots(0).saturating_mul(self.state_bytes)
    }

    pub fn blocks(&self, budget: u64) -> u64 {
        let blocks =
            (budget - self.checkpoints_in_budget(budget) * self.state_bytes) / self.block_bytes;
        if self.is_on_gpu {
            blocks.min(
                (MAX_LAYER_KV_CACHE_ELEMENTS / (PREFIX_BLOCK_TOKENS * self.max_token_elements))
                    as u64,
            )
        } else {
            blocks
        }
    }

    pub fn tokens(&self, budget: u64) -> u64 {
        self.blocks(budget) * PREFIX_BLOCK_TOKENS as u64
    }

    /// The size of a KV cache that holds this many tokens.
    pub fn bytes_for(&self, tokens: u64) -> u64 {
        let bytes = tokens
            .div_ceil(PREFIX_BLOCK_TOKENS as u64)
            .saturating_mul(self.block_bytes);
        if self.state_bytes > 0 {
            bytes
                .div_ceil(3)
                .saturating_mul(4)
                .min(bytes.saturating_add(self.max_checkpoint_bytes()))
        } else {
            bytes
        }
    }

    fn max_checkpoint_bytes(&self) -> u64 {
        if self.is_on_gpu && self.recurrent_sequences == 0 {
            MAX_SLIDING_WINDOW_CHECKPOINT_BYTES / self.split
        } else {
            u64::MAX
        }
    }

    fn checkpoints_in_budget(&self, budget: u64) -> u64 {
        let bytes = (budget / 4).min(self.max_checkpoint_bytes());
        (bytes / self.state_bytes.max(1)).min(MAX_STATE_CHECKPOINTS)
    }
}

fn padded_block_elements(layer: &LayerSpec) -> usize {
    match layer.attention {
        AttentionSpec::Gqa { kv_heads, head_dim } => {
            PREFIX_BLOCK_TOKENS * kv_heads * (head_dim + head_dim.next_multiple_of(CPU_SIMD_LANES))
        }
        AttentionSpec::Mla(_) if layer.indexer.is_none() && !layer.reuses_top_k => {
            PREFIX_BLOCK_TOKENS * layer.kv_entry_dim().next_multiple_of(CPU_SIMD_LANES)
        }
        _ => layer.kv_block_elements(),
    }
}
