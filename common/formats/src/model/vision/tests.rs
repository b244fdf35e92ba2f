//! The configurations of published checkpoints, and those that must be refused.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use super::*;
use crate::model::config::DecoderConfig;
use crate::model::weights::WeightSource;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden");

fn golden(file: &str) -> Value {
    serde_json::from_slice(&std::fs::read(format!("{GOLDEN}/{file}")).unwrap()).unwrap()
}

fn read(config: &Value) -> Result<(DecoderConfig, VisionConfig), Error> {
    let text = config.to_string().into_bytes();
    let vision = VisionConfig::from_json("config.json", &text)?.unwrap();
    Ok((DecoderConfig::from_json("config.json", &text)?, vision))
}

fn parameters(tensors: Vec<TensorSpec>) -> usize {
    let each = tensors
        .iter()
        .map(|one| one.shape.iter().product::<usize>());
    each.sum()
}

#[test]
fn the_published_qwen3_vl_is_accepted() {
    let text = json!({"attention_bias": false, "attention_dropout": 0.0, "decoder_sparse_step": 1,
        "dtype": "bfloat16", "head_dim": 128, "hidden_act": "silu", "hidden_size": 2048, "intermediate_size": 6144,
        "max_position_embeddings": 262_144, "mlp_only_layers": [], "model_type": "qwen3_vl_moe_text",
        "moe_intermediate_size": 768, "norm_topk_prob": true, "num_attention_heads": 32, "num_experts": 128,
        "num_experts_per_tok": 8, "num_hidden_layers": 48, "num_key_value_heads": 4, "rms_norm_eps": 1e-6,
        "rope_scaling": {"mrope_interleaved": true, "mrope_section": [24, 20, 20], "rope_type": "default"},
        "rope_theta": 5_000_000, "use_cache": true, "vocab_size": 151_936});
    let vision = json!({"deepstack_visual_indexes": [8, 16, 24], "depth": 27, "hidden_act": "gelu_pytorch_tanh",
        "hidden_size": 1152, "in_channels": 3, "initializer_range": 0.02, "intermediate_size": 4304,
        "model_type": "qwen3_vl_moe", "num_heads": 16, "num_position_embeddings": 2304, "out_hidden_size": 2048,
        "patch_size": 16, "spatial_merge_size": 2, "temporal_patch_size": 2});
    let config =
        json!({"model_type": "qwen3_vl_moe", "text_config": text, "vision_config": vision});
    let (config, vision) = read(&config).unwrap();
    assert_eq!(config.rope_theta, 5e6);
    let all = parameters(config.tensors()) + parameters(vision.tensors());
    assert_eq!(all / 1_000_000, 31_070);
}

#[test]
fn the_published_vision_layers_of_v41_are_accepted() {
    let mut config = golden("deepseek-v4.1/config.json");
    config["vision_config"] = json!({"model_type": "deepseek_v41_vision", "num_hidden_layers": 32,
        "hidden_size": 1024, "num_attention_heads": 16, "intermediate_size": 2816, "patch_size": 14,
        "rope_theta": 10_000, "downsample_ratio": 3, "max_image_tokens": 1024, "min_pixels": 295_936,
        "max_wh_ratio": null});
    assert_eq!(read(&config).unwrap().1.vit().max_patches, 9 * 1024);
}

