//! The attention of a layer: grouped-query attention, DeepSeek's latent attention, or `recurrent`.

use std::sync::Arc;

use burn::tensor::Tensor;
use izar_formats::model::config::{self, Config, LayerSpec};
use izar_kernels::recurrent::Routes;
use izar_kernels::sparse::{Choice, SparseLatent};
use izar_kernels::{
    Cache, Grouped, HeadNorms, Heads, Input, Latent, LatentParts, Linear, Ops, Plan,
};

use super::adapter::{Adapted, Site};
use super::layers::{Cut, Loading};
use super::recurrent::RecurrentAttention;
use super::{Batch, Error, sparse};

/// The epsilon of the norms inside latent attention. No configuration file contains it; the value
/// is the one in transformers.
const LATENT_EPSILON: f32 = 1e-6;

/// The attention part of a layer, with its cache.
#[derive(Debug)]
pub enum Attention {
    Grouped(Box<GroupedAttention>),
    Latent(Box<LatentAttention>),
    Recurrent(Box<RecurrentAttention>),
}

/// What the layers of one step share.
pub struct Shared<'a> {
    pub plan: &'a Plan,
    pub routes: &'a Routes,
    /// What the last indexer has chosen.
    pub choice: Option<Choice>,
}

impl Attention {
    pub fn load(loading: &Loading<'_>, layer: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let name = &format!("{layer}.self_attn");
        Ok(match spec.attention {
            config::Attention::Grouped { .. } => {
                Self::Grouped(GroupedAttention::load(loading, name, spec)?.into())
            }
            config::Attention::Latent(latent) => {
                Self::Latent(LatentAttention::load(loading, name, spec, latent)?.into())
            }
            config::Attention::Recurrent(sizes) => {
                let name = format!("{layer}.linear_attn");
                Self::Recurrent(RecurrentAttention::load(loading, &name, spec.heads, sizes)?.into())
            }
            config::Attention::Windowed(_) => {
                unreachable!("windowed attention comes with hyper-connections")
            }
        })
    }
    /// Clears and copies blocks before a step, or copies the `slots` of states.
    pub fn prepare(&mut self, batch: &Batch, slots: &[(u32, u32)]) {
        let cache = match self {
            Self::Recurrent(attention) => return attention.rule.copy(slots),
            Self::Grouped(attention) => &mut attention.cache,
            Self::Latent(attention) => match &mut attention.keys {
                Keys::All(cache) => cache,
                Keys::Chosen(sparse) => return sparse.prepare(&batch.cleared, &batch.copied),
            },
        };
        cache.clear(&batch.cleared);
        cache.copy(&batch.copied);
    }

    /// Computes attention and adds the result to `residual`. Both `x` and `residual` are `[rows,
    /// hidden]`.
    pub fn forward_onto(
        &mut self,
        ops: &Ops,
        x: Input,
        residual: Tensor<2>,
        step: &mut Shared<'_>,
        adapted: Option<Adapted<'_>>,
    ) -> Tensor<2> {
        match self {
            Self::Grouped(attention) => {
                attention.forward_onto(ops, x, residual, step.plan, adapted)
            }
            Self::Latent(attention) => attention.forward_onto(ops, x, residual, step),
            Self::Recurrent(attention) => attention.forward_onto(ops, x, residual, step.routes),
        }
    }
    pub fn bytes(&self) -> usize {
        match self {
            Self::Grouped(attention) => attention.qkv.bytes() + attention.output.bytes(),
            Self::Latent(attention) => attention.bytes(),
            Self::Recurrent(attention) => attention.bytes(),
        }
    }
}

pub(super) fn grouped(config: &Config, spec: &LayerSpec) -> Grouped {
    Grouped {
        heads: spec.heads,
        kv_heads: spec.kv_heads(),
        dim: spec.head_dim(),
        scale: config.score_scale(spec),
    }
}

fn shape(config: &Config, spec: &LayerSpec, latent: config::Latent) -> Latent {
    let (rank, width) = (latent.kv_rank, latent.kv_rank + latent.rope_dim);
    Latent {
        heads: spec.heads,
        width,
        rank,
        scale: config.score_scale(spec),
    }
}

/// Attention whose heads share keys and values in groups.
#[derive(Debug)]
pub struct GroupedAttention {
    shape: Grouped,
    norms: Option<HeadNorms>,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    /// Whether each query is followed by the gates of its head.
    is_gated: bool,
    output: Linear,
    cache: Cache,
}

