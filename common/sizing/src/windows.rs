//! The memory in which a GPU keeps the last tokens of sequences, for sliding windows and KV compressors.
//!
//! It is paged, so a state checkpoint shares its pages with its sequence, and nothing is ever copied.

use izar_common::prefix::PREFIX_BLOCK_TOKENS;
use izar_common::wire::agent::{EngineOptions, KvCacheDtype};
use izar_formats::model::config::{DecoderConfig, KvCompressionSpec};

use crate::{EXTRA_SEQUENCE_SLOTS, MAX_GPU_PREFILL_TOKENS};

/// What a token sees: its own group of tokens up to itself, and some groups before that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LookbackWindow {
    group_size: usize,
    groups: usize,
}

impl LookbackWindow {
    pub fn window(tokens: usize) -> Self {
        Self {
            group_size: 1,
            groups: tokens,
        }
    }

    /// The lookback of a layer's compressors, if it has any that look back.
    pub fn compressor(compression: KvCompressionSpec) -> Option<Self> {
        (compression.compresses && compression.ratio > 1).then_some(Self {
            group_size: compression.ratio,
            groups: compression.groups(),
        })
    }

    /// The first position that `position` sees.
    pub fn first_visible(self, position: usize) -> usize {
        (position / self.group_size + 1).saturating_sub(self.groups) * self.group_size
    }

    /// The most tokens that one token sees.
    pub fn max_tokens(self) -> usize {
        self.group_size * self.groups
    }

    /// The tokens in a page. A page ends wherever a KV block does, so the pages of a state checkpoint are full.
    pub fn page_tokens(self) -> usize {
        match self.group_size {
            1 => PREFIX_BLOCK_TOKENS,
            size => PREFIX_BLOCK_TOKENS.min(1 << size.trailing_zeros()),
        }
    }

    /// The most pages in use at once. A step keeps the old pages of its sequences beside the new ones.
    pub fn max_pages(self, max_batch: usize, checkpoints: usize) -> usize {
        let saved = (self.max_tokens() - 1).div_ceil(self.page_tokens());
        let running = (max_batch + EXTRA_SEQUENCE_SLOTS as usize) * (saved + 2);
        running + MAX_GPU_PREFILL_TOKENS / self.page_tokens() + checkpoints * saved
    }
}

/// The bytes of all pages of a model; 0 if it has no windows. Compressors keep f32.
pub fn bytes(config: &DecoderConfig, engine: &EngineOptions, checkpoints: usize) -> u64 {
    let max_batch = engine.max_batch as usize;
    let element_bytes = if engine.cache == KvCacheDtype::F32 {
        4
    } else {
        2
    };
    let slots = |lookback: LookbackWindow| {
        (lookback.max_pages(max_batch, checkpoints) * lookback.page_tokens()) as u64
    };
    let mut bytes = 0;
    for layer in &config.layers {
        let Some(attention) = layer.windowed() else {
            continue;
        };
        bytes += slots(LookbackWindow::window(attention.window))
            * attention.head_dim as u64
            * element_bytes;
        let compression = attention.compression;
        let dims = attention.head_dim + usize::from(compression.overlaps) * layer.index_key_dim();
        let width = (2 * compression.groups() * dims) as u64;
        bytes += LookbackWindow::compressor(compression).map_or(0, slots) * width * 4;
    }
    bytes
}
