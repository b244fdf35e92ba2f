//! The operations that models are built from.
//!
//! [`Ops`] offers three paths. The kernels in `cpu` and `cuda` are our own, as extensions of Burn's
//! backends. `reference` uses plain Burn operations and runs on any device; tests compare the
//! kernels with it. A model consists of [`Linear`] layers and one [`Cache`] per layer, and passes
//! Burn tensors from one operation to the next. It never needs to know which path it uses.
//!
//! This crate owns the choice between the paths, and the cards: their kernels, their drivers, and the
//! deadlines while one is set up (`startup`). It uses `izar-cpu`, `izar-common` and `izar-formats`, and
//! knows no model family, no job and no text.
#![deny(unsafe_code)]

mod all_reduce;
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
use izar_common::wire::agent;
use izar_formats::model::quantized::Quantized;

pub use all_reduce::{AllReduce, Block};
pub use cpu::attention::{Grouped, Latent, Span, TOKENS};
use cpu::isa::Isa;
use cpu::pack::Packed;
pub use cpu::pack::{Format, Row};
pub use cpu::{CacheFormat, HeadNorms};
pub use draw::{Draw, Edit};
pub use izar_cpu as cpu;
pub use linear::{Heads, Input, Linear, Mlp};
pub use logits::Logits;
pub use low_rank::LowRank;
pub use recall::Recall;
pub use reference::{tensor, values};
pub use steps::Steps;

/// Returns from the function with `result` if `ops` has a card.
macro_rules! on_card {
    ($ops:expr, $card:ident => $result:expr) => {
        #[cfg(feature = "gpu")]
        if let Some($card) = $ops.card() {
            return $result;
        }
    };
}

pub(crate) use on_card;

/// The version of the CPU's kernels, part of the numerics id. Increase it with every change that affects
/// results, even in the last bit.
pub const KERNELS: u32 = 4;

/// The same for cards, so that a change to their kernels leaves the id of CPUs as it is.
pub const CARD_KERNELS: u32 = 5;

/// The implementation of the operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// Burn's own operations, f32.
    Reference,
    /// Our own kernels. Those for cards ignore the instruction set.
    Kernels(Isa),
}

/// The operations on one device.
#[derive(Debug, Clone)]
pub struct Ops {
    /// With a `card`, this is the reference, which computes what has no kernel there.
    path: Path,
    device: Device,
    #[cfg(feature = "gpu")]
    card: Option<cuda::Card>,
}

