//! Imports checkpoints that read images, and those that lack a part of what that needs.

use super::*;

fn case() -> Case {
    Case::of(&golden().with_file_name("idefics3"))
}

fn has_processor(case: &Case, manifest: &ModelManifest) -> bool {
    let json = std::fs::read(case.store.path(&manifest.text.hash)).unwrap();
    let tokenizer = ModelTokenizer::new(&serde_json::from_slice(&json).unwrap()).unwrap();
    tokenizer.image_processor().is_some()
}

/// Replaces a part of the names of tensors by as many other bytes.
fn rename(case: &Case, from: &str) {
    let path = case.file("model.safetensors");
    let mut bytes = std::fs::read(&path).unwrap();
    while let Some(at) = bytes.windows(from.len()).position(|b| b == from.as_bytes()) {
        bytes[at] = b'X';
    }
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn a_model_with_vision_keeps_its_processor_with_any_engine() {
    let case = case();
    for (engine, architecture) in [
        (None, "idefics3-vision"),
        (Some("vllm".to_owned()), "vllm:idefics3-vision"),
    ] {
        let options = ModelImportOptions {
            engine,
            ..ModelImportOptions::default()
        };
        let manifest = import(&case.file(""), "tiny", &options, &case.store).unwrap();
        assert_eq!(manifest.architecture, architecture);
        assert!(has_processor(&case, &manifest));
    }
}

#[test]
fn without_a_processor_or_vision_layers_a_model_is_served_as_text() {
    let no_processor = case();
    let no_layers = case();
    std::fs::remove_file(no_processor.file("processor_config.json")).unwrap();
    rename(&no_layers, "vision_model");
    rename(&no_layers, "connector");
    for case in [no_processor, no_layers] {
        let manifest = case.import().unwrap();
        assert_eq!(manifest.architecture, "idefics3");
        assert!(!has_processor(&case, &manifest));
    }
}

#[test]
fn vision_layers_that_cannot_be_used_are_refused() {
    let incomplete = case();
    rename(&incomplete, "post_layernorm");
    incomplete.refused(&["post_layernorm.weight", "is missing"]);

    for (file, from, to, words) in [
        (
            "config.json",
            "gelu_pytorch_tanh",
            "relu",
            "vision_config.hidden_act",
        ),
        (
            "config.json",
            r#""num_channels""#,
            r#""window""#,
            "vision_config.window",
        ),
        (
            "config.json",
            r#""scale_factor": 2"#,
            r#""scale_factor": 4"#,
            "scale_factor",
        ),
        (
            "config.json",
            r#""llama""#,
            r#""gemma""#,
            "text_config.model_type",
        ),
        ("processor_config.json", "0.5", "0.4", "image_mean"),
        (
            "tokenizer.json",
            "<image>",
            "<other>",
            "the special token for images",
        ),
    ] {
        let case = case();
        case.replace(file, from, to);
        case.refused(&[words]);
    }
}
