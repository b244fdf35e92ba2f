//! The transformer blocks that vision layers share.
//!
//! A family embeds the patches of a view with learned positions, or gives them rotary ones. It runs the
//! blocks, and reads the hidden states after the last one or between any two.
//!
//! Source: Dosovitskiy et al. 2020.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_formats::model::vision::{self, Activation};
use izar_kernels::patches::{Angles, Patches};
use izar_kernels::{Grouped, Linear, Ops};
use rayon::prelude::*;

use super::reader::{Norm, Reader};
use super::{pieces, unpadded};
use crate::biased::attention;
use crate::images::pause;
use crate::{CHUNK, Error, LAYERS};

pub struct Stack {
    pub ops: Ops,
    shape: vision::Stack,
    blocks: Vec<Block>,
}

pub struct Block {
    pub attention_norm: Norm,
    /// The outputs are queries, then keys, then values.
    pub qkv: Linear,
    pub output: Linear,
    mlp_norm: Norm,
    up: Linear,
    down: Linear,
}

/// The hidden states of a view's patches.
pub struct States(Vec<Piece>);

struct Piece {
    rows: Range<usize>,
    /// `[rows, hidden]`, perhaps followed by padding.
    x: Tensor<2>,
    angles: Option<Angles>,
}

impl Stack {
    pub fn load(reader: &Reader<'_>, shape: &vision::Stack) -> Result<Self, Error> {
        let heads = attention(shape.hidden, shape.heads);
        let checked = reader.ops.self_test_encoder(reader.device, heads, CHUNK);
        checked.map_err(Error::Device)?;
        let blocks = (0..shape.layers).into_par_iter();
        let blocks = blocks.map(|index| Block::load(reader, shape, index));
        Ok(Self {
            ops: reader.ops.clone(),
            shape: shape.clone(),
            blocks: blocks.collect::<Result<_, _>>()?,
        })
    }

    /// Begins a view of `count` patches. `embed` returns the first states of some of them, with the
    /// padding of [`super::padded`].
    pub async fn embed(&self, count: usize, embed: impl Fn(Range<usize>) -> Tensor<2>) -> States {
        let hidden = self.shape.hidden;
        let up = self.shape.up_shape()[0] * self.shape.names.up.len();
        // Attention is in floats, and takes about twice as long for each multiply-add.
        let work = hidden * (up + self.shape.intermediate).max(4 * count + hidden);
        let mut states = Vec::new();
        for rows in pieces(&self.ops, count, work) {
            let (x, angles) = (embed(rows.clone()), None);
            states.push(Piece { rows, x, angles });
            pause().await;
        }
        States(states)
    }

    /// Gives the patches rotary positions. `angles` returns those of a patch in radians, one for each
    /// pair (i, i + dim / 2) of a head.
    pub async fn rotate(&self, states: &mut States, angles: impl Fn(usize) -> Vec<f32>) {
        let dim = self.heads().dim;
        for piece in &mut states.0 {
            let mut radians: Vec<f32> = piece.rows.clone().flat_map(&angles).collect();
            radians.resize(piece.x.dims()[0] * dim / 2, 0.0);
            piece.angles = Some(Angles::new(&self.ops, &radians, dim));
            pause().await;
        }
    }

    /// Computes some of the blocks.
    pub async fn run(&self, layers: Range<usize>, states: &mut States) {
        let ops = &self.ops;
        let rows = states.0.iter().map(|piece| piece.x.dims()[0]).sum();
        for block in &self.blocks[layers] {
            LAYERS.fetch_add(1, Relaxed);
            let mut patches = Patches::new(ops, self.heads(), rows);
            let mut projected = Vec::new();
            for piece in &states.0 {
                let normed = block.attention_norm.apply(ops, piece.x.clone());
                let mut qkv = block.qkv.forward(normed);
                if let Some(angles) = &piece.angles {
                    qkv = angles.rotate(ops, self.heads(), qkv);
                }
                projected.push(patches.extend(ops, qkv, piece.rows.len()));
                pause().await;
            }
            for (piece, qkv) in states.0.iter_mut().zip(projected) {
                let mixed = patches.attend(ops, qkv);
                piece.x = block.output.forward_onto(mixed, piece.x.clone());
                pause().await;
                piece.x = block.feed_forward(ops, self.shape.activation, piece.x.clone());
                pause().await;
            }
        }
    }

    fn heads(&self) -> Grouped {
        attention(self.shape.hidden, self.shape.heads)
    }
}

impl States {
    /// Returns the states of all patches, after `finish` was applied to them.
    pub async fn read(&self, finish: impl Fn(Tensor<2>) -> Tensor<2>) -> Vec<f32> {
        let mut all = Vec::new();
        for piece in &self.0 {
            all.extend(unpadded(finish(piece.x.clone()), piece.rows.len()));
            pause().await;
        }
        all
    }
}

impl Block {
    pub fn load(reader: &Reader<'_>, shape: &vision::Stack, index: usize) -> Result<Self, Error> {
        let (names, hidden) = (shape.names, shape.hidden);
        let norm = |part| reader.norm(&names.of(index, part), shape.norm, hidden, shape.epsilon);
        let linear = |parts: &[&str], size: [usize; 2], is_biased| {
            let parts: Vec<_> = parts.iter().map(|part| names.of(index, part)).collect();
            reader.linear(&parts, &size, is_biased)
        };
        let down = [hidden, shape.intermediate];
        Ok(Self {
            attention_norm: norm(names.attention_norm)?,
            qkv: linear(names.qkv, shape.qkv_shape(), shape.has_attention_bias)?,
            output: linear(&[names.output], [hidden; 2], shape.has_attention_bias)?,
            mlp_norm: norm(names.mlp_norm)?,
            up: linear(names.up, shape.up_shape(), shape.has_mlp_bias)?,
            down: linear(&[names.down], down, shape.has_mlp_bias)?,
        })
    }

    pub fn feed_forward(&self, ops: &Ops, activation: Activation, x: Tensor<2>) -> Tensor<2> {
        let up = self.up.forward(self.mlp_norm.apply(ops, x.clone()));
        let inner = match activation {
            Activation::Gelu => ops.gelu(up),
            Activation::GeluTanh => ops.gelu_tanh(up),
            Activation::Swiglu => ops.swiglu(up),
        };
        self.down.forward_onto(inner, x)
    }
}
