//! DeepSeek-V2, V3 (also V3.1 and R1) and V3.2: latent attention, and experts after a few dense layers.

use super::{Architecture, Family, Layout};
use crate::model::Error;
use crate::model::config::keys::Keys;
use crate::model::config::reader::{GATING_SIGMOID, GATING_SOFTMAX, Reader};
use crate::model::config::{Attention, Experts, FeedForward, Latent, Scoring};

pub const V2: Family = Family {
    name: "deepseek_v2",
    ggml_name: "deepseek2",
    read: |reader| read(reader, Version::V2),
    layout: Layout {
        matches_gguf: |keys| !has_sigmoid(keys),
        ..Layout::STANDARD
    },
};

pub const V3: Family = Family {
    name: "deepseek_v3",
    ggml_name: "deepseek2",
    read: |reader| read(reader, Version::V3),
    layout: Layout {
        matches_gguf: has_sigmoid,
        ..Layout::STANDARD
    },
};

pub const V32: Family = Family {
    name: "deepseek_v32",
    ggml_name: "deepseek32",
    read: v32,
    layout: Layout::STANDARD,
};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Version {
    V2,
    V3,
}

fn v32(reader: &Reader<'_>) -> Result<Architecture, Error> {
    let mut model = read(reader, Version::V3)?;
    let indexer = reader.indexer()?;
    for layer in &mut model.layers {
        layer.indexer = Some(indexer);
    }
    Ok(model)
}

fn read(reader: &Reader<'_>, version: Version) -> Result<Architecture, Error> {
    let Reader { keys, heads, .. } = *reader;
    let attention = match reader.is_gguf {
        true => gguf_attention(keys, heads)?,
        false => json_attention(keys, version, heads)?,
    };
    let experts = match reader.is_gguf {
        true => gguf_experts(keys, version)?,
        false => json_experts(keys, version)?,
    };
    layers(reader, attention, experts)
}

/// A few dense layers, and then layers with experts.
pub(super) fn layers(
    reader: &Reader<'_>,
    attention: Attention,
    experts: Experts,
) -> Result<Architecture, Error> {
    let dense = reader
        .keys
        .count(reader.key("first_k_dense_replace", "leading_dense_block_count"))?;
    let mut layers = vec![reader.dense_layer(attention)?; reader.layers];
    let listed = reader.layer_kinds("mlp_layer_types", ["dense", "sparse"])?;
    for (index, layer) in layers.iter_mut().enumerate() {
        if listed
            .as_ref()
            .map_or(index >= dense, |is_sparse| is_sparse[index])
        {
            layer.feed_forward = FeedForward::Experts(experts);
        }
    }
    Ok(Architecture::of(layers))
}

/// In GGUF, only the way experts are scored distinguishes V2 and V3.
fn has_sigmoid(keys: &Keys<'_>) -> bool {
    keys.get("expert_gating_func")
        .is_some_and(|gating| *gating == GATING_SIGMOID)
}

fn json_attention(keys: &Keys<'_>, version: Version, heads: usize) -> Result<Attention, Error> {
    let latent = Latent {
        q_rank: keys.optional_size("q_lora_rank")?,
        kv_rank: keys.size("kv_lora_rank")?,
        nope_dim: keys.size("qk_nope_head_dim")?,
        rope_dim: keys.size("qk_rope_head_dim")?,
        value_dim: keys.size("v_head_dim")?,
        // V2 supports only this order; V3 has a key for it.
        interleaved: version == Version::V2 || keys.boolean("rope_interleave")?.unwrap_or(true),
    };
    // These values follow from the sizes above, but are stated nevertheless.
    keys.only("num_key_value_heads", heads)?;
    keys.only("qk_head_dim", latent.query_dim())?;
    // Checkpoints disagree about what this means, and no implementation uses their value.
    keys.count("head_dim")?;
    Ok(Attention::Latent(latent))
}

