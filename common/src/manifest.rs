//! Describes a model: its files with their hashes, and what a controller needs to serve it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::engines::ModelEngineKind;
use crate::id::Hash;
use crate::seal::WrappedKey;

/// The name of the architecture, `model_type` in `config.json`.
pub const BERT_ARCHITECTURE: &str = "bert";
pub const XLM_ROBERTA_ARCHITECTURE: &str = "xlm-roberta";

/// In manifests, these follow the architecture of a model that ranks documents, and of one that makes
/// embeddings although its architecture alone does not say how.
pub const CROSS_ENCODER_ARCHITECTURE_SUFFIX: &str = "-cross-encoder";
pub const EMBEDDING_ARCHITECTURE_SUFFIX: &str = "-embedding";
/// This follows the architecture of a language model that was imported with its vision layers.
pub const VISION_ARCHITECTURE_SUFFIX: &str = "-vision";

/// The name of the architecture, `model_type` in `config.json`.
pub const WHISPER_ARCHITECTURE: &str = "whisper";

/// A file of a model, identified by its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFileEntry {
    pub name: String,
    pub hash: Hash,
    pub bytes: u64,
}

/// The format of a model's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ModelFormat {
    /// No weights: deterministic words for tests and benchmarks. Times are in microseconds.
    Echo {
        first_token_us: u64,
        next_token_us: u64,
    },
    /// One GGUF file.
    Gguf,
    /// A folder in Hugging Face form: `config.json`, `*.safetensors`.
    Safetensors,
}

/// One complete, immutable revision of a model, identified by its hash (see
/// [`ModelManifest::revision`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelManifest {
    /// The name it was imported under. Importing again under the same name adds a revision.
    pub name: String,
    pub kind: ModelFormat,
    pub files: Vec<ManifestFileEntry>,
    /// Tokenizer, chat template and special tokens (`text::Bundle` as JSON): the only file that
    /// controllers need.
    pub text: ManifestFileEntry,
    /// The model's context length: tokens of prompt and answer together, or of one input if it makes
    /// embeddings.
    pub context: u32,
    pub vocabulary: u32,
    /// What runs it: `llama`, `bert`, `echo`, …, or `ENGINE:TYPE` after an import for an external engine.
    pub architecture: String,
    /// Set if `files` are encrypted. Their hashes and lengths are then those of the encrypted files.
    pub encryption: Option<WrappedKey>,
}

impl ModelManifest {
    /// The engine that runs the model.
    pub fn engine(&self) -> ModelEngineKind {
        match (&self.architecture[..], &self.kind) {
            _ if self.imported_for().is_some() => ModelEngineKind::External,
            (BERT_ARCHITECTURE | XLM_ROBERTA_ARCHITECTURE, _) => ModelEngineKind::Encoder,
            (name, _)
                if name.ends_with(EMBEDDING_ARCHITECTURE_SUFFIX) || self.is_cross_encoder() =>
            {
                ModelEngineKind::Encoder
            }
            (WHISPER_ARCHITECTURE, _) => ModelEngineKind::Speech,
            (_, ModelFormat::Echo { .. }) => ModelEngineKind::Echo,
            (_, ModelFormat::Gguf | ModelFormat::Safetensors) => ModelEngineKind::Decoder,
        }
    }

    /// The external engine that the model was imported for.
    pub fn imported_for(&self) -> Option<&str> {
        Some(self.architecture.split_once(':')?.0)
    }

    /// Whether the model transcribes speech.
    pub fn is_speech(&self) -> bool {
        self.engine().capabilities().transcribes
    }

    /// Whether the model answers prompts.
    pub fn is_language_model(&self) -> bool {
        self.engine().capabilities().generates
    }

    /// Whether the model only ranks documents.
    pub fn is_cross_encoder(&self) -> bool {
        self.architecture
            .ends_with(CROSS_ENCODER_ARCHITECTURE_SUFFIX)
    }

    /// Whether the model reads images.
    pub fn has_vision(&self) -> bool {
        self.architecture.ends_with(VISION_ARCHITECTURE_SUFFIX)
    }

    /// The id of this revision: SHA-256 of its JSON.
    pub fn revision(&self) -> Hash {
        let mut json = serde_json::json!(self);
        if let Some(fields) = json.as_object_mut() {
            // So that a new optional field does not rename every model.
            fields.retain(|_, value| !value.is_null());
        }
        Hash::of(json.to_string().as_bytes())
    }
    /// All files, including the text bundle.
    pub fn all_files(&self) -> impl Iterator<Item = &ManifestFileEntry> {
        std::iter::once(&self.text).chain(&self.files)
    }
}
