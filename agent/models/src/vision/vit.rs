//! The vision transformer (ViT) blocks that the towers share.
//!
//! A family embeds the patches of a view with learned positions, or gives them rotary ones. It runs the
//! blocks, and reads the hidden states after the last one or between any two.
//!
//! Source: Dosovitskiy et al. 2020.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_formats::model::vision::{self, MlpActivation};
use izar_kernels::patches::{PatchKvCache, PatchRope};
use izar_kernels::{DeviceOps, GqaShape, Linear};
use rayon::prelude::*;

use super::loader::{VisionLayerLoader, VisionNorm};
use super::{row_chunks, unpadded_values};
use crate::biased_layers::mha_shape;
use crate::images::yield_now;
use crate::{Error, LAYER_PROGRESS_COUNTER, MAX_ENCODER_STEP_ROWS};

pub struct VisionTransformer {
    pub ops: DeviceOps,
    config: vision::VitConfig,
    blocks: Vec<VitBlock>,
}

pub struct VitBlock {
    pub attention_norm: VisionNorm,
    /// The outputs are queries, then keys, then values.
    pub qkv: Linear,
    pub output: Linear,
    mlp_norm: VisionNorm,
    up: Linear,
    down: Linear,
}

/// The hidden states of a view's patches.
pub struct PatchHiddenStates(Vec<PatchHiddenStateChunk>);

struct PatchHiddenStateChunk {
    rows: Range<usize>,
    /// `[rows, hidden]`, perhaps followed by padding.
    x: Tensor<2>,
    rope: Option<PatchRope>,
}

impl VisionTransformer {
    pub fn load(loader: &VisionLayerLoader<'_>, shape: &vision::VitConfig) -> Result<Self, Error> {
        let heads = mha_shape(shape.hidden_size, shape.heads);
        let checked = loader
            .ops
            .self_test_encoder(loader.device, heads, MAX_ENCODER_STEP_ROWS);
        checked.map_err(Error::Device)?;
        let blocks = (0..shape.layers).into_par_iter();
        let blocks = blocks.map(|index| VitBlock::load(loader, shape, index));
        Ok(Self {
            ops: loader.ops.clone(),
            config: shape.clone(),
            blocks: blocks.collect::<Result<_, _>>()?,
        })
    }

    /// Begins a view of `count` patches. `embed` returns the embeddings of some of them, with the padding of
    /// [`super::padded_tensor`].
    pub async fn embed(
        &self,
        count: usize,
        embed: impl Fn(Range<usize>) -> Tensor<2>,
    ) -> PatchHiddenStates {
        let hidden = self.config.hidden_size;
        let up = self.config.up_shape()[0] * self.config.names.up.len();
        // Attention is in floats, and takes about twice as long for each multiply-add.
        let work_per_row = hidden * (up + self.config.intermediate_size).max(4 * count + hidden);
        let mut chunks = Vec::new();
        for rows in row_chunks(&self.ops, count, work_per_row) {
            let x = embed(rows.clone());
            let rope = None;
            chunks.push(PatchHiddenStateChunk { rows, x, rope });
            yield_now().await;
        }
        PatchHiddenStates(chunks)
    }

    /// Gives the patches rotary positions. `angles` returns those of a patch in radians, one for each
    /// pair (i, i + dim / 2) of a head.
    pub async fn set_rope(
        &self,
        states: &mut PatchHiddenStates,
        angles: impl Fn(usize) -> Vec<f32>,
    ) {
        let dim = self.attention_shape().head_dim;
        for chunk in &mut states.0 {
            let mut radians: Vec<f32> = chunk.rows.clone().flat_map(&angles).collect();
            radians.resize(chunk.x.dims()[0] * dim / 2, 0.0);
            chunk.rope = Some(PatchRope::new(&self.ops, &radians, dim));
            yield_now().await;
        }
    }

    /// Computes some of the blocks.
    pub async fn forward_layers(&self, layers: Range<usize>, states: &mut PatchHiddenStates) {
        let ops = &self.ops;
        let rows = states.0.iter().map(|chunk| chunk.x.dims()[0]).sum();
        for block in &self.blocks[layers] {
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            let mut kv_cache = PatchKvCache::new(ops, self.attention_shape(), rows);
            let mut projected = Vec::new();
            for chunk in &states.0 {
                let normed = block.attention_norm.forward(ops, chunk.x.clone());
                let mut qkv = block.qkv.forward(normed);
                if let Some(angles) = &chunk.rope {
                    qkv = angles.rotate(ops, self.attention_shape(), qkv);
                }
                projected.push(kv_cache.extend(ops, qkv, chunk.rows.len()));
                yield_now().await;
            }
            for (chunk, qkv) in states.0.iter_mut().zip(projected) {
                let attn_output = kv_cache.attend(ops, qkv);
                chunk.x = block
                    .output
                    .forward_add_residual(attn_output, chunk.x.clone());
                yield_now().await;
                chunk.x = block.forward_mlp(ops, self.config.activation, chunk.x.clone());
                yield_now().await;
            }
        }
    }

    fn attention_shape(&self) -> GqaShape {
        mha_shape(self.config.hidden_size, self.config.heads)
    }
}

impl PatchHiddenStates {
    /// Returns the hidden states of all patches, after `finish` was applied to them.
    pub async fn read_values(&self, finish: impl Fn(Tensor<2>) -> Tensor<2>) -> Vec<f32> {
        let mut all = Vec::new();
        for chunk in &self.0 {
            all.extend(unpadded_values(finish(chunk.x.clone()), chunk.rows.len()));
            yield_now().await;
        }
        all
    }
}

impl VitBlock {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        config: &vision::VitConfig,
        index: usize,
    ) -> Result<Self, Error> {
        let names = config.names;
        let hidden = config.hidden_size;
        let norm = |part| {
            loader.load_norm(
                &names.tensor_name(index, part),
                config.norm,
                hidden,
                config.norm_epsilon,
            )
        };
        let linear = |parts: &[&str], size: [usize; 2], has_bias| {
            let parts: Vec<_> = parts
                .iter()
                .map(|part| names.tensor_name(index, part))
                .collect();
            loader.load_linear(&parts, &size, has_bias)
        };
        let down = [hidden, config.intermediate_size];
        Ok(Self {
            attention_norm: norm(names.attention_norm)?,
            qkv: linear(names.qkv, config.qkv_shape(), config.has_attention_bias)?,
            output: linear(&[names.output], [hidden; 2], config.has_attention_bias)?,
            mlp_norm: norm(names.mlp_norm)?,
            up: linear(names.up, config.up_shape(), config.has_mlp_bias)?,
            down: linear(&[names.down], down, config.has_mlp_bias)?,
        })
    }

    pub fn forward_mlp(
        &self,
        ops: &DeviceOps,
        activation: MlpActivation,
        x: Tensor<2>,
    ) -> Tensor<2> {
        let up = self.up.forward(self.mlp_norm.forward(ops, x.clone()));
        let activated = match activation {
            MlpActivation::Gelu => ops.gelu(up),
            MlpActivation::GeluTanh => ops.gelu_tanh(up),
            MlpActivation::Swiglu => ops.swiglu(up),
        };
        self.down.forward_add_residual(activated, x)
    }
}
