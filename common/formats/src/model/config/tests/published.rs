//! Settings that published checkpoints have.

use super::*;

fn changed(model: &str, changes: Value) -> Result<DecoderConfig, String> {
    let path = format!(
        "{}/../../tests/golden/{model}/config.json",
        env!("CARGO_MANIFEST_DIR")
    );
    let mut config = keys::parse_object(model, &std::fs::read(path).unwrap()).unwrap();
    config.extend(changes.as_object().unwrap().clone());
    DecoderConfig::from_json(model, &serde_json::to_vec(&config).unwrap())
        .map_err(|error| error.to_string())
}

#[test]
fn added_yarn_extends_the_context_and_attn_factor_multiplies_its_magnitude() {
    let mut added = json!({"max_position_embeddings": 40960, "rope_parameters": {"rope_theta": 1e6},
        "rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}});
    let long = changed("qwen3", added.clone()).unwrap();
    assert_eq!((long.max_context, long.rope_theta), (131_072, 1e6));
    assert!(long.rope_attention_factor() > 1.13);
    added["rope_scaling"]["attn_factor"] = json!(0.8782488562869419);
    assert!((changed("qwen3", added).unwrap().rope_attention_factor() - 1.0).abs() < 1e-6);
}

#[test]
fn a_setting_is_refused_only_with_a_value_that_changes_the_result() {
    let windows = |size: u32, from: u32| json!({"use_sliding_window": true, "sliding_window": size, "max_window_layers": from});
    let rope = |kind| json!({"rope_scaling": {"type": kind, "factor": 2}});
    for (key, harmless, harmful) in [
        ("sliding_window", windows(8, 99), windows(8, 1)),
        ("sliding_window", windows(1 << 20, 0), windows(8, 0)),
        ("rope_type", rope("dynamic"), rope("longrope")),
        (
            "is_causal",
            json!({"is_causal": true}),
            json!({"is_causal": false}),
        ),
        (
            "qkv_bias",
            json!({"use_qk_norm": true}),
            json!({"qkv_bias": true}),
        ),
    ] {
        assert_eq!(changed("qwen3", harmless), changed("qwen3", json!({})));
        assert!(changed("qwen3", harmful).unwrap_err().contains(key));
    }
    let chunks = json!({"dual_chunk_attention_config": {"chunk_size": 64, "local_size": 8}});
    assert_eq!(changed("qwen2", chunks).unwrap().max_context, 56);
}

#[test]
fn glm_names_its_layers_without_indexers_in_three_ways() {
    let with =
        |key: &str, value: Value| changed("glm-5", json!({"indexer_types": null, key: value}));
    let listed = changed("glm-5", json!({})).unwrap();
    assert_eq!(with("index_topk_pattern", json!("FFS")).unwrap(), listed);
    assert_eq!(with("index_topk_freq", json!(4)).unwrap(), listed);
    for (pattern, words) in [
        ("SFF", "first layer"),
        ("FF", "3 layers"),
        ("FF层", "3 layers"),
    ] {
        assert!(
            with("index_topk_pattern", json!(pattern))
                .unwrap_err()
                .contains(words)
        );
    }
}
