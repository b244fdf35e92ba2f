//! The operations that models are built from.
//!
//! [`Ops`] has one of three backends (`backend`). The kernels in `cpu` and `cuda` are our own, and work on
//! Burn's tensors. `reference` uses plain Burn operations and runs on any device; tests compare the
//! kernels with it. A model consists of [`Linear`] layers and one [`Cache`] per layer, and passes
//! Burn tensors from one operation to the next. Layers and caches belong to the backend that made them.
//!
//! This crate owns the choice of the backend, and the cards: their kernels, their drivers, and the
//! deadlines while one is set up (`startup`). It uses `izar-cpu`, `izar-common` and `izar-formats`, and
//! knows no model family, no job and no text.
#![deny(unsafe_code)]

mod all_reduce;
mod backend;
pub mod choices;
pub mod cuda;
mod draw;
pub mod dry_run;
pub mod experts;
mod gates;
pub mod gradients;
pub mod host;
pub mod ledger;
mod linear;
mod logits;
mod low_rank;
pub mod patches;
pub mod probe;
mod recall;
pub mod recurrent;
pub mod reference;
pub mod self_test;
pub mod sparse;
pub mod startup;
mod steps;

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::{Device, Tensor, s};
use izar_formats::model::quantized::Quantized;

pub use all_reduce::{AllReduce, Block};
use backend::Backend;
pub use backend::Path;
pub use cpu::attention::{Grouped, Latent, Span, TOKENS};
use cpu::isa::Isa;
use cpu::pack::Packed;
pub use cpu::pack::{Format, Row};
use cpu::sparse::{Key, Keys};
pub use cpu::{CacheFormat, HeadNorms};
pub use draw::{Draw, Edit};
pub use izar_cpu as cpu;
pub use linear::{Heads, Input, Linear, Mlp};
pub use logits::Logits;
pub use low_rank::LowRank;
pub use recall::Recall;
pub use reference::{tensor, values};
pub use steps::Steps;

/// The version of the CPU's kernels, part of the numerics id. Increase it with every change that affects
/// results, even in the last bit.
pub const KERNELS: u32 = 6;

/// The same for cards, so that a change to their kernels leaves the id of CPUs as it is.
pub const CARD_KERNELS: u32 = 5;

/// The operations on one device.
#[derive(Debug, Clone)]
pub struct Ops {
    backend: Backend,
    device: Device,
}

