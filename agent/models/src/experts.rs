//! Loads an MoE layer from a checkpoint: its router, its routed experts and its shared experts.

use izar_formats::model::config;
use izar_kernels::PackedWeightFormat;
use izar_kernels::experts::{MoeLayer, MoeRouter};

use super::Error;
use super::layers::{AxisShard, LayerLoader};

/// Reads this rank's experts of a layer. `name` is the name of the block.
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
    let local_experts = loader.options.tp_group.shard_range(spec.count);
    let experts = local_experts.clone().map(|index| {
        loader.load_expert_mlp(
            &format!("{name}.experts.{index}"),
            AxisShard::full(spec.intermediate_size),
            spec.swiglu_limit,
        )
    });
    MoeLayer::new(
        &loader.ops,
        router,
        local_experts.start,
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
