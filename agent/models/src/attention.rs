//! The attention of a decoder layer: grouped-query attention (GQA), DeepSeek's multi-head latent attention (MLA), or
//! `recurrent`.

mod absorbed;

use std::sync::Arc;

use burn::tensor::Tensor;
use izar_common::wire::agent::ActivationPrecision;
use izar_formats::model::config::{self, DecoderConfig, LayerSpec};
use izar_kernels::recurrent::StateSlotTable;
use izar_kernels::sparse::{SparseMla, TopKPositions};
use izar_kernels::{
    AttentionMetadata, DeviceOps, GqaProjection, GqaShape, KvCache, KvCacheFormat, Linear,
    LinearInput, MlaProjectedInputs, MlaShape, PackedWeightFormat, PerHeadLinear, QkNorms,
};

use super::adapter::{LayerAdapters, LoraTarget};
use super::layers::{AxisShard, LayerLoader};
use super::recurrent::DeltaNetAttention;
use super::{Error, ForwardBatch, sparse};
use absorbed::AbsorbedProjections;

/// The epsilon of the norms inside latent attention. No configuration file contains it; the value
/// is the one in transformers.
const MLA_NORM_EPSILON: f32 = 1e-6;

/// The attention block of a layer, with its KV cache.
#[derive(Debug)]
pub enum DecoderAttention {
    Gqa(Box<GqaAttention>),
    Mla(Box<MlaAttention>),
    Recurrent(Box<DeltaNetAttention>),
}

/// What the attention blocks of one step share.
pub struct AttentionStepState<'a> {
    pub metadata: &'a AttentionMetadata,
    pub slot_table: &'a StateSlotTable,
    /// The top-k positions that the last indexer has selected.
    pub top_k_positions: Option<TopKPositions>,
}

impl DecoderAttention {
    pub fn load(loader: &LayerLoader<'_>, layer: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let name = &format!("{layer}.self_attn");
        Ok(match spec.attention {
            config::AttentionSpec::Gqa { .. } => {
                Self::Gqa(GqaAttention::load(loader, name, spec)?.into())
            }
            config::AttentionSpec::Mla(mla) => {
                Self::Mla(MlaAttention::load(loader, name, spec, mla)?.into())
            }
            config::AttentionSpec::Recurrent(sizes) => {
                let name = format!("{layer}.linear_attn");
                Self::Recurrent(DeltaNetAttention::load(loader, &name, spec.heads, sizes)?.into())
            }
            config::AttentionSpec::Windowed(_) => {
                // Only models with hyper-connections have it, and `v4` loads those instead of this decoder.
                unreachable!("windowed attention comes with hyper-connections")
            }
        })
    }
    /// Clears and copies KV blocks before a step, or makes the `slot_copies` of recurrent states.
    pub fn prepare_cache(&mut self, batch: &ForwardBatch, slot_copies: &[(u32, u32)]) {
        let kv_cache = match self {
            Self::Recurrent(attention) => return attention.delta_rule.copy_slots(slot_copies),
            Self::Gqa(attention) => &mut attention.kv_cache,
            Self::Mla(attention) => match &mut attention.kv_cache {
                MlaKvCache::Dense(kv_cache) => kv_cache,
                MlaKvCache::Sparse(sparse) => {
                    return sparse.prepare_blocks(&batch.blocks_to_clear, &batch.block_copies);
                }
            },
        };
        kv_cache.clear_blocks(&batch.blocks_to_clear);
        kv_cache.copy_blocks(&batch.block_copies);
    }

    /// Computes attention and adds the result to `residual`. Both `x` and `residual` are `[rows,
    /// hidden]`.
    pub fn forward_add_residual(
        &mut self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
        step: &mut AttentionStepState<'_>,
        adapters: Option<LayerAdapters<'_>>,
    ) -> Tensor<2> {
        match self {
            Self::Gqa(attention) => {
                attention.forward_add_residual(ops, x, residual, step.metadata, adapters)
            }
            Self::Mla(attention) => attention.forward_add_residual(ops, x, residual, step),
            Self::Recurrent(attention) => {
                attention.forward_add_residual(ops, x, residual, step.slot_table)
            }
        }
    }
    pub fn weight_bytes(&self) -> usize {
        match self {
            Self::Gqa(attention) => attention.qkv.bytes() + attention.output.bytes(),
            Self::Mla(attention) => attention.weight_bytes(),
            Self::Recurrent(attention) => attention.weight_bytes(),
        }
    }
}

