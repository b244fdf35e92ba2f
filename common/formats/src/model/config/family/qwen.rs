//! Qwen2, Qwen3 and the language model of Qwen3-VL, dense or MoE.

use serde_json::Value;

use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::reader::{ConfigReader, GGUF_GATING_SOFTMAX};
use crate::model::config::{FeedForwardSpec, MoeSpec, RouterScoring};

pub const QWEN2: ModelFamily = ModelFamily {
    name: "qwen2",
    ggml_name: "qwen2",
    read: qwen2,
    layout: CheckpointLayout::TRANSFORMERS_DEFAULT,
};

pub const QWEN3: ModelFamily = ModelFamily {
    name: "qwen3",
    ggml_name: "qwen3",
    read: qwen3,
    layout: CheckpointLayout::TRANSFORMERS_DEFAULT,
};

pub const QWEN3_MOE: ModelFamily = ModelFamily {
    name: "qwen3_moe",
    ggml_name: "qwen3moe",
    read: qwen3_moe,
    layout: CheckpointLayout::TRANSFORMERS_DEFAULT,
};

pub const QWEN3_VL: ModelFamily = ModelFamily {
    name: "qwen3_vl",
    layout: CheckpointLayout {
        has_text_config: true,
        // `model::vision` reads them. They change nothing for text.
        rope_keys: &["mrope_section", "mrope_interleaved"],
        matches_gguf: |_| false,
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
    ..QWEN3
};

pub const QWEN3_VL_MOE: ModelFamily = ModelFamily {
    name: "qwen3_vl_moe",
    ggml_name: "qwen3moe",
    read: qwen3_vl_moe,
    ..QWEN3_VL
};

fn qwen2(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let mut layer = reader.dense_layer(reader.gqa()?)?;
    layer.qkv_bias = true;
    Ok(DecoderArchitecture::single_stream(vec![
        layer;
        reader.layers
    ]))
}

fn qwen3(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let mut layer = reader.dense_layer(reader.gqa()?)?;
    layer.qk_norm = true;
    Ok(DecoderArchitecture::single_stream(vec![
        layer;
        reader.layers
    ]))
}

/// Source: transformers, `modeling_qwen3_moe.py`.
fn qwen3_moe(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    with_experts(reader, experts(reader)?)
}

/// transformers always normalizes the weights of its experts, and no longer writes the key.
fn qwen3_vl_moe(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    reader.keys.allow_only("norm_topk_prob", true)?;
    let experts = MoeSpec {
        normalized: true,
        ..experts(reader)?
    };
    with_experts(reader, experts)
}

fn with_experts(reader: &ConfigReader<'_>, experts: MoeSpec) -> Result<DecoderArchitecture, Error> {
    let mut model = qwen3(reader)?;
    let keys = reader.keys;
    let experts = FeedForwardSpec::Moe(experts);
    let dense = model.layers[0].feed_forward;

    let step = keys.optional_size("decoder_sparse_step")?.unwrap_or(1);
    for layer in model.layers.iter_mut().skip(step - 1).step_by(step) {
        layer.feed_forward = experts;
    }
    let dense_layers = keys.get("mlp_only_layers").and_then(Value::as_array);
    for index in dense_layers.into_iter().flatten() {
        let layer = index
            .as_u64()
            .and_then(|index| model.layers.get_mut(usize::try_from(index).ok()?))
            .ok_or_else(|| keys.error("mlp_only_layers", "names a layer that does not exist"))?;
        layer.feed_forward = dense;
    }
    Ok(model)
}

pub(super) fn experts(reader: &ConfigReader<'_>) -> Result<MoeSpec, Error> {
    let keys = reader.keys;
    keys.allow_only("expert_gating_func", GGUF_GATING_SOFTMAX)?;
    Ok(MoeSpec {
        count: match keys.optional_size("num_experts")? {
            Some(count) => count,
            None => reader.size("num_local_experts", "expert_count")?,
        },
        per_token: reader.size("num_experts_per_tok", "expert_used_count")?,
        intermediate_size: reader.size("moe_intermediate_size", "expert_feed_forward_length")?,
        shared: 0,
        scoring: RouterScoring::Softmax,
        groups: 1,
        top_k_groups: 1,
        // GGUF files do not state it, but every model needs it, and ggml applies it.
        normalized: reader.is_gguf || keys.boolean("norm_topk_prob")?.unwrap_or(false),
        scale: 1.0,
        is_hashed: false,
        swiglu_limit: None,
    })
}
