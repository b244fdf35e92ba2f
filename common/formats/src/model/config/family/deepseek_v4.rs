//! DeepSeek-V4 and V4.1: windowed attention over compressed entries, experts in every layer, and
//! hyper-connections. V4.1 shares entries between layers, and adds an n-gram memory.
//!
//! Sources: transformers 5.27.1 (V4), mlx-lm 0.32.2 and sglang 0.5.23 (V4.1), and llama.cpp's converter.

mod draft;
mod tensors;

use super::{Architecture, Family, Layout};
use crate::model::Error;
use crate::model::config::reader::Reader;
use crate::model::config::tensors::List;
use crate::model::config::{
    Attention, Candidates, Compression, Engram, Experts, FeedForward, HyperConnections, LayerSpec,
    Residual, SIZE_LIMIT, Scoring, Windowed,
};

pub const V4: Family = Family {
    name: "deepseek_v4",
    ggml_name: "deepseek4",
    read: |reader| read(reader, &own_entries(reader)?),
    layout: LAYOUT,
};

pub const V41: Family = Family {
    name: "deepseek_v41",
    ggml_name: "deepseek41",
    read: |reader| read(reader, &shared_entries(reader)?),
    layout: Layout {
        has_text_config: true,
        needs_processor: false,
        ..LAYOUT
    },
};

const LAYOUT: Layout = Layout {
    mlp_names: ["w1", "w3", "w2"],
    tensors: List::deepseek_v4,
    draft: draft::read,
    draft_layers: draft::list_layers,
    gguf_place: tensors::place,
    ..Layout::STANDARD
};

/// In V4, layers with this ratio have an indexer and overlapping groups.
const SPARSE_RATIO: usize = 4;
/// GGUF's number for [`Scoring::SqrtSoftplus`].
const GATING: usize = 4;

fn read(reader: &Reader<'_>, compressions: &[Compression]) -> Result<Architecture, Error> {
    let keys = reader.keys;
    let attention = attention(reader)?;
    let candidates = candidates(reader, compressions)?;
    let indexer = reader.indexer()?;
    let experts = experts(reader)?;
    let hashed = keys.count(reader.key("num_hash_layers", "hash_layer_count"))?;
    // No layer is dense, and only draft models read the streams.
    keys.count(reader.key("intermediate_size", "feed_forward_length"))?;
    keys.get("embedding_length_out");

    let layer = |(index, &compression): (usize, &Compression)| {
        let attention = Attention::Windowed(Windowed {
            compression,
            candidates: candidates.filter(|candidates| candidates.layer == index),
            ..attention
        });
        let experts = FeedForward::Experts(Experts {
            is_hashed: index < hashed,
            ..experts
        });
        LayerSpec {
            indexer: compression.selects.then_some(indexer),
            ..LayerSpec::new(reader.heads, attention, experts)
        }
    };
    Ok(Architecture {
        layers: compressions.iter().enumerate().map(layer).collect(),
        residual: Residual::HyperConnections(HyperConnections {
            streams: reader.size("hc_mult", "hyper_connection.count")?,
            sinkhorn_rounds: reader
                .size("hc_sinkhorn_iters", "hyper_connection.sinkhorn_iterations")?,
            stream_epsilon: keys.need(reader.key("hc_eps", "hyper_connection.epsilon"))?,
        }),
        engram: Engram::read(reader)?,
    })
}

