//! Reads the parts of sparse attention from a checkpoint.

use izar_formats::model::config;
use izar_kernels::sparse::{Chooser, Indexer, SparseLatent};
use izar_kernels::{Format, Latent, LayerNorm};

use super::Error;
use super::layers::{Cut, Loading};

/// No configuration states it; the value is the one in transformers.
const KEY_EPSILON: f32 = 1e-6;

/// Reads what an indexer adds to latent attention, and allocates both caches.
pub fn load_latent(
    loading: &Loading<'_>,
    name: &str,
    shape: Latent,
    spec: &config::LayerSpec,
    q_rank: usize,
) -> Result<SparseLatent, Error> {
    let chooser = |indexer| load_chooser(loading, name, spec, indexer, q_rank);
    Ok(SparseLatent {
        shape,
        chooser: spec.indexer.map(chooser).transpose()?,
        latents: loading.entries(1, shape.width),
    })
}

fn load_chooser(
    loading: &Loading<'_>,
    name: &str,
    spec: &config::LayerSpec,
    indexer: config::Indexer,
    q_rank: usize,
) -> Result<Chooser, Error> {
    let norm = |part| loading.vector(&format!("{name}.indexer.k_norm.{part}"), indexer.dim);
    Ok(Chooser {
        indexer: load_indexer(loading, name, indexer, q_rank)?,
        key: loading.projection(
            &format!("{name}.indexer.wk"),
            Cut::whole(indexer.dim),
            Cut::whole(loading.config.hidden),
        )?,
        key_norm: LayerNorm {
            weight: norm("weight")?,
            bias: norm("bias")?,
            epsilon: KEY_EPSILON,
        },
        keys: loading.entries(1, indexer.dim),
        rotary: spec.rotary_dim(),
        neighbours: spec.index_interleaved,
    })
}

/// `name` is that of the attention. Every process of a split model has the whole indexer.
pub fn load_indexer(
    loading: &Loading<'_>,
    name: &str,
    shape: config::Indexer,
    q_rank: usize,
) -> Result<Indexer, Error> {
    let [query, weights] = ["wq_b", "weights_proj"].map(|part| format!("{name}.indexer.{part}"));
    Ok(Indexer {
        shape,
        query: loading.projection(
            &query,
            Cut::whole(shape.heads * shape.dim),
            Cut::whole(q_rank),
        )?,
        weights: loading.linear(
            Format::F32,
            &[(&weights, shape.heads)],
            loading.config.hidden,
            false,
        )?,
    })
}
