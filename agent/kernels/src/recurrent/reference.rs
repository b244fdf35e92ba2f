//! The gated delta rule in Burn's own operations, one token at a time.

use std::collections::HashMap;

use burn::tensor::activation::{sigmoid, silu};
use burn::tensor::{Tensor, s};
use izar_formats::model::config::Recurrent;

use crate::cpu::recurrent::{LENGTH_EPSILON, Projected, Route, Shape, Weights};
use crate::reference::{indices, rms_norm, tensor};

#[derive(Debug)]
pub struct Recurrence {
    shape: Shape,
    weights: Weights,
    slots: HashMap<u32, State>,
}

#[derive(Debug, Clone)]
struct State {
    /// The last inputs, `[taps, channels]`.
    inputs: Tensor<2>,
    /// `[heads, key_dim, value_dim]`.
    memory: Tensor<3>,
}

impl Recurrence {
    pub fn new(shape: Shape, weights: Weights) -> Self {
        Self {
            shape,
            weights,
            slots: HashMap::new(),
        }
    }

    pub fn copy(&mut self, moves: &[(u32, u32)]) {
        for (from, to) in moves {
            self.slots.insert(*to, self.slots[from].clone());
        }
    }

    pub fn forward(&mut self, input: Projected<Tensor<2>>, routes: &[Route]) -> Tensor<2> {
        let Shape { sizes, heads, .. } = self.shape;
        let device = input.qkv.device();
        let mut outputs = Vec::new();
        for route in routes {
            let mut state = match route.from {
                Some(slot) => self.slots[&slot].clone(),
                None => State {
                    inputs: Tensor::zeros([sizes.taps, self.shape.channels()], &device),
                    memory: Tensor::zeros([heads, sizes.key_dim, sizes.value_dim], &device),
                },
            };
            for row in route.rows.clone() {
                let token = input.clone().map(|x| x.slice(s![row..row + 1, ..]));
                outputs.push(self.advance(&mut state, token));
                for (_, slot) in route.writes().filter(|(after, _)| *after == row) {
                    self.slots.insert(slot, state.clone());
                }
            }
        }
        Tensor::cat(outputs, 0)
    }

    fn advance(&self, state: &mut State, token: Projected<Tensor<2>>) -> Tensor<2> {
        let (shape, weights, device) = (self.shape, &self.weights, token.qkv.device());
        let Recurrent {
            key_heads,
            key_dim,
            value_dim,
            ..
        } = shape.sizes;
        let (heads, keys) = (shape.heads, key_heads * key_dim);

        state.inputs = Tensor::cat(vec![state.inputs.clone(), token.qkv], 0).slice(s![1.., ..]);
        let taps = tensor(weights.taps.clone(), state.inputs.dims(), &device);
        let mixed = silu((state.inputs.clone() * taps).sum_dim(0));
        let [query, key] = [0, keys].map(|start| {
            let x = mixed.clone().slice(s![.., start..start + keys]);
            let x = x.reshape([key_heads, key_dim, 1]);
            let length = ((x.clone() * x.clone()).sum_dim(1) + LENGTH_EPSILON).sqrt();
            (x / length).select(
                0,
                indices((0..heads).map(|head| shape.key_head(head)), &device),
            )
        });
        let value = mixed
            .slice(s![.., 2 * keys..])
            .reshape([heads, 1, value_dim]);

        let per_head = |x: &Vec<f32>| tensor(x.clone(), [heads, 1, 1], &device);
        let controls = token.controls.reshape([2 * heads, 1, 1]);
        let strength = sigmoid(controls.clone().slice(s![..heads, .., ..]));
        let step = controls.slice(s![heads.., .., ..]) + per_head(&weights.biases);
        let step = step.clone().clamp_min(0.0) + step.abs().neg().exp().log1p();
        let memory = state.memory.clone() * (step * per_head(&weights.rates)).exp();
        let change = (value - (memory.clone() * key.clone()).sum_dim(1)) * strength;
        state.memory = memory + key * change;

        let read = (state.memory.clone() * query).sum_dim(1) / (key_dim as f32).sqrt();
        let norm = tensor(weights.norm.clone(), [value_dim], &device);
        rms_norm(read, &norm, weights.epsilon).reshape([1, heads * value_dim]) * silu(token.gates)
    }
}
