//! Reads the parts of sparse attention from a checkpoint.

use izar_formats::model::config;
use izar_kernels::sparse::{IndexerProjections, LightningIndexer, SparseMla};
use izar_kernels::{LayerNorm, MlaShape, PackedWeightFormat};

use super::Error;
use super::layers::{AxisShard, LayerLoader};

/// The epsilon of the indexer's key norm. No configuration states it; the value is the one in transformers.
const INDEXER_KEY_NORM_EPSILON: f32 = 1e-6;

/// Reads what an indexer adds to MLA, and allocates the KV cache and the indexer's key cache.
pub fn load_sparse_mla(
    loader: &LayerLoader<'_>,
    name: &str,
    shape: MlaShape,
    spec: &config::LayerSpec,
    q_lora_rank: usize,
) -> Result<SparseMla, Error> {
    let lightning_indexer =
        |indexer| load_lightning_indexer(loader, name, spec, indexer, q_lora_rank);
    Ok(SparseMla {
        shape,
        indexer: spec.indexer.map(lightning_indexer).transpose()?,
        kv_cache: loader.new_sparse_cache(1, shape.key_dim),
    })
}

fn load_lightning_indexer(
    loader: &LayerLoader<'_>,
    name: &str,
    spec: &config::LayerSpec,
    indexer: config::SparseIndexerSpec,
    q_lora_rank: usize,
) -> Result<LightningIndexer, Error> {
    let norm =
        |part| loader.load_vector(&format!("{name}.indexer.k_norm.{part}"), indexer.head_dim);
    Ok(LightningIndexer {
        projections: load_indexer_projections(loader, name, indexer, q_lora_rank)?,
        key: loader.load_projection(
            &format!("{name}.indexer.wk"),
            AxisShard::full(indexer.head_dim),
            AxisShard::full(loader.config.hidden_size),
        )?,
        key_norm: LayerNorm {
            weight: norm("weight")?,
            bias: norm("bias")?,
            epsilon: INDEXER_KEY_NORM_EPSILON,
        },
        key_cache: loader.new_sparse_cache(1, indexer.head_dim),
        rotary_dim: spec.rotary_dim(),
        interleaved: spec.index_interleaved,
    })
}

/// `name` is that of the attention. Every tensor-parallel rank has the whole indexer.
pub fn load_indexer_projections(
    loader: &LayerLoader<'_>,
    name: &str,
    shape: config::SparseIndexerSpec,
    q_lora_rank: usize,
) -> Result<IndexerProjections, Error> {
    let [query, weights] = ["wq_b", "weights_proj"].map(|part| format!("{name}.indexer.{part}"));
    Ok(IndexerProjections {
        shape,
        query: loader.load_projection(
            &query,
            AxisShard::full(shape.heads * shape.head_dim),
            AxisShard::full(q_lora_rank),
        )?,
        head_weights: loader.load_linear(
            PackedWeightFormat::F32,
            &[(&weights, shape.heads)],
            loader.config.hidden_size,
            false,
        )?,
    })
}
