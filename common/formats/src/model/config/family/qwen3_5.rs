//! Qwen3.5 and its successors, dense or with experts. Three of four layers are recurrent. Vision layers
//! are skipped.
//!
//! Sources: transformers, `modeling_qwen3_5_moe.py`; llama.cpp's converter.

use serde_json::Value;

use super::{Architecture, Family, Layout, qwen};
use crate::model::Error;
use crate::model::config::reader::Reader;
use crate::model::config::{Attention, Experts, FeedForward, LayerSpec, Recurrent};
use crate::model::gguf::{self, Place};

pub const DENSE: Family = Family {
    name: "qwen3_5",
    ggml_name: "qwen35",
    read: dense,
    layout: Layout {
        has_text_config: true,
        // Text has the same position in all sections of an image's rotation, so they change nothing.
        rope_keys: &[
            "partial_rotary_factor",
            "mrope_section",
            "mrope_interleaved",
        ],
        folder_values,
        gguf_place,
        ..Layout::STANDARD
    },
};

pub const MOE: Family = Family {
    name: "qwen3_5_moe",
    ggml_name: "qwen35moe",
    read: moe,
    ..DENSE
};

/// Fine-tuning tools save the language model alone.
pub const DENSE_TEXT: Family = Family {
    name: "qwen3_5_text",
    ..DENSE
};

pub const MOE_TEXT: Family = Family {
    name: "qwen3_5_moe_text",
    ..MOE
};

/// Keys of either format that do not affect the computation.
const HARMLESS: [&str; 4] = [
    "mamba_ssm_dtype",
    "mtp_num_hidden_layers",
    "mtp_use_dedicated_embeddings",
    "rope.dimension_sections",
];

/// The canonical names within a layer that ggml translates differently than in other families.
const GGML_NAMES: [(&str, &str); 14] = [
    (
        "post_attention_layernorm.weight",
        "post_attention_norm.weight",
    ),
    ("linear_attn.in_proj_qkv.weight", "attn_qkv.weight"),
    ("linear_attn.in_proj_z.weight", "attn_gate.weight"),
    ("linear_attn.in_proj_a.weight", "ssm_alpha.weight"),
    ("linear_attn.in_proj_b.weight", "ssm_beta.weight"),
    ("linear_attn.conv1d.weight", "ssm_conv1d.weight"),
    ("linear_attn.A_log", "ssm_a"),
    ("linear_attn.dt_bias", "ssm_dt.bias"),
    ("linear_attn.norm.weight", "ssm_norm.weight"),
    ("linear_attn.out_proj.weight", "ssm_out.weight"),
    (
        "mlp.shared_expert.gate_proj.weight",
        "ffn_gate_shexp.weight",
    ),
    ("mlp.shared_expert.up_proj.weight", "ffn_up_shexp.weight"),
    (
        "mlp.shared_expert.down_proj.weight",
        "ffn_down_shexp.weight",
    ),
    ("mlp.shared_expert_gate.weight", "ffn_gate_inp_shexp.weight"),
];

fn dense(reader: &Reader<'_>) -> Result<Architecture, Error> {
    let width = reader.size("intermediate_size", "feed_forward_length")?;
    layers(reader, FeedForward::Dense(width), None)
}

fn moe(reader: &Reader<'_>) -> Result<Architecture, Error> {
    // Some tools write the width of dense blocks, although there are none.
    reader
        .keys
        .get(reader.key("intermediate_size", "feed_forward_length"));
    let experts = Experts {
        normalized: true,
        ..qwen::experts(reader)?
    };
    let shared = reader.size(
        "shared_expert_intermediate_size",
        "expert_shared_feed_forward_length",
    )?;
    layers(reader, FeedForward::Experts(experts), Some(shared))
}

fn layers(
    reader: &Reader<'_>,
    feed_forward: FeedForward,
    gated_expert: Option<usize>,
) -> Result<Architecture, Error> {
    let keys = reader.keys;
    for key in HARMLESS {
        keys.get(key);
    }
    keys.only("attn_output_gate", true)?;
    if keys.text("output_gate_type")? != Some("swish") {
        keys.only("output_gate_type", "silu")?;
    }

    let kv_heads = reader.size("num_key_value_heads", "attention.head_count_kv")?;
    let head_dim = reader.size("head_dim", "attention.key_length")?;
    keys.only("attention.value_length", head_dim)?;
    let layer = |heads, attention| LayerSpec {
        gated_expert,
        ..LayerSpec::new(heads, attention, feed_forward)
    };
    let full = LayerSpec {
        qk_norm: true,
        output_gate: true,
        rotated: Some(rotated(reader, head_dim)?),
        ..layer(reader.heads, Attention::Grouped { kv_heads, head_dim })
    };
    let heads = reader.size("linear_num_value_heads", "ssm.time_step_rank")?;
    let recurrent = layer(heads, Attention::Recurrent(recurrent(reader, heads)?));
    let kinds = recurrent_layers(reader)?.into_iter();
    let layers = kinds.map(|is_recurrent| if is_recurrent { recurrent } else { full });
    Ok(Architecture::of(layers.collect()))
}

/// How many of a head's channels are rotated.
fn rotated(reader: &Reader<'_>, head_dim: usize) -> Result<usize, Error> {
    const SHARE: &str = "partial_rotary_factor";
    let keys = reader.keys;
    if reader.is_gguf {
        return keys.size("rope.dimension_count");
    }
    let mut share = keys.positive(SHARE)?;
    for key in ["rope_parameters", "rope_scaling"] {
        if let Some(rope) = keys.object(key)? {
            share = rope.positive(SHARE)?.or(share);
        }
    }
    match (head_dim as f32 * share.unwrap_or(0.25)) as usize {
        channels @ 2.. if channels <= head_dim && channels % 2 == 0 => Ok(channels),
        _ => Err(keys.bad(SHARE, "does not select whole pairs of a head's channels")),
    }
}

