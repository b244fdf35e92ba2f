//! Qwen3.5 and its successors, dense or MoE. Three of four layers are recurrent (Gated DeltaNet). Vision layers are
//! skipped.
//!
//! Sources: transformers, `modeling_qwen3_5_moe.py`; llama.cpp's converter.

use serde_json::Value;

use super::{CheckpointLayout, DecoderArchitecture, ModelFamily, qwen};
use crate::model::Error;
use crate::model::config::reader::ConfigReader;
use crate::model::config::{AttentionSpec, FeedForwardSpec, GatedDeltaNetSpec, LayerSpec, MoeSpec};
use crate::model::gguf::{self, GgufTensorRef};

pub const QWEN3_5: ModelFamily = ModelFamily {
    name: "qwen3_5",
    ggml_name: "qwen35",
    read: read_dense,
    layout: CheckpointLayout {
        has_text_config: true,
        // A text token has the same position in all M-RoPE sections, so the sections change nothing for text.
        rope_keys: &[
            "partial_rotary_factor",
            "mrope_section",
            "mrope_interleaved",
        ],
        convert_values,
        locate_in_gguf,
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
};

pub const QWEN3_5_MOE: ModelFamily = ModelFamily {
    name: "qwen3_5_moe",
    ggml_name: "qwen35moe",
    read: read_moe,
    ..QWEN3_5
};

/// Fine-tuning tools save the language model alone.
pub const QWEN3_5_TEXT: ModelFamily = ModelFamily {
    name: "qwen3_5_text",
    ..QWEN3_5
};

pub const QWEN3_5_MOE_TEXT: ModelFamily = ModelFamily {
    name: "qwen3_5_moe_text",
    ..QWEN3_5_MOE
};

/// Keys of either format that do not affect the computation.
const QWEN3_5_IGNORED_KEYS: [&str; 4] = [
    "mamba_ssm_dtype",
    "mtp_num_hidden_layers",
    "mtp_use_dedicated_embeddings",
    "rope.dimension_sections",
];

/// The canonical names within a layer that ggml translates differently than in other families.
const QWEN3_5_GGML_TENSOR_NAMES: [(&str, &str); 14] = [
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

fn read_dense(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let intermediate_size = reader.size("intermediate_size", "feed_forward_length")?;
    read_layers(reader, FeedForwardSpec::Dense(intermediate_size), None)
}

fn read_moe(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    // Some tools write the intermediate size of dense blocks, although there are none.
    reader
        .keys
        .get(reader.key("intermediate_size", "feed_forward_length"));
    let experts = MoeSpec {
        normalized: true,
        ..qwen::experts(reader)?
    };
    let shared_expert_size = reader.size(
        "shared_expert_intermediate_size",
        "expert_shared_feed_forward_length",
    )?;
    read_layers(
        reader,
        FeedForwardSpec::Moe(experts),
        Some(shared_expert_size),
    )
}

fn read_layers(
    reader: &ConfigReader<'_>,
    feed_forward: FeedForwardSpec,
    gated_expert_size: Option<usize>,
) -> Result<DecoderArchitecture, Error> {
    let keys = reader.keys;
    for key in QWEN3_5_IGNORED_KEYS {
        keys.get(key);
    }
    keys.allow_only("attn_output_gate", true)?;
    if keys.string("output_gate_type")? != Some("swish") {
        keys.allow_only("output_gate_type", "silu")?;
    }

    let kv_heads = reader.size("num_key_value_heads", "attention.head_count_kv")?;
    let head_dim = reader.size("head_dim", "attention.key_length")?;
    keys.allow_only("attention.value_length", head_dim)?;
    let layer = |heads, attention| LayerSpec {
        gated_expert_size,
        ..LayerSpec::new(heads, attention, feed_forward)
    };
    let full = LayerSpec {
        qk_norm: true,
        output_gate: true,
        partial_rotary_dim: Some(partial_rotary_dim(reader, head_dim)?),
        ..layer(reader.heads, AttentionSpec::Gqa { kv_heads, head_dim })
    };
    let heads = reader.size("linear_num_value_heads", "ssm.time_step_rank")?;
    let recurrent = layer(
        heads,
        AttentionSpec::Recurrent(read_gated_delta_net(reader, heads)?),
    );
    let kinds = recurrent_layers(reader)?.into_iter();
    let layers = kinds.map(|is_recurrent| if is_recurrent { recurrent } else { full });
    Ok(DecoderArchitecture::single_stream(layers.collect()))
}

/// How many of a head's dimensions RoPE rotates.
fn partial_rotary_dim(reader: &ConfigReader<'_>, head_dim: usize) -> Result<usize, Error> {
    const ROTARY_FACTOR_KEY: &str = "partial_rotary_factor";
    let keys = reader.keys;
    if reader.is_gguf {
        return keys.size("rope.dimension_count");
    }
    let mut rotary_factor = keys.positive(ROTARY_FACTOR_KEY)?;
    for key in ["rope_parameters", "rope_scaling"] {
        if let Some(rope) = keys.object(key)? {
            rotary_factor = rope.positive(ROTARY_FACTOR_KEY)?.or(rotary_factor);
        }
    }
    match (head_dim as f32 * rotary_factor.unwrap_or(0.25)) as usize {
        channels @ 2.. if channels <= head_dim && channels % 2 == 0 => Ok(channels),
        _ => Err(keys.error(
            ROTARY_FACTOR_KEY,
            "does not select whole pairs of a head's channels",
        )),
    }
}

fn read_gated_delta_net(
    reader: &ConfigReader<'_>,
    heads: usize,
) -> Result<GatedDeltaNetSpec, Error> {
    let keys = reader.keys;
    let at_most = |limit: usize, json, gguf| match reader.size(json, gguf)? {
        size if size <= limit => Ok(size),
        _ => Err(keys.error(reader.key(json, gguf), &format!("is more than {limit}"))),
    };
    let key = reader.key("linear_num_key_heads", "ssm.group_count");
    let key_heads = keys.size(key)?;
    if !heads.is_multiple_of(key_heads) {
        return Err(keys.error(key, "does not divide the number of value heads"));
    }
    // ggml has one head_dim for both key and value heads.
    let key_dim = at_most(
        GatedDeltaNetSpec::MAX_HEAD_DIM,
        "linear_key_head_dim",
        "ssm.state_size",
    )?;
    let value_dim = at_most(
        GatedDeltaNetSpec::MAX_HEAD_DIM,
        "linear_value_head_dim",
        "ssm.state_size",
    )?;
    keys.allow_only("ssm.inner_size", heads * value_dim)?;
    Ok(GatedDeltaNetSpec {
        key_heads,
        key_dim,
        value_dim,
        conv_kernel_size: at_most(
            GatedDeltaNetSpec::MAX_CONV_KERNEL_SIZE,
            "linear_conv_kernel_dim",
            "ssm.conv_kernel",
        )?,
        // ggml's converter reorders the value heads. Restoring the order would cut its quantization blocks apart.
        is_tiled: reader.is_gguf && heads > key_heads,
    })
}

/// For each layer, whether it is recurrent.
fn recurrent_layers(reader: &ConfigReader<'_>) -> Result<Vec<bool>, Error> {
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
        Some(_) => Err(keys.error(
            key,
            "has no layer with full attention, which is not supported",
        )),
        None => Err(keys.error(key, "does not give each layer linear or full attention")),
    }
}

/// Safetensors checkpoints store norm weights minus 1, and decay rates as logarithms.
fn convert_values(name: &str, values: &mut [f32]) {
    let is_norm = name.ends_with("norm.weight") || name.starts_with("mtp.pre_fc_norm_");
    if name.ends_with(".A_log") {
        values.iter_mut().for_each(|log| *log = -log.exp());
    } else if is_norm && !name.contains(".linear_attn.") {
        values.iter_mut().for_each(|weight| *weight += 1.0);
    }
}

fn locate_in_gguf(canonical: &str) -> Option<GgufTensorRef> {
    let family_specific = || {
        let (layer, part) = canonical.strip_prefix("model.layers.")?.split_once('.')?;
        let (_, name) = QWEN3_5_GGML_TENSOR_NAMES
            .iter()
            .find(|(known, _)| *known == part)?;
        Some(GgufTensorRef {
            name: format!("blk.{layer}.{name}"),
            expert: None,
        })
    };
    family_specific().or_else(|| gguf::locate(canonical))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::config::DecoderConfig;

    /// Reads the golden configuration with one key of the language model changed.
    fn with(key: &str, value: Value) -> Result<DecoderConfig, Error> {
        let golden = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/qwen3.5-moe/config.json"
        );
        let mut config: Value = serde_json::from_slice(&std::fs::read(golden).unwrap()).unwrap();
        config["text_config"][key] = value;
        DecoderConfig::from_json("config.json", config.to_string().as_bytes())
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
            (
                "linear_key_head_dim",
                json!(GatedDeltaNetSpec::MAX_HEAD_DIM + 1),
            ),
            (
                "linear_conv_kernel_dim",
                json!(GatedDeltaNetSpec::MAX_CONV_KERNEL_SIZE + 1),
            ),
            ("layer_types", json!(["full_attention"])),
            ("layer_types", json!(vec!["linear_attention"; 3])),
            ("layer_types", json!(vec!["sliding_attention"; 3])),
        ] {
            let error = with(key, value).unwrap_err().to_string();
            assert!(error.contains(&format!("`text_config.{key}`")), "{error}");
        }
    }
}