pub(super) fn gqa_shape(config: &DecoderConfig, spec: &LayerSpec) -> GqaShape {
    GqaShape {
        heads: spec.heads,
        kv_heads: spec.kv_heads(),
        head_dim: spec.head_dim(),
        scale: config.softmax_scale(spec),
    }
}

fn mla_shape(config: &DecoderConfig, spec: &LayerSpec, mla: config::MlaSpec) -> MlaShape {
    let value_dim = mla.kv_lora_rank;
    let key_dim = mla.kv_lora_rank + mla.rope_dim;
    MlaShape {
        heads: spec.heads,
        key_dim,
        value_dim,
        scale: config.softmax_scale(spec),
    }
}

/// Attention whose heads share keys and values in groups.
#[derive(Debug)]
pub struct GqaAttention {
    shape: GqaShape,
    qk_norms: Option<QkNorms>,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    /// Whether each query is followed by the gates of its head.
    is_gated: bool,
    output: Linear,
    kv_cache: KvCache,
}

impl GqaAttention {
    fn load(loader: &LayerLoader<'_>, name: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let full_shape @ GqaShape {
            kv_heads, head_dim, ..
        } = gqa_shape(loader.config, spec);
        let config = loader.config;
        let format = loader.options.weight_format;
        let [q, k, v, o] =
            ["q_proj", "k_proj", "v_proj", "o_proj"].map(|part| format!("{name}.{part}"));
        let head_shard = loader.options.tp_group.shard_heads(kv_heads, spec.heads)?;
        let q_shard = AxisShard::of_heads(&head_shard.heads, spec.heads, head_dim);
        let kv_shard = AxisShard::of_heads(&head_shard.groups, kv_heads, head_dim);
        let query_dim = head_dim * (1 + usize::from(spec.output_gate));
        let projections = [
            (
                &q[..],
                AxisShard::of_heads(&head_shard.heads, spec.heads, query_dim),
            ),
            (&k[..], kv_shard.clone()),
            (&v[..], kv_shard),
        ];
        let shape = GqaShape {
            heads: head_shard.heads.len(),
            kv_heads: head_shard.groups.len(),
            ..full_shape
        };
        let hidden = AxisShard::full(config.hidden_size);
        let norm = |part: &str| {
            Ok::<_, Error>(Arc::new(
                loader.read_f32(&format!("{name}.{part}.weight"), &[head_dim])?,
            ))
        };
        let qk_norms = if spec.qk_norm {
            Some(QkNorms {
                q: norm("q_norm")?,
                k: norm("k_norm")?,
                epsilon: config.norm_epsilon,
            })
        } else {
            None
        };
        Ok(Self {
            shape,
            qk_norms,
            qkv: loader.load_sharded_linear(format, &projections, &hidden, spec.qkv_bias)?,
            is_gated: spec.output_gate,
            output: loader.load_projection(&o, hidden, q_shard)?,
            kv_cache: loader.ops.new_gqa_cache(
                shape,
                loader.options.kv_cache_format,
                loader.kv_blocks,
            ),
        })
    }
    fn forward_add_residual(
        &mut self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
        metadata: &AttentionMetadata,
        adapters: Option<LayerAdapters<'_>>,
    ) -> Tensor<2> {
        if adapters.is_none() && !self.is_gated {
            let projection = GqaProjection {
                shape: self.shape,
                qkv: &self.qkv,
                norms: self.qk_norms.as_ref(),
            };
            let dtype = self.output.input_dtype();
            let attn_output =
                ops.project_and_attend_gqa(projection, x, &mut self.kv_cache, metadata, dtype);
            return self.output.forward_add_residual(attn_output, residual);
        }
        let qkv = match adapters {
            Some(adapters) => adapters.forward(ops, LoraTarget::Qkv, &self.qkv, x, None),
            None => self.qkv.forward(x),
        };
        let shape = self.shape;
        let mut attend = |qkv| {
            ops.attend_gqa(
                shape,
                self.qk_norms.as_ref(),
                qkv,
                &mut self.kv_cache,
                metadata,
            )
        };
        let attn_output = if self.is_gated {
            ops.gate_heads(shape, attend(ops.strip_gates(shape, qkv.clone())), qkv)
        } else {
            attend(qkv)
        };
        match adapters {
            Some(adapters) => adapters.forward(
                ops,
                LoraTarget::Output,
                &self.output,
                attn_output.into(),
                Some(residual),
            ),
            None => self.output.forward_add_residual(attn_output, residual),
        }
    }
}

