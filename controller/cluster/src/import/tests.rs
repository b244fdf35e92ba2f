//! Imports the golden checkpoint and small GGUF files, and refuses everything that can be wrong
//! with them.

mod vision;

use izar_common::engines::ModelEngineKind;
use serde_json::Value;

use super::*;

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama")
}

struct Case {
    dir: tempfile::TempDir,
    store: blob::BlobStore,
}

impl Case {
    /// A copy of the golden folder and an empty store.
    fn new() -> Self {
        Self::of(&golden())
    }
    fn of(checkpoint: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = blob::BlobStore::open(dir.path().join("blobs")).unwrap();
        let folder = dir.path().join("model");
        std::fs::create_dir(&folder).unwrap();
        for entry in std::fs::read_dir(checkpoint).unwrap() {
            let entry = entry.unwrap();
            std::fs::copy(entry.path(), folder.join(entry.file_name())).unwrap();
        }
        Self { dir, store }
    }
    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join("model").join(name)
    }
    fn replace(&self, name: &str, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.file(name)).unwrap();
        assert!(text.contains(from), "{name} has no {from}");
        std::fs::write(self.file(name), text.replace(from, to)).unwrap();
    }
    /// Inserts text before the first key of a file.
    fn begin(&self, name: &str, with: &str) {
        let text = std::fs::read_to_string(self.file(name)).unwrap();
        std::fs::write(self.file(name), text.replacen('{', with, 1)).unwrap();
    }
    fn import(&self) -> Result<ModelManifest, Error> {
        import(
            &self.dir.path().join("model"),
            "tiny",
            &ModelImportOptions::default(),
            &self.store,
        )
    }
    /// Expects an error whose chain contains all of `words`, and that nothing was stored.
    fn refused(&self, words: &[&str]) {
        let chain = format!("{:#}", anyhow::Error::from(self.import().unwrap_err()));
        assert!(
            words.iter().all(|word| chain.contains(word)),
            "`{chain}` does not say all of {words:?}"
        );
        assert_eq!(
            std::fs::read_dir(self.dir.path().join("blobs"))
                .unwrap()
                .count(),
            0,
            "nothing is stored"
        );
    }
}

#[test]
fn a_folder_is_stored_whole_and_twice_gives_the_same_revision() {
    let case = Case::new();
    let manifest = case.import().unwrap();
    assert_eq!(
        (
            manifest.context,
            manifest.vocabulary,
            manifest.architecture.as_str()
        ),
        (512, 512, "llama")
    );
    assert_eq!(
        manifest
            .files
            .iter()
            .map(|f| f.name.as_str())
            .collect::<Vec<_>>(),
        ["config.json", "model.safetensors"]
    );
    assert!(manifest.all_files().all(|file| case.store.has(&file.hash)));
    assert_eq!(case.import().unwrap().revision(), manifest.revision());
    let json = std::fs::read(case.store.path(&manifest.text.hash)).unwrap();
    assert!(ModelTokenizer::new(&serde_json::from_slice(&json).unwrap()).is_ok());
}

#[test]
fn a_missing_file_is_named() {
    for name in ["config.json", "tokenizer.json", "model.safetensors"] {
        let case = Case::new();
        std::fs::remove_file(case.file(name)).unwrap();
        case.refused(&[name, "is missing in"]);
    }
}

#[test]
fn a_truncated_or_corrupt_weight_file_is_named() {
    let case = Case::new();
    let weights = std::fs::read(case.file("model.safetensors")).unwrap();
    for length in [0, 7, 100, weights.len() - 1] {
        std::fs::write(case.file("model.safetensors"), &weights[..length]).unwrap();
        case.refused(&["model.safetensors", "truncated or corrupt"]);
    }
    let mut corrupt = weights;
    corrupt[8] = b'!';
    std::fs::write(case.file("model.safetensors"), &corrupt).unwrap();
    case.refused(&["model.safetensors", "truncated or corrupt: its header"]);
}

