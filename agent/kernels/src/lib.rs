//! The operations that models are built from.
//!
//! [`DeviceOps`] has one of three backends (`backend`). The kernels in `cpu` and `cuda` are our own, and work on Burn's
//! tensors. `reference` uses plain Burn operations and runs on any device; tests compare the kernels with it. A model
//! consists of [`Linear`] layers and one [`KvCache`] per layer, and passes Burn tensors from one operation to the next.
//! Layers and KV caches belong to the backend that made them.
//!
//! This crate owns the choice of the backend, and the GPUs: their kernels, their drivers, and the timeouts while one is
//! set up (`startup`). It uses `izar-cpu`, `izar-common` and `izar-formats`, and knows no model family, no job and no
//! text.
#![deny(unsafe_code)]

mod all_reduce;
mod backend;
pub mod cuda;
mod deferred;
pub mod dry_run;
pub mod experts;
mod fused_attention;
mod gates;
pub mod gpu_counters;
pub mod gradients;
pub mod host;
mod linear;
mod logits;
mod lora;
pub mod patches;
pub mod probe;
pub mod recurrent;
pub mod reference;
mod sampling;
pub mod score_replay;
pub mod self_test;
pub mod sparse;
pub mod startup;
mod steps;
mod unpaged_cache;

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::{Device, Tensor, s};
use izar_formats::model::quantized::QuantizedMatrix;

pub use all_reduce::{AllReduce, ShardForward};
pub use backend::BackendPreference;
use backend::ComputeBackend;
pub use cpu::attention::{BLOCK_TOKENS, GqaShape, MlaShape, SequenceSpan};
use cpu::isa::Isa;
use cpu::pack::PackedWeights;
pub use cpu::pack::{PackedWeightFormat, WeightRow};
use cpu::sparse::{AttentionKeySlice, SparseAttentionKeyAccessor};
pub use cpu::{KvCacheFormat, QkNorms};
pub use deferred::DeferredLayer;
pub use fused_attention::GqaProjection;
pub use izar_cpu as cpu;
pub use linear::{GatedMlp, Linear, LinearInput, PerHeadLinear};
pub use logits::Logits;
pub use lora::LoraWeights;
pub use reference::{tensor, values};
pub use sampling::{GpuSamplingParams, LogitEdit};
pub use steps::{DeviceStepRunner, GraphLimits};
pub use unpaged_cache::UnpagedKvCache;

/// The version of the CPU's kernels, part of the numerics id. Increase it with every change that affects
/// results, even in the last bit.
pub const CPU_KERNELS_VERSION: u32 = 7;

/// Like [`CPU_KERNELS_VERSION`], for GPUs, so that a change to their kernels leaves the id of CPUs as it is.
pub const GPU_KERNELS_VERSION: u32 = 6;

/// The operations on one device.
#[derive(Debug, Clone)]
pub struct DeviceOps {
    backend: ComputeBackend,
    device: Device,
}

