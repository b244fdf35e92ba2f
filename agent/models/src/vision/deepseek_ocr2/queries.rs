//! A small Qwen2 that reads SAM's result in an order of its own choice.
//!
//! As many learned queries follow SAM's rows. Those rows see each other; a query sees them, itself and
//! the queries before it. The results of the queries become the tokens.

use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::{Tensor, activation, s};
use izar_formats::model::config::RopeScaling;
use izar_formats::model::vision::NormKind;
use izar_formats::model::vision::deepseek_ocr2::{
    DeepSeekOcr2VisionConfig, OCR_QUERY_TENSORS_BY_GRID_SIDE, OCR_QWEN2_ENCODER_TENSOR_PREFIX,
    OcrQwen2EncoderConfig, PROJECTOR_TENSOR, SPATIAL_MERGE_SIZE,
};
use izar_kernels::host::add_scaled;
use izar_kernels::reference::ReferenceRope;
use izar_kernels::{DeviceOps, GatedMlp, Linear, values};
use rayon::prelude::*;

use crate::images::yield_now;
use crate::vision::forward_in_chunks;
use crate::vision::loader::{VisionLayerLoader, VisionNorm};
use crate::{Error, LAYER_PROGRESS_COUNTER};

pub struct OcrQueryEncoder {
    ops: DeviceOps,
    config: OcrQwen2EncoderConfig,
    /// `[queries, hidden]` for each kind of view.
    learned_queries: Vec<Vec<f32>>,
    layers: Vec<OcrQueryLayer>,
    final_norm: VisionNorm,
    projector: Linear,
    /// The decoder's hidden size.
    text_hidden_size: usize,
}

struct OcrQueryLayer {
    attention_norm: VisionNorm,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    mlp_norm: VisionNorm,
    mlp: GatedMlp,
}

impl OcrQueryEncoder {
    pub fn load(
        loader: &VisionLayerLoader<'_>,
        tower: &DeepSeekOcr2VisionConfig,
    ) -> Result<Self, Error> {
        let config @ OcrQwen2EncoderConfig {
            hidden_size,
            norm_epsilon,
            ..
        } = tower.qwen;
        let queries = OCR_QUERY_TENSORS_BY_GRID_SIDE.map(|(side, name)| {
            loader.read_f32(name, &[(side / SPATIAL_MERGE_SIZE).pow(2), hidden_size])
        });
        let layers = (0..config.layers).into_par_iter();
        let layers = layers.map(|index| OcrQueryLayer::load(loader, config, index));
        Ok(Self {
            ops: loader.ops.clone(),
            config,
            learned_queries: queries.into_iter().collect::<Result<_, _>>()?,
            layers: layers.collect::<Result<_, _>>()?,
            final_norm: loader.load_norm(
                &format!("{OCR_QWEN2_ENCODER_TENSOR_PREFIX}.norm"),
                NormKind::Rms,
                hidden_size,
                norm_epsilon,
            )?,
            projector: loader.load_linear(
                &[PROJECTOR_TENSOR],
                &[tower.text_hidden_size, hidden_size],
                true,
            )?,
            text_hidden_size: tower.text_hidden_size,
        })
    }

    /// `x` is `[tokens, hidden]`, from SAM. Returns `[tokens, text_hidden_size]`.
    pub async fn encode(&self, kind: usize, mut x: Vec<f32>) -> Vec<f32> {
        let OcrQwen2EncoderConfig {
            hidden_size,
            intermediate_size,
            ..
        } = self.config;
        let ops = &self.ops;
        let tokens = x.len() / hidden_size;
        x.extend(&self.learned_queries[kind]);
        let rope = self.rope(2 * tokens);
        let mask = self.attention_mask(tokens);
        for layer in &self.layers {
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            let qkv = forward_in_chunks(ops, &x, hidden_size, 3 * hidden_size * hidden_size, |x| {
                layer.qkv.forward(layer.attention_norm.forward(ops, x))
            });
            let attn_output = self.attend(qkv.await, &rope, &mask).await;
            let attended = forward_in_chunks(
                ops,
                &attn_output,
                hidden_size,
                hidden_size * hidden_size,
                |x| layer.output.forward(x),
            );
            add_scaled(&mut x, 1.0, &attended.await);
            let next = forward_in_chunks(
                ops,
                &x,
                hidden_size,
                3 * hidden_size * intermediate_size,
                |x| {
                    layer
                        .mlp
                        .forward_add_residual(ops, layer.mlp_norm.forward(ops, x.clone()), x)
                },
            );
            x = next.await;
        }
        let projected = forward_in_chunks(
            ops,
            &x[tokens * hidden_size..],
            hidden_size,
            hidden_size * self.text_hidden_size,
            |x| self.projector.forward(self.final_norm.forward(ops, x)),
        );
        projected.await
    }

