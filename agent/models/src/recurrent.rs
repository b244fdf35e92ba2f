//! A recurrent layer: the projections around `izar_kernels::recurrent`.
//!
//! A split model divides the value heads. Each process also computes the queries and keys that its
//! heads use.

use burn::tensor::Tensor;
use izar_formats::model::config::Recurrent;
use izar_kernels::recurrent::{Projected, Recurrence, Routes, Shape, Weights};
use izar_kernels::{Format, Input, Linear, Ops};

use super::Error;
use super::group::{Group, Heads, scaled};
use super::layers::{Cut, Loading};

/// The layer's weights, and the states of its sequences.
#[derive(Debug)]
pub struct RecurrentAttention {
    qkv: Linear,
    gates: Linear,
    /// In f32: it is small, and its errors add up over a sequence.
    controls: Linear,
    pub rule: Recurrence,
    output: Linear,
}

impl RecurrentAttention {
    pub fn load(
        loading: &Loading<'_>,
        name: &str,
        heads: usize,
        sizes: Recurrent,
    ) -> Result<Self, Error> {
        let named = |part: &str| format!("{name}.{part}");
        let own = own_heads(&loading.options.group, heads, sizes)?;
        let shape = Shape {
            sizes: Recurrent {
                key_heads: own.groups.len(),
                ..sizes
            },
            heads: own.heads.len(),
            first_head: own.heads.start,
        };
        let channels = own_channels(&own, heads, sizes);

        let taps = &loading.rows(
            &named("conv1d.weight"),
            &[sizes.channels(heads), 1, sizes.taps],
        )?;
        let tap = |tap: usize| {
            let kept = channels.iter().flat_map(|cut| cut.kept.clone());
            kept.map(move |channel| taps[channel * sizes.taps + tap])
        };
        let per_head = |part| {
            Ok::<_, Error>(loading.rows(&named(part), &[heads])?[own.heads.clone()].to_vec())
        };
        let weights = Weights {
            taps: (0..sizes.taps).flat_map(tap).collect(),
            // The family has already turned the logarithms into rates.
            rates: per_head("A_log")?,
            biases: per_head("dt_bias")?,
            norm: loading.rows(&named("norm.weight"), &[sizes.value_dim])?,
            epsilon: loading.config.norm_epsilon,
        };

        let hidden = Cut::whole(loading.config.hidden);
        let values = Cut::heads(&own.heads, heads, sizes.value_dim);
        let [qkv, strengths, steps] = ["in_proj_qkv", "in_proj_b", "in_proj_a"].map(named);
        let qkv: Vec<_> = channels.into_iter().map(|cut| (&qkv[..], cut)).collect();
        let controls =
            [&strengths[..], &steps].map(|name| (name, Cut::heads(&own.heads, heads, 1)));
        Ok(Self {
            qkv: loading.cut(loading.options.format, &qkv, &hidden, false)?,
            gates: loading.projection(&named("in_proj_z"), values.clone(), hidden.clone())?,
            controls: loading.cut(Format::F32, &controls, &hidden, false)?,
            rule: Recurrence::new(&loading.ops, shape, weights, loading.slots),
            output: loading.projection(&named("out_proj"), hidden, values)?,
        })
    }

    /// Computes the layer and adds it to `residual`.
    pub fn forward_onto(
        &mut self,
        ops: &Ops,
        x: Input,
        residual: Tensor<2>,
        routes: &Routes,
    ) -> Tensor<2> {
        let input = Projected {
            qkv: self.qkv.forward(x.clone()),
            gates: self.gates.forward(x.clone()),
            controls: self.controls.forward(x),
        };
        self.output
            .forward_onto(self.rule.forward(ops, input, routes), residual)
    }

    pub fn bytes(&self) -> usize {
        self.qkv.bytes() + self.gates.bytes() + self.controls.bytes() + self.output.bytes()
    }
}

/// A member's value heads, and its key heads as their groups.
pub fn own_heads(group: &Group, heads: usize, sizes: Recurrent) -> Result<Heads, Error> {
    let mut own = group.heads(sizes.groups(), heads)?;
    if sizes.is_tiled {
        own.groups = 0..sizes.key_heads;
    }
    Ok(own)
}

/// A member's channels of the queries, keys and values.
fn own_channels(own: &Heads, heads: usize, sizes: Recurrent) -> Vec<Cut> {
    let of = sizes.channels(heads);
    if own.heads.len() == heads {
        return vec![Cut::whole(of)];
    }
    let keys = scaled(&own.groups, sizes.key_dim);
    let parts = [keys.clone(), keys, scaled(&own.heads, sizes.value_dim)];
    let starts = (0..).step_by(sizes.key_heads * sizes.key_dim);
    let parts = parts.into_iter().zip(starts);
    parts
        .map(|(part, start)| Cut {
            kept: start + part.start..start + part.end,
            of,
        })
        .collect()
}