/// The attention of a layer that sees only its window.
fn attention(reader: &Reader<'_>) -> Result<Windowed, Error> {
    let keys = reader.keys;
    let groups = reader.key("o_groups", "attention.output_group_count");
    if !reader.heads.is_multiple_of(keys.size(groups)?) {
        return Err(keys.bad(groups, "does not divide the number of attention heads"));
    }
    let head_dim = reader.size("head_dim", "attention.key_length")?;
    keys.only("attention.value_length", head_dim)?;
    keys.only(
        reader.key("num_key_value_heads", "attention.head_count_kv"),
        1,
    )?;
    Ok(Windowed {
        head_dim,
        rope_dim: reader.size("qk_rope_head_dim", "rope.dimension_count")?,
        q_rank: reader.size("q_lora_rank", "attention.q_lora_rank")?,
        output_groups: keys.size(groups)?,
        output_rank: reader.size("o_lora_rank", "attention.output_lora_rank")?,
        window: reader.size("sliding_window", "attention.sliding_window")?,
        compression: Compression::default(),
        compress_theta: keys
            .need(reader.key("compress_rope_theta", "attention.compress_rope_freq_base"))?,
        candidates: None,
    })
}

fn experts(reader: &Reader<'_>) -> Result<Experts, Error> {
    let keys = reader.keys;
    keys.only("scoring_func", "sqrtsoftplus")?;
    keys.only("topk_method", "noaux_tc")?;
    keys.only("expert_gating_func", GATING)?;
    Ok(Experts {
        count: reader.size("n_routed_experts", "expert_count")?,
        per_token: reader.size("num_experts_per_tok", "expert_used_count")?,
        intermediate: reader.size("moe_intermediate_size", "expert_feed_forward_length")?,
        shared: keys.count(reader.key("n_shared_experts", "expert_shared_count"))?,
        scoring: Scoring::SqrtSoftplus,
        groups: 1,
        groups_kept: 1,
        normalized: keys
            .boolean(reader.key("norm_topk_prob", "expert_weights_norm"))?
            .unwrap_or(true),
        scale: keys.need(reader.key("routed_scaling_factor", "expert_weights_scale"))?,
        is_hashed: false,
        swiglu_limit: swiglu_limit(reader)?.filter(|limit| *limit > 0.0),
    })
}

/// The tokens per entry in each layer.
fn ratios(reader: &Reader<'_>) -> Result<Vec<usize>, Error> {
    let key = reader.key("compress_ratios", "attention.compress_ratios");
    // Further ratios belong to draft layers.
    match reader.keys.list(key, SIZE_LIMIT)?.get(..reader.layers) {
        Some(ratios) => Ok(ratios.to_vec()),
        None => Err(reader.keys.bad(key, "needs a number for each layer")),
    }
}

/// In V4, each layer writes the entries that it sees.
fn own_entries(reader: &Reader<'_>) -> Result<Vec<Compression>, Error> {
    let layer = |ratio| Compression {
        ratio,
        compresses: ratio > 0,
        selects: ratio == SPARSE_RATIO,
        overlaps: ratio == SPARSE_RATIO,
    };
    Ok(ratios(reader)?.into_iter().map(layer).collect())
}

/// In V4.1, only some layers write entries.
fn shared_entries(reader: &Reader<'_>) -> Result<Vec<Compression>, Error> {
    let keys = reader.keys;
    let ratios = ratios(reader)?;
    let source_key = reader.key("kv_source_layer_ids", "attention.kv_source_layers");
    let index_key = reader.key("index_source_layer_ids", "attention.indexer.source_layers");
    let (sources, indexers) = (
        keys.list(source_key, reader.layers)?,
        keys.list(index_key, reader.layers)?,
    );
    let (mut layers, mut source_ratio) = (Vec::new(), 0);
    for (index, &ratio) in ratios.iter().enumerate() {
        let (compresses, selects) = (sources.contains(&index), indexers.contains(&index));
        if compresses {
            source_ratio = ratio;
        }
        if ratio > 0 && ratio != source_ratio {
            return Err(keys.bad(
                source_key,
                &format!("gives layer {index} no source with its ratio"),
            ));
        }
        if (compresses && !selects) || (selects && ratio == 0) {
            return Err(keys.bad(
                index_key,
                "must name every source of keys, and no layer with the ratio 0",
            ));
        }
        layers.push(Compression {
            ratio,
            compresses,
            selects,
            overlaps: false,
        });
    }
    Ok(layers)
}