/// MLA in its absorbed form. The projections from the latent vector to keys are applied to the queries instead, and
/// those to values after attention. So the KV cache contains only the latent vector, and every head reads the same.
/// Prefill and decode use the same computation.
///
/// Source: DeepSeek-V2 (2024), section 2.1.
#[derive(Debug)]
pub struct MlaAttention {
    spec: config::MlaSpec,
    shape: MlaShape,
    /// Compresses and normalizes the input before the query projection, in models that do so.
    q_a: Option<MlaQueryDownProjection>,
    query: Linear,
    /// The outputs are the latent vector, then the part of the key that gets rotated.
    kv_a: Linear,
    kv_norm: Tensor<1>,
    /// For each head, the projection from the unrotated query to the latent space.
    k_absorb: PerHeadLinear,
    /// For each head, the projection from the latent space to the value.
    v_up: PerHeadLinear,
    output: Linear,
    kv_cache: MlaKvCache,
}

/// The KV cache of an MLA layer. A token attends to all earlier tokens, or to those that an indexer selects.
#[derive(Debug)]
enum MlaKvCache {
    Dense(Box<KvCache>),
    Sparse(Box<SparseMla>),
}

fn new_dense_mla_cache(loader: &LayerLoader<'_>, shape: MlaShape) -> KvCache {
    let options = loader.options;
    let mut kv_cache = loader
        .ops
        .new_mla_cache(shape, options.kv_cache_format, loader.kv_blocks);
    // Beside activations of 8 bits, attention loses next to nothing in 16. Whoever asks for an f32 cache wants floats.
    let has_int8_activations = options.activations != ActivationPrecision::Int16
        && matches!(
            options.weight_format,
            PackedWeightFormat::Int4 | PackedWeightFormat::Int8
        );
    if has_int8_activations && options.kv_cache_format == KvCacheFormat::F16 {
        kv_cache.allow_integers();
    }
    kv_cache
}

/// The first half of MLA's low-rank query projection.
#[derive(Debug)]
struct MlaQueryDownProjection {
    projection: Linear,
    norm: Tensor<1>,
}

