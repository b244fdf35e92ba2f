//! The memory that a forward step needs beside the weights and the KV cache: activations, CUDA graphs and NCCL's
//! buffers.
//!
//! On a GPU these are upper bounds, which `tests/gpu/run full_size` compares with what workers allocate.

use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_formats::model::config::{AttentionSpec, LayerSpec, ResidualKind};

use crate::{EXTRA_SEQUENCE_SLOTS, IMAGE_FEATURE_CACHE_BYTES, ModelFootprint, vision, windows};

/// The most prefill tokens in a step on a GPU. A step of an MoE model reads nearly all weights, so it should have many
/// rows for each expert.
pub const MAX_GPU_PREFILL_TOKENS: usize = 2048;

/// The limit for a step's prefill tokens times the length of its longest sequence. An indexer scores each such
/// query-key pair.
pub const MAX_GPU_QUERY_KEY_PAIRS: usize = 1 << 29;

/// The batch sizes (rows) of the steps that a GPU captures as CUDA graphs. Each graph keeps its tensors.
pub const CUDA_GRAPH_BATCH_SIZES: [usize; 24] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 24, 32, 48, 64, 96, 128, 192, 256,
];

/// Draft tokens can fill a step to this many rows, however small the batch is.
const MIN_PLANNED_GRAPH_ROWS: usize = 128;

/// A GPU pads the rows of a large step to a multiple of this.
const STEP_ROW_ALIGNMENT: usize = 64;

/// Kept free on a GPU for any model. Kernels, the nodes of CUDA graphs and the driver's rounding take up to half, and
/// adapters a quarter.
pub(crate) const GPU_HEADROOM_BYTES: u64 = 2 << 30;

/// An estimate of NCCL's buffers for each peer of a GPU in an all-reduce.
const NCCL_BYTES_PER_PEER: u64 = 384 << 20;

impl ModelFootprint {
    /// The memory that steps need. On a host, everything except recurrent states and images is part of the operating
    /// system's share.
    pub fn step_bytes(&self, engine: &EngineOptions) -> u64 {
        let states = self.kv_cache(engine).reserved_bytes();
        let images = self.vision.as_ref().map(vision::step_bytes);
        if matches!(engine.device, ComputeDevice::Cpu | ComputeDevice::Wgpu) {
            return states + images.map_or(0, |bytes| bytes + IMAGE_FEATURE_CACHE_BYTES as u64);
        }
        // A matrix that a split cuts inside of a tile is converted to f16.
        let converted = match engine.split {
            0 | 1 => 0,
            _ => self.weight_bytes(engine) / 100,
        };
        let persistent = states + windows::bytes(&self.config, engine, 0) + converted;
        let elements = self.prefill_elements(engine) + self.graph_elements(engine);
        GPU_HEADROOM_BYTES
            + nccl_bytes(engine)
            + images.unwrap_or(0)
            + persistent
            + 4 * elements as u64
    }

    /// The number of all-reduces in all CUDA graphs together: two in each layer, and those of the embedding and the
    /// logits.
    pub fn graph_all_reduces(&self) -> u64 {
        (CUDA_GRAPH_BATCH_SIZES.len() * 2 * (self.config.layers.len() + 1)) as u64
    }

    /// The elements of the largest step's tensors. They share pages, each as large as the largest tensor.
    fn prefill_elements(&self, engine: &EngineOptions) -> usize {
        let sequences = engine.max_batch as usize + EXTRA_SEQUENCE_SLOTS as usize;
        let rows = (MAX_GPU_PREFILL_TOKENS + sequences).next_multiple_of(STEP_ROW_ALIGNMENT);
        let context = self.max_context(engine) as usize;
        let longest_rows = (MAX_GPU_PREFILL_TOKENS.min(MAX_GPU_QUERY_KEY_PAIRS / context)
            + sequences)
            .next_multiple_of(STEP_ROW_ALIGNMENT);
        // A sequence's logits exist three times: as sums, as a result, and in the sampler.
        let logits = 3 * sequences * self.config.vocab_size;
        let pairs = (rows * context.min(MAX_GPU_QUERY_KEY_PAIRS / MAX_GPU_PREFILL_TOKENS))
            .max(longest_rows * context);
        // Each tensor of scores has a page, and smaller pages are still in use as they grow. All other
        // tensors share one more.
        let page = self.max_over_layers(|layer| indexer_scores(layer, pairs));
        rows * self.elements_per_token(engine) + logits + 2 * self.peak_score_elements(pairs) + page
    }