fn candidates(reader: &Reader<'_>, layers: &[Compression]) -> Result<Option<Candidates>, Error> {
    let (keys, key) = (
        reader.keys,
        reader.key(
            "candidate_source_layer_id",
            "attention.indexer.candidate_source_layer",
        ),
    );
    let blocks = keys.count(reader.key(
        "candidate_topk_blocks",
        "attention.indexer.candidate_top_k_blocks",
    ))?;
    let size = reader.key(
        "candidate_block_size",
        "attention.indexer.candidate_block_size",
    );
    if keys.get(key).is_none_or(|layer| layer == -1) || blocks == 0 {
        return keys.count(size).map(|_| None);
    }
    let layer = keys.count(key)?;
    match layers.get(layer..) {
        Some([source, later @ ..])
            if source.selects
                && later
                    .iter()
                    .all(|later| [0, source.ratio].contains(&later.ratio)) =>
        {
            Ok(Some(Candidates {
                layer,
                blocks,
                block_size: keys.size(size)?,
            }))
        }
        _ => Err(keys.bad(
            key,
            "must name a layer with an indexer, after which the ratio stays the same",
        )),
    }
}

/// GGUF repeats the limit for every layer, and again for the shared experts.
fn swiglu_limit(reader: &Reader<'_>) -> Result<Option<f32>, Error> {
    let Some(limits) = reader.keys.get("swiglu_clamp_exp") else {
        return reader.keys.number("swiglu_limit");
    };
    reader.keys.only("swiglu_clamp_shexp", limits.clone())?;
    match limits[0].as_f64() {
        Some(first) if (0..reader.layers).all(|layer| limits[layer] == first) => {
            Ok(Some(first as f32))
        }
        _ => Err(reader.keys.bad(
            "swiglu_clamp_exp",
            "must be the same number for every layer",
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::config::Config;

    /// The small checkpoint's configuration, with some changes.
    fn v41(changes: Value) -> Result<Config, Error> {
        let mut config: Value = serde_json::from_str(include_str!(
            "../../../../../../tests/golden/deepseek-v4.1/config.json"
        ))
        .unwrap();
        config["vision_config"] = json!({"patch_size": 14});
        config["text_config"]
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        Config::from_json("config.json", config.to_string().as_bytes())
    }

    #[test]
    fn the_sizes_of_the_real_flash_model_give_its_tables_and_cache() {
        let ratios = [&[0; 2][..], &[2; 18], &[1; 20], &[0; 3]].concat();
        let config = v41(json!({
            "num_hidden_layers": 40, "head_dim": 512, "index_head_dim": 128, "sliding_window": 128,
            "compress_ratios": ratios, "kv_source_layer_ids": [2, 8, 14, 20], "dspark_block_size": 5,
            "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36], "candidate_source_layer_id": 20,
            "engram_layer_ids": [1, 14], "engram_max_ngram_size": 4, "engram_n_heads": 8,
            "engram_vocab_size": 16_000_000, "engram_num_embeddings": [384_006_168, 384_016_682],
        })).unwrap();
        assert_eq!(
            (
                2 * config.block_values() / 16,
                config.state_bytes().unwrap() / 100_000
            ),
            (3200, 104)
        );
    }

    #[test]
    fn values_that_contradict_each_other_are_refused_by_name() {
        for (key, value) in [
            ("compress_ratios", json!([0, 2])),
            ("kv_source_layer_ids", json!([1, 3])),
            ("index_source_layer_ids", json!([0, 1, 3, 4])),
            ("candidate_source_layer_id", json!(3)),
            ("engram_num_embeddings", json!([240, 307])),
            ("engram_max_ngram_size", json!(1)),
            ("o_groups", json!(3)),
            ("qk_rope_head_dim", json!(26)),
            ("gate_temp", json!(2)),
        ] {
            let error = v41(json!({key: value})).unwrap_err().to_string();
            assert!(error.contains(&format!("`text_config.{key}`")), "{error}");
        }
    }
}