impl Ops {
    /// Computes on the CPU, with either path.
    pub fn cpu(path: Path) -> Self {
        Self {
            path,
            device: Device::flex(),
            #[cfg(feature = "gpu")]
            card: None,
        }
    }
    /// Computes on any device. Only a card can have `tensor_cores`.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn open(
        device: agent::Device,
        path: Path,
        tensor_cores: bool,
    ) -> Result<Self, cuda::Error> {
        if device == agent::Device::Cpu {
            return Ok(Self::cpu(path));
        }
        Ok(Self {
            path: Path::Reference,
            device: cuda::open(device)?,
            #[cfg(feature = "gpu")]
            card: (path != Path::Reference)
                .then(|| cuda::Card::open(device, tensor_cores))
                .transpose()?,
        })
    }
    /// The card, if its kernels are used.
    #[cfg(feature = "gpu")]
    pub fn card(&self) -> Option<&cuda::Card> {
        self.card.as_ref()
    }
    /// Whether the kernels of a card are used.
    pub fn has_card(&self) -> bool {
        on_card!(self, _card => true);
        false
    }
    pub fn device(&self) -> &Device {
        &self.device
    }

    pub fn tensor<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Tensor<D> {
        on_card!(self, card => card.tensor(values, shape));
        tensor(values, shape, &self.device)
    }

    /// The rows that a step with this many tokens should have. A card checks each new size of a product.
    pub fn padded(&self, rows: usize) -> usize {
        on_card!(self, _card => cuda::bucket(rows));
        rows
    }

    /// Returns the rows of `x` with these indexes. A card adds rows until they fill a bucket.
    pub fn select(&self, x: Tensor<2>, rows: &[usize]) -> Tensor<2> {
        on_card!(self, card => card.select(x, rows));
        x.select(0, reference::indices(rows.iter().copied(), &self.device))
    }

    /// Waits for a result that nobody will read. A card reports a failed kernel only through the
    /// tensors that depend on it, so without this a cache could stay unwritten unnoticed.
    pub fn finish(&self, result: Tensor<2>) {
        on_card!(self, card => card.check(result));
        drop(result);
    }

    /// Returns to a card's driver what was only needed for loading.
    pub fn release_memory(&self) {
        #[cfg(feature = "gpu")]
        if let Some(card) = self.card() {
            card.release_memory();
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
        on_card!(self, card => Linear::Card(cuda::Matrix::new(card, format, [outputs, inputs], row, bias).into()));
        self.packed(Packed::new(format, outputs, inputs, row), bias, terms)
    }

    /// Creates a linear layer that keeps the weights of a result of [`Quantized::cut`].
    pub fn keep(&self, matrix: &Quantized, bias: Option<Vec<f32>>, terms: usize) -> Linear {
        on_card!(self, card => Linear::Card(cuda::Matrix::keep(card, matrix, bias).into()));
        self.packed(Packed::keep(matrix), bias, terms)
    }

    fn packed(&self, packed: Packed, bias: Option<Vec<f32>>, terms: usize) -> Linear {
        match self.path {
            Path::Kernels(isa) => Linear::Kernels {
                isa,
                layer: Arc::new(cpu::Layer {
                    weights: packed,
                    bias,
                    terms,
                }),
            },
            Path::Reference => {
                let shape = if self.device == Device::flex() {
                    reference::Stacks::of_threads(rayon::current_num_threads())
                } else {
                    reference::Stacks::one()
                };
                let linear = reference::Linear::new(
                    &packed.unpacked(),
                    packed.outputs(),
                    packed.inputs(),
                    shape,
                    &self.device,
                );
                let linear = match bias {
                    Some(bias) => linear.with_bias(bias, &self.device),
                    None => linear,
                };
                // Embeddings are looked up in the packed weights, which take the least memory.
                Linear::Reference {
                    linear: Box::new(linear),
                    rows: Arc::new(packed),
                }
            }
        }
    }

    /// Scales each row of `x`, `[rows, width]`, to a root mean square of 1, then multiplies it by
    /// `weight`, `[width]`.
    pub fn rms_norm(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Tensor<2> {
        match self.path {
            Path::Kernels(isa) => cpu::rms_norm(isa, x, weight, epsilon),
            Path::Reference => reference::rms_norm(x, weight, epsilon),
        }
    }

    /// Like [`Ops::rms_norm`], for the input of linear layers. A card leaves the work to them.
    pub fn normed(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Input {
        on_card!(self, _card => Input { rows: x, norm: Some((weight.clone(), epsilon)) });
        self.rms_norm(x, weight, epsilon).into()
    }

    /// Computes the gated activation `silu(gate) * up`. `gate_up` is `[rows, 2 * width]`, gates
    /// first.
    pub fn swiglu(&self, gate_up: Tensor<2>) -> Tensor<2> {
        on_card!(self, card => card.swiglu(gate_up));
        match self.path {
            Path::Kernels(isa) => cpu::swiglu(isa, gate_up),
            Path::Reference => reference::swiglu(gate_up),
        }
    }

    /// Shifts and scales each row of `x`, `[rows, width]`, to a mean of 0 and a variance of 1, then
    /// applies the weight and the bias of `norm`.
    pub fn layer_norm(&self, x: Tensor<2>, norm: &LayerNorm) -> Tensor<2> {
        on_card!(self, card => card.layer_norm(x, norm));
        let LayerNorm {
            weight,
            bias,
            epsilon,
        } = norm;
        match self.path {
            Path::Kernels(isa) => cpu::layer_norm(isa, x, weight, bias, *epsilon),
            Path::Reference => reference::layer_norm(x, weight, bias, *epsilon),
        }
    }

    /// Computes the activation x Φ(x), with the normal distribution's Φ.
    pub fn gelu(&self, x: Tensor<2>) -> Tensor<2> {
        on_card!(self, card => card.gelu(x));
        match self.path {
            Path::Kernels(isa) => cpu::gelu(isa, x),
            Path::Reference => reference::gelu(x),
        }
    }

    /// Attention in an encoder: every row sees all rows of its own input, and nothing is cached.
    ///
    /// `qkv` is `[rows, 3 * heads * dim]`, and `lengths` are the rows of each input. Returns `[rows,
    /// heads * dim]`.
    pub fn encode(&self, shape: Grouped, qkv: Tensor<2>, lengths: &Arc<Vec<usize>>) -> Tensor<2> {
        on_card!(self, card => card.encode(shape, qkv, lengths));
        match self.path {
            Path::Kernels(isa) => cpu::encode(isa, shape, qkv, lengths),
            Path::Reference => reference::encode(shape, qkv, lengths),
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
        let rotation = match self.path {
            Path::Reference if !self.has_card() => {
                let (cos, sin) = (
                    self.tensor(cos.clone(), shape),
                    self.tensor(sin.clone(), shape),
                );
                Some(reference::Rotation::new(cos, sin))
            }
            _ => None,
        };
        Plan {
            step: Arc::new(cpu::Step { spans, cos, sin }),
            rotation,
            #[cfg(feature = "gpu")]
            card: None,
        }
    }

    /// Rotates pairs along the last axis of `x`, `[rows, heads, dim]`, by each row's position. With
    /// `neighbours`, the pairs are (0, 1), (2, 3), …; otherwise (i, i + dim / 2).
    pub fn rotate(&self, x: Tensor<3>, plan: &Plan, neighbours: bool) -> Tensor<3> {
        on_card!(self, card => card.rotate(x, plan.on_card(), neighbours));
        match (&plan.rotation, self.path) {
            (Some(rotation), _) => rotation.apply(x, neighbours),
            (None, Path::Kernels(isa)) => cpu::rotate(isa, x, &plan.step, neighbours),
            (None, Path::Reference) => unreachable!("a plan of the reference path has a rotation"),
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
        on_card!(self, card => card.join_latent(shape, parts, plan.on_card()));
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
        on_card!(self, card => card.buffer_limit(size as u64) / (TOKENS * width * size) as u64);
        u32::MAX.into()
    }

    /// Creates the empty cache of a layer with grouped-query attention.
    pub fn grouped_cache(&self, shape: Grouped, format: CacheFormat, blocks: usize) -> Cache {
        on_card!(self, card => {
            let width = 2 * shape.kv_heads * shape.dim;
            Cache::Card(cuda::Cache::new(card, format, blocks, TOKENS, width))
        });
        match self.path {
            Path::Kernels(_) => {
                Cache::Kernels(cpu::Cache::grouped(shape, format, blocks, &self.device))
            }
            Path::Reference => {
                let heads = [shape.kv_heads, shape.dim];
                Cache::Reference(reference::Cache::new(
                    format,
                    blocks,
                    heads,
                    Some(heads),
                    &self.device,
                ))
            }
        }
    }
    /// Creates the empty cache of a layer with latent attention.
    pub fn latent_cache(&self, shape: Latent, format: CacheFormat, blocks: usize) -> Cache {
        on_card!(self, card => Cache::Card(cuda::Cache::new(card, format, blocks, TOKENS, shape.width)));
        match self.path {
            Path::Kernels(_) => {
                Cache::Kernels(cpu::Cache::latent(shape, format, blocks, &self.device))
            }
            Path::Reference => Cache::Reference(reference::Cache::new(
                format,
                blocks,
                [1, shape.width],
                None,
                &self.device,
            )),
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
        match (cache, self.path) {
            (Cache::Kernels(cache), Path::Kernels(isa)) => {
                cpu::grouped(isa, shape, norms, qkv, cache, &plan.step)
            }
            #[cfg(feature = "gpu")]
            (Cache::Card(cache), _) => cache.attend_grouped(shape, norms, qkv, plan.on_card()),
            (Cache::Reference(cache), _) => {
                let rotation = plan
                    .rotation
                    .as_ref()
                    .expect("a plan of the reference path has a rotation");
                reference::grouped(shape, norms, qkv, cache, &plan.step.spans, rotation)
            }
            (Cache::Kernels(_), Path::Reference) => {
                unreachable!("a model has caches of its own path")
            }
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
        match self.path {
            Path::Kernels(isa) => cpu::sparse::attend(isa, shape, queries, keys, sinks, out),
            Path::Reference => out.copy_from_slice(&reference::attend_chosen(
                shape,
                queries,
                keys,
                sinks,
                &self.device,
            )),
        }
    }

    /// An indexer's score of each key for one token: `Σ weight · relu(query · key)` over its heads. `queries` is
    /// `[heads, dim]`, `weights` is `[heads]`, and `keys` is `[count, dim]`.
    pub fn index_scores(&self, queries: &[f32], weights: &[f32], keys: &[f32]) -> Vec<f32> {
        match self.path {
            Path::Kernels(isa) => cpu::sparse::index_scores(isa, queries, weights, keys),
            Path::Reference => reference::index_scores(queries, weights, keys, &self.device),
        }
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
        match (cache, self.path) {
            (Cache::Kernels(cache), Path::Kernels(isa)) => {
                cpu::latent(isa, shape, queries, new, cache, &plan.step)
            }
            #[cfg(feature = "gpu")]
            (Cache::Card(cache), _) => {
                let keys = &plan.on_card().keys;
                cache.put(new, keys);
                cache.attend_latent(shape, queries, keys)
            }
            (Cache::Reference(cache), _) => {
                reference::latent(shape, queries, new, cache, &plan.step.spans)
            }
            (Cache::Kernels(_), Path::Reference) => {
                unreachable!("a model has caches of its own path")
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
    /// Only on the reference path.
    rotation: Option<reference::Rotation>,
    #[cfg(feature = "gpu")]
    card: Option<cuda::Plan>,
}

impl Plan {
    pub fn spans(&self) -> &[Span] {
        &self.step.spans
    }
    /// The step's copy on the card, which [`cuda::Steps`] has made.
    #[cfg(feature = "gpu")]
    pub fn on_card(&self) -> &cuda::Plan {
        self.card.as_ref().expect("the step is on the card")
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
    Kernels(cpu::Cache),
    Reference(reference::Cache),
    #[cfg(feature = "gpu")]
    Card(cuda::Cache),
}

impl Cache {
    /// Resets blocks to zero.
    pub fn clear(&mut self, blocks: &[u32]) {
        match self {
            Self::Kernels(cache) => cache.clear(blocks),
            Self::Reference(cache) => cache.clear(blocks),
            #[cfg(feature = "gpu")]
            Self::Card(cache) => cache.clear(blocks),
        }
    }
    /// Copies whole blocks, given as `(from, to)`.
    pub fn copy(&mut self, blocks: &[(u32, u32)]) {
        match self {
            Self::Kernels(cache) => cache.copy(blocks),
            Self::Reference(cache) => cache.copy(blocks),
            #[cfg(feature = "gpu")]
            Self::Card(cache) => cache.copy(blocks),
        }
    }
}

#[cfg(test)]
mod tests;
