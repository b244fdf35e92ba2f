//! Checkpoints with a few layers at the shapes of published models.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Result, bail};
use half::bf16;
use izar_formats::model::config::DecoderConfig;
use serde_json::{Map, Value, json};

pub const MODEL_SHAPE_NAMES: [&str; 3] = ["R1-Distill-7B", "R1", "V4.1"];

/// Small, so that the LM head does not outweigh the few layers.
pub const VOCAB_SIZE: usize = 2048;

/// Random weights repeat after this many, which is a prime.
const RANDOM_WEIGHTS_PERIOD: usize = 1_000_003;

/// The configuration of a model, with this many routed experts.
pub fn config(name: &str, experts: usize) -> Result<Value> {
    let mut config = match name {
        "R1-Distill-7B" => json!({
            "model_type": "qwen2", "num_hidden_layers": 2, "hidden_size": 3584,
            "num_attention_heads": 28, "num_key_value_heads": 4, "intermediate_size": 18944,
        }),
        "R1" => json!({
            "model_type": "deepseek_v3", "num_hidden_layers": 2, "first_k_dense_replace": 0,
            "hidden_size": 7168, "intermediate_size": 18432, "num_attention_heads": 128,
            "q_lora_rank": 1536, "kv_lora_rank": 512,
            "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "n_routed_experts": experts, "n_shared_experts": 1, "num_experts_per_tok": 8,
            "moe_intermediate_size": 2048, "n_group": 8, "topk_group": 4, "topk_method": "noaux_tc",
            "scoring_func": "sigmoid", "norm_topk_prob": true, "routed_scaling_factor": 2.5,
        }),
        // One layer for each kind of indexer: on pairs of tokens, on single ones, and on candidates.
        "V4.1" => json!({
            "model_type": "deepseek_v41_text", "num_hidden_layers": 3, "hidden_size": 5120,
            "num_attention_heads": 64, "num_key_value_heads": 1, "head_dim": 512, "qk_rope_head_dim": 64,
            "q_lora_rank": 1280, "o_groups": 8, "o_lora_rank": 1024, "sliding_window": 128,
            "compress_ratios": [2, 1, 1], "compress_rope_theta": 160000, "kv_source_layer_ids": [0, 1],
            "index_source_layer_ids": [0, 1, 2], "index_n_heads": 32, "index_head_dim": 128, "index_topk": 512,
            "candidate_source_layer_id": 1, "candidate_topk_blocks": 2048, "candidate_block_size": 8,
            "hc_mult": 4, "hc_sinkhorn_iters": 20, "hc_eps": 1e-6, "swiglu_limit": 10,
            "n_routed_experts": experts, "n_shared_experts": 1, "num_experts_per_tok": 6,
            "moe_intermediate_size": 2304, "topk_method": "noaux_tc", "scoring_func": "sqrtsoftplus",
            "norm_topk_prob": true, "routed_scaling_factor": 1.5,
        }),
        _ => bail!("there is no shape {name}; use one of {MODEL_SHAPE_NAMES:?}"),
    };
    config["vocab_size"] = VOCAB_SIZE.into();
    config["max_position_embeddings"] = 65536.into();
    if name == "V4.1" {
        config = json!({ "model_type": "deepseek_v41", "text_config": config });
    }
    Ok(config)
}

/// Writes a checkpoint. Whatever decides on keys or experts is random. The other matrices are holes in the
/// file, since zeros take as long as any numbers.
pub fn write_checkpoint(config: &Value, folder: &Path) -> Result<()> {
    let text = serde_json::to_vec(config)?;
    std::fs::write(folder.join("config.json"), &text)?;
    let mut header = Map::new();
    let mut filled = Vec::new();
    let mut end = 0;
    for tensor in DecoderConfig::from_json("config.json", &text)?.tensors() {
        let start = end;
        end += 2 * tensor.shape.iter().product::<usize>();
        let hole_patterns = [
            "experts.",
            "mlp.gate_",
            "mlp.up",
            "mlp.down",
            "o_proj",
            ".wo_",
            "bias",
        ];
        if !hole_patterns.iter().any(|word| tensor.name.contains(word)) {
            filled.push((start..end, tensor.name.contains("norm")));
        }
        let entry = json!({ "dtype": "BF16", "shape": tensor.shape, "data_offsets": [start, end] });
        header.insert(tensor.name, entry);
    }
    let header = serde_json::to_vec(&header)?;
    let header = [&(header.len() as u64).to_le_bytes(), &header[..]].concat();
    let file = File::create(folder.join("model.safetensors"))?;
    file.write_all_at(&header, 0)?;
    file.set_len((header.len() + end) as u64)?;

    let weight = |at| bf16::from_f32((pseudo_random(at) % 2001) as f32 * 3e-5 - 0.03);
    let weights: Vec<u8> = (0..RANDOM_WEIGHTS_PERIOD)
        .flat_map(|at| weight(at).to_le_bytes())
        .collect();
    let ones = bf16::ONE.to_le_bytes().repeat(RANDOM_WEIGHTS_PERIOD);
    for (bytes, is_norm) in filled {
        let source = if is_norm { &ones } else { &weights };
        for at in bytes.clone().step_by(RANDOM_WEIGHTS_PERIOD - 1) {
            let piece = &source[pseudo_random(at) % (RANDOM_WEIGHTS_PERIOD / 2) * 2..]
                [..(bytes.end - at).min(RANDOM_WEIGHTS_PERIOD - 1)];
            file.write_all_at(piece, (header.len() + at) as u64)?;
        }
    }
    Ok(())
}

/// A number without a pattern, the same in every run.
pub fn pseudo_random(seed: usize) -> usize {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one(seed) as usize
}
