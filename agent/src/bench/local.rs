//! A model on this machine, with the manifest that an agent would receive. Files are not hashed,
//! because nobody else sees this manifest.

use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::chat::TokenId;
use izar_common::id::Hash;
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::wire::agent::EngineOptions;
use izar_engine::split;
use izar_formats::gguf;
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::weights::WeightSource;
use izar_sizing::ModelFootprint;
use izar_text::{ModelTokenizer, TokenizerBundle};

/// A GGUF file, or a folder in Hugging Face's format.
#[derive(Debug, Clone)]
pub struct BenchmarkModelFiles {
    pub path: PathBuf,
    pub manifest: ModelManifest,
    /// The paths of the manifest's files.
    pub files: Vec<PathBuf>,
    pub config: DecoderConfig,
    /// The number of weights.
    pub parameters: u64,
    /// The parameters of the embedding table; 0 if it is also the output layer.
    embedding_parameters: u64,
    footprint: ModelFootprint,
    /// The size of the weights in the files, in bytes.
    pub stored_bytes: u64,
}

impl BenchmarkModelFiles {
    /// Reads a model's headers.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let context = || format!("open the model {}", path.display());
        let source = WeightSource::open(path).with_context(context)?;
        let config = source.config().with_context(context)?;
        let format = if path.is_dir() {
            ModelFormat::Safetensors
        } else {
            ModelFormat::Gguf
        };
        let files = match format {
            ModelFormat::Gguf => gguf::find_shards(path).with_context(context)?,
            _ => list_model_files(path).with_context(context)?,
        };
        let file = |path: &PathBuf| ManifestFileEntry {
            name: path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            hash: Hash([0; 32]),
            bytes: 0,
        };
        let manifest = ModelManifest {
            encryption: None,
            name: "bench".into(),
            kind: format,
            files: files.iter().map(file).collect(),
            text: ManifestFileEntry {
                name: "text".into(),
                hash: Hash([0; 32]),
                bytes: 0,
            },
            context: config.max_context as u32,
            vocabulary: config.vocab_size as u32,
            architecture: if path.is_dir() {
                config.family.name()
            } else {
                config.family.ggml_name()
            }
            .to_owned(),
        };
        let mut parameters = 0;
        let mut stored_bytes = 0;
        let mut embeddings = 0;
        let mut has_lm_head = false;
        for entry in source.tensor_summaries() {
            parameters += entry.parameters;
            stored_bytes += entry.bytes;
            match entry.name.as_str() {
                "model.embed_tokens.weight" | "embed.weight" | "token_embd.weight" => {
                    embeddings = entry.parameters
                }
                "lm_head.weight" | "head.weight" | "output.weight" => has_lm_head = true,
                _ => {}
            }
        }
        Ok(Self {
            path: path.to_owned(),
            manifest,
            files,
            footprint: ModelFootprint::new(&config, &source),
            config,
            parameters,
            embedding_parameters: if has_lm_head { embeddings } else { 0 },
            stored_bytes,
        })
    }

    /// The model's name in reports.
    pub fn name(&self) -> String {
        self.path
            .file_name()
            .unwrap_or(self.path.as_os_str())
            .to_string_lossy()
            .into_owned()
    }

    /// How much of the loaded weights one token reads: neither the embedding table nor unused experts.
    pub fn read_bytes(&self, weight_bytes: u64, options: &EngineOptions) -> u64 {
        // The planned sizes are upper bounds, so only their ratio is used.
        let unsplit = EngineOptions {
            split: 1,
            ..options.clone()
        };
        let unused_expert_share = self.footprint.unused_expert_bytes(&unsplit) as f64
            / self.footprint.weight_bytes(&unsplit) as f64;
        let embedding_share = self.embedding_parameters as f64 / self.parameters as f64;
        (weight_bytes as f64 * (1.0 - unused_expert_share - embedding_share)) as u64
    }

    /// The request that would make a worker load this model.
    pub fn load_request(&self, options: &EngineOptions) -> split::ModelLoadSpec {
        split::ModelLoadSpec {
            manifest: self.manifest.clone(),
            files: self.files.clone(),
            key: None,
            engine: options.clone(),
            cpus: Vec::new(),
            draft: None,
        }
    }

    /// Returns the model's tokenizer.
    pub fn tokenizer(&self) -> anyhow::Result<ModelTokenizer> {
        ModelTokenizer::new(&self.text_bundle()?)
            .with_context(|| format!("read the tokenizer of {}", self.path.display()))
    }

    /// Returns the text bundle that an import would make.
    pub fn text_bundle(&self) -> anyhow::Result<TokenizerBundle> {
        let context = || format!("read the tokenizer of {}", self.path.display());
        let bundle = match WeightSource::open(&self.path).with_context(context)? {
            WeightSource::Gguf { file, .. } => TokenizerBundle::from_gguf(&file),
            WeightSource::Safetensors(_) => TokenizerBundle::from_folder(&self.path),
        };
        bundle.with_context(context)
    }

    /// Returns pseudo-random tokens that are always the same. Prompts of different streams differ
    /// from the first token.
    pub fn synthetic_prompt(&self, stream: u64, tokens: usize) -> Vec<TokenId> {
        let vocabulary = self.config.vocab_size as u64;
        (0..tokens as u64)
            .map(|at| (splitmix64(stream << 32 | at) % vocabulary) as TokenId)
            .collect()
    }
}

/// Scrambles a counter. Source: Steele et al. 2014, "Fast Splittable Pseudorandom Number
/// Generators".
fn splitmix64(counter: u64) -> u64 {
    let mut z = counter.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn list_model_files(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|e| e == "json" || e == "safetensors")
        {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_described_and_its_prompts_differ() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/llama");
        let local = BenchmarkModelFiles::open(Path::new(folder)).unwrap();
        assert_eq!(
            (local.manifest.kind.clone(), local.manifest.vocabulary),
            (ModelFormat::Safetensors, 512)
        );
        assert_eq!(local.stored_bytes, local.parameters * 4);
        assert!(local.files.iter().any(|f| f.ends_with("model.safetensors")));
        let one = local.synthetic_prompt(1, 20);
        let two = local.synthetic_prompt(2, 20);
        assert_eq!(one, local.synthetic_prompt(1, 20));
        assert!(one[0] != two[0] && one.iter().all(|t| *t < 512));
        assert!(BenchmarkModelFiles::open(Path::new("/nonexistent/m.gguf")).is_err());
    }
}
