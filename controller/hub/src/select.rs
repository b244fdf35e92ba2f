//! Chooses the files of one model. Repositories often hold it in several formats and quantizations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_formats::hub_files;
use izar_formats::safetensors::{SHARD_INDEX_FILE, ShardedCheckpoint};

use crate::names::ModelFilePath;

/// The most files of one model. DeepSeek-V3 has 163 shards.
pub const MAX_MODEL_FILES: usize = 1000;

/// What an import reads of a checkpoint, besides its weights and an encoder's modules.
const CONFIGURATION_FILES: [&str; 17] = [
    "additional_chat_templates/tool_use.jinja",
    "chat_template.jinja",
    "chat_template.json",
    "config.json",
    "config_sentence_transformers.json",
    "generation_config.json",
    SHARD_INDEX_FILE,
    "modules.json",
    "preprocessor_config.json",
    "processor_config.json",
    "sentence_bert_config.json",
    "sentence_xlm-roberta_config.json",
    "tiktoken.model",
    "tokenizer.json",
    "tokenizer_config.json",
    "video_preprocessor_config.json",
    "vocab.txt",
];

/// Only the model card distinguishes the first folders of Qwen3-Reranker from those of a language model.
pub(crate) const MODEL_CARD_FILE: &str = "README.md";

/// Whether an import reads this file of a checkpoint, although it holds no weights.
pub fn is_configuration(path: &str) -> bool {
    let module = path
        .strip_suffix("_Pooling/config.json")
        .or(path.strip_suffix("_LogitScore/config.json"));
    CONFIGURATION_FILES.contains(&path) || module.is_some_and(|number| number.len() == 1)
}

/// Like [`is_configuration`], in a repository with these `paths`.
pub(crate) fn is_needed_configuration(path: &str, paths: &[ModelFilePath]) -> bool {
    match path {
        "vocab.txt" => paths.iter().all(|path| path.as_str() != "tokenizer.json"),
        _ => is_configuration(path),
    }
}

/// Whether an external engine may read this file beside the weights. It runs a model's Python only if its
/// command allows that.
pub fn is_for_external_engines(path: &str) -> bool {
    let endings = [".json", ".jinja", ".model", ".tiktoken", ".txt", ".py"];
    !path.starts_with('.')
        && !path.contains('/')
        && endings.iter().any(|ending| path.ends_with(ending))
}

/// The first file of a folder's GGUF model, if it holds exactly one and no checkpoint.
pub fn find_gguf(folder: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(folder).ok()?.flatten();
    let mut paths: Vec<ModelFilePath> = entries
        .filter_map(|entry| entry.file_name().into_string().ok()?.try_into().ok())
        .collect();
    paths.sort();
    Some(folder.join(select_gguf_parts(&paths, None).ok()??.first()?))
}

pub(crate) fn is_model_file(path: &str) -> bool {
    is_configuration(path)
        || path == MODEL_CARD_FILE
        || hub_files::is_weights(path)
        || path.ends_with(".gguf")
}

/// The parts of the GGUF model that `choice` means, or `None` if it means the checkpoint. `paths` are sorted.
pub(crate) fn select_gguf_parts(
    paths: &[ModelFilePath],
    choice: Option<&ModelFilePath>,
) -> anyhow::Result<Option<Vec<ModelFilePath>>> {
    let has_gguf = paths
        .iter()
        .any(|path| stem_and_parts(path.as_str()).is_some());
    let mut shards = paths
        .iter()
        .filter(|path| is_shard(path) && !(has_gguf && hub_files::is_pytorch(path.as_str())));
    if shards.any(|shard| choice.is_none_or(|choice| choice == shard)) {
        return Ok(None);
    }
    let mut models: BTreeMap<(&str, usize), Vec<ModelFilePath>> = BTreeMap::new();
    for path in paths {
        if let Some(key) = stem_and_parts(path.as_str()) {
            models.entry(key).or_default().push(path.clone());
        }
    }
    if models.is_empty() {
        ensure!(
            choice.is_none(),
            "the repository has no GGUF files to choose from; name only OWNER/NAME, and quantize with `izar models deploy --quant`"
        );
        bail!("the repository has neither safetensors nor GGUF files; use one that has");
    }

    let names = |models: &BTreeMap<_, Vec<ModelFilePath>>| -> String {
        models
            .values()
            .map(|parts| format!("\n  {}", parts[0]))
            .collect()
    };
    let all_names = names(&models);
    if let Some(choice) = choice {
        models.retain(|(stem, _), parts| {
            parts
                .iter()
                .any(|part| part == choice || part.file_name() == *choice)
                || has_word(stem, choice.as_str())
        });
    }
    let Some((&(stem, count), parts)) = models.first_key_value() else {
        bail!("no GGUF file has this name or quantization; there are:{all_names}");
    };
    // Qwen publishes one model both whole and in parts.
    ensure!(
        models.keys().all(|(other, _)| *other == stem),
        "there are several GGUF models; choose one with OWNER/NAME:QUANTIZATION or OWNER/NAME:FILE:{}",
        names(&models)
    );
    ensure!(
        parts.len() == count,
        "the repository has {} of the {count} files of {stem}; choose another",
        parts.len()
    );
    Ok(Some(parts.clone()))
}

