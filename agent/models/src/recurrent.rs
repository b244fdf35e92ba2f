//! A recurrent (Gated DeltaNet) layer: the projections around `izar_kernels::recurrent`.
//!
//! A split model shards the value heads. Each rank also computes the queries and keys that its heads use.

use burn::tensor::Tensor;
use izar_formats::model::config::GatedDeltaNetSpec;
use izar_kernels::recurrent::{
    DeltaNetProjections, DeltaNetShape, DeltaNetWeights, GatedDeltaRule, StateSlotTable,
};
use izar_kernels::{DeviceOps, Linear, LinearInput, PackedWeightFormat};

use super::Error;
use super::layers::{AxisShard, LayerLoader};
use super::tensor_parallel::{HeadShard, TensorParallelGroup, channel_range};

/// The layer's weights, and the states of its sequences.
#[derive(Debug)]
pub struct DeltaNetAttention {
    qkv: Linear,
    gates: Linear,
    /// Projects to beta and dt. In f32: it is small, and its errors add up over a sequence.
    beta_dt: Linear,
    pub delta_rule: GatedDeltaRule,
    output: Linear,
}

impl DeltaNetAttention {
    pub fn load(
        loader: &LayerLoader<'_>,
        name: &str,
        heads: usize,
        spec: GatedDeltaNetSpec,
    ) -> Result<Self, Error> {
        let named = |part: &str| format!("{name}.{part}");
        let head_shard = shard_delta_net_heads(&loader.options.tp_group, heads, spec)?;
        let shape = DeltaNetShape {
            sizes: GatedDeltaNetSpec {
                key_heads: head_shard.groups.len(),
                ..spec
            },
            heads: head_shard.heads.len(),
            first_head: head_shard.heads.start,
        };
        let channels = shard_qkv_channels(&head_shard, heads, spec);

        let conv_taps = &loader.read_f32(
            &named("conv1d.weight"),
            &[spec.conv_dim(heads), 1, spec.conv_kernel_size],
        )?;
        let tap = |tap: usize| {
            let local_channels = channels.iter().flat_map(|shard| shard.range.clone());
            local_channels.map(move |channel| conv_taps[channel * spec.conv_kernel_size + tap])
        };
        let per_head = |part| {
            Ok::<_, Error>(
                loader.read_f32(&named(part), &[heads])?[head_shard.heads.clone()].to_vec(),
            )
        };
        let weights = DeltaNetWeights {
            conv_weights: (0..spec.conv_kernel_size).flat_map(tap).collect(),
            // The family has already turned the logarithms into rates.
            decay_rates: per_head("A_log")?,
            dt_biases: per_head("dt_bias")?,
            norm: loader.read_f32(&named("norm.weight"), &[spec.value_dim])?,
            epsilon: loader.config.norm_epsilon,
        };

        let hidden = AxisShard::full(loader.config.hidden_size);
        let value_shard = AxisShard::of_heads(&head_shard.heads, heads, spec.value_dim);
        let [qkv, beta_name, dt_name] = ["in_proj_qkv", "in_proj_b", "in_proj_a"].map(named);
        let qkv: Vec<_> = channels
            .into_iter()
            .map(|shard| (&qkv[..], shard))
            .collect();
        let controls = [&beta_name[..], &dt_name]
            .map(|name| (name, AxisShard::of_heads(&head_shard.heads, heads, 1)));
        Ok(Self {
            qkv: loader.load_sharded_linear(loader.options.weight_format, &qkv, &hidden, false)?,
            gates: loader.load_projection(
                &named("in_proj_z"),
                value_shard.clone(),
                hidden.clone(),
            )?,
            beta_dt: loader.load_sharded_linear(
                PackedWeightFormat::F32,
                &controls,
                &hidden,
                false,
            )?,
            delta_rule: GatedDeltaRule::new(&loader.ops, shape, weights, loader.state_slots),
            output: loader.load_projection(&named("out_proj"), hidden, value_shard)?,
        })
    }

    /// Computes the layer and adds it to `residual`.
    pub fn forward_add_residual(
        &mut self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
        slot_table: &StateSlotTable,
    ) -> Tensor<2> {
        let input = DeltaNetProjections {
            qkv: self.qkv.forward(x.clone()),
            gates: self.gates.forward(x.clone()),
            beta_dt: self.beta_dt.forward(x),
        };
        self.output
            .forward_add_residual(self.delta_rule.forward(ops, input, slot_table), residual)
    }

    pub fn weight_bytes(&self) -> usize {
        self.qkv.bytes() + self.gates.bytes() + self.beta_dt.bytes() + self.output.bytes()
    }
}

/// A rank's value heads, and its key heads as their groups.
pub fn shard_delta_net_heads(
    tp_group: &TensorParallelGroup,
    heads: usize,
    spec: GatedDeltaNetSpec,
) -> Result<HeadShard, Error> {
    let mut head_shard = tp_group.shard_heads(spec.groups(), heads)?;
    if spec.is_tiled {
        head_shard.groups = 0..spec.key_heads;
    }
    Ok(head_shard)
}

/// A rank's channels of the queries, keys and values.
fn shard_qkv_channels(
    head_shard: &HeadShard,
    heads: usize,
    spec: GatedDeltaNetSpec,
) -> Vec<AxisShard> {
    let full_len = spec.conv_dim(heads);
    if head_shard.heads.len() == heads {
        return vec![AxisShard::full(full_len)];
    }
    let keys = channel_range(&head_shard.groups, spec.key_dim);
    let parts = [
        keys.clone(),
        keys,
        channel_range(&head_shard.heads, spec.value_dim),
    ];
    let starts = (0..).step_by(spec.key_heads * spec.key_dim);
    let parts = parts.into_iter().zip(starts);
    parts
        .map(|(part, start)| AxisShard {
            range: start + part.start..start + part.end,
            full_len,
        })
        .collect()
}
