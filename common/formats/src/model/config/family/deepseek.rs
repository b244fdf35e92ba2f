//! DeepSeek-V2, V3 (also V3.1 and R1) and V3.2: MLA, and MoE layers after a few dense ones.

use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::keys::TrackedConfigObject;
use crate::model::config::reader::{ConfigReader, GGUF_GATING_SIGMOID, GGUF_GATING_SOFTMAX};
use crate::model::config::{AttentionSpec, FeedForwardSpec, MlaSpec, MoeSpec, RouterScoring};

pub const DEEPSEEK_V2: ModelFamily = ModelFamily {
    name: "deepseek_v2",
    ggml_name: "deepseek2",
    read: |reader| read(reader, DeepSeekVersion::V2),
    layout: CheckpointLayout {
        matches_gguf: |keys| !has_sigmoid(keys),
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
};

pub const DEEPSEEK_V3: ModelFamily = ModelFamily {
    name: "deepseek_v3",
    ggml_name: "deepseek2",
    read: |reader| read(reader, DeepSeekVersion::V3),
    layout: CheckpointLayout {
        matches_gguf: has_sigmoid,
        ..CheckpointLayout::TRANSFORMERS_DEFAULT
    },
};

pub const DEEPSEEK_V32: ModelFamily = ModelFamily {
    name: "deepseek_v32",
    ggml_name: "deepseek32",
    read: read_v32,
    layout: CheckpointLayout::TRANSFORMERS_DEFAULT,
};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum DeepSeekVersion {
    V2,
    V3,
}

fn read_v32(reader: &ConfigReader<'_>) -> Result<DecoderArchitecture, Error> {
    let mut model = read(reader, DeepSeekVersion::V3)?;
    let indexer = reader.indexer()?;
    for layer in &mut model.layers {
        layer.indexer = Some(indexer);
    }
    Ok(model)
}

fn read(reader: &ConfigReader<'_>, version: DeepSeekVersion) -> Result<DecoderArchitecture, Error> {
    let ConfigReader { keys, heads, .. } = *reader;
    let attention = if reader.is_gguf {
        gguf_attention(keys, heads)?
    } else {
        json_attention(keys, version, heads)?
    };
    let experts = if reader.is_gguf {
        gguf_experts(keys, version)?
    } else {
        json_experts(keys, version)?
    };
    dense_then_moe(reader, attention, experts)
}

/// A few dense layers, and then MoE layers.
pub(super) fn dense_then_moe(
    reader: &ConfigReader<'_>,
    attention: AttentionSpec,
    experts: MoeSpec,
) -> Result<DecoderArchitecture, Error> {
    let dense_layers = reader
        .keys
        .size_or_zero(reader.key("first_k_dense_replace", "leading_dense_block_count"))?;
    let mut layers = vec![reader.dense_layer(attention)?; reader.layers];
    let listed = reader.layer_kinds("mlp_layer_types", ["dense", "sparse"])?;
    for (index, layer) in layers.iter_mut().enumerate() {
        if listed
            .as_ref()
            .map_or(index >= dense_layers, |is_sparse| is_sparse[index])
        {
            layer.feed_forward = FeedForwardSpec::Moe(experts);
        }
    }
    Ok(DecoderArchitecture::single_stream(layers))
}

/// In GGUF, only the way experts are scored distinguishes V2 and V3.
fn has_sigmoid(keys: &TrackedConfigObject<'_>) -> bool {
    keys.get("expert_gating_func")
        .is_some_and(|gating| *gating == GGUF_GATING_SIGMOID)
}

fn json_attention(
    keys: &TrackedConfigObject<'_>,
    version: DeepSeekVersion,
    heads: usize,
) -> Result<AttentionSpec, Error> {
    let mla = MlaSpec {
        q_lora_rank: keys.optional_size("q_lora_rank")?,
        kv_lora_rank: keys.size("kv_lora_rank")?,
        nope_dim: keys.size("qk_nope_head_dim")?,
        rope_dim: keys.size("qk_rope_head_dim")?,
        value_dim: keys.size("v_head_dim")?,
        // V2 supports only this order; V3 has a key for it.
        interleaved: version == DeepSeekVersion::V2
            || keys.boolean("rope_interleave")?.unwrap_or(true),
    };
    // These values follow from the sizes above, but are stated nevertheless.
    keys.allow_only("num_key_value_heads", heads)?;
    keys.allow_only("qk_head_dim", mla.query_dim())?;
    // Checkpoints disagree about what this means, and no implementation uses their value.
    keys.size_or_zero("head_dim")?;
    Ok(AttentionSpec::Mla(mla))
}

/// Source: transformers, `modeling_deepseek_v2.py` and `modeling_deepseek_v3.py`.
pub(super) fn json_experts(
    keys: &TrackedConfigObject<'_>,
    version: DeepSeekVersion,
) -> Result<MoeSpec, Error> {
    keys.allow_only("moe_layer_freq", 1)?;
    let (scoring, normalized, grouped) = match version {
        DeepSeekVersion::V3 => {
            keys.allow_only("scoring_func", "sigmoid")?;
            keys.allow_only("topk_method", "noaux_tc")?;
            (
                RouterScoring::Sigmoid,
                keys.boolean("norm_topk_prob")?.unwrap_or(true),
                true,
            )
        }
        DeepSeekVersion::V2 => {
            keys.allow_only("scoring_func", "softmax")?;
            // With this key, DeepSeek's own code omits the scale, while transformers ignores the
            // key. There is no right answer.
            keys.allow_only("norm_topk_prob", false)?;
            let grouped = match keys.string("topk_method")?.unwrap_or("greedy") {
                "greedy" => false,
                "group_limited_greedy" => true,
                other => {
                    let reason =
                        format!("is \"{other}\"; supported are greedy, group_limited_greedy");
                    return Err(keys.error("topk_method", &reason));
                }
            };
            (RouterScoring::Softmax, false, grouped)
        }
    };
    let groups = (
        keys.optional_size("n_group")?,
        keys.optional_size("topk_group")?,
    );
    let (groups, top_k_groups) = match groups {
        _ if !grouped => (1, 1),
        (Some(groups), Some(top_k)) => (groups, top_k),
        (None, _) => return Err(keys.error("n_group", "is missing")),
        (_, None) => return Err(keys.error("topk_group", "is missing")),
    };
    Ok(MoeSpec {
        count: keys.size("n_routed_experts")?,
        per_token: keys.size("num_experts_per_tok")?,
        intermediate_size: keys.size("moe_intermediate_size")?,
        shared: keys.size_or_zero("n_shared_experts")?,
        scoring,
        groups,
        top_k_groups,
        normalized,
        scale: keys.positive("routed_scaling_factor")?.unwrap_or(1.0),
        is_hashed: false,
        swiglu_limit: None,
    })
}

/// Newer files describe the KV cache (one head as wide as the latent vector and the RoPE part) and store the sizes of
/// the real heads under keys that end in `_mla`. Older files describe the real heads.
fn gguf_attention(keys: &TrackedConfigObject<'_>, heads: usize) -> Result<AttentionSpec, Error> {
    let kv_lora_rank = keys.size("attention.kv_lora_rank")?;
    let rope_dim = keys.size("rope.dimension_count")?;
    let query_dim = match keys.optional_size("attention.key_length_mla")? {
        Some(query_dim) => {
            keys.allow_only("attention.head_count_kv", 1)?;
            keys.allow_only("attention.key_length", kv_lora_rank + rope_dim)?;
            keys.allow_only("attention.value_length", kv_lora_rank)?;
            query_dim
        }
        None => {
            keys.allow_only("attention.head_count_kv", heads)?;
            keys.size("attention.key_length")?
        }
    };
    let value_dim = match keys.optional_size("attention.value_length_mla")? {
        Some(value_dim) => value_dim,
        None => keys.size("attention.value_length")?,
    };
    let nope_dim = query_dim.checked_sub(rope_dim).filter(|dim| *dim > 0);
    Ok(AttentionSpec::Mla(MlaSpec {
        q_lora_rank: keys.optional_size("attention.q_lora_rank")?,
        kv_lora_rank,
        nope_dim: nope_dim
            .ok_or_else(|| keys.error("rope.dimension_count", "leaves no room in a head"))?,
        rope_dim,
        value_dim,
        interleaved: true,
    }))
}

fn gguf_experts(
    keys: &TrackedConfigObject<'_>,
    version: DeepSeekVersion,
) -> Result<MoeSpec, Error> {
    let (scoring, normalized) = match version {
        DeepSeekVersion::V3 => (
            RouterScoring::Sigmoid,
            keys.boolean("expert_weights_norm")?.unwrap_or(false),
        ),
        DeepSeekVersion::V2 => {
            // In files that predate this key, softmax is meant.
            keys.allow_only("expert_gating_func", GGUF_GATING_SOFTMAX)?;
            keys.allow_only("expert_weights_norm", false)?;
            (RouterScoring::Softmax, false)
        }
    };
    Ok(MoeSpec {
        count: keys.size("expert_count")?,
        per_token: keys.size("expert_used_count")?,
        intermediate_size: keys.size("expert_feed_forward_length")?,
        shared: keys.size_or_zero("expert_shared_count")?,
        scoring,
        groups: keys.optional_size("expert_group_count")?.unwrap_or(1),
        top_k_groups: keys.optional_size("expert_group_used_count")?.unwrap_or(1),
        normalized,
        scale: keys.positive("expert_weights_scale")?.unwrap_or(1.0),
        is_hashed: false,
        swiglu_limit: None,
    })
}