#[test]
fn the_vendors_configuration_of_ocr2_asks_for_as_many_tensors_as_its_checkpoint_has() {
    let text = json!({"architectures": ["DeepseekV2ForCausalLM"], "first_k_dense_replace": 1, "hidden_size": 1280,
        "intermediate_size": 6848, "kv_lora_rank": null, "lm_head": true, "max_position_embeddings": 8192,
        "moe_intermediate_size": 896, "n_group": 1, "n_routed_experts": 64, "n_shared_experts": 2,
        "num_attention_heads": 10, "num_experts_per_tok": 6, "num_hidden_layers": 12, "num_key_value_heads": 10,
        "q_lora_rank": null, "qk_nope_head_dim": 0, "qk_rope_head_dim": 0, "rm_head": false, "topk_group": 1,
        "topk_method": "greedy", "torch_dtype": "bfloat16", "use_mla": false, "v_head_dim": 0,
        "vocab_size": 129_280});
    let sam = json!({"downsample_channels": [512, 1024], "global_attn_indexes": [2, 5, 8, 11], "heads": 12,
        "layers": 12, "width": 768});
    let mut config = json!({"model_type": "deepseek_vl_v2", "language_config": text,
        "projector_config": {"input_dim": 896, "n_embed": 1280, "projector_type": "linear"},
        "vision_config": {"image_size": 1024, "width": {"qwen2-0-5b": {"dim": 896}, "sam_vit_b": sam}}});
    let (decoder, vision) = read(&config).unwrap();
    assert_eq!(decoder.family.name(), "deepseek_ocr2");
    assert_eq!(decoder.tensors().len() + vision.tensors().len(), 2707);

    // The first DeepSeek-OCR has the same type.
    config["vision_config"]["width"] = json!({"clip-l-14-224": {}});
    let error = DecoderConfig::from_json("config.json", config.to_string().as_bytes());
    assert!(error.unwrap_err().to_string().contains("`model_type`"));
}

#[test]
fn the_names_of_ocr2_in_transformers_become_the_vendors() {
    let names: Vec<String> = serde_json::from_value(golden("deepseek-ocr2/names.json")).unwrap();
    let renamed = names
        .iter()
        .filter_map(|name| deepseek_ocr2::canonical_name(name));
    let (_, vision) = read(&golden("deepseek-ocr2/config.json")).unwrap();
    let spec = vision.tensors().into_iter().map(|tensor| tensor.name);
    assert_eq!(renamed.collect::<BTreeSet<_>>(), spec.collect());
}

#[test]
fn a_checkpoint_without_vision_tensors_is_a_language_model() {
    let weights = Path::new(GOLDEN).join("deepseek-v4.1/model.safetensors");
    let mut config = golden("deepseek-v4.1/config.json");
    config["vision_config"] = golden("deepseek-v4.1-vision/config.json")["vision_config"].take();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    std::fs::copy(weights, folder.path().join("model.safetensors")).unwrap();
    assert_eq!(
        WeightSource::open(folder.path())
            .unwrap()
            .check_vision()
            .unwrap(),
        None
    );
}

#[test]
fn what_would_be_misread_is_refused_by_name() {
    let qwen = "qwen3-vl";
    let v41 = "deepseek-v4.1-vision";
    let ocr2 = "deepseek-ocr2";
    for (model, key, value) in [
        (
            qwen,
            "vision_config.deepstack_visual_indexes",
            json!([1, 0]),
        ),
        (
            qwen,
            "vision_config.deepstack_visual_indexes",
            json!([0, 1, 2]),
        ),
        (qwen, "vision_config.num_heads", json!(4)),
        (qwen, "vision_config.num_position_embeddings", json!(35)),
        (qwen, "vision_config.out_hidden_size", json!(64)),
        (qwen, "vision_config.window_size", json!(8)),
        (
            qwen,
            "text_config.rope_parameters.mrope_interleaved",
            json!(false),
        ),
        (
            qwen,
            "text_config.rope_parameters.mrope_section",
            json!(null),
        ),
        ("qwen3-vl-moe", "text_config.norm_topk_prob", json!(false)),
        (v41, "text_config.num_hash_layers", json!(1)),
        (v41, "vision_config.downsample_ratio", json!(5)),
        (ocr2, "text_config.use_mla", json!(true)),
        (ocr2, "vision_config.sam_config.image_size", json!(64)),
        (ocr2, "vision_config.sam_config.use_rel_pos", json!(false)),
        (
            ocr2,
            "vision_config.encoder_config.use_sliding_window",
            json!(true),
        ),
        (
            ocr2,
            "vision_config.encoder_config.num_attention_heads",
            json!(3),
        ),
    ] {
        let mut config = golden(&format!("{model}/config.json"));
        *key.split('.').fold(&mut config, |at, name| &mut at[name]) = value;
        let error = read(&config).unwrap_err().to_string();
        assert!(error.contains(&format!("`{key}`")), "{error}");
    }
}