impl Ops {
    pub fn tensor<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Tensor<D> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => tensor(values, shape, &self.device),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.tensor(values, shape),
        }
    }

    /// The rows that a step with this many tokens should have. A card checks each new size of a product.
    pub fn padded(&self, rows: usize) -> usize {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => rows,
            #[cfg(feature = "gpu")]
            Backend::Card(_) => cuda::bucket(rows),
        }
    }

    /// Returns the rows of `x` with these indexes. A card adds rows until they fill a bucket.
    pub fn select(&self, x: Tensor<2>, rows: &[usize]) -> Tensor<2> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => {
                x.select(0, reference::indices(rows.iter().copied(), &self.device))
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.select(x, rows),
        }
    }

    /// Waits for a result that nobody will read. A card reports a failed kernel only through the
    /// tensors that depend on it, so without this a cache could stay unwritten unnoticed.
    pub fn finish(&self, result: Tensor<2>) {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => drop(result),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.check(result),
        }
    }

    /// Returns to a card's driver what was only needed for loading.
    pub fn release_memory(&self) {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => {}
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.release_memory(),
        }
    }

    /// Creates a linear layer. `row` returns the weights of each output.
    pub fn linear<'a>(
        &self,
        format: Format,
        outputs: usize,
        inputs: usize,
        row: impl Fn(usize) -> Row<'a> + Sync,
        bias: Option<Vec<f32>>,
        terms: usize,
    ) -> Linear {
        match &self.backend {
            Backend::Reference => Linear::reference(
                Packed::new(format, outputs, inputs, row),
                bias,
                &self.device,
            ),
            Backend::Cpu(isa) => {
                Linear::cpu(*isa, Packed::new(format, outputs, inputs, row), bias, terms)
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                Linear::Card(cuda::Matrix::new(card, format, [outputs, inputs], row, bias).into())
            }
        }
    }

    /// Creates a linear layer that keeps the weights of a result of [`Quantized::cut`].
    pub fn keep(&self, matrix: &Quantized, bias: Option<Vec<f32>>, terms: usize) -> Linear {
        match &self.backend {
            Backend::Reference => Linear::reference(Packed::keep(matrix), bias, &self.device),
            Backend::Cpu(isa) => Linear::cpu(*isa, Packed::keep(matrix), bias, terms),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => Linear::Card(cuda::Matrix::keep(card, matrix, bias).into()),
        }
    }

    /// Scales each row of `x`, `[rows, width]`, to a root mean square of 1, then multiplies it by
    /// `weight`, `[width]`. A card has no kernel for this alone: see [`Ops::normed`].
    pub fn rms_norm(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Tensor<2> {
        match &self.backend {
            Backend::Reference => reference::rms_norm(x, weight, epsilon),
            Backend::Cpu(isa) => cpu::rms_norm(*isa, x, weight, epsilon),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => reference::rms_norm(x, weight, epsilon),
        }
    }

    /// Like [`Ops::rms_norm`], for the input of linear layers. A card leaves the work to them.
    pub fn normed(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Input {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => self.rms_norm(x, weight, epsilon).into(),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => Input {
                rows: x,
                norm: Some((weight.clone(), epsilon)),
            },
        }
    }

    /// Computes the gated activation `silu(gate) * up`. `gate_up` is `[rows, 2 * width]`, gates
    /// first.
    pub fn swiglu(&self, gate_up: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference => reference::swiglu(gate_up),
            Backend::Cpu(isa) => cpu::swiglu(*isa, gate_up),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.swiglu(gate_up),
        }
    }

    /// Shifts and scales each row of `x`, `[rows, width]`, to a mean of 0 and a variance of 1, then
    /// applies the weight and the bias of `norm`.
    pub fn layer_norm(&self, x: Tensor<2>, norm: &LayerNorm) -> Tensor<2> {
        let LayerNorm {
            weight,
            bias,
            epsilon,
        } = norm;
        match &self.backend {
            Backend::Reference => reference::layer_norm(x, weight, bias, *epsilon),
            Backend::Cpu(isa) => cpu::layer_norm(*isa, x, weight, bias, *epsilon),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.layer_norm(x, norm),
        }
    }

    /// Computes the activation x Φ(x), with the normal distribution's Φ.
    pub fn gelu(&self, x: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference => reference::gelu(x),
            Backend::Cpu(isa) => cpu::gelu(*isa, x),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.gelu(x),
        }
    }

    /// Attention in an encoder: every row sees all rows of its own input, and nothing is cached.
    ///
    /// `qkv` is `[rows, 3 * heads * dim]`, and `lengths` are the rows of each input. Returns `[rows,
    /// heads * dim]`.
    pub fn encode(&self, shape: Grouped, qkv: Tensor<2>, lengths: &Arc<Vec<usize>>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference => reference::encode(shape, qkv, lengths),
            Backend::Cpu(isa) => cpu::encode(*isa, shape, qkv, lengths),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.encode(shape, qkv, lengths),
        }
    }

    /// Prepares a step: the position of each row, and its rotation.
    ///
    /// `frequencies` are radians per position, one for each pair. Cosines and sines are multiplied
    /// by `magnitude`.
    pub fn plan(&self, spans: Vec<Span>, frequencies: &[f32], magnitude: f32) -> Plan {
        let positions = spans.iter().flat_map(|s| s.start..s.start + s.rows.len());
        let angles: Vec<f32> = positions
            .flat_map(|p| frequencies.iter().map(move |f| p as f32 * f))
            .collect();
        self.plan_with(spans, &angles, frequencies.len(), magnitude)
    }

    /// Like [`Ops::plan`], with any `angles`, `[rows, pairs]`.
    pub fn plan_with(
        &self,
        spans: Vec<Span>,
        angles: &[f32],
        pairs: usize,
        magnitude: f32,
    ) -> Plan {
        let cos: Vec<f32> = angles.iter().map(|a| a.cos() * magnitude).collect();
        let sin: Vec<f32> = angles.iter().map(|a| a.sin() * magnitude).collect();
        let shape = [angles.len() / pairs.max(1), 1, pairs];
        let prepared = match &self.backend {
            Backend::Reference => {
                let cos = self.tensor(cos.clone(), shape);
                let sin = self.tensor(sin.clone(), shape);
                Prepared::Reference(reference::Rotation::new(cos, sin))
            }
            Backend::Cpu(_) => Prepared::Host,
            #[cfg(feature = "gpu")]
            Backend::Card(_) => Prepared::Host,
        };
        Plan {
            step: Arc::new(cpu::Step { spans, cos, sin }),
            prepared,
        }
    }

    /// Rotates pairs along the last axis of `x`, `[rows, heads, dim]`, by each row's position. With
    /// `neighbours`, the pairs are (0, 1), (2, 3), …; otherwise (i, i + dim / 2).
    pub fn rotate(&self, x: Tensor<3>, plan: &Plan, neighbours: bool) -> Tensor<3> {
        match &self.backend {
            Backend::Reference => plan.rotation().apply(x, neighbours),
            Backend::Cpu(isa) => cpu::rotate(*isa, x, &plan.step, neighbours),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.rotate(x, plan.on_card(), neighbours),
        }
    }

    /// Normalizes and rotates the parts of latent attention. Returns the queries, `[rows, heads,
    /// width]`, and the new rows of the cache, `[rows, width]`.
    pub fn join_latent(
        &self,
        shape: Latent,
        parts: LatentParts<'_>,
        plan: &Plan,
    ) -> (Tensor<3>, Tensor<2>) {
        match &self.backend {
            Backend::Reference => self.join_latent_unfused(shape, parts, plan),
            Backend::Cpu(isa) => {
                let call = cpu::heads::Join {
                    isa: *isa,
                    shape,
                    epsilon: parts.epsilon,
                    neighbours: parts.neighbours,
                    step: plan.step.clone(),
                };
                cpu::heads::join(call, parts.queries, parts.absorbed, parts.kv, parts.norm)
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.join_latent(shape, parts, plan.on_card()),
        }
    }

    fn join_latent_unfused(
        &self,
        shape: Latent,
        parts: LatentParts<'_>,
        plan: &Plan,
    ) -> (Tensor<3>, Tensor<2>) {
        let ([rows, _, query_width], rank) = (parts.queries.dims(), shape.rank);
        let rotated = shape.width - rank;
        let latent = self.rms_norm(
            parts.kv.clone().slice(s![.., 0..rank]),
            parts.norm,
            parts.epsilon,
        );
        let key = parts.kv.slice(s![.., rank..]).reshape([rows, 1, rotated]);
        let key = self.rotate(key, plan, parts.neighbours);
        let turned = parts.queries.slice(s![.., .., query_width - rotated..]);
        let turned = self.rotate(turned, plan, parts.neighbours);
        (
            Tensor::cat(vec![parts.absorbed, turned], 2),
            Tensor::cat(vec![latent, key.reshape([rows, rotated])], 1),
        )
    }

    /// The most blocks in a cache with `width` numbers for each token. Their ids have 32 bits, and on a
    /// card they lie in one buffer.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn block_limit(&self, format: CacheFormat, width: usize) -> u64 {
        let size = format.bytes();
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => u32::MAX.into(),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.buffer_limit(size as u64) / (TOKENS * width * size) as u64,
        }
    }

    /// Creates the empty cache of a layer with grouped-query attention.
    pub fn grouped_cache(&self, shape: Grouped, format: CacheFormat, blocks: usize) -> Cache {
        match &self.backend {
            Backend::Reference => {
                let heads = [shape.kv_heads, shape.dim];
                Cache::Reference(reference::Cache::new(
                    format,
                    blocks,
                    heads,
                    Some(heads),
                    &self.device,
                ))
            }
            Backend::Cpu(isa) => Cache::Cpu(
                *isa,
                cpu::Cache::grouped(shape, format, blocks, &self.device),
            ),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                let width = 2 * shape.kv_heads * shape.dim;
                Cache::Card(cuda::Cache::new(card, format, blocks, TOKENS, width))
            }
        }
    }
    /// Creates the empty cache of a layer with latent attention.
    pub fn latent_cache(&self, shape: Latent, format: CacheFormat, blocks: usize) -> Cache {
        match &self.backend {
            Backend::Reference => Cache::Reference(reference::Cache::new(
                format,
                blocks,
                [1, shape.width],
                None,
                &self.device,
            )),
            Backend::Cpu(isa) => Cache::Cpu(
                *isa,
                cpu::Cache::latent(shape, format, blocks, &self.device),
            ),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                Cache::Card(cuda::Cache::new(card, format, blocks, TOKENS, shape.width))
            }
        }
    }

    /// Grouped-query attention: normalizes the heads (if there are `norms`), rotates queries and
    /// keys, stores keys and values, and attends each row to its own sequence, up to its own
    /// position.
    ///
    /// `qkv` is `[rows, (heads + 2 * kv_heads) * dim]`. Returns `[rows, heads * dim]`. Cost: O(rows
    /// * context) multiply-adds.
    pub fn attend(
        &self,
        shape: Grouped,
        norms: Option<&HeadNorms>,
        qkv: Tensor<2>,
        cache: &mut Cache,
        plan: &Plan,
    ) -> Tensor<2> {
        match cache {
            Cache::Reference(cache) => {
                reference::grouped(shape, norms, qkv, cache, &plan.step.spans, plan.rotation())
            }
            Cache::Cpu(isa, cache) => cpu::grouped(*isa, shape, norms, qkv, cache, &plan.step),
            #[cfg(feature = "gpu")]
            Cache::Card(cache) => cache.attend_grouped(shape, norms, qkv, plan.on_card()),
        }
    }

    /// Attends the heads of one token to chosen keys, each `[width]`, whose first `rank` numbers are the values.
    /// `queries` is `[heads, width]` and `out` is `[heads, rank]`. `sinks`, `[heads]`, are further logits
    /// that only enlarge the denominator of the softmax.
    pub fn attend_chosen(
        &self,
        shape: Latent,
        queries: &[f32],
        keys: &[&[f32]],
        sinks: Option<&[f32]>,
        out: &mut [f32],
    ) {
        let keys = Keys {
            counts: &[keys.len()],
            get: &|_, key| Key::F32(keys[key]),
        };
        self.attend_rows(shape, Some(queries), keys, sinks, out);
    }

    /// An indexer's score of each key for one token: `Σ weight · relu(query · key)` over its heads. `queries` is
    /// `[heads, dim]`, `weights` is `[heads]`, and `keys` is `[count, dim]`.
    pub fn index_scores(&self, queries: &[f32], weights: &[f32], keys: &[f32]) -> Vec<f32> {
        let dim = queries.len() / weights.len();
        let mut scores = vec![0.0; keys.len() / dim];
        let keys = Keys {
            counts: &[scores.len()],
            get: &|_, key| Key::F32(&keys[key * dim..][..dim]),
        };
        self.score_rows(queries, weights, keys, &mut scores);
        scores
    }

    /// Latent attention in its absorbed form: stores `new`, `[rows, width]`, and attends `queries`,
    /// `[rows, heads, width]`, to the stored rows, whose first `rank` numbers are the values. The
    /// inputs must already be rotated. Returns `[rows, heads, rank]`.
    pub fn attend_latent(
        &self,
        shape: Latent,
        queries: Tensor<3>,
        new: Tensor<2>,
        cache: &mut Cache,
        plan: &Plan,
    ) -> Tensor<3> {
        match cache {
            Cache::Reference(cache) => {
                reference::latent(shape, queries, new, cache, &plan.step.spans)
            }
            Cache::Cpu(isa, cache) => cpu::latent(*isa, shape, queries, new, cache, &plan.step),
            #[cfg(feature = "gpu")]
            Cache::Card(cache) => {
                let keys = &plan.on_card().keys;
                cache.put(new, keys);
                cache.attend_latent(shape, queries, keys)
            }
        }
    }
}

