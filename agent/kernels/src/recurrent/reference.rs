//! The gated delta rule in Burn's own operations, one token at a time.

use std::collections::HashMap;

use burn::tensor::activation::{sigmoid, silu};
use burn::tensor::{Tensor, s};
use izar_formats::model::config::GatedDeltaNetSpec;

use crate::cpu::recurrent::{
    DeltaNetProjections, DeltaNetShape, DeltaNetWeights, L2_NORM_EPSILON, RecurrentStateSlots,
};
use crate::reference::{indices, rms_norm, tensor};

#[derive(Debug)]
pub struct ReferenceDeltaRule {
    shape: DeltaNetShape,
    weights: DeltaNetWeights,
    slots: HashMap<u32, DeltaRuleState>,
}

#[derive(Debug, Clone)]
struct DeltaRuleState {
    /// The convolution's last inputs, `[taps, channels]`.
    conv_state: Tensor<2>,
    /// `[heads, key_dim, value_dim]`.
    recurrent_state: Tensor<3>,
}

impl ReferenceDeltaRule {
    pub fn new(shape: DeltaNetShape, weights: DeltaNetWeights) -> Self {
        Self {
            shape,
            weights,
            slots: HashMap::new(),
        }
    }

    pub fn copy_slots(&mut self, moves: &[(u32, u32)]) {
        for (from, to) in moves {
            self.slots.insert(*to, self.slots[from].clone());
        }
    }

    pub fn forward(
        &mut self,
        input: DeltaNetProjections<Tensor<2>>,
        sequences: &[RecurrentStateSlots],
    ) -> Tensor<2> {
        let DeltaNetShape { sizes, heads, .. } = self.shape;
        let device = input.qkv.device();
        let mut outputs = Vec::new();
        for sequence in sequences {
            let mut state = match sequence.read_slot {
                Some(slot) => self.slots[&slot].clone(),
                None => DeltaRuleState {
                    conv_state: Tensor::zeros(
                        [sizes.conv_kernel_size, self.shape.channels()],
                        &device,
                    ),
                    recurrent_state: Tensor::zeros(
                        [heads, sizes.key_dim, sizes.value_dim],
                        &device,
                    ),
                },
            };
            for row in sequence.rows.clone() {
                let token = input.clone().map(|x| x.slice(s![row..row + 1, ..]));
                outputs.push(self.advance(&mut state, token));
                for (_, slot) in sequence.writes().filter(|(after, _)| *after == row) {
                    self.slots.insert(slot, state.clone());
                }
            }
        }
        Tensor::cat(outputs, 0)
    }

    fn advance(
        &self,
        state: &mut DeltaRuleState,
        token: DeltaNetProjections<Tensor<2>>,
    ) -> Tensor<2> {
        let shape = self.shape;
        let weights = &self.weights;
        let device = token.qkv.device();
        let GatedDeltaNetSpec {
            key_heads,
            key_dim,
            value_dim,
            ..
        } = shape.sizes;
        let heads = shape.heads;
        let key_channels = key_heads * key_dim;

        state.conv_state =
            Tensor::cat(vec![state.conv_state.clone(), token.qkv], 0).slice(s![1.., ..]);
        let taps = tensor(
            weights.conv_weights.clone(),
            state.conv_state.dims(),
            &device,
        );
        let convolved = silu((state.conv_state.clone() * taps).sum_dim(0));
        let [query, key] = [0, key_channels].map(|start| {
            let x = convolved.clone().slice(s![.., start..start + key_channels]);
            let x = x.reshape([key_heads, key_dim, 1]);
            let length = ((x.clone() * x.clone()).sum_dim(1) + L2_NORM_EPSILON).sqrt();
            (x / length).select(
                0,
                indices((0..heads).map(|head| shape.key_head(head)), &device),
            )
        });
        let value = convolved
            .slice(s![.., 2 * key_channels..])
            .reshape([heads, 1, value_dim]);

        let per_head = |x: &Vec<f32>| tensor(x.clone(), [heads, 1, 1], &device);
        let beta_dt = token.beta_dt.reshape([2 * heads, 1, 1]);
        let beta = sigmoid(beta_dt.clone().slice(s![..heads, .., ..]));
        let dt = beta_dt.slice(s![heads.., .., ..]) + per_head(&weights.dt_biases);
        let dt = dt.clone().clamp_min(0.0) + dt.abs().neg().exp().log1p();
        let decayed = state.recurrent_state.clone() * (dt * per_head(&weights.decay_rates)).exp();
        let delta = (value - (decayed.clone() * key.clone()).sum_dim(1)) * beta;
        state.recurrent_state = decayed + key * delta;

        let readout = (state.recurrent_state.clone() * query).sum_dim(1) / (key_dim as f32).sqrt();
        let norm = tensor(weights.norm.clone(), [value_dim], &device);
        rms_norm(readout, &norm, weights.epsilon).reshape([1, heads * value_dim])
            * silu(token.gates)
    }
}