impl MlaAttention {
    fn load(
        loader: &LayerLoader<'_>,
        name: &str,
        spec: &LayerSpec,
        mla: config::MlaSpec,
    ) -> Result<Self, Error> {
        let config = loader.config;
        let format = loader.options.weight_format;
        let hidden = config.hidden_size;
        let heads = spec.heads;
        let named = |part: &str| format!("{name}.{part}");
        let linear = |part: &str, outputs, inputs| {
            loader.load_linear(format, &[(&named(part), outputs)], inputs, false)
        };
        let head_shard = loader.options.tp_group.shard_heads(1, heads)?.heads;
        let shape = MlaShape {
            heads: head_shard.len(),
            ..mla_shape(config, spec, mla)
        };
        let query = |part, inputs| {
            loader.load_projection(
                &named(part),
                AxisShard::of_heads(&head_shard, heads, mla.query_dim()),
                AxisShard::full(inputs),
            )
        };
        let (q_a, query) = match mla.q_lora_rank {
            None => (None, query("q_proj", hidden)?),
            Some(rank) => {
                let norm = loader.load_vector(&named("q_a_layernorm.weight"), rank)?;
                let projection = linear("q_a_proj", rank, hidden)?;
                (
                    Some(MlaQueryDownProjection { projection, norm }),
                    query("q_b_proj", rank)?,
                )
            }
        };
        let rank = mla.kv_lora_rank;
        let kv_b = AbsorbedProjections {
            name: named("kv_b_proj"),
            spec: mla,
            heads,
            head_shard: head_shard.clone(),
        };
        let [k_absorb, v_up] = kv_b.load(loader)?;
        Ok(Self {
            spec: mla,
            shape,
            kv_cache: match mla.q_lora_rank {
                Some(q_rank) if spec.indexer.is_some() || spec.reuses_top_k => MlaKvCache::Sparse(
                    sparse::load_sparse_mla(loader, name, shape, spec, q_rank)?.into(),
                ),
                _ => MlaKvCache::Dense(new_dense_mla_cache(loader, shape).into()),
            },
            q_a,
            query,
            kv_a: linear("kv_a_proj_with_mqa", rank + mla.rope_dim, hidden)?,
            kv_norm: loader.load_vector(&named("kv_a_layernorm.weight"), rank)?,
            k_absorb,
            v_up,
            output: loader.load_projection(
                &named("o_proj"),
                AxisShard::full(hidden),
                AxisShard::of_heads(&head_shard, heads, mla.value_dim),
            )?,
        })
    }
    fn forward_add_residual(
        &mut self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
        step: &mut AttentionStepState<'_>,
    ) -> Tensor<2> {
        let metadata = step.metadata;
        let rows = residual.dims()[0];
        let heads = self.shape.heads;
        let kv = self.kv_a.forward(x.clone());
        let query_input = match &self.q_a {
            Some(MlaQueryDownProjection { projection, norm }) => {
                ops.normed_input(projection.forward(x.clone()), norm, MLA_NORM_EPSILON)
            }
            None => x.clone(),
        };
        let queries = self
            .query
            .forward_as(query_input.clone(), self.k_absorb.input_dtype());
        let queries = queries.reshape([rows, heads, self.spec.query_dim()]);
        let projections = MlaProjectedInputs {
            absorbed: self.k_absorb.forward(queries.clone(), self.spec.nope_dim),
            queries,
            kv,
            norm_weight: &self.kv_norm,
            epsilon: MLA_NORM_EPSILON,
            interleaved: self.spec.interleaved,
        };
        let attn_output = match &mut self.kv_cache {
            MlaKvCache::Dense(kv_cache) => {
                let dtype = self.v_up.input_dtype();
                ops.prepare_and_attend_mla(self.shape, projections, kv_cache, metadata, dtype)
            }
            MlaKvCache::Sparse(sparse) => {
                let (queries, new_kv) = ops.prepare_mla(self.shape, projections, metadata);
                let inputs = [x, query_input];
                sparse.attend(
                    ops,
                    inputs,
                    queries,
                    new_kv,
                    metadata,
                    &mut step.top_k_positions,
                )
            }
        };
        let attn_output =
            self.v_up
                .forward_as(attn_output, self.shape.value_dim, self.output.input_dtype());
        self.output.forward_add_residual(
            attn_output.reshape([rows, heads * self.spec.value_dim]),
            residual,
        )
    }
    fn weight_bytes(&self) -> usize {
        let indexer = match &self.kv_cache {
            MlaKvCache::Dense(_) => 0,
            MlaKvCache::Sparse(sparse) => sparse.bytes(),
        };
        let compress = self.q_a.iter().map(|q_a| &q_a.projection);
        let linears = [&self.query, &self.kv_a, &self.output]
            .into_iter()
            .chain(compress);
        linears.map(Linear::bytes).sum::<usize>()
            + self.k_absorb.bytes()
            + self.v_up.bytes()
            + indexer
    }
}