/// The files with a checkpoint's weights. `index` is the content of its index, if it has one.
pub(crate) fn select_shards(
    paths: &[ModelFilePath],
    index: Option<&[u8]>,
) -> anyhow::Result<Vec<ModelFilePath>> {
    let shards = || paths.iter().filter(|path| is_shard(path)).cloned();
    let named = |name: &str| shards().find(|path| path.as_str() == name);
    let Some(index) = index else {
        let names: Vec<_> = paths
            .iter()
            .filter(|path| is_shard(path))
            .map(ModelFilePath::as_str)
            .collect();
        return Ok(hub_files::choose_weight_files(&names)
            .into_iter()
            .filter_map(named)
            .collect());
    };
    let names = ShardedCheckpoint::shard_names(index)
        .map_err(|fault| fault.source)
        .context(SHARD_INDEX_FILE)?;
    names
        .iter()
        .map(|name| {
            named(name).with_context(|| {
                format!("{SHARD_INDEX_FILE} names {name:?}, which the repository lacks")
            })
        })
        .collect()
}

fn is_shard(path: &ModelFilePath) -> bool {
    hub_files::is_weights(path.as_str()) && !path.as_str().contains('/')
}

/// `("m", 3)` for `m-00002-of-00003.gguf`. `None` for other formats, and for the vision projectors and
/// importance matrices that accompany models.
fn stem_and_parts(path: &str) -> Option<(&str, usize)> {
    let stem = path.strip_suffix(".gguf")?;
    if has_word(stem, "mmproj") || stem.starts_with("imatrix") {
        return None;
    }
    let split = stem
        .rsplit_once("-of-")
        .and_then(|(front, count)| Some((front.rsplit_once('-')?.0, count.parse().ok()?)));
    split.or(Some((stem, 1)))
}

/// `m-Q4_K_M` has the word `q4_k_m`, but not `q4_k`; `m-BF16` does not have `f16`.
fn has_word(stem: &str, word: &str) -> bool {
    let stem = stem.to_lowercase();
    stem.match_indices(&word.to_lowercase()).any(|(at, word)| {
        !stem[..at].ends_with(char::is_alphanumeric)
            && !stem[at + word.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '_')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUANTIZED: &str = "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf m-BF16.gguf \
        m-Q2_K-00001-of-00002.gguf m-Q4_K_M-00001-of-00002.gguf m-Q4_K_M-00002-of-00002.gguf m-Q4_K_M.gguf m.f16.gguf mmproj-F16.gguf";

    fn paths(text: &str) -> Vec<ModelFilePath> {
        text.split_whitespace()
            .map(|path| path.to_owned().try_into().unwrap())
            .collect()
    }

    #[test]
    fn a_quantization_or_any_part_chooses_a_whole_model() {
        let split = "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf";
        for (choice, expected) in [
            ("q8_0", split),
            ("m-Q8_0-00002-of-00002.gguf", split),
            ("F16", "m.f16.gguf"),
            ("Q4_K_M", "m-Q4_K_M.gguf"),
        ] {
            let chosen = select_gguf_parts(&paths(QUANTIZED), paths(choice).first()).unwrap();
            assert_eq!(chosen, Some(paths(expected)));
        }
    }

    #[test]
    fn an_unclear_choice_gets_the_alternatives() {
        for (files, choice, expected) in [
            (QUANTIZED, "", "several GGUF models"),
            (QUANTIZED, "Q4_K", "\n  m-Q4_K_M.gguf"),
            (QUANTIZED, "Q2_K", "1 of the 2 files"),
            ("model.safetensors", "int8", "deploy --quant"),
            ("config.json", "", "neither safetensors nor GGUF"),
        ] {
            let error = select_gguf_parts(&paths(files), paths(choice).first()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn a_checkpoint_is_preferred_and_its_index_names_the_shards() {
        let files = paths("a.safetensors consolidated.safetensors m.gguf");
        assert_eq!(select_gguf_parts(&files, None).unwrap(), None);
        let index = br#"{"weight_map": {"w": "a.safetensors"}}"#;
        assert_eq!(
            select_shards(&files, Some(index)).unwrap(),
            paths("a.safetensors")
        );
        assert!(select_shards(&files[1..], Some(index)).is_err());
    }
}