/// Splits the checkpoint into two shards, and writes an index that `change` has modified.
fn shard(case: &Case, change: impl FnOnce(&mut serde_json::Map<String, Value>)) {
    let whole = std::fs::read(case.file("model.safetensors")).unwrap();
    let header = u64::from_le_bytes(whole[..8].try_into().unwrap()) as usize;
    let directory: Value = serde_json::from_slice(&whole[8..8 + header]).unwrap();
    let mut map = serde_json::Map::new();
    for (shard, wanted) in ["one.safetensors", "two.safetensors"]
        .into_iter()
        .zip([true, false])
    {
        let mut entries = serde_json::Map::new();
        let mut data = Vec::new();
        let all = directory
            .as_object()
            .unwrap()
            .iter()
            .filter(|(name, _)| *name != "__metadata__");
        for (name, entry) in all.filter(|(name, _)| name.contains("layers") == wanted) {
            let at = |i: usize| 8 + header + entry["data_offsets"][i].as_u64().unwrap() as usize;
            let mut entry = entry.clone();
            entry["data_offsets"] = serde_json::json!([data.len(), data.len() + at(1) - at(0)]);
            data.extend_from_slice(&whole[at(0)..at(1)]);
            entries.insert(name.clone(), entry);
            map.insert(name.clone(), shard.into());
        }
        let text = Value::Object(entries).to_string();
        let bytes = [
            &(text.len() as u64).to_le_bytes()[..],
            text.as_bytes(),
            &data,
        ]
        .concat();
        std::fs::write(case.file(shard), bytes).unwrap();
    }
    std::fs::remove_file(case.file("model.safetensors")).unwrap();
    change(&mut map);
    std::fs::write(
        case.file(SHARD_INDEX_FILE),
        serde_json::json!({"weight_map": map}).to_string(),
    )
    .unwrap();
}

#[test]
fn shards_and_their_index_are_imported() {
    let case = Case::new();
    shard(&case, |_| {});
    let manifest = case.import().unwrap();
    let names: Vec<&str> = manifest.files.iter().map(|f| f.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "config.json",
            SHARD_INDEX_FILE,
            "one.safetensors",
            "two.safetensors"
        ]
    );
}

#[test]
fn shards_that_are_not_as_their_index_says_are_refused() {
    let refused = |change: &dyn Fn(&mut serde_json::Map<String, Value>), words: &[&str]| {
        let case = Case::new();
        shard(&case, change);
        case.refused(words);
    };
    let promise = |tensor: &'static str, file: &'static str| {
        move |map: &mut serde_json::Map<String, Value>| {
            drop(map.insert(tensor.to_owned(), file.into()))
        }
    };
    refused(
        &promise("model.norm.weight", "three.safetensors"),
        &["three.safetensors is missing"],
    );
    refused(
        &promise("x", "../one.safetensors"),
        &[SHARD_INDEX_FILE, "is not the name"],
    );
    refused(
        &promise("x", "one.safetensors"),
        &[SHARD_INDEX_FILE, "tensor `x` should be in one.safetensors"],
    );
    refused(
        &promise("model.norm.weight", "one.safetensors"),
        &[SHARD_INDEX_FILE, "but is in two.safetensors"],
    );
    let case = Case::new();
    shard(&case, |_| {});
    std::fs::copy(case.file("one.safetensors"), case.file("two.safetensors")).unwrap();
    case.refused(&["two.safetensors", "is in one.safetensors too"]);
}

#[test]
fn errors_name_what_is_wrong_in_a_config() {
    let check = |name: &str, from: &str, to: &str, words: &[&str]| {
        let case = Case::new();
        case.replace(name, from, to);
        case.refused(words);
    };
    check(
        "config.json",
        "\"max_position_embeddings\"",
        "\"max\"",
        &["config.json", "max_position_embeddings"],
    );
    check("config.json", "{", "", &["config.json", "not JSON"]);
    check(
        "config.json",
        "\"model_type\"",
        "\"type\"",
        &["config.json", "model_type"],
    );
    check(
        "config.json",
        "\"vocab_size\": 512",
        "\"vocab_size\": 511",
        &["model.safetensors", "has shape [512, "],
    );
    check(
        "tokenizer.json",
        "\"model\"",
        "\"mode\"",
        &["no usable tokenizer"],
    );
    check(
        "chat_template.jinja",
        "{% for",
        "{% four",
        &["chat template failed", "chat_template:1"],
    );
    check(
        "chat_template.jinja",
        "m['content']",
        "m.no.such",
        &["chat template failed"],
    );
    check(
        "generation_config.json",
        "1",
        "9999",
        &["end token 9999 is outside"],
    );
}

