//! The memory in which a card keeps the last tokens of sequences, for windows and compressors.
//!
//! It is paged, so a checkpoint shares its pages with its sequence, and nothing is ever copied.

use izar_common::prefix::BLOCK;
use izar_common::wire::agent::{CacheType, EngineOptions};
use izar_formats::model::config::{Compression, Config};

use crate::{CARD_CHUNK, EXTRA_SEQUENCES};

/// What a token sees: its own group of tokens up to itself, and some groups before that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lookback {
    size: usize,
    groups: usize,
}

impl Lookback {
    pub fn window(tokens: usize) -> Self {
        Self {
            size: 1,
            groups: tokens,
        }
    }

    /// That of a layer's compressors, if it has any that look back.
    pub fn compressor(shape: Compression) -> Option<Self> {
        (shape.compresses && shape.ratio > 1).then_some(Self {
            size: shape.ratio,
            groups: shape.groups(),
        })
    }

    /// The first position that `position` sees.
    pub fn first(self, position: usize) -> usize {
        (position / self.size + 1).saturating_sub(self.groups) * self.size
    }

    /// The most tokens that one sees.
    pub fn tokens(self) -> usize {
        self.size * self.groups
    }

    /// The tokens in a page. A page ends wherever a block does, so those of a checkpoint are full.
    pub fn page(self) -> usize {
        match self.size {
            1 => BLOCK,
            size => BLOCK.min(1 << size.trailing_zeros()),
        }
    }

    /// The most pages in use at once. A step keeps the old pages of its sequences beside the new ones.
    pub fn pages(self, max_batch: usize, checkpoints: usize) -> usize {
        let saved = (self.tokens() - 1).div_ceil(self.page());
        let running = (max_batch + EXTRA_SEQUENCES as usize) * (saved + 2);
        running + CARD_CHUNK / self.page() + checkpoints * saved
    }
}

/// The bytes of all pages of a model; 0 if it has no windows. Compressors keep f32.
pub fn bytes(config: &Config, engine: &EngineOptions, checkpoints: usize) -> u64 {
    let max_batch = engine.max_batch as usize;
    let number_bytes = if engine.cache == CacheType::F32 { 4 } else { 2 };
    let slots = |own: Lookback| (own.pages(max_batch, checkpoints) * own.page()) as u64;
    let mut bytes = 0;
    for layer in &config.layers {
        let Some(sizes) = layer.windowed() else {
            continue;
        };
        bytes += slots(Lookback::window(sizes.window)) * sizes.head_dim as u64 * number_bytes;
        let shape = sizes.compression;
        let dims = sizes.head_dim + usize::from(shape.overlaps) * layer.index_width();
        let width = (2 * shape.groups() * dims) as u64;
        bytes += Lookback::compressor(shape).map_or(0, slots) * width * 4;
    }
    bytes
}
