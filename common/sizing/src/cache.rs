//! How many tokens a key-value cache of some size holds, and the reverse.

use izar_common::prefix::BLOCK;
use izar_common::wire::agent::{CacheType, Device, EngineOptions, Kernels};
use izar_formats::model::config::{Attention, Config, LayerSpec};

use crate::weights::largest_part;
use crate::windows;

/// The maximum number of checkpoints of sequences' states. They take at most a quarter of the cache.
const CHECKPOINT_LIMIT: u64 = 1024;

/// Recurrent states are so large that a small cache would hold none. So this many checkpoints are
/// reserved beside the cache.
const RESERVED_CHECKPOINTS: u64 = 4;

/// States beside those of a full batch: for urgent sequences, and one for the warm-up.
pub const EXTRA_SEQUENCES: u64 = 5;

/// The most memory for checkpoints of windows, on all cards of a worker together.
const WINDOW_CHECKPOINT_BYTES: u64 = 4 << 30;

/// The CPU's kernels store values in whole vectors of this many numbers.
const LANES: usize = 16;

/// A card's kernels index a layer's cache with 32-bit integers.
const CARD_BUFFER_NUMBERS: usize = 1 << 31;

/// The shape of the cache in one process or card.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cache {
    /// The memory of one block of tokens in all layers.
    pub block_bytes: u64,
    /// The most numbers that one buffer has for a token.
    pub width: usize,
    pub(crate) state_bytes: u64,
    pub(crate) is_on_card: bool,
    split: u64,
    /// The sequences that have a recurrent state at once; 0 in other models.
    sequences: u64,
}

impl Cache {
    pub fn new(config: &Config, engine: &EngineOptions) -> Self {
        let is_on_card = engine.device != Device::Cpu && engine.kernels != Kernels::Reference;
        let split = engine.split.max(1) as usize;
        let mut layers = config.layers.clone();
        for layer in layers.iter_mut().filter(|_| is_on_card) {
            // A card has only its own keys and values.
            if let Attention::Grouped { kv_heads, .. } = &mut layer.attention {
                *kv_heads = kv_heads.div_ceil(split);
            }
        }
        for layer in &mut layers {
            if let Attention::Recurrent(sizes) = &mut layer.attention {
                layer.heads = largest_part(sizes.groups(), layer.heads, split);
                if !sizes.is_tiled {
                    sizes.key_heads = sizes.key_heads.div_ceil(split);
                }
            }
        }
        let is_recurrent = layers.iter().any(|layer| layer.recurrent().is_some());
        // Even a model with nothing but windows needs a bounded number of blocks.
        let least = layers[0].entry_width() * BLOCK / 4;
        let numbers = layers.iter().map(block_numbers).sum::<usize>().max(least);
        let number_bytes = match engine.cache {
            CacheType::F16 | CacheType::Bf16 => 2,
            CacheType::F32 => 4,
        };
        let width = |layer: &LayerSpec| layer.entry_width().max(layer.index_width());
        let state_bytes =
            match windows::bytes(config, engine, 1) - windows::bytes(config, engine, 0) {
                paged @ 1.. if is_on_card => paged,
                _ => layers
                    .iter()
                    .filter_map(LayerSpec::state_bytes)
                    .sum::<usize>() as u64,
            };
        Self {
            block_bytes: numbers as u64 * number_bytes,
            width: layers.iter().map(width).max().unwrap_or(1),
            state_bytes,
            sequences: if is_recurrent {
                u64::from(engine.max_batch) + EXTRA_SEQUENCES
            } else {
                0
            },
            is_on_card,
            split: split as u64,
        }
    }

    pub fn token_bytes(&self) -> u64 {
        self.block_bytes / BLOCK as u64
    }

    /// The number of checkpoints that a cache of `budget` bytes has, if the model has state.
    pub fn checkpoints(&self, budget: u64) -> u64 {
        let reserved = if self.sequences > 0 {
            RESERVED_CHECKPOINTS
        } else {
            0
        };
        reserved + self.checkpoints_within(budget)
    }

    /// The number of recurrent states, for sequences and checkpoints together.
    pub fn slots(&self, budget: u64) -> u64 {
        match self.sequences {
            0 => 0,
            sequences => sequences + self.checkpoints(budget),
        }
    }

    /// The memory of the recurrent states that are not part of the budget.
    pub fn reserved_bytes(&self) -> u64 {
        self.slots(0).saturating_mul(self.state_bytes)
    }

    pub fn blocks(&self, budget: u64) -> u64 {
        let blocks =
            (budget - self.checkpoints_within(budget) * self.state_bytes) / self.block_bytes;
        match self.is_on_card {
            true => blocks.min((CARD_BUFFER_NUMBERS / (BLOCK * self.width)) as u64),
            false => blocks,
        }
    }

    pub fn tokens(&self, budget: u64) -> u64 {
        self.blocks(budget) * BLOCK as u64
    }

    /// A budget that holds this many tokens.
    pub fn bytes_for(&self, tokens: u64) -> u64 {
        let bytes = tokens
            .div_ceil(BLOCK as u64)
            .saturating_mul(self.block_bytes);
        match self.state_bytes > 0 {
            true => bytes
                .div_ceil(3)
                .saturating_mul(4)
                .min(bytes.saturating_add(self.checkpoint_limit_bytes())),
            false => bytes,
        }
    }

    fn checkpoint_limit_bytes(&self) -> u64 {
        match self.is_on_card && self.sequences == 0 {
            true => WINDOW_CHECKPOINT_BYTES / self.split,
            false => u64::MAX,
        }
    }

    fn checkpoints_within(&self, budget: u64) -> u64 {
        let bytes = (budget / 4).min(self.checkpoint_limit_bytes());
        (bytes / self.state_bytes.max(1)).min(CHECKPOINT_LIMIT)
    }
}

fn block_numbers(layer: &LayerSpec) -> usize {
    match layer.attention {
        Attention::Grouped { kv_heads, head_dim } => {
            BLOCK * kv_heads * (head_dim + head_dim.next_multiple_of(LANES))
        }
        Attention::Latent(_) if layer.indexer.is_none() && !layer.reuses_choice => {
            BLOCK * layer.entry_width().next_multiple_of(LANES)
        }
        _ => layer.block_values(),
    }
}
