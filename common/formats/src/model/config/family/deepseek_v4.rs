//! DeepSeek-V4 and V4.1: sliding-window attention plus compressed KV entries, MoE in every layer, and
//! hyper-connections. V4.1 shares entries between layers, and adds an n-gram memory (Engram).
//!
//! Sources: transformers 5.27.1 (V4), mlx-lm 0.32.2 and sglang 0.5.23 (V4.1), and llama.cpp's converter.

mod draft;
mod tensors;

use super::{CheckpointLayout, DecoderArchitecture, ModelFamily};
use crate::model::Error;
use crate::model::config::reader::ConfigReader;
use crate::model::config::tensors::TensorSpecList;
use crate::model::config::{
    AttentionSpec, EngramConfig, FeedForwardSpec, HyperConnectionSpec, IndexerCandidateSpec,
    KvCompressionSpec, LayerSpec, MAX_DIM_SIZE, MoeSpec, ResidualKind, RouterScoring,
    WindowedAttentionSpec,
};

pub const DEEPSEEK_V4: ModelFamily = ModelFamily {
    name: "deepseek_v4",
    ggml_name: "deepseek4",
    read: |reader| read(reader, &v4_compression(reader)?),
    layout: V4_CHECKPOINT_LAYOUT,
};

pub const DEEPSEEK_V41: ModelFamily = ModelFamily {
    name: "deepseek_v41",
    ggml_name: "deepseek41",
    read: |reader| read(reader, &v41_compression(reader)?),
    layout: CheckpointLayout {
        has_text_config: true,
        needs_processor: false,
        ..V4_CHECKPOINT_LAYOUT
    },
};

const V4_CHECKPOINT_LAYOUT: CheckpointLayout = CheckpointLayout {
    mlp_names: ["w1", "w3", "w2"],
    list_tensors: TensorSpecList::add_deepseek_v4,
    read_draft: draft::read,
    list_draft_tensors: draft::list_layers,
    locate_in_gguf: tensors::locate,
    ..CheckpointLayout::TRANSFORMERS_DEFAULT
};

/// In V4, layers with this ratio have an indexer and overlapping groups.
const INDEXER_LAYER_COMPRESSION_RATIO: usize = 4;
/// GGUF's number for [`RouterScoring::SqrtSoftplus`].
const GGUF_GATING_SQRT_SOFTPLUS: usize = 4;

fn read(
    reader: &ConfigReader<'_>,
    compressions: &[KvCompressionSpec],
) -> Result<DecoderArchitecture, Error> {
    let keys = reader.keys;
    let attention = attention(reader)?;
    let candidates = candidates(reader, compressions)?;
    let indexer = reader.indexer()?;
    let experts = experts(reader)?;
    let hashed_layers = keys.size_or_zero(reader.key("num_hash_layers", "hash_layer_count"))?;
    // Both keys are unused: no layer is dense, and only draft models read the streams.
    keys.size_or_zero(reader.key("intermediate_size", "feed_forward_length"))?;
    keys.get("embedding_length_out");

    let layer = |(index, &compression): (usize, &KvCompressionSpec)| {
        let attention = AttentionSpec::Windowed(WindowedAttentionSpec {
            compression,
            candidates: candidates.filter(|candidates| candidates.layer == index),
            ..attention
        });
        let experts = FeedForwardSpec::Moe(MoeSpec {
            is_hashed: index < hashed_layers,
            ..experts
        });
        LayerSpec {
            indexer: compression.selects.then_some(indexer),
            ..LayerSpec::new(reader.heads, attention, experts)
        }
    };
    Ok(DecoderArchitecture {
        layers: compressions.iter().enumerate().map(layer).collect(),
        residual: ResidualKind::HyperConnections(HyperConnectionSpec {
            streams: reader.size("hc_mult", "hyper_connection.count")?,
            sinkhorn_rounds: reader
                .size("hc_sinkhorn_iters", "hyper_connection.sinkhorn_iterations")?,
            stream_epsilon: keys
                .required_positive(reader.key("hc_eps", "hyper_connection.epsilon"))?,
        }),
        engram: EngramConfig::read(reader)?,
    })
}

/// The attention of a layer that sees only its window.
fn attention(reader: &ConfigReader<'_>) -> Result<WindowedAttentionSpec, Error> {
    let keys = reader.keys;
    let groups = reader.key("o_groups", "attention.output_group_count");
    if !reader.heads.is_multiple_of(keys.size(groups)?) {
        return Err(keys.error(groups, "does not divide the number of attention heads"));
    }
    let head_dim = reader.size("head_dim", "attention.key_length")?;
    keys.allow_only("attention.value_length", head_dim)?;
    keys.allow_only(
        reader.key("num_key_value_heads", "attention.head_count_kv"),
        1,
    )?;
    Ok(WindowedAttentionSpec {
        head_dim,
        rope_dim: reader.size("qk_rope_head_dim", "rope.dimension_count")?,
        q_lora_rank: reader.size("q_lora_rank", "attention.q_lora_rank")?,
        output_groups: keys.size(groups)?,
        output_lora_rank: reader.size("o_lora_rank", "attention.output_lora_rank")?,
        window: reader.size("sliding_window", "attention.sliding_window")?,
        compression: KvCompressionSpec::default(),
        compress_rope_theta: keys.required_positive(
            reader.key("compress_rope_theta", "attention.compress_rope_freq_base"),
        )?,
        candidates: None,
    })
}