/// The weight and the bias of a layer norm, each `[width]`.
#[derive(Debug, Clone)]
pub struct LayerNorm {
    pub weight: Tensor<1>,
    pub bias: Tensor<1>,
    pub epsilon: f32,
}

/// The projections that latent attention starts from.
pub struct LatentParts<'a> {
    /// `[rows, heads, dim]`. The last channels of each head are rotated.
    pub queries: Tensor<3>,
    /// Their other channels in the latent space, `[rows, heads, rank]`.
    pub absorbed: Tensor<3>,
    /// `[rows, width]`: the latent vector, then the part of the key that is rotated.
    pub kv: Tensor<2>,
    /// The norm of the latent vector.
    pub norm: &'a Tensor<1>,
    pub epsilon: f32,
    /// See [`Ops::rotate`].
    pub neighbours: bool,
}

/// The data that all layers of a step share.
#[derive(Debug, Clone)]
pub struct Plan {
    step: Arc<cpu::Step>,
    prepared: Prepared,
}

/// What a backend has made of a step's positions and angles.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a step has only one")]
enum Prepared {
    /// Nothing: the CPU's kernels read them in place, and a card gets its copy in [`Steps::run`].
    Host,
    Reference(reference::Rotation),
    #[cfg(feature = "gpu")]
    Card(cuda::Plan),
}