impl DeviceOps {
    pub fn tensor<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Tensor<D> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                tensor(values, shape, &self.device)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.tensor(values, shape),
        }
    }

    /// The rows that a step with this many tokens should have. A GPU checks each new size of a matmul.
    pub fn padded_rows(&self, rows: usize) -> usize {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => rows,
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => cuda::bucket_rows(rows),
        }
    }

    /// Returns the rows of `x` with these indexes. A GPU adds rows until they fill a bucket.
    pub fn select_rows(&self, x: Tensor<2>, rows: &[usize]) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                x.select(0, reference::indices(rows.iter().copied(), &self.device))
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.select_rows(x, rows),
        }
    }

    /// Waits for a result that nobody will read. A GPU reports a failed kernel only through the tensors that depend on
    /// it, so without this a KV cache could stay unwritten unnoticed.
    pub fn wait_for(&self, result: Tensor<2>) {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => drop(result),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.wait_for(result),
        }
    }

    /// Returns to a GPU's driver what was only needed for loading.
    pub fn release_memory(&self) {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {}
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.release_memory(),
        }
    }

    /// Creates a linear layer. `row` returns the weights of each output.
    pub fn linear<'a>(
        &self,
        format: PackedWeightFormat,
        outputs: usize,
        inputs: usize,
        row: impl Fn(usize) -> WeightRow<'a> + Sync,
        bias: Option<Vec<f32>>,
        terms: usize,
    ) -> Linear {
        match &self.backend {
            ComputeBackend::Reference => Linear::reference(
                PackedWeights::new(format, outputs, inputs, row),
                bias,
                &self.device,
            ),
            ComputeBackend::Cpu(isa) => Linear::cpu(
                *isa,
                PackedWeights::new(format, outputs, inputs, row),
                bias,
                terms,
            ),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                Linear::Gpu(cuda::GpuMatrix::new(gpu, format, [outputs, inputs], row, bias).into())
            }
        }
    }

    /// Creates a linear layer that keeps the weights of a result of [`QuantizedMatrix::slice`].
    pub fn linear_from_quantized(
        &self,
        matrix: &QuantizedMatrix,
        bias: Option<Vec<f32>>,
        terms: usize,
    ) -> Linear {
        match &self.backend {
            ComputeBackend::Reference => {
                Linear::reference(PackedWeights::from_prequantized(matrix), bias, &self.device)
            }
            ComputeBackend::Cpu(isa) => {
                Linear::cpu(*isa, PackedWeights::from_prequantized(matrix), bias, terms)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                Linear::Gpu(cuda::GpuMatrix::from_quantized(gpu, matrix, bias).into())
            }
        }
    }

    /// Scales each row of `x`, `[rows, width]`, to a root mean square of 1, then multiplies it by
    /// `weight`, `[width]`. A GPU has no kernel for this alone: see [`DeviceOps::normed_input`].
    pub fn rms_norm(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference => reference::rms_norm(x, weight, epsilon),
            ComputeBackend::Cpu(isa) => cpu::rms_norm(*isa, x, weight, epsilon),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => reference::rms_norm(x, weight, epsilon),
        }
    }

    /// Like [`DeviceOps::rms_norm`], for the input of linear layers. A GPU fuses the norm into their kernel.
    pub fn normed_input(&self, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> LinearInput {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                self.rms_norm(x, weight, epsilon).into()
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => LinearInput {
                rows: x,
                norm: Some(linear::PendingNorm::new(weight.clone(), epsilon)),
            },
        }
    }

    /// Computes the gated activation `silu(gate) * up`. `gate_up` is `[rows, 2 * width]`, gates
    /// first.
    pub fn swiglu(&self, gate_up: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference => reference::swiglu(gate_up),
            ComputeBackend::Cpu(isa) => cpu::swiglu(*isa, gate_up),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.swiglu(gate_up),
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
            ComputeBackend::Reference => reference::layer_norm(x, weight, bias, *epsilon),
            ComputeBackend::Cpu(isa) => cpu::layer_norm(*isa, x, weight, bias, *epsilon),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.layer_norm(x, norm),
        }
    }

    /// Computes the activation x Φ(x), with the normal distribution's Φ.
    pub fn gelu(&self, x: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference => reference::gelu(x),
            ComputeBackend::Cpu(isa) => cpu::gelu(*isa, x),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.gelu(x),
        }
    }

    /// Attention in an encoder: every row sees all rows of its own input, and nothing is cached.
    ///
    /// `qkv` is `[rows, 3 * heads * dim]`, and `lengths` are the rows of each input. Returns `[rows,
    /// heads * dim]`.
    pub fn encoder_attention(
        &self,
        shape: GqaShape,
        qkv: Tensor<2>,
        lengths: &Arc<Vec<usize>>,
    ) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference => reference::encoder_attention(shape, qkv, lengths),
            ComputeBackend::Cpu(isa) => cpu::encoder_attention(*isa, shape, qkv, lengths),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.encoder_attention(shape, qkv, lengths),
        }
    }

    /// Builds the metadata of a step: the position of each row, and its RoPE angles.
    ///
    /// `frequencies` are radians per position, one for each pair. Cosines and sines are multiplied
    /// by `magnitude`.
    pub fn attention_metadata(
        &self,
        spans: Vec<SequenceSpan>,
        frequencies: &[f32],
        magnitude: f32,
    ) -> AttentionMetadata {
        let positions = spans
            .iter()
            .flat_map(|s| s.start_position..s.start_position + s.rows.len());
        let angles: Vec<f32> = positions
            .flat_map(|p| frequencies.iter().map(move |f| p as f32 * f))
            .collect();
        self.attention_metadata_with_angles(spans, &angles, frequencies.len(), magnitude)
    }

    /// Like [`DeviceOps::attention_metadata`], with any `angles`, `[rows, pairs]`.
    pub fn attention_metadata_with_angles(
        &self,
        spans: Vec<SequenceSpan>,
        angles: &[f32],
        rope_pairs: usize,
        magnitude: f32,
    ) -> AttentionMetadata {
        let (cos, sin) = cosines_and_sines(angles, magnitude);
        let shape = [angles.len() / rope_pairs.max(1), 1, rope_pairs];
        let backend = match &self.backend {
            ComputeBackend::Reference => {
                let cos = self.tensor(cos.clone(), shape);
                let sin = self.tensor(sin.clone(), shape);
                BackendAttentionMetadata::Reference(reference::ReferenceRope::new(cos, sin))
            }
            ComputeBackend::Cpu(_) => BackendAttentionMetadata::Host,
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => BackendAttentionMetadata::Host,
        };
        AttentionMetadata {
            step: Arc::new(cpu::StepPositions { spans, cos, sin }),
            backend,
        }
    }

    /// Applies RoPE along the last axis of `x`, `[rows, heads, dim]`, by each row's position. If `interleaved`, the
    /// pairs are (0, 1), (2, 3), … (GPT-J style); otherwise (i, i + dim / 2) (NeoX style).
    pub fn apply_rope(
        &self,
        x: Tensor<3>,
        metadata: &AttentionMetadata,
        interleaved: bool,
    ) -> Tensor<3> {
        match &self.backend {
            ComputeBackend::Reference => metadata.rotation().apply(x, interleaved),
            ComputeBackend::Cpu(isa) => cpu::rope(*isa, x, &metadata.step, interleaved),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.apply_rope(x, metadata.on_gpu(), interleaved),
        }
    }

    /// Applies the norm and RoPE to the projections of MLA. Returns the queries, `[rows, heads, key_dim]`, and the new
    /// rows of the KV cache, `[rows, key_dim]`.
    pub fn prepare_mla(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        metadata: &AttentionMetadata,
    ) -> (Tensor<3>, Tensor<2>) {
        match &self.backend {
            ComputeBackend::Reference => self.prepare_mla_unfused(shape, projections, metadata),
            ComputeBackend::Cpu(isa) => {
                let call = cpu::mla_heads::MlaPrepareArgs {
                    isa: *isa,
                    shape,
                    epsilon: projections.epsilon,
                    interleaved: projections.interleaved,
                    step: metadata.step.clone(),
                };
                cpu::mla_heads::join(
                    call,
                    projections.queries,
                    projections.absorbed,
                    projections.kv,
                    projections.norm_weight,
                )
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.prepare_mla(shape, projections, metadata.on_gpu()),
        }
    }

    fn prepare_mla_unfused(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        metadata: &AttentionMetadata,
    ) -> (Tensor<3>, Tensor<2>) {
        let [rows, _, query_width] = projections.queries.dims();
        let latent_dim = shape.value_dim;
        let rope_dim = shape.key_dim - latent_dim;
        let latent = self.rms_norm(
            projections.kv.clone().slice(s![.., 0..latent_dim]),
            projections.norm_weight,
            projections.epsilon,
        );
        let key = projections
            .kv
            .slice(s![.., latent_dim..])
            .reshape([rows, 1, rope_dim]);
        let key = self.apply_rope(key, metadata, projections.interleaved);
        let query_rope = projections
            .queries
            .slice(s![.., .., query_width - rope_dim..]);
        let query_rope = self.apply_rope(query_rope, metadata, projections.interleaved);
        (
            Tensor::cat(vec![projections.absorbed, query_rope], 2),
            Tensor::cat(vec![latent, key.reshape([rows, rope_dim])], 1),
        )
    }

    /// The most blocks in a KV cache with `width` elements for each token. Their ids have 32 bits, and on a GPU they
    /// lie in one buffer.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn max_kv_blocks(&self, format: KvCacheFormat, width: usize) -> u64 {
        let element_bytes = format.bytes();
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => u32::MAX.into(),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                gpu.max_buffer_bytes(element_bytes as u64)
                    / (BLOCK_TOKENS * width * element_bytes) as u64
            }
        }
    }

    /// Creates the empty KV cache of a layer with grouped-query attention (GQA).
    pub fn new_gqa_cache(&self, shape: GqaShape, format: KvCacheFormat, blocks: usize) -> KvCache {
        match &self.backend {
            ComputeBackend::Reference => {
                let heads = [shape.kv_heads, shape.head_dim];
                KvCache::Reference(reference::ReferenceKvCache::new(
                    format,
                    blocks,
                    heads,
                    Some(heads),
                    &self.device,
                ))
            }
            ComputeBackend::Cpu(isa) => KvCache::Cpu(
                *isa,
                cpu::CpuKvCache::new_gqa(shape, format, blocks, &self.device),
            ),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                let width = 2 * shape.kv_heads * shape.head_dim;
                KvCache::Gpu(cuda::GpuKvCache::new(
                    gpu,
                    format,
                    blocks,
                    BLOCK_TOKENS,
                    width,
                ))
            }
        }
    }
    /// Creates the empty KV cache of a layer with multi-head latent attention (MLA).
    pub fn new_mla_cache(&self, shape: MlaShape, format: KvCacheFormat, blocks: usize) -> KvCache {
        match &self.backend {
            ComputeBackend::Reference => KvCache::Reference(reference::ReferenceKvCache::new(
                format,
                blocks,
                [1, shape.key_dim],
                None,
                &self.device,
            )),
            ComputeBackend::Cpu(isa) => KvCache::Cpu(
                *isa,
                cpu::CpuKvCache::new_mla(shape, format, blocks, &self.device),
            ),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => KvCache::Gpu(cuda::GpuKvCache::new(
                gpu,
                format,
                blocks,
                BLOCK_TOKENS,
                shape.key_dim,
            )),
        }
    }

    /// Paged GQA: applies the QK norm (if there are `norms`) and RoPE, stores keys and values, and attends each row to
    /// its own sequence, up to its own position.
    ///
    /// `qkv` is `[rows, (heads + 2 * kv_heads) * dim]`. Returns `[rows, heads * dim]`. Cost: O(rows
    /// * context) multiply-adds.
    pub fn attend_gqa(
        &self,
        shape: GqaShape,
        norms: Option<&QkNorms>,
        qkv: Tensor<2>,
        kv_cache: &mut KvCache,
        metadata: &AttentionMetadata,
    ) -> Tensor<2> {
        match kv_cache {
            KvCache::Reference(kv_cache) => reference::attend_gqa(
                shape,
                norms,
                qkv,
                kv_cache,
                &metadata.step.spans,
                metadata.rotation(),
            ),
            KvCache::Cpu(isa, kv_cache) => {
                cpu::gqa_attention(*isa, shape, norms, qkv, kv_cache, &metadata.step)
            }
            #[cfg(feature = "gpu")]
            KvCache::Gpu(kv_cache) => kv_cache.attend_gqa(shape, norms, qkv, metadata.on_gpu()),
        }
    }

    /// Attends the heads of one token to selected keys, each `[key_dim]`, whose first `value_dim` elements are the
    /// values. `queries` is `[heads, key_dim]` and `out` is `[heads, value_dim]`. `sinks`, `[heads]`, are further
    /// logits that only enlarge the denominator of the softmax.
    pub fn attend_selected(
        &self,
        shape: MlaShape,
        queries: &[f32],
        keys: &[&[f32]],
        sinks: Option<&[f32]>,
        out: &mut [f32],
    ) {
        let keys = SparseAttentionKeyAccessor {
            counts: &[keys.len()],
            get: &|_, key| AttentionKeySlice::F32(keys[key]),
        };
        self.attend_rows(shape, Some(queries), keys, sinks, out);
    }

    /// An indexer's score of each key for one token: `Σ weight · relu(query · key)` over its heads. `queries` is
    /// `[heads, dim]`, `weights` is `[heads]`, and `keys` is `[count, dim]`.
    pub fn index_scores(&self, queries: &[f32], weights: &[f32], keys: &[f32]) -> Vec<f32> {
        let dim = queries.len() / weights.len();
        let mut scores = vec![0.0; keys.len() / dim];
        let keys = SparseAttentionKeyAccessor {
            counts: &[scores.len()],
            get: &|_, key| AttentionKeySlice::F32(&keys[key * dim..][..dim]),
        };
        self.score_rows(queries, weights, keys, &mut scores);
        scores
    }

    /// MLA in its absorbed form: stores `new_kv`, `[rows, key_dim]`, and attends `queries`, `[rows, heads, key_dim]`,
    /// to the cached rows, whose first `value_dim` elements are the values. RoPE must already be applied to the inputs.
    /// Returns `[rows, heads, value_dim]`.
    pub fn attend_mla(
        &self,
        shape: MlaShape,
        queries: Tensor<3>,
        new_kv: Tensor<2>,
        kv_cache: &mut KvCache,
        metadata: &AttentionMetadata,
    ) -> Tensor<3> {
        match kv_cache {
            KvCache::Reference(kv_cache) => {
                reference::attend_mla(shape, queries, new_kv, kv_cache, &metadata.step.spans)
            }
            KvCache::Cpu(isa, kv_cache) => {
                cpu::mla_attention(*isa, shape, queries, new_kv, kv_cache, &metadata.step)
            }
            #[cfg(feature = "gpu")]
            KvCache::Gpu(kv_cache) => {
                let block_table = &metadata.on_gpu().block_table;
                kv_cache.store(new_kv, block_table);
                kv_cache.attend_mla(shape, queries, block_table)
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

/// The projections that MLA starts from.
pub struct MlaProjectedInputs<'a> {
    /// `[rows, heads, dim]`. The last channels of each head are rotated.
    pub queries: Tensor<3>,
    /// The queries' other channels, absorbed into the latent space, `[rows, heads, value_dim]`.
    pub absorbed: Tensor<3>,
    /// `[rows, key_dim]`: the latent vector, then the part of the key that is rotated.
    pub kv: Tensor<2>,
    /// The weight of the latent vector's RMSNorm.
    pub norm_weight: &'a Tensor<1>,
    pub epsilon: f32,
    /// See [`DeviceOps::apply_rope`].
    pub interleaved: bool,
}

/// The positions, block tables and RoPE angles that all layers of a step share.
#[derive(Debug, Clone)]
pub struct AttentionMetadata {
    step: Arc<cpu::StepPositions>,
    backend: BackendAttentionMetadata,
}

/// What a backend has made of a step's positions and angles.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a step has only one")]
enum BackendAttentionMetadata {
    /// Nothing: the CPU's kernels read them in place, and a GPU gets its copy in [`DeviceStepRunner::run`].
    Host,
    Reference(reference::ReferenceRope),
    #[cfg(feature = "gpu")]
    Gpu(cuda::GpuAttentionMetadata),
}

impl AttentionMetadata {
    pub fn spans(&self) -> &[SequenceSpan] {
        &self.step.spans
    }
    /// The step's copy on the GPU, which [`cuda::DeviceStepRunner`] has made.
    #[cfg(feature = "gpu")]
    pub fn on_gpu(&self) -> &cuda::GpuAttentionMetadata {
        let BackendAttentionMetadata::Gpu(metadata) = &self.backend else {
            unreachable!("the step is on the GPU")
        };
        metadata
    }

    fn rotation(&self) -> &reference::ReferenceRope {
        let BackendAttentionMetadata::Reference(rotation) = &self.backend else {
            unreachable!("a model has plans of its own backend")
        };
        rotation
    }
}

/// A GPU idles while these are computed, so a large step uses all threads.
fn cosines_and_sines(angles: &[f32], magnitude: f32) -> (Vec<f32>, Vec<f32>) {
    const ANGLES_PER_TASK: usize = 1024;
    let mut pairs = vec![(0.0, 0.0); angles.len()];
    cpu::pool::for_each_chunk(&mut pairs, ANGLES_PER_TASK, |task, pairs| {
        for (pair, angle) in pairs.iter_mut().zip(&angles[task * ANGLES_PER_TASK..]) {
            *pair = (angle.cos() * magnitude, angle.sin() * magnitude);
        }
    });
    pairs.into_iter().unzip()
}

/// Creates a [`SequenceSpan`].
pub fn sequence_span(
    rows: Range<usize>,
    start_position: usize,
    block_table: Vec<u32>,
) -> SequenceSpan {
    SequenceSpan {
        rows,
        start_position,
        block_table,
    }
}

/// The paged keys and values of a layer.
#[derive(Debug)]
pub enum KvCache {
    Cpu(Isa, cpu::CpuKvCache),
    Reference(reference::ReferenceKvCache),
    #[cfg(feature = "gpu")]
    Gpu(cuda::GpuKvCache),
}

impl KvCache {
    /// Lets a CPU compute latent attention over this cache in 16-bit integers.
    pub fn allow_integers(&mut self) {
        if let Self::Cpu(_, cache) = self {
            cache.allows_integers = true;
        }
    }
    /// Resets blocks to zero.
    pub fn clear_blocks(&mut self, blocks: &[u32]) {
        match self {
            Self::Cpu(_, cache) => cache.clear_blocks(blocks),
            Self::Reference(cache) => cache.clear_blocks(blocks),
            #[cfg(feature = "gpu")]
            Self::Gpu(cache) => cache.clear_blocks(blocks),
        }
    }
    /// Copies whole blocks, given as `(from, to)`.
    pub fn copy_blocks(&mut self, blocks: &[(u32, u32)]) {
        match self {
            Self::Cpu(_, cache) => cache.copy_blocks(blocks),
            Self::Reference(cache) => cache.copy_blocks(blocks),
            #[cfg(feature = "gpu")]
            Self::Gpu(cache) => cache.copy_blocks(blocks),
        }
    }
}

#[cfg(test)]
mod tests;