#[test]
fn unknown_notes_in_a_config_are_harmless() {
    let case = Case::new();
    let notes = r#"{"unsloth_fixed": true, "unsloth_version": "2025.8.9", "_name_or_path": "org/base", "torch_dtype": "float32",
        "pad_token_id": 3, "temperature": 0.7, "id2label": {"0": "LABEL_0"}, "quantization_config": null,"#;
    case.begin("config.json", notes);
    case.import().unwrap();
}

#[test]
fn import_refuses_what_a_worker_could_not_load() {
    let check = |from: &str, to: &str, words: &[&str]| {
        let case = Case::new();
        if from == "{" {
            case.begin("config.json", to)
        } else {
            case.replace("config.json", from, to)
        }
        case.refused(words);
    };
    check(
        "{",
        r#"{"logit_scale": 2.0,"#,
        &["config.json: key `logit_scale` is not supported"],
    );
    check(
        "{",
        r#"{"quantization_config": {"quant_method": "fp8"},"#,
        &["quantization_config", "fp8"],
    );
    check(
        "\"model_type\": \"llama\"",
        "\"model_type\": \"gemma3\"",
        &["model_type", "gemma3", "supported are llama"],
    );
    check(
        "\"num_hidden_layers\": 3",
        "\"num_hidden_layers\": 4",
        &["tensor `model.layers.3.", "is missing"],
    );
    let case = Case::new();
    let mut weights = std::fs::read(case.file("model.safetensors")).unwrap();
    let at = weights
        .windows(5)
        .position(|bytes| bytes == b"\"F32\"")
        .expect("the golden weights are in f32");
    weights[at + 1] = b'I';
    std::fs::write(case.file("model.safetensors"), weights).unwrap();
    case.refused(&["is stored as I32, which is not supported"]);
}

#[test]
fn a_tokenizer_larger_than_the_embeddings_is_refused() {
    let case = Case::new();
    let mut tokenizer: Value =
        serde_json::from_slice(&std::fs::read(case.file("tokenizer.json")).unwrap()).unwrap();
    let added = tokenizer["added_tokens"].as_array_mut().unwrap();
    // Its own tokens end at 460.
    for id in 461..513 {
        let mut extra = added[3].clone();
        (extra["id"], extra["content"]) = (id.into(), format!("<|extra {id}|>").into());
        added.push(extra);
    }
    std::fs::write(case.file("tokenizer.json"), tokenizer.to_string()).unwrap();
    case.refused(&["513 tokens", "512 rows"]);
}

#[test]
fn checksums_are_only_for_single_files() {
    let case = Case::new();
    let hash = Some(Hash([7; 32]));
    let options = ModelImportOptions {
        sha256: hash,
        ..ModelImportOptions::default()
    };
    let folder = import(
        &case.dir.path().join("model"),
        "tiny",
        &options,
        &case.store,
    )
    .unwrap_err();
    assert!(matches!(folder, Error::ChecksumOfMany(_)));
    let file = import(&case.file("config.json"), "tiny", &options, &case.store).unwrap_err();
    assert!(matches!(file, Error::Checksum { expected, .. } if Some(expected) == hash));
}

#[test]
fn other_paths_and_names_are_refused() {
    let case = Case::new();
    let check = |path: &Path, name: &str, words: &str| {
        let chain = format!(
            "{:#}",
            anyhow::Error::from(
                import(path, name, &ModelImportOptions::default(), &case.store).unwrap_err()
            )
        );
        assert!(chain.contains(words), "`{chain}` does not say `{words}`");
    };
    check(&case.file("nothing.gguf"), "tiny", "cannot read");
    check(&case.file("config.json"), "tiny", "not a GGUF file");
    check(&case.file("model.safetensors"), "tiny", "import the folder");
    check(&case.file("config.json"), "No Name", "No Name");
}