fn experts(reader: &ConfigReader<'_>) -> Result<MoeSpec, Error> {
    let keys = reader.keys;
    keys.allow_only("scoring_func", "sqrtsoftplus")?;
    keys.allow_only("topk_method", "noaux_tc")?;
    keys.allow_only("expert_gating_func", GGUF_GATING_SQRT_SOFTPLUS)?;
    Ok(MoeSpec {
        count: reader.size("n_routed_experts", "expert_count")?,
        per_token: reader.size("num_experts_per_tok", "expert_used_count")?,
        intermediate_size: reader.size("moe_intermediate_size", "expert_feed_forward_length")?,
        shared: keys.size_or_zero(reader.key("n_shared_experts", "expert_shared_count"))?,
        scoring: RouterScoring::SqrtSoftplus,
        groups: 1,
        top_k_groups: 1,
        normalized: keys
            .boolean(reader.key("norm_topk_prob", "expert_weights_norm"))?
            .unwrap_or(true),
        scale: keys
            .required_positive(reader.key("routed_scaling_factor", "expert_weights_scale"))?,
        is_hashed: false,
        swiglu_limit: swiglu_limit(reader)?.filter(|limit| *limit > 0.0),
    })
}

/// The compression ratio of each layer: tokens per KV entry.
fn compression_ratios(reader: &ConfigReader<'_>) -> Result<Vec<usize>, Error> {
    let key = reader.key("compress_ratios", "attention.compress_ratios");
    // Further ratios belong to draft layers.
    match reader.keys.list(key, MAX_DIM_SIZE)?.get(..reader.layers) {
        Some(ratios) => Ok(ratios.to_vec()),
        None => Err(reader.keys.error(key, "needs a number for each layer")),
    }
}

/// In V4, each layer writes the compressed entries that it attends to.
fn v4_compression(reader: &ConfigReader<'_>) -> Result<Vec<KvCompressionSpec>, Error> {
    let layer = |ratio| KvCompressionSpec {
        ratio,
        compresses: ratio > 0,
        selects: ratio == INDEXER_LAYER_COMPRESSION_RATIO,
        overlaps: ratio == INDEXER_LAYER_COMPRESSION_RATIO,
    };
    Ok(compression_ratios(reader)?.into_iter().map(layer).collect())
}

/// In V4.1, only some layers write compressed entries, and later layers share them.
fn v41_compression(reader: &ConfigReader<'_>) -> Result<Vec<KvCompressionSpec>, Error> {
    let keys = reader.keys;
    let ratios = compression_ratios(reader)?;
    let source_key = reader.key("kv_source_layer_ids", "attention.kv_source_layers");
    let index_key = reader.key("index_source_layer_ids", "attention.indexer.source_layers");
    let sources = keys.list(source_key, reader.layers)?;
    let indexers = keys.list(index_key, reader.layers)?;
    let mut layers = Vec::new();
    let mut source_ratio = 0;
    for (index, &ratio) in ratios.iter().enumerate() {
        let compresses = sources.contains(&index);
        let selects = indexers.contains(&index);
        if compresses {
            source_ratio = ratio;
        }
        if ratio > 0 && ratio != source_ratio {
            return Err(keys.error(
                source_key,
                &format!("gives layer {index} no source with its ratio"),
            ));
        }
        if (compresses && !selects) || (selects && ratio == 0) {
            return Err(keys.error(
                index_key,
                "must name every source of keys, and no layer with the ratio 0",
            ));
        }
        layers.push(KvCompressionSpec {
            ratio,
            compresses,
            selects,
            overlaps: false,
        });
    }
    Ok(layers)
}

fn candidates(
    reader: &ConfigReader<'_>,
    layers: &[KvCompressionSpec],
) -> Result<Option<IndexerCandidateSpec>, Error> {
    let keys = reader.keys;
    let key = reader.key(
        "candidate_source_layer_id",
        "attention.indexer.candidate_source_layer",
    );
    let top_k_blocks = keys.size_or_zero(reader.key(
        "candidate_topk_blocks",
        "attention.indexer.candidate_top_k_blocks",
    ))?;
    let size = reader.key(
        "candidate_block_size",
        "attention.indexer.candidate_block_size",
    );
    if keys.get(key).is_none_or(|layer| layer == -1) || top_k_blocks == 0 {
        return keys.size_or_zero(size).map(|_| None);
    }
    let layer = keys.size_or_zero(key)?;
    match layers.get(layer..) {
        Some([source, later @ ..])
            if source.selects
                && later
                    .iter()
                    .all(|later| [0, source.ratio].contains(&later.ratio)) =>
        {
            Ok(Some(IndexerCandidateSpec {
                layer,
                top_k_blocks,
                block_size: keys.size(size)?,
            }))
        }
        _ => Err(keys.error(
            key,
            "must name a layer with an indexer, after which the ratio stays the same",
        )),
    }
}

/// GGUF repeats the limit for every layer, and again for the shared experts.
fn swiglu_limit(reader: &ConfigReader<'_>) -> Result<Option<f32>, Error> {
    let Some(limits) = reader.keys.get("swiglu_clamp_exp") else {
        return reader.keys.number("swiglu_limit");
    };
    reader
        .keys
        .allow_only("swiglu_clamp_shexp", limits.clone())?;
    match limits[0].as_f64() {
        Some(first) if (0..reader.layers).all(|layer| limits[layer] == first) => {
            Ok(Some(first as f32))
        }
        _ => Err(reader.keys.error(
            "swiglu_clamp_exp",
            "must be the same number for every layer",
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::config::DecoderConfig;

    /// The small checkpoint's configuration, with some changes.
    fn v41(changes: Value) -> Result<DecoderConfig, Error> {
        let mut config: Value = serde_json::from_str(include_str!(
            "../../../../../../tests/golden/deepseek-v4.1/config.json"
        ))
        .unwrap();
        config["vision_config"] = json!({"patch_size": 14});
        config["text_config"]
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        DecoderConfig::from_json("config.json", config.to_string().as_bytes())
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
                2 * config.kv_block_elements() / 16,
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