impl GroupedAttention {
    fn load(loading: &Loading<'_>, name: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let whole @ Grouped { kv_heads, dim, .. } = grouped(loading.config, spec);
        let (config, format) = (loading.config, loading.options.format);
        let [q, k, v, o] =
            ["q_proj", "k_proj", "v_proj", "o_proj"].map(|part| format!("{name}.{part}"));
        let own = loading.options.group.heads(kv_heads, spec.heads)?;
        let (width, kv_width) = (
            Cut::heads(&own.heads, spec.heads, dim),
            Cut::heads(&own.groups, kv_heads, dim),
        );
        let query_dim = dim * (1 + usize::from(spec.output_gate));
        let projections = [
            (&q[..], Cut::heads(&own.heads, spec.heads, query_dim)),
            (&k[..], kv_width.clone()),
            (&v[..], kv_width),
        ];
        let shape = Grouped {
            heads: own.heads.len(),
            kv_heads: own.groups.len(),
            ..whole
        };
        let hidden = Cut::whole(config.hidden);
        let norm = |part: &str| {
            Ok::<_, Error>(Arc::new(
                loading.rows(&format!("{name}.{part}.weight"), &[dim])?,
            ))
        };
        let norms = match spec.qk_norm {
            true => Some(HeadNorms {
                q: norm("q_norm")?,
                k: norm("k_norm")?,
                epsilon: config.norm_epsilon,
            }),
            false => None,
        };
        Ok(Self {
            shape,
            norms,
            qkv: loading.cut(format, &projections, &hidden, spec.qkv_bias)?,
            is_gated: spec.output_gate,
            output: loading.projection(&o, hidden, width)?,
            cache: loading
                .ops
                .grouped_cache(shape, loading.options.cache, loading.blocks),
        })
    }
    fn forward_onto(
        &mut self,
        ops: &Ops,
        x: Input,
        residual: Tensor<2>,
        plan: &Plan,
        adapted: Option<Adapted<'_>>,
    ) -> Tensor<2> {
        let qkv = match adapted {
            Some(adapted) => adapted.forward(ops, Site::Qkv, &self.qkv, x, None),
            None => self.qkv.forward(x),
        };
        let shape = self.shape;
        let mut attend = |qkv| ops.attend(shape, self.norms.as_ref(), qkv, &mut self.cache, plan);
        let mixed = match self.is_gated {
            true => ops.gate_heads(shape, attend(ops.without_gates(shape, qkv.clone())), qkv),
            false => attend(qkv),
        };
        match adapted {
            Some(adapted) => adapted.forward(
                ops,
                Site::Output,
                &self.output,
                mixed.into(),
                Some(residual),
            ),
            None => self.output.forward_onto(mixed, residual),
        }
    }
}

/// Latent attention in its absorbed form. The projections from the latent vector to keys are
/// applied to the queries instead, and those to values after attention. So the cache contains only
/// the latent vector, and every head reads the same. Prefill and decoding use the same computation.
///
/// Source: DeepSeek-V2 (2024), section 2.1.
#[derive(Debug)]
pub struct LatentAttention {
    sizes: config::Latent,
    shape: Latent,
    /// Compresses and normalizes the input before the query projection, in models that do so.
    compress: Option<(Linear, Tensor<1>)>,
    query: Linear,
    /// The outputs are the latent vector, then the part of the key that gets rotated.
    kv_a: Linear,
    kv_norm: Tensor<1>,
    /// For each head, the projection from the unrotated query to the latent space.
    absorb: Heads,
    /// For each head, the projection from the latent space to the value.
    expand: Heads,
    output: Linear,
    keys: Keys,
}

/// Which of the earlier tokens a token attends to.
#[derive(Debug)]
enum Keys {
    All(Box<Cache>),
    Chosen(Box<SparseLatent>),
}