fn recurrent(reader: &Reader<'_>, heads: usize) -> Result<Recurrent, Error> {
    let keys = reader.keys;
    let at_most = |limit: usize, json, gguf| match reader.size(json, gguf)? {
        size if size <= limit => Ok(size),
        _ => Err(keys.bad(reader.key(json, gguf), &format!("is more than {limit}"))),
    };
    let key = reader.key("linear_num_key_heads", "ssm.group_count");
    let key_heads = keys.size(key)?;
    if !heads.is_multiple_of(key_heads) {
        return Err(keys.bad(key, "does not divide the number of value heads"));
    }
    // ggml has one width for both kinds of heads.
    let key_dim = at_most(
        Recurrent::DIM_LIMIT,
        "linear_key_head_dim",
        "ssm.state_size",
    )?;
    let value_dim = at_most(
        Recurrent::DIM_LIMIT,
        "linear_value_head_dim",
        "ssm.state_size",
    )?;
    keys.only("ssm.inner_size", heads * value_dim)?;
    Ok(Recurrent {
        key_heads,
        key_dim,
        value_dim,
        taps: at_most(
            Recurrent::TAP_LIMIT,
            "linear_conv_kernel_dim",
            "ssm.conv_kernel",
        )?,
        // ggml's converter reorders the value heads. Restoring the order would cut its blocks apart.
        is_tiled: reader.is_gguf && heads > key_heads,
    })
}

/// For each layer, whether it is recurrent.
fn recurrent_layers(reader: &Reader<'_>) -> Result<Vec<bool>, Error> {
    let keys = reader.keys;
    let key = reader.key("layer_types", "attention.recurrent_layers");
    let interval = keys.optional_size("full_attention_interval")?.unwrap_or(4);
    let is_recurrent = |kind: &Value| match kind.as_str() {
        Some("linear_attention") => Some(true),
        Some("full_attention") => Some(false),
        _ => kind.as_bool(),
    };
    let kind = |index: usize| match keys.get(key) {
        Some(list) => is_recurrent(&list[index]),
        None => Some(!(index + 1).is_multiple_of(interval)),
    };
    match (0..reader.layers).map(kind).collect::<Option<Vec<_>>>() {
        Some(kinds) if kinds.contains(&false) => Ok(kinds),
        Some(_) => Err(keys.bad(
            key,
            "has no layer with full attention, which is not supported",
        )),
        None => Err(keys.bad(key, "does not give each layer linear or full attention")),
    }
}

/// Checkpoints store norms as their distance from 1, and rates of decay as logarithms.
fn folder_values(name: &str, values: &mut [f32]) {
    let is_norm = name.ends_with("norm.weight") || name.starts_with("mtp.pre_fc_norm_");
    if name.ends_with(".A_log") {
        values.iter_mut().for_each(|log| *log = -log.exp());
    } else if is_norm && !name.contains(".linear_attn.") {
        values.iter_mut().for_each(|weight| *weight += 1.0);
    }
}

fn gguf_place(canonical: &str) -> Option<Place> {
    let own = || {
        let (layer, part) = canonical.strip_prefix("model.layers.")?.split_once('.')?;
        let (_, name) = GGML_NAMES.iter().find(|(known, _)| *known == part)?;
        Some(Place {
            name: format!("blk.{layer}.{name}"),
            expert: None,
        })
    };
    own().or_else(|| gguf::place(canonical))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::config::Config;

    /// Reads the golden configuration with one key of the language model changed.
    fn with(key: &str, value: Value) -> Result<Config, Error> {
        let golden = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/qwen3.5-moe/config.json"
        );
        let mut config: Value = serde_json::from_slice(&std::fs::read(golden).unwrap()).unwrap();
        config["text_config"][key] = value;
        Config::from_json("config.json", config.to_string().as_bytes())
    }

    #[test]
    fn keys_of_published_models_that_change_nothing_are_accepted() {
        let plain = with("use_cache", json!(true)).unwrap();
        for (key, value) in [
            ("attn_output_gate", json!(true)),
            ("output_gate_type", json!("swish")),
            ("mamba_ssm_dtype", json!("float32")),
            ("mtp_num_hidden_layers", json!(1)),
            ("full_attention_interval", json!(4)),
            ("intermediate_size", json!(64)),
        ] {
            assert_eq!(with(key, value).unwrap(), plain, "{key}");
        }
    }

    #[test]
    fn what_cannot_be_computed_is_refused_by_name() {
        for (key, value) in [
            ("attn_output_gate", json!(false)),
            ("output_gate_type", json!("sigmoid")),
            ("linear_num_key_heads", json!(4)),
            ("linear_key_head_dim", json!(Recurrent::DIM_LIMIT + 1)),
            ("linear_conv_kernel_dim", json!(Recurrent::TAP_LIMIT + 1)),
            ("layer_types", json!(["full_attention"])),
            ("layer_types", json!(vec!["linear_attention"; 3])),
            ("layer_types", json!(vec!["sliding_attention"; 3])),
        ] {
            let error = with(key, value).unwrap_err().to_string();
            assert!(error.contains(&format!("`text_config.{key}`")), "{error}");
        }
    }
}
