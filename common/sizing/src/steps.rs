//! The memory that computing needs beside the weights and the cache.
//!
//! On a card these are upper bounds, which `tests/gpu/run full_size` compares with what workers allocate.

use izar_common::wire::agent::{Device, EngineOptions};
use izar_formats::model::config::{Attention, LayerSpec, Residual};

use crate::{EXTRA_SEQUENCES, FEATURE_BYTES, Footprint, vision, windows};

/// The most prompt tokens in a step on a card. A step of a mixture of experts reads nearly all weights,
/// so it should have many rows for each expert.
pub const CARD_CHUNK: usize = 2048;

/// The most prompt tokens in such a step, times its longest sequence. An indexer scores each pair.
pub const CARD_PAIRS: usize = 1 << 29;

/// The rows of the steps that a card records as graphs. Each graph keeps its tensors.
pub const GRAPHS: [usize; 22] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 24, 32, 48, 64, 96, 128,
];

/// A card pads the rows of a large step to a multiple of this.
const BUCKET: usize = 64;

/// Kept free on a card for any model. Kernels, the nodes of graphs and the driver's rounding take up to half,
/// and adapters a quarter.
pub(crate) const SPARE_BYTES: u64 = 2 << 30;

/// An estimate of NCCL's buffers for each card with which a card sums.
const CONNECTION_BYTES: u64 = 384 << 20;

impl Footprint {
    /// On a host, all but recurrent states and images is part of the system's share.
    pub fn step_bytes(&self, engine: &EngineOptions) -> u64 {
        let states = self.cache(engine).reserved_bytes();
        let images = self.vision.as_ref().map(vision::step_bytes);
        if matches!(engine.device, Device::Cpu | Device::Wgpu) {
            return states + images.map_or(0, |bytes| bytes + FEATURE_BYTES as u64);
        }
        // A matrix that a split cuts inside of a tile is converted to f16.
        let converted = match engine.split {
            0 | 1 => 0,
            _ => self.weight_bytes(engine) / 100,
        };
        let kept = states + windows::bytes(&self.config, engine, 0) + converted;
        let numbers = self.chunk_numbers(engine) + self.graph_numbers(engine);
        SPARE_BYTES + connection_bytes(engine) + images.unwrap_or(0) + kept + 4 * numbers as u64
    }

    /// The sums over cards in all graphs together: two in each layer, and those of the embedding and the logits.
    pub fn graph_sums(&self) -> u64 {
        (GRAPHS.len() * 2 * (self.config.layers.len() + 1)) as u64
    }

    /// The tensors of the largest step. They share pages, each as large as the largest of them.
    fn chunk_numbers(&self, engine: &EngineOptions) -> usize {
        let answers = engine.max_batch as usize + EXTRA_SEQUENCES as usize;
        let rows = (CARD_CHUNK + answers).next_multiple_of(BUCKET);
        let context = self.context(engine) as usize;
        let longest_rows =
            (CARD_CHUNK.min(CARD_PAIRS / context) + answers).next_multiple_of(BUCKET);
        // An answer's logits exist three times: as sums, as a result, and in the draw.
        let logits = 3 * answers * self.config.vocabulary;
        let pairs = (rows * context.min(CARD_PAIRS / CARD_CHUNK)).max(longest_rows * context);
        // Each tensor of scores has a page, and smaller pages are still in use as they grow. All other
        // tensors share one more.
        let page = self.widest(|layer| scores(layer, pairs));
        rows * self.row_numbers(engine) + logits + 2 * self.score_numbers(pairs) + page
    }

    fn graph_numbers(&self, engine: &EngineOptions) -> usize {
        // The first card has the parts of the logits, and the whole.
        let copies = if engine.split > 1 { 2 } else { 1 };
        let row = self.row_numbers(engine) + copies * self.config.vocabulary;
        let context = self.context(engine) as usize;
        let graph = |rows: &usize| rows * row + self.score_numbers(rows * context);
        GRAPHS.iter().map(graph).sum()
    }

    /// What a layer holds for each token, without an indexer's scores.
    fn row_numbers(&self, engine: &EngineOptions) -> usize {
        let hidden = self.config.hidden;
        let experts = self.widest(|layer| layer.experts().map_or(0, |own| own.per_token * hidden));
        let heads = self.widest(|layer| match layer.attention {
            Attention::Latent(_) => layer.heads * 3 * layer.entry_width(),
            Attention::Recurrent(sizes) => {
                2 * sizes.channels(layer.heads) + 3 * layer.heads * sizes.value_dim
            }
            _ => layer.heads * 3 * layer.head_dim(),
        });
        // The streams, their copy in a product, and a memory for each.
        let streams = match self.config.residual {
            Residual::HyperConnections(shape) => 3 * shape.streams * hidden,
            Residual::Single => 0,
        };
        let own_heads = heads / engine.split.max(1) as usize;
        streams + 3 * self.widest(LayerSpec::intermediate) + experts + own_heads
    }

    /// The most scores that exist at once. A layer that chooses candidates ranks a copy of its own.
    fn score_numbers(&self, pairs: usize) -> usize {
        self.widest(|layer| {
            let has_copy = layer.windowed().is_some_and(|own| own.candidates.is_some());
            (1 + usize::from(has_copy)) * scores(layer, pairs)
        })
    }

    fn widest(&self, width: impl Fn(&LayerSpec) -> usize) -> usize {
        self.config.layers.iter().map(width).max().unwrap_or(0)
    }
}

/// The part of [`Footprint::step_bytes`] that NCCL takes as the cards connect. A worker measures it instead.
pub fn connection_bytes(engine: &EngineOptions) -> u64 {
    u64::from(engine.split.max(1).next_power_of_two().ilog2()) * CONNECTION_BYTES
}

/// An indexer's scores for so many pairs of tokens. They are allocated in powers of two.
fn scores(layer: &LayerSpec, pairs: usize) -> usize {
    let windowed = layer.windowed();
    let ratio = windowed.map_or(1, |own| own.compression.ratio.max(1));
    let scores = pairs.div_ceil(ratio).next_power_of_two();
    layer.indexer.map_or(0, |_| scores)
}