impl Plan {
    pub fn spans(&self) -> &[Span] {
        &self.step.spans
    }
    /// The step's copy on the card, which [`cuda::Steps`] has made.
    #[cfg(feature = "gpu")]
    pub fn on_card(&self) -> &cuda::Plan {
        let Prepared::Card(plan) = &self.prepared else {
            unreachable!("the step is on the card")
        };
        plan
    }

    fn rotation(&self) -> &reference::Rotation {
        let Prepared::Reference(rotation) = &self.prepared else {
            unreachable!("a model has plans of its own backend")
        };
        rotation
    }
}

/// Creates a [`Span`].
pub fn span(rows: Range<usize>, start: usize, blocks: Vec<u32>) -> Span {
    Span {
        rows,
        start,
        blocks,
    }
}

/// The keys and values of a layer, in blocks.
#[derive(Debug)]
pub enum Cache {
    Cpu(Isa, cpu::Cache),
    Reference(reference::Cache),
    #[cfg(feature = "gpu")]
    Card(cuda::Cache),
}

impl Cache {
    /// Resets blocks to zero.
    pub fn clear(&mut self, blocks: &[u32]) {
        match self {
            Self::Cpu(_, cache) => cache.clear(blocks),
            Self::Reference(cache) => cache.clear(blocks),
            #[cfg(feature = "gpu")]
            Self::Card(cache) => cache.clear(blocks),
        }
    }
    /// Copies whole blocks, given as `(from, to)`.
    pub fn copy(&mut self, blocks: &[(u32, u32)]) {
        match self {
            Self::Cpu(_, cache) => cache.copy(blocks),
            Self::Reference(cache) => cache.copy(blocks),
            #[cfg(feature = "gpu")]
            Self::Card(cache) => cache.copy(blocks),
        }
    }
}

#[cfg(test)]
mod tests;
