//! Reads a mixture of experts from a checkpoint.

use izar_formats::model::config;
use izar_kernels::Format;
use izar_kernels::experts::{Experts, Router};

use super::Error;
use super::layers::{Cut, Loading};

/// Reads this process's experts of a layer. `name` is the name of the block.
pub fn load(loading: &Loading<'_>, name: &str, rule: &config::Experts) -> Result<Experts, Error> {
    let gate = format!("{name}.gate");
    let name_of_bias = rule.bias_name().filter(|_| !rule.is_hashed);
    let read = |bias: &str| loading.rows(&format!("{gate}.{bias}"), &[rule.count]);
    let mut bias = name_of_bias.map(read).transpose()?;
    if let Some(bias) = &mut bias
        && loading.source.has(&format!("{gate}.bias_vl"))
    {
        bias.extend(read("bias_vl")?);
    }
    let router = Router {
        rule: *rule,
        gate: loading.linear(
            Format::F32,
            &[(&gate, rule.count)],
            loading.config.hidden,
            false,
        )?,
        bias,
        table: rule
            .is_hashed
            .then(|| table(loading, name, rule))
            .transpose()?,
    };
    let shared = match rule.shared * rule.intermediate {
        0 => None,
        width => {
            Some(loading.dense(&format!("{name}.shared_experts"), width, rule.swiglu_limit)?)
        }
    };
    let own = loading.options.group.part(rule.count);
    let experts = own.clone().map(|index| {
        loading.mlp(
            &format!("{name}.experts.{index}"),
            Cut::whole(rule.intermediate),
            rule.swiglu_limit,
        )
    });
    Experts::new(&loading.ops, router, own.start, experts, shared, |why| {
        Error::Options(format!("the experts of {name} {why}"))
    })
}

/// Reads the experts of each token.
fn table(loading: &Loading<'_>, name: &str, rule: &config::Experts) -> Result<Vec<u32>, Error> {
    let name = format!("{name}.gate.tid2eid");
    let table = loading.rows(&name, &[loading.config.vocabulary, rule.per_token])?;
    match table
        .iter()
        .find(|expert| !(0.0..rule.count as f32).contains(*expert))
    {
        Some(expert) => Err(loading
            .source
            .bad(
                &name,
                format!("names expert {expert}, but there are only {}", rule.count),
            )
            .into()),
        None => Ok(table.into_iter().map(|expert| expert as u32).collect()),
    }
}
