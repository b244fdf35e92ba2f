//! A small Qwen2 that reads SAM's result in an order of its own choice.
//!
//! As many learned queries follow SAM's rows. Those rows see each other; a query sees them, itself and
//! the queries before it. The results of the queries become the tokens.

use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::{Tensor, activation, s};
use izar_formats::model::config::Scaling;
use izar_formats::model::vision::Norm as Kind;
use izar_formats::model::vision::deepseek_ocr2::{
    DeepSeekOcr2, MERGE, PROJECTION, QWEN, Qwen2, VIEWS,
};
use izar_kernels::host::add_scaled;
use izar_kernels::reference::Rotation;
use izar_kernels::{Linear, Mlp, Ops, values};
use rayon::prelude::*;

use crate::images::pause;
use crate::vision::project;
use crate::vision::reader::{Norm, Reader};
use crate::{Error, LAYERS};

pub struct Queries {
    ops: Ops,
    shape: Qwen2,
    /// `[queries, hidden]` for each kind of view.
    queries: Vec<Vec<f32>>,
    layers: Vec<Layer>,
    norm: Norm,
    projection: Linear,
    /// The decoder's width.
    width: usize,
}

struct Layer {
    attention_norm: Norm,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    mlp_norm: Norm,
    mlp: Mlp,
}

impl Queries {
    pub fn load(reader: &Reader<'_>, tower: &DeepSeekOcr2) -> Result<Self, Error> {
        let shape @ Qwen2 {
            hidden, epsilon, ..
        } = tower.qwen;
        let queries =
            VIEWS.map(|(side, name)| reader.values(name, &[(side / MERGE).pow(2), hidden]));
        let layers = (0..shape.layers).into_par_iter();
        let layers = layers.map(|index| Layer::load(reader, shape, index));
        Ok(Self {
            ops: reader.ops.clone(),
            shape,
            queries: queries.into_iter().collect::<Result<_, _>>()?,
            layers: layers.collect::<Result<_, _>>()?,
            norm: reader.norm(&format!("{QWEN}.norm"), Kind::Rms, hidden, epsilon)?,
            projection: reader.linear(&[PROJECTION], &[tower.width, hidden], true)?,
            width: tower.width,
        })
    }

    /// `x` is `[tokens, hidden]`, from SAM. Returns `[tokens, width]`.
    pub async fn answer(&self, kind: usize, mut x: Vec<f32>) -> Vec<f32> {
        let Qwen2 {
            hidden,
            intermediate,
            ..
        } = self.shape;
        let (ops, tokens) = (&self.ops, x.len() / hidden);
        x.extend(&self.queries[kind]);
        let (rotation, mask) = (self.rotation(2 * tokens), self.mask(tokens));
        for layer in &self.layers {
            LAYERS.fetch_add(1, Relaxed);
            let qkv = project(ops, &x, hidden, 3 * hidden * hidden, |x| {
                layer.qkv.forward(layer.attention_norm.apply(ops, x))
            });
            let mixed = self.attend(qkv.await, &rotation, &mask).await;
            let attended = project(ops, &mixed, hidden, hidden * hidden, |x| {
                layer.output.forward(x)
            });
            add_scaled(&mut x, 1.0, &attended.await);
            let next = project(ops, &x, hidden, 3 * hidden * intermediate, |x| {
                layer
                    .mlp
                    .forward_onto(ops, layer.mlp_norm.apply(ops, x.clone()), x)
            });
            x = next.await;
        }
        let projected = project(
            ops,
            &x[tokens * hidden..],
            hidden,
            hidden * self.width,
            |x| self.projection.forward(self.norm.apply(ops, x)),
        );
        projected.await
    }

    fn rotation(&self, rows: usize) -> Rotation {
        let frequencies = Scaling::None.frequencies(self.shape.rope_theta, self.shape.dim());
        let angles = (0..rows).flat_map(|row| frequencies.iter().map(move |f| row as f32 * f));
        let [cos, sin] = [f32::cos, f32::sin].map(|of| {
            self.ops.tensor(
                angles.clone().map(of).collect(),
                [rows, 1, frequencies.len()],
            )
        });
        Rotation::new(cos, sin)
    }

    /// What is added to the scores, `[rows, rows]`.
    fn mask(&self, tokens: usize) -> Tensor<2> {
        let rows = 2 * tokens;
        let term = |at: usize| match at % rows < tokens || at % rows <= at / rows {
            true => 0.0,
            false => f32::MIN,
        };
        self.ops
            .tensor((0..rows * rows).map(term).collect(), [rows, rows])
    }

    /// There are so few rows that Burn's own operations suffice. Returns `[rows, hidden]`.
    async fn attend(&self, qkv: Vec<f32>, rotation: &Rotation, mask: &Tensor<2>) -> Vec<f32> {
        let Qwen2 {
            heads, kv_heads, ..
        } = self.shape;
        let (rows, dim) = (mask.dims()[0], self.shape.dim());
        let qkv = self.ops.tensor(qkv, [rows, heads + 2 * kv_heads, dim]);
        let rotated = rotation.apply(qkv.clone().slice(s![.., ..heads + kv_heads, ..]), false);
        let one = |all: &Tensor<3>, head: usize| {
            all.clone()
                .slice(s![.., head..head + 1, ..])
                .reshape([rows, dim])
        };
        let mut mixed = Vec::new();
        for head in 0..heads {
            let group = heads + head / (heads / kv_heads);
            let queries = one(&rotated, head).div_scalar((dim as f32).sqrt());
            let scores = queries.matmul(one(&rotated, group).transpose()) + mask.clone();
            mixed.push(activation::softmax(scores, 1).matmul(one(&qkv, group + kv_heads)));
            pause().await;
        }
        values(Tensor::cat(mixed, 1))
    }
}

impl Layer {
    fn load(reader: &Reader<'_>, shape: Qwen2, index: usize) -> Result<Self, Error> {
        let (hidden, inner) = (shape.hidden, shape.intermediate);
        let name = |part: &str| format!("{QWEN}.layers.{index}.{part}");
        let norm = |part| reader.norm(&name(part), Kind::Rms, hidden, shape.epsilon);
        let keys_and_values = ["self_attn.k_proj", "self_attn.v_proj"].map(name);
        Ok(Self {
            attention_norm: norm("input_layernorm")?,
            qkv: Linear::join(vec![
                reader.linear(&[name("self_attn.q_proj")], &[hidden, hidden], true)?,
                reader.linear(
                    &keys_and_values,
                    &[shape.kv_heads * shape.dim(), hidden],
                    true,
                )?,
            ]),
            output: reader.linear(&[name("self_attn.o_proj")], &[hidden, hidden], false)?,
            mlp_norm: norm("post_attention_layernorm")?,
            mlp: Mlp {
                gate_up: reader.linear(
                    &["mlp.gate_proj", "mlp.up_proj"].map(name),
                    &[inner, hidden],
                    false,
                )?,
                down: reader.linear(&[name("mlp.down_proj")], &[hidden, inner], false)?,
                limit: None,
            },
        })
    }
}