    fn rope(&self, rows: usize) -> ReferenceRope {
        let frequencies =
            RopeScaling::None.frequencies(self.config.rope_theta, self.config.head_dim());
        let angles = (0..rows).flat_map(|row| frequencies.iter().map(move |f| row as f32 * f));
        let [cos, sin] = [f32::cos, f32::sin].map(|of| {
            self.ops.tensor(
                angles.clone().map(of).collect(),
                [rows, 1, frequencies.len()],
            )
        });
        ReferenceRope::new(cos, sin)
    }

    /// The attention mask, which is added to the scores, `[rows, rows]`.
    fn attention_mask(&self, tokens: usize) -> Tensor<2> {
        let rows = 2 * tokens;
        let term = |at: usize| {
            if at % rows < tokens || at % rows <= at / rows {
                0.0
            } else {
                f32::MIN
            }
        };
        self.ops
            .tensor((0..rows * rows).map(term).collect(), [rows, rows])
    }

    /// There are so few rows that Burn's own operations suffice. Returns `[rows, hidden]`.
    async fn attend(&self, qkv: Vec<f32>, rope: &ReferenceRope, mask: &Tensor<2>) -> Vec<f32> {
        let OcrQwen2EncoderConfig {
            heads, kv_heads, ..
        } = self.config;
        let rows = mask.dims()[0];
        let dim = self.config.head_dim();
        let qkv = self.ops.tensor(qkv, [rows, heads + 2 * kv_heads, dim]);
        let rotated = rope.apply(qkv.clone().slice(s![.., ..heads + kv_heads, ..]), false);
        let select_head = |tensor: &Tensor<3>, head: usize| {
            tensor
                .clone()
                .slice(s![.., head..head + 1, ..])
                .reshape([rows, dim])
        };
        let mut attn_output = Vec::new();
        for head in 0..heads {
            let key_head = heads + head / (heads / kv_heads);
            let queries = select_head(&rotated, head).div_scalar((dim as f32).sqrt());
            let scores = queries.matmul(select_head(&rotated, key_head).transpose()) + mask.clone();
            attn_output.push(
                activation::softmax(scores, 1).matmul(select_head(&qkv, key_head + kv_heads)),
            );
            yield_now().await;
        }
        values(Tensor::cat(attn_output, 1))
    }
}

impl OcrQueryLayer {
    fn load(
        loader: &VisionLayerLoader<'_>,
        config: OcrQwen2EncoderConfig,
        index: usize,
    ) -> Result<Self, Error> {
        let hidden = config.hidden_size;
        let intermediate = config.intermediate_size;
        let name = |part: &str| format!("{OCR_QWEN2_ENCODER_TENSOR_PREFIX}.layers.{index}.{part}");
        let norm = |part| loader.load_norm(&name(part), NormKind::Rms, hidden, config.norm_epsilon);
        let keys_and_values = ["self_attn.k_proj", "self_attn.v_proj"].map(name);
        Ok(Self {
            attention_norm: norm("input_layernorm")?,
            qkv: Linear::concat(vec![
                loader.load_linear(&[name("self_attn.q_proj")], &[hidden, hidden], true)?,
                loader.load_linear(
                    &keys_and_values,
                    &[config.kv_heads * config.head_dim(), hidden],
                    true,
                )?,
            ]),
            output: loader.load_linear(&[name("self_attn.o_proj")], &[hidden, hidden], false)?,
            mlp_norm: norm("post_attention_layernorm")?,
            mlp: GatedMlp {
                gate_up: loader.load_linear(
                    &["mlp.gate_proj", "mlp.up_proj"].map(name),
                    &[intermediate, hidden],
                    false,
                )?,
                down: loader.load_linear(
                    &[name("mlp.down_proj")],
                    &[hidden, intermediate],
                    false,
                )?,
                swiglu_limit: None,
            },
        })
    }
}