/// The metadata and the tokenizer of a small Llama model.
fn metadata(tokenizer: bool) -> gguf::GgufWriter {
    let sizes = [
        ("block_count", 1),
        ("embedding_length", 8),
        ("feed_forward_length", 8),
        ("attention.head_count", 1),
    ];
    let writer = gguf::GgufWriter::default()
        .key("general.architecture", "llama")
        .key("llama.context_length", 64_u32);
    let writer = sizes.iter().fold(writer, |writer, (key, size)| {
        writer.key(&format!("llama.{key}"), *size as u32)
    });
    if !tokenizer {
        return writer;
    }
    writer
        .key("tokenizer.ggml.model", "gpt2")
        .key(
            "tokenizer.ggml.tokens",
            ["H", "e", "l", "o", "He", "<|im_end|>"],
        )
        .key("tokenizer.ggml.merges", ["H e"])
        .key("tokenizer.ggml.token_type", [1_i32, 1, 1, 1, 1, 3])
        .key("tokenizer.ggml.eos_token_id", 5_u32)
        .key("tokenizer.chat_template", "{{ messages[0].content }}")
}

/// Adds the weights of its only layer.
fn layer(writer: gguf::GgufWriter) -> gguf::GgufWriter {
    let vectors = ["attn_norm", "ffn_norm"].into_iter();
    let writer = vectors.fold(writer, |w, name| {
        w.f32s(&format!("blk.0.{name}.weight"), &[8], &[0.0; 8])
    });
    let matrices = [
        "attn_q",
        "attn_k",
        "attn_v",
        "attn_output",
        "ffn_gate",
        "ffn_up",
        "ffn_down",
    ]
    .into_iter();
    matrices.fold(writer, |w, name| {
        w.f32s(&format!("blk.0.{name}.weight"), &[8, 8], &[0.0; 64])
    })
}

fn tables(writer: gguf::GgufWriter, rows: usize) -> gguf::GgufWriter {
    writer.f32s("output_norm.weight", &[8], &[0.0; 8]).f32s(
        "token_embd.weight",
        &[rows, 8],
        &vec![0.0; 8 * rows],
    )
}

/// The smallest GGUF file that Izar accepts as a model.
fn tiny_gguf(tokenizer: bool, rows: usize) -> Vec<u8> {
    let writer = metadata(tokenizer).key("tokenizer.ggml.pre", "smollm");
    tables(layer(writer), rows).finish()
}

fn import_files(
    files: &[(&str, &[u8])],
    options: &ModelImportOptions,
) -> Result<ModelManifest, String> {
    let dir = tempfile::tempdir().unwrap();
    let store = blob::BlobStore::open(dir.path().join("blobs")).unwrap();
    for (name, bytes) in files {
        std::fs::write(dir.path().join(name), bytes).unwrap();
    }
    let path = dir.path().join(files[0].0);
    import(&path, "tiny", options, &store).map_err(|e| format!("{:#}", anyhow::Error::from(e)))
}

fn import_bytes(bytes: &[u8]) -> Result<ModelManifest, String> {
    import_files(&[("m.gguf", bytes)], &ModelImportOptions::default())
}

#[test]
fn a_gguf_is_imported_with_its_metadata() {
    let manifest = import_bytes(&tiny_gguf(true, 6)).unwrap();
    assert_eq!(
        (manifest.kind, manifest.context, manifest.vocabulary),
        (ModelFormat::Gguf, 64, 6)
    );
    assert_eq!(manifest.files[0].name, "m.gguf");
}

#[test]
fn a_gguf_that_is_not_whole_is_refused() {
    let whole = tiny_gguf(true, 6);
    let check = |bytes: &[u8], words: &[&str]| {
        let error = import_bytes(bytes).unwrap_err();
        assert!(
            words.iter().all(|w| error.contains(w)),
            "`{error}` does not say all of {words:?}"
        );
    };
    check(
        &whole[..whole.len() - 1],
        &["m.gguf", "tensor `token_embd.weight` reaches past the end"],
    );
    check(&whole[..60], &["m.gguf", "truncated or corrupt"]);
    check(
        &tiny_gguf(false, 6),
        &["m.gguf", "tokenizer.ggml.model", "missing"],
    );
    check(
        &tiny_gguf(true, 5),
        &[
            "m.gguf",
            "tensor `token_embd.weight` has shape [5, 8]",
            "asks for [6, 8]",
        ],
    );
    let without_layer = tables(metadata(true).key("tokenizer.ggml.pre", "smollm"), 6).finish();
    check(
        &without_layer,
        &["m.gguf", "tensor `blk.0.attn_norm.weight` is missing"],
    );
}