impl LatentAttention {
    fn load(
        loading: &Loading<'_>,
        name: &str,
        spec: &LayerSpec,
        sizes: config::Latent,
    ) -> Result<Self, Error> {
        let (config, format) = (loading.config, loading.options.format);
        let (hidden, heads) = (config.hidden, spec.heads);
        let named = |part: &str| format!("{name}.{part}");
        let linear = |part: &str, outputs, inputs| {
            loading.linear(format, &[(&named(part), outputs)], inputs, false)
        };
        let own = loading.options.group.heads(1, heads)?.heads;
        let shape = Latent {
            heads: own.len(),
            ..shape(config, spec, sizes)
        };
        let query = |part, inputs| {
            loading.projection(
                &named(part),
                Cut::heads(&own, heads, sizes.query_dim()),
                Cut::whole(inputs),
            )
        };
        let (compress, query) = match sizes.q_rank {
            None => (None, query("q_proj", hidden)?),
            Some(rank) => {
                let norm = loading.vector(&named("q_a_layernorm.weight"), rank)?;
                (
                    Some((linear("q_a_proj", rank, hidden)?, norm)),
                    query("q_b_proj", rank)?,
                )
            }
        };
        let (nope, rank, value) = (sizes.nope_dim, sizes.kv_rank, sizes.value_dim);
        let kv_b = loading.rows(&named("kv_b_proj.weight"), &[heads * (nope + value), rank])?;
        let derived = super::format_of(loading.storage.derived());
        // Keys and values can differ in size by any factor, so each are checked alone.
        for part in [0..nope * rank, nope * rank..(nope + value) * rank] {
            let heads = kv_b.chunks_exact((nope + value) * rank);
            let rows: Vec<_> = heads.map(|head| &head[part.clone()]).collect();
            loading.check_rounding(&named("kv_b_proj"), derived, &rows.concat(), rank);
        }
        let (mut absorb, mut expand) = (Vec::with_capacity(heads), Vec::with_capacity(heads));
        for head in kv_b
            .chunks_exact((nope + value) * rank)
            .take(own.end)
            .skip(own.start)
        {
            let (keys, values) = head.split_at(nope * rank);
            let turned: Vec<f32> = (0..rank)
                .flat_map(|r| (0..nope).map(move |n| keys[n * rank + r]))
                .collect();
            absorb.push(loading.linear_of(derived, &turned, rank, nope));
            expand.push(loading.linear_of(derived, values, value, rank));
        }
        Ok(Self {
            sizes,
            shape,
            keys: match sizes.q_rank {
                Some(q_rank) if spec.indexer.is_some() || spec.reuses_choice => {
                    Keys::Chosen(sparse::load_latent(loading, name, shape, spec, q_rank)?.into())
                }
                _ => Keys::All(
                    loading
                        .ops
                        .latent_cache(shape, loading.options.cache, loading.blocks)
                        .into(),
                ),
            },
            compress,
            query,
            kv_a: linear("kv_a_proj_with_mqa", rank + sizes.rope_dim, hidden)?,
            kv_norm: loading.vector(&named("kv_a_layernorm.weight"), rank)?,
            absorb: Heads::new(absorb),
            expand: Heads::new(expand),
            output: loading.projection(
                &named("o_proj"),
                Cut::whole(hidden),
                Cut::heads(&own, heads, value),
            )?,
        })
    }
    fn forward_onto(
        &mut self,
        ops: &Ops,
        x: Input,
        residual: Tensor<2>,
        step: &mut Shared<'_>,
    ) -> Tensor<2> {
        let plan = step.plan;
        let (rows, heads) = (residual.dims()[0], self.shape.heads);
        let kv = self.kv_a.forward(x.clone());
        let from = match &self.compress {
            Some((linear, norm)) => ops.normed(linear.forward(x.clone()), norm, LATENT_EPSILON),
            None => x.clone(),
        };
        let queries = self.query.forward(from.clone());
        let queries = queries.reshape([rows, heads, self.sizes.query_dim()]);
        let parts = LatentParts {
            absorbed: self.absorb.forward(queries.clone(), self.sizes.nope_dim),
            queries,
            kv,
            norm: &self.kv_norm,
            epsilon: LATENT_EPSILON,
            neighbours: self.sizes.interleaved,
        };
        let (queries, new) = ops.join_latent(self.shape, parts, plan);
        let mixed = match &mut self.keys {
            Keys::All(cache) => ops.attend_latent(self.shape, queries, new, cache, plan),
            Keys::Chosen(sparse) => {
                sparse.attend(ops, [x, from], queries, new, plan, &mut step.choice)
            }
        };
        let mixed = self.expand.forward(mixed, self.shape.rank);
        self.output.forward_onto(
            mixed.reshape([rows, heads * self.sizes.value_dim]),
            residual,
        )
    }
    fn bytes(&self) -> usize {
        let indexer = match &self.keys {
            Keys::All(_) => 0,
            Keys::Chosen(sparse) => sparse.bytes(),
        };
        let compress = self.compress.iter().map(|(linear, _)| linear);
        let linears = [&self.query, &self.kv_a, &self.output]
            .into_iter()
            .chain(compress);
        linears.map(Linear::bytes).sum::<usize>()
            + self.absorb.bytes()
            + self.expand.bytes()
            + indexer
    }
}