    fn graph_elements(&self, engine: &EngineOptions) -> usize {
        // Rank 0 has the shards of the logits, and the whole.
        let copies = if engine.split > 1 { 2 } else { 1 };
        let row = self.elements_per_token(engine) + copies * self.config.vocab_size;
        let context = self.max_context(engine) as usize;
        let graph = |rows: &usize| rows * row + self.peak_score_elements(rows * context);
        let max_rows = max_graph_rows(engine.max_batch as usize);
        let sizes = CUDA_GRAPH_BATCH_SIZES
            .iter()
            .filter(|rows| **rows <= max_rows);
        sizes.map(graph).sum()
    }

    /// The activations that a layer holds for each token, without an indexer's scores.
    pub(crate) fn elements_per_token(&self, engine: &EngineOptions) -> usize {
        let hidden_size = self.config.hidden_size;
        let experts =
            self.max_over_layers(|layer| layer.moe().map_or(0, |moe| moe.per_token * hidden_size));
        let heads = self.max_over_layers(|layer| match layer.attention {
            AttentionSpec::Mla(_) => layer.heads * 3 * layer.kv_entry_dim(),
            AttentionSpec::Recurrent(spec) => {
                2 * spec.conv_dim(layer.heads) + 3 * layer.heads * spec.value_dim
            }
            _ => layer.heads * 3 * layer.head_dim(),
        });
        // The residual streams, their copy in a matmul, and an n-gram memory for each.
        let streams = match self.config.residual {
            ResidualKind::HyperConnections(shape) => 3 * shape.streams * hidden_size,
            ResidualKind::Single => 0,
        };
        let heads_per_rank = heads / engine.split.max(1) as usize;
        streams + 3 * self.max_over_layers(LayerSpec::intermediate_size) + experts + heads_per_rank
    }

    /// The most indexer scores that exist at once. A layer that selects candidate blocks ranks a copy of its scores.
    fn peak_score_elements(&self, pairs: usize) -> usize {
        self.max_over_layers(|layer| {
            let has_copy = layer
                .windowed()
                .is_some_and(|attention| attention.candidates.is_some());
            (1 + usize::from(has_copy)) * indexer_scores(layer, pairs)
        })
    }

    fn max_over_layers(&self, measure: impl Fn(&LayerSpec) -> usize) -> usize {
        self.config.layers.iter().map(measure).max().unwrap_or(0)
    }
}

/// The rows of the largest CUDA graph of a deployment.
pub fn max_graph_rows(max_batch: usize) -> usize {
    // A step is padded to the next graph, and urgent sequences run beside a full batch.
    let rows = (max_batch + EXTRA_SEQUENCE_SLOTS as usize).max(MIN_PLANNED_GRAPH_ROWS);
    let larger = CUDA_GRAPH_BATCH_SIZES.partition_point(|size| *size < rows);
    CUDA_GRAPH_BATCH_SIZES[larger.min(CUDA_GRAPH_BATCH_SIZES.len() - 1)]
}

/// The part of [`ModelFootprint::step_bytes`] that NCCL takes as the GPUs connect. A worker measures it instead.
pub fn nccl_bytes(engine: &EngineOptions) -> u64 {
    u64::from(engine.split.max(1).next_power_of_two().ilog2()) * NCCL_BYTES_PER_PEER
}

/// The elements of an indexer's scores for this many query-key pairs. They are allocated in powers of two.
fn indexer_scores(layer: &LayerSpec, pairs: usize) -> usize {
    let windowed = layer.windowed();
    let ratio = windowed.map_or(1, |attention| attention.compression.ratio.max(1));
    let scores = pairs.div_ceil(ratio).next_power_of_two();
    layer.indexer.map_or(0, |_| scores)
}