#[test]
fn a_gguf_in_several_files_is_stored_whole_or_its_missing_file_is_named() {
    let split = |writer: gguf::GgufWriter, number: u32| {
        writer.key("split.count", 2_u32).key("split.no", number)
    };
    let first = layer(split(metadata(true).key("tokenizer.ggml.pre", "smollm"), 0)).finish();
    let second = tables(split(gguf::GgufWriter::default(), 1), 6).finish();
    let files = [
        ("m-00001-of-00002.gguf", &first[..]),
        ("m-00002-of-00002.gguf", &second[..]),
    ];
    let manifest = import_files(&files, &ModelImportOptions::default()).unwrap();
    assert_eq!(
        manifest
            .files
            .iter()
            .map(|f| f.name.as_str())
            .collect::<Vec<_>>(),
        files.map(|(name, _)| name)
    );
    let error = import_files(&files[..1], &ModelImportOptions::default()).unwrap_err();
    assert!(
        error.contains("`m-00002-of-00002.gguf` is missing"),
        "{error}"
    );
}

#[test]
fn a_gguf_without_a_pre_tokenizer_is_imported_with_the_given_one() {
    let bytes = tables(
        layer(metadata(true).key("tokenizer.ggml.pre", "default")),
        6,
    )
    .finish();
    let error = import_bytes(&bytes).unwrap_err();
    assert!(
        error.contains("`default`") && error.contains("--pre-tokenizer"),
        "{error}"
    );
    let options = ModelImportOptions {
        pre_tokenizer: Some("qwen2".into()),
        ..ModelImportOptions::default()
    };
    import_files(&[("m.gguf", &bytes)], &options).unwrap();
}

#[test]
fn echo_needs_no_files() {
    let case = Case::new();
    let manifest = import_echo("echo", 5000, 100, &case.store).unwrap();
    assert_eq!(
        manifest.kind,
        ModelFormat::Echo {
            first_token_us: 5000,
            next_token_us: 100
        }
    );
    assert!(manifest.files.is_empty() && case.store.has(&manifest.text.hash));
}

#[test]
fn an_encoder_is_imported_with_the_limit_of_its_texts() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/bert");
    let dir = tempfile::tempdir().unwrap();
    let store = blob::BlobStore::open(dir.path().join("blobs")).unwrap();
    let manifest = import(&folder, "tiny", &ModelImportOptions::default(), &store).unwrap();
    assert_eq!(manifest.engine(), ModelEngineKind::Encoder);
    // Its position table has 40 rows, its tokenizer truncates to 8 tokens, and neither counts.
    assert_eq!((manifest.context, manifest.vocabulary), (32, 128));
    let json = std::fs::read(store.path(&manifest.text.hash)).unwrap();
    let tokenizer = ModelTokenizer::new(&serde_json::from_slice(&json).unwrap()).unwrap();
    assert_eq!(
        (tokenizer.embedding_dimensions(), tokenizer.generates_text()),
        (Some(40), false)
    );
}

#[test]
fn an_encoder_without_pooling_is_refused() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/bert");
    let case = Case::new();
    for name in ["config.json", "model.safetensors", "tokenizer.json"] {
        std::fs::copy(golden.join(name), case.file(name)).unwrap();
    }
    case.refused(&["modules.json", "is missing in"]);
}

#[test]
fn the_prompt_format_of_an_early_v4_is_stored() {
    let case = Case::of(&golden().with_file_name("deepseek-v4"));
    for engine in [None, Some("vllm")] {
        let options = ModelImportOptions {
            engine: engine.map(str::to_owned),
            ..ModelImportOptions::default()
        };
        let folder = case.dir.path().join("model");
        let manifest = import(&folder, "v4", &options, &case.store).unwrap();
        let json = std::fs::read(case.store.path(&manifest.text.hash)).unwrap();
        let bundle: Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(bundle["deepseek"], "v4-preview", "{engine:?}");
    }
}
