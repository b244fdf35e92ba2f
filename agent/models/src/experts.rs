//! Loads an MoE layer from a checkpoint: its router, its routed experts and its shared experts.

use std::ops::Range;

use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::config;
use izar_kernels::PackedWeightFormat;
use izar_kernels::experts::{MoeLayer, MoeRouter};
use izar_sizing::ExpertWidth;

use super::Error;
use super::layers::{AxisShard, LayerLoader};
use super::tensor_parallel::{TensorParallelGroup, channel_range};

/// The routed experts that a rank holds, and the channels that it holds of each.
#[derive(Debug)]
pub struct ExpertShard {
    pub experts: Range<usize>,
    pub channels: AxisShard,
}

impl ExpertShard {
    pub fn new(
        tp_group: &TensorParallelGroup,
        device: ComputeDevice,
        spec: &config::MoeSpec,
        width: ExpertWidth,
    ) -> Self {
        let full_len = spec.intermediate_size;
        if !width.is_divided(device, tp_group.size()) {
            return Self {
                experts: tp_group.shard_range(spec.count),
                channels: AxisShard::full(full_len),
            };
        }
        let blocks = tp_group.shard_range(width.blocks);
        Self {
            experts: 0..spec.count,
            channels: AxisShard {
                range: channel_range(&blocks, full_len / width.blocks),
                full_len,
            },
        }
    }
}

/// Reads this rank's shard of a layer. `name` is the name of the block.
pub fn load(
    loader: &LayerLoader<'_>,
    name: &str,
    spec: &config::MoeSpec,
) -> Result<MoeLayer, Error> {
    let gate = format!("{name}.gate");
    let bias_name = spec.bias_name().filter(|_| !spec.is_hashed);
    let read = |bias: &str| loader.read_f32(&format!("{gate}.{bias}"), &[spec.count]);
    let mut bias = bias_name.map(read).transpose()?;
    if let Some(bias) = &mut bias
        && loader.source.has_tensor(&format!("{gate}.bias_vl"))
    {
        bias.extend(read("bias_vl")?);
    }
    let router = MoeRouter {
        config: *spec,
        gate: loader.load_linear(
            PackedWeightFormat::F32,
            &[(&gate, spec.count)],
            loader.config.hidden_size,
            false,
        )?,
        bias,
        hash_table: spec
            .is_hashed
            .then(|| load_hash_table(loader, name, spec))
            .transpose()?,
    };
    let shared = match spec.shared * spec.intermediate_size {
        0 => None,
        intermediate_size => Some(loader.load_dense_mlp(
            &format!("{name}.shared_experts"),
            intermediate_size,
            spec.swiglu_limit,
        )?),
    };
    let width = ExpertWidth::of(loader.config, name, spec, |matrix, shape| {
        loader.source.scheme(loader.config, matrix, shape)
    });
    let shard = ExpertShard::new(&loader.options.tp_group, loader.options.device, spec, width);
    let experts = shard.experts.clone().map(|index| {
        loader.load_expert_mlp(
            &format!("{name}.experts.{index}"),
            shard.channels.clone(),
            spec.swiglu_limit,
        )
    });
    MoeLayer::new(
        &loader.ops,
        router,
        shard.experts.start,
        experts,
        shared,
        |reason| Error::InvalidOptions(format!("the experts of {name} {reason}")),
    )
}

/// Reads the table of hash routing, which has the experts of each token id.
fn load_hash_table(
    loader: &LayerLoader<'_>,
    name: &str,
    spec: &config::MoeSpec,
) -> Result<Vec<u32>, Error> {
    let name = format!("{name}.gate.tid2eid");
    let table = loader.read_f32(&name, &[loader.config.vocab_size, spec.per_token])?;
    match table
        .iter()
        .find(|expert| !(0.0..spec.count as f32).contains(*expert))
    {
        Some(expert) => Err(loader
            .source
            .tensor_error(
                &name,
                format!("names expert {expert}, but there are only {}", spec.count),
            )
            .into()),
        None => Ok(table.into_iter().map(|expert| expert as u32).collect()),
    }
}
