//! Imports a model for an external engine. Izar needs its tokenizer, template and context length. Of the
//! weights, it checks only that they are whole.

use std::collections::BTreeSet;
use std::path::Path;

use izar_common::blob;
use izar_common::manifest::{ModelFormat, ModelManifest};
use izar_formats::{gguf, hub_files, safetensors};
use izar_text::TokenizerBundle;
use serde_json::Value;

use super::{Error, ImportedModelShape, ModelImportOptions};

/// What architectures call their context length, the most binding first.
const CONTEXT_LENGTH_KEYS: [&str; 6] = [
    "max_position_embeddings",
    "n_positions",
    "max_seq_len",
    "seq_length",
    "max_sequence_length",
    "model_max_length",
];
/// For models without positions, such as Mamba and BLOOM. vLLM and SGLang assume the same.
const FALLBACK_CONTEXT_LENGTH_TOKENS: u32 = 2048;

pub fn import_folder(
    folder: &Path,
    name: &str,
    engine: &str,
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    let bundle = TokenizerBundle::from_folder(folder).map_err(|source| Error::Text {
        path: folder.to_owned(),
        source,
    })?;
    let config = super::read_config_file(folder, "config.json")?;
    let config = serde_json::from_str(hub_files::decode_text(&config).unwrap_or_default())
        .unwrap_or_default();
    let shape = folder_shape(&config, engine).ok_or_else(|| Error::Malformed {
        path: folder.join("config.json"),
        reason: "it lacks model_type or vocab_size".to_owned(),
    })?;
    super::check_tokenizer(folder, &bundle, &shape)?;

    let is_shard = |name: &String| name.ends_with(".safetensors");
    // A server that is already running has its own weights.
    let has_weights = file_names(folder)?.iter().any(is_shard);
    let mut names = companion_files(folder)?;
    if has_weights {
        names.extend(super::weight_file_names(folder)?);
    }
    for path in names
        .iter()
        .filter(|name| is_shard(name))
        .map(|name| folder.join(name))
    {
        safetensors::SafetensorsFile::open(&path, None)
            .map_err(|source| Error::Safetensors { path, source })?;
    }

    let paths: Vec<_> = names.iter().map(|name| folder.join(name)).collect();
    let files = super::store_files(folder, &paths, options, store)?;
    super::build_manifest(
        folder,
        name,
        ModelFormat::Safetensors,
        files,
        &bundle,
        shape,
        store,
    )
}

/// The names of the small files that an engine may read beside the weights.
pub fn companion_files(folder: &Path) -> Result<BTreeSet<String>, Error> {
    let mut names = file_names(folder)?;
    names.retain(|name| izar_hub::is_for_external_engines(name) && folder.join(name).is_file());
    Ok(names)
}

fn file_names(folder: &Path) -> Result<BTreeSet<String>, Error> {
    let unreadable = |source| Error::Read {
        path: folder.to_owned(),
        source,
    };
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(folder).map_err(unreadable)? {
        names.extend(entry.map_err(unreadable)?.file_name().into_string());
    }
    Ok(names)
}

pub fn gguf_shape(file: &gguf::GgufFile, engine: &str) -> Result<ImportedModelShape, gguf::Error> {
    let architecture = file.str("general.architecture")?;
    Ok(ImportedModelShape {
        max_context: file.u32(&format!("{architecture}.context_length"))?,
        vocab_size: file.strings("tokenizer.ggml.tokens")?.len() as u32,
        architecture: format!("{engine}:{architecture:.64}"),
    })
}

fn folder_shape(config: &Value, engine: &str) -> Option<ImportedModelShape> {
    // Models with vision keep their language model in a section.
    let sections = ["text_config", "llm_config", "language_config"].map(|key| &config[key]);
    let get = |key: &str| {
        sections
            .into_iter()
            .chain([config])
            .map(|section| &section[key])
            .find(|value| !value.is_null())
    };
    let number = |key: &str| {
        u32::try_from(get(key)?.as_u64()?)
            .ok()
            .filter(|number| *number > 0)
    };
    let yarn_context = || {
        let rope = get("rope_scaling").or(get("rope_parameters"))?;
        let tokens =
            rope["original_max_position_embeddings"].as_f64()? * rope["factor"].as_f64()?;
        (rope["rope_type"] == "yarn" || rope["type"] == "yarn").then_some(tokens as u32)
    };
    Some(ImportedModelShape {
        max_context: yarn_context()
            .or(CONTEXT_LENGTH_KEYS.into_iter().find_map(number))
            .unwrap_or(FALLBACK_CONTEXT_LENGTH_TOKENS),
        vocab_size: number("vocab_size").or(number("padded_vocab_size"))?,
        architecture: format!("{engine}:{:.64}", config["model_type"].as_str()?),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_context_is_found_under_each_of_its_names() {
        let yarn =
            json!({ "type": "yarn", "factor": 4.0, "original_max_position_embeddings": 100 });
        for (mut config, context) in [
            (json!({ "n_positions": 1024 }), 1024),
            (
                json!({ "text_config": { "max_position_embeddings": 77 }, "max_position_embeddings": 5 }),
                77,
            ),
            (
                json!({ "max_position_embeddings": 100, "rope_scaling": yarn }),
                400,
            ),
            (
                json!({ "max_position_embeddings": -1 }),
                FALLBACK_CONTEXT_LENGTH_TOKENS,
            ),
        ] {
            assert!(folder_shape(&config, "e").is_none());
            config["model_type"] = "new".into();
            config["vocab_size"] = 9.into();
            assert_eq!(folder_shape(&config, "e").unwrap().max_context, context);
        }
    }
}