/// Source: transformers, `modeling_deepseek_v2.py` and `modeling_deepseek_v3.py`.
pub(super) fn json_experts(keys: &Keys<'_>, version: Version) -> Result<Experts, Error> {
    keys.only("moe_layer_freq", 1)?;
    let (scoring, normalized, grouped) = match version {
        Version::V3 => {
            keys.only("scoring_func", "sigmoid")?;
            keys.only("topk_method", "noaux_tc")?;
            (
                Scoring::Sigmoid,
                keys.boolean("norm_topk_prob")?.unwrap_or(true),
                true,
            )
        }
        Version::V2 => {
            keys.only("scoring_func", "softmax")?;
            // With this key, DeepSeek's own code omits the scale, while transformers ignores the
            // key. There is no right answer.
            keys.only("norm_topk_prob", false)?;
            let grouped = match keys.text("topk_method")?.unwrap_or("greedy") {
                "greedy" => false,
                "group_limited_greedy" => true,
                other => {
                    let reason =
                        format!("is \"{other}\"; supported are greedy, group_limited_greedy");
                    return Err(keys.bad("topk_method", &reason));
                }
            };
            (Scoring::Softmax, false, grouped)
        }
    };
    let groups = (
        keys.optional_size("n_group")?,
        keys.optional_size("topk_group")?,
    );
    let (groups, groups_kept) = match groups {
        _ if !grouped => (1, 1),
        (Some(groups), Some(kept)) => (groups, kept),
        (None, _) => return Err(keys.bad("n_group", "is missing")),
        (_, None) => return Err(keys.bad("topk_group", "is missing")),
    };
    Ok(Experts {
        count: keys.size("n_routed_experts")?,
        per_token: keys.size("num_experts_per_tok")?,
        intermediate: keys.size("moe_intermediate_size")?,
        shared: keys.count("n_shared_experts")?,
        scoring,
        groups,
        groups_kept,
        normalized,
        scale: keys.positive("routed_scaling_factor")?.unwrap_or(1.0),
        is_hashed: false,
        swiglu_limit: None,
    })
}

/// Newer files describe the cache (one head as wide as the latent vector and the rotated part) and
/// store the sizes of the real heads under keys that end in `_mla`. Older files describe the real
/// heads.
fn gguf_attention(keys: &Keys<'_>, heads: usize) -> Result<Attention, Error> {
    let (kv_rank, rope_dim) = (
        keys.size("attention.kv_lora_rank")?,
        keys.size("rope.dimension_count")?,
    );
    let query_dim = match keys.optional_size("attention.key_length_mla")? {
        Some(query_dim) => {
            keys.only("attention.head_count_kv", 1)?;
            keys.only("attention.key_length", kv_rank + rope_dim)?;
            keys.only("attention.value_length", kv_rank)?;
            query_dim
        }
        None => {
            keys.only("attention.head_count_kv", heads)?;
            keys.size("attention.key_length")?
        }
    };
    let value_dim = match keys.optional_size("attention.value_length_mla")? {
        Some(value_dim) => value_dim,
        None => keys.size("attention.value_length")?,
    };
    let nope_dim = query_dim.checked_sub(rope_dim).filter(|dim| *dim > 0);
    Ok(Attention::Latent(Latent {
        q_rank: keys.optional_size("attention.q_lora_rank")?,
        kv_rank,
        nope_dim: nope_dim
            .ok_or_else(|| keys.bad("rope.dimension_count", "leaves no room in a head"))?,
        rope_dim,
        value_dim,
        interleaved: true,
    }))
}

fn gguf_experts(keys: &Keys<'_>, version: Version) -> Result<Experts, Error> {
    let (scoring, normalized) = match version {
        Version::V3 => (
            Scoring::Sigmoid,
            keys.boolean("expert_weights_norm")?.unwrap_or(false),
        ),
        Version::V2 => {
            // In files that predate this key, softmax is meant.
            keys.only("expert_gating_func", GATING_SOFTMAX)?;
            keys.only("expert_weights_norm", false)?;
            (Scoring::Softmax, false)
        }
    };
    Ok(Experts {
        count: keys.size("expert_count")?,
        per_token: keys.size("expert_used_count")?,
        intermediate: keys.size("expert_feed_forward_length")?,
        shared: keys.count("expert_shared_count")?,
        scoring,
        groups: keys.optional_size("expert_group_count")?.unwrap_or(1),
        groups_kept: keys.optional_size("expert_group_used_count")?.unwrap_or(1),
        normalized,
        scale: keys.positive("expert_weights_scale")?.unwrap_or(1.0),
        is_hashed: false,
        swiglu_limit: None,
    })
}
