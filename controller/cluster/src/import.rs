//! Import: checks a model's files, tries its tokenizer and chat template, and stores everything in
//! the blob store.
//!
//! An unusable model is refused here, with the file and the reason, rather than later by a worker
//! that cannot load it. Both use the same code, `izar_formats::model`. Only whether all weights are
//! finite is left to the worker. Nothing is stored before everything was checked. Blocks on the
//! disk: callers use `spawn_blocking`.

mod checksums;
mod external;
mod peers;
pub mod pulls;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use izar_common::blob;
use izar_common::chat::{ChatMessage, MAX_EMBEDDING_DIMENSIONS, MessageRole};
use izar_common::id::{self, DeploymentId, Hash};
use izar_common::manifest::{
    BERT_ARCHITECTURE, EMBEDDING_ARCHITECTURE_SUFFIX, ManifestFileEntry, ModelFormat,
    ModelManifest, VISION_ARCHITECTURE_SUFFIX, WHISPER_ARCHITECTURE,
};
use izar_common::seal::{DataKey, WrappedKey};
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::encoder::EncoderConfig;
use izar_formats::model::weights::WeightSource;
use izar_formats::model::whisper::WhisperConfig;
use izar_formats::safetensors::{self, CheckpointFileError, SHARD_INDEX_FILE, ShardedCheckpoint};
use izar_formats::{gguf, hub_files, model};
use izar_text::{ModelTokenizer, PoolingMode, TokenizerBundle};
use tokio::sync::watch;

pub use peers::PeerModelDiskSpace;

/// The name of the tokenizer bundle in a manifest.
const TOKENIZER_BUNDLE_FILE: &str = "text.json";
/// Context length of the echo model; it needs no memory for it.
const ECHO_MODEL_CONTEXT_TOKENS: u32 = 32_768;
/// Limit for `config.json` and for the index of weights; the largest known index has 12 MB.
const MAX_CONFIG_FILE_BYTES: u64 = 64 << 20;

/// Why a model cannot be imported. The message names the file; the cause is in the error's chain.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the model's name is invalid")]
    Name(#[from] id::Error),
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{} has the SHA-256 {found}, not {expected}", path.display())]
    Checksum {
        path: PathBuf,
        expected: Hash,
        found: Hash,
    },
    #[error("{} is one of several files; a checksum can only be given for a single file", .0.display())]
    ChecksumOfMany(PathBuf),
    #[error("{} is a folder, whose tokenizer.json says how text is split: --pre-tokenizer is for GGUF files", .0.display())]
    PreTokenizerOfFolder(PathBuf),
    #[error("{} holds only weights; import the folder that also has config.json and the tokenizer", .0.display())]
    OnlyWeights(PathBuf),
    #[error("{} is not a usable GGUF model", path.display())]
    Gguf { path: PathBuf, source: gguf::Error },
    #[error("{} is not a usable part of a checkpoint", path.display())]
    Safetensors {
        path: PathBuf,
        source: safetensors::Error,
    },
    #[error("{} is not a model that can be served without --engine", path.display())]
    Model { path: PathBuf, source: model::Error },
    #[error("{} has no usable tokenizer or chat template", path.display())]
    Text {
        path: PathBuf,
        source: izar_text::Error,
    },
    #[error("{} is missing in {}", name, folder.display())]
    Missing { folder: PathBuf, name: String },
    #[error("{} is unusable: {reason}", path.display())]
    Malformed { path: PathBuf, reason: String },
    #[error("{} has {tokenizer} tokens in its tokenizer, but only {rows} rows of embeddings", path.display())]
    Vocabulary {
        path: PathBuf,
        tokenizer: u32,
        rows: u32,
    },

    #[error("cannot store {}", path.display())]
    Store {
        path: PathBuf,
        source: anyhow::Error,
    },
}

/// What an operator can specify about a model's files.
#[derive(Debug, Clone, Default)]
pub struct ModelImportOptions {
    /// The SHA-256 that the file must have.
    pub sha256: Option<Hash>,
    /// The rule that splits text for a GGUF file's tokenizer, in place of what the file says.
    pub pre_tokenizer: Option<String>,
    /// The external engine that will read the weights, whose architecture and formats then do not matter.
    pub engine: Option<String>,
    /// The key that encrypts the stored files, and the form in which the manifest keeps it.
    pub key: Option<(DataKey, WrappedKey)>,
    /// Whether the files are those of a pull, which are moved instead of copied.
    pub is_pulled: bool,
    /// The free space of the other controllers, which will fetch the files.
    pub peer_space: PeerModelDiskSpace,
    /// Where the import reports its progress.
    pub progress: watch::Sender<blob::ImportProgress>,
}

/// Imports a GGUF model, or a folder in Hugging Face format, under a name. Returns the manifest to
/// register. If a GGUF model consists of several files, `path` can be any of them, or their folder.
pub fn import(
    path: &Path,
    name: &str,
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    DeploymentId::new(name)?;
    import_files(path, name, options, store).map_err(|error| match error {
        Error::Store { .. } => error,
        // Damage in a header looks like an unusable model, and would be there at every attempt.
        _ if options.is_pulled => checksums::remove_damaged(path).unwrap_or(error),
        _ => error,
    })
}

fn import_files(
    path: &Path,
    name: &str,
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    let gguf = izar_hub::find_gguf(path);
    let path = gguf.as_deref().unwrap_or(path);
    let attributes = std::fs::metadata(path).map_err(|source| Error::Read {
        path: path.to_owned(),
        source,
    })?;
    let manifest = if attributes.is_dir() {
        if options.sha256.is_some() {
            return Err(Error::ChecksumOfMany(path.to_owned()));
        }
        if options.pre_tokenizer.is_some() {
            return Err(Error::PreTokenizerOfFolder(path.to_owned()));
        }
        import_folder(path, name, options, store)
    } else {
        import_gguf(path, name, options, store)
    };
    let encryption = options.key.as_ref().map(|(_, wrapped)| wrapped.clone());
    Ok(ModelManifest {
        encryption,
        ..manifest?
    })
}

/// Creates the echo model: deterministic words at the given speed, without files.
pub fn import_echo(
    name: &str,
    first_token_us: u64,
    next_token_us: u64,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    DeploymentId::new(name)?;
    Ok(ModelManifest {
        name: name.to_owned(),
        kind: ModelFormat::Echo {
            first_token_us,
            next_token_us,
        },
        files: Vec::new(),
        text: store_tokenizer(Path::new("the echo model"), &TokenizerBundle::echo(), store)?,
        context: ECHO_MODEL_CONTEXT_TOKENS,
        vocabulary: izar_text::echo::VOCAB_SIZE,
        architecture: "echo".to_owned(),
        encryption: None,
    })
}

fn import_gguf(
    path: &Path,
    name: &str,
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    let hash = |path: &PathBuf| match blob::hash_file(path) {
        Ok((hash, _)) => Ok(hash),
        Err(source) => Err(Error::Read {
            path: path.clone(),
            source,
        }),
    };
    let found = options.sha256.map(|_| hash(&path.to_owned())).transpose()?;
    if let (Some(expected), Some(found)) = (options.sha256, found)
        && expected != found
    {
        return Err(Error::Checksum {
            path: path.to_owned(),
            expected,
            found,
        });
    }
    let is_safetensors = path.extension().is_some_and(|end| end == "safetensors");
    let gguf_error = |source| match source {
        gguf::Error::NotGguf if is_safetensors => Error::OnlyWeights(path.to_owned()),
        source => Error::Gguf {
            path: path.to_owned(),
            source,
        },
    };
    let shards = gguf::find_shards(path).map_err(gguf_error)?;
    if found.is_some() && shards.len() > 1 {
        return Err(Error::ChecksumOfMany(path.to_owned()));
    }
    let file = match options.engine {
        Some(_) => gguf::GgufFile::open_metadata(&shards),
        None => gguf::GgufFile::open_shards(&shards, None),
    };
    let file = file.map_err(gguf_error)?;
    let bundle =
        TokenizerBundle::from_gguf_with_pre_tokenizer(&file, options.pre_tokenizer.as_deref());
    let bundle = bundle.map_err(|source| Error::Text {
        path: path.to_owned(),
        source,
    })?;
    let file_name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let shape = match &options.engine {
        Some(engine) => external::gguf_shape(&file, engine).map_err(gguf_error)?,
        None => ImportedModelShape::from_decoder(
            &check_decoder(
                path,
                &WeightSource::Gguf {
                    name: file_name,
                    file,
                },
            )?,
            &ModelFormat::Gguf,
        ),
    };
    check_tokenizer(path, &bundle, &shape)?;
    let files = store_files(path, &shards, options, store)?;
    build_manifest(path, name, ModelFormat::Gguf, files, &bundle, shape, store)
}

fn import_folder(
    folder: &Path,
    name: &str,
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    checksums::check_configuration(folder)?;
    if let Some(engine) = &options.engine {
        return external::import_folder(folder, name, engine, options, store);
    }
    let mut names = vec!["config.json".to_owned()];
    if !folder.join(&names[0]).exists() {
        return Err(Error::Missing {
            folder: folder.to_owned(),
            name: names.remove(0),
        });
    }
    names.extend(weight_file_names(folder)?);
    let mut paths: Vec<PathBuf> = names.iter().map(|name| folder.join(name)).collect();
    let unsupported = |source| Error::Model {
        path: folder.to_owned(),
        source,
    };
    let source = WeightSource::open(folder).map_err(|error| match error {
        model::Error::Safetensors { file, source } => Error::Safetensors {
            path: folder.join(file),
            source,
        },
        other => unsupported(other),
    })?;
    let whisper = source.check_whisper().map_err(unsupported)?;
    // A wrong architecture or setting is reported first: no other file would help.
    if whisper.is_none() && source.check_encoder().map_err(unsupported)?.is_none() {
        source.config().map_err(unsupported)?;
    }
    let unusable = |source| match source {
        izar_text::Error::Missing { name } => Error::Missing {
            folder: folder.to_owned(),
            name: name.to_owned(),
        },
        izar_text::Error::Unsupported(_) => Error::Malformed {
            path: folder.to_owned(),
            reason: format!("{source} without --engine"),
        },
        source => Error::Text {
            path: folder.to_owned(),
            source,
        },
    };
    let (bundle, shape, tensors) = if let Some(whisper) = whisper {
        let bundle = TokenizerBundle::from_speech_folder(folder).map_err(unusable)?;
        let shape = ImportedModelShape::from_whisper(folder, &whisper, &bundle)?;
        (bundle, shape, whisper.tensors())
    } else if TokenizerBundle::is_encoder_folder(folder).map_err(unusable)? {
        let bundle = TokenizerBundle::from_encoder_folder(folder).map_err(unusable)?;
        let embedding = bundle.embedding.expect("it is an encoder's");
        let encoder = embedding.check_weights(&source).map_err(unsupported)?;
        let shape = ImportedModelShape::from_encoder(folder, &encoder, &bundle)?;
        (bundle, shape, encoder.tensors())
    } else {
        let config = check_decoder(folder, &source)?;
        let shape = ImportedModelShape::from_decoder(&config, &ModelFormat::Safetensors);
        if config.engram.is_some() {
            // Workers derive the classes of the n-gram memory from it.
            paths.push(folder.join("tokenizer.json"));
        }
        let mut bundle = TokenizerBundle::from_folder(folder).map_err(unusable)?;
        let mut tensors = config.tensors();
        match source.check_vision().map_err(unsupported)? {
            Some(vision) => {
                tensors.extend(vision.tensors());
                // An external engine builds its image processor from these.
                let settings = external::companion_files(folder)?.into_iter();
                let settings =
                    settings.filter(|name| name.ends_with(".json") && name != SHARD_INDEX_FILE);
                let settings = settings.map(|name| folder.join(name));
                paths.extend(Vec::from_iter(
                    settings.filter(|path| !paths.contains(path)),
                ));
            }
            None => bundle.vision = None,
        }
        (bundle, shape, tensors)
    };
    source
        .refuse_extra_layers(&tensors)
        .and_then(|()| source.check_scales(&tensors))
        .map_err(|error| Error::Malformed {
            path: folder.to_owned(),
            reason: error.to_string(),
        })?;
    check_tokenizer(folder, &bundle, &shape)?;
    let files = store_files(folder, &paths, options, store)?;
    build_manifest(
        folder,
        name,
        ModelFormat::Safetensors,
        files,
        &bundle,
        shape,
        store,
    )
}

/// What a manifest says about the shape of a model.
struct ImportedModelShape {
    max_context: u32,
    vocab_size: u32,
    architecture: String,
}

impl ImportedModelShape {
    /// The sizes were checked with the configuration.
    fn from_decoder(config: &DecoderConfig, kind: &ModelFormat) -> Self {
        let family = config.family;
        Self {
            max_context: config.max_context as u32,
            vocab_size: config.vocab_size as u32,
            architecture: match kind {
                ModelFormat::Gguf => family.ggml_name(),
                _ => family.name(),
            }
            .to_owned(),
        }
    }

    /// Also checks that the vocabulary has Whisper's control tokens.
    fn from_whisper(
        folder: &Path,
        whisper: &WhisperConfig,
        bundle: &TokenizerBundle,
    ) -> Result<Self, Error> {
        let speech = bundle.speech.as_ref().expect("it is a speech model's");
        if speech.max_token() as usize >= whisper.vocab_size || speech.end >= speech.zero {
            return Err(Error::Malformed {
                path: folder.join("generation_config.json"),
                reason: "its tokens do not fit the model's vocabulary".to_owned(),
            });
        }
        Ok(Self {
            max_context: whisper.max_context as u32,
            vocab_size: whisper.vocab_size as u32,
            architecture: WHISPER_ARCHITECTURE.to_owned(),
        })
    }

    /// Also checks that the encoder's hidden size matches the declared size of its embeddings.
    fn from_encoder(
        folder: &Path,
        encoder: &EncoderConfig,
        bundle: &TokenizerBundle,
    ) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            path: folder.to_owned(),
            reason,
        };
        let embedding = bundle.embedding.as_ref().expect("it is an encoder's");
        if !encoder.is_cross_encoder && embedding.dimensions as usize != encoder.hidden_size {
            return Err(malformed(format!(
                "its pooling expects vectors of {} numbers, but the encoder makes {}",
                embedding.dimensions, encoder.hidden_size
            )));
        }
        if encoder.hidden_size > MAX_EMBEDDING_DIMENSIONS {
            return Err(malformed(format!(
                "its vectors have {} numbers, the limit is {MAX_EMBEDDING_DIMENSIONS}",
                encoder.hidden_size
            )));
        }
        let mut architecture = encoder.architecture();
        if architecture == BERT_ARCHITECTURE
            && (bundle.prompts.is_some() || embedding.pooling == PoolingMode::Last)
        {
            // The architecture is part of the revision's id, so the same files must always get this suffix.
            architecture += EMBEDDING_ARCHITECTURE_SUFFIX;
        }
        let context = encoder.max_context as u32;
        Ok(Self {
            max_context: embedding
                .context
                .map_or(context, |limit| limit.min(context)),
            vocab_size: encoder.vocab_size as u32,
            architecture,
        })
    }
}

/// Performs the checks that a worker makes before it reads weights.
fn check_decoder(path: &Path, source: &WeightSource) -> Result<DecoderConfig, Error> {
    source.check().map_err(|source| Error::Model {
        path: path.to_owned(),
        source,
    })
}

fn build_manifest(
    path: &Path,
    name: &str,
    kind: ModelFormat,
    files: Vec<ManifestFileEntry>,
    bundle: &TokenizerBundle,
    shape: ImportedModelShape,
    store: &blob::BlobStore,
) -> Result<ModelManifest, Error> {
    Ok(ModelManifest {
        name: name.to_owned(),
        kind,
        files,
        text: store_tokenizer(path, bundle, store)?,
        context: shape.max_context,
        vocabulary: shape.vocab_size,
        architecture: shape.architecture
            + bundle
                .vision
                .as_ref()
                .map_or("", |_| VISION_ARCHITECTURE_SUFFIX),
        encryption: None,
    })
}

/// The names of the files that hold weights, and of their index if there is one.
fn weight_file_names(folder: &Path) -> Result<Vec<String>, Error> {
    if folder.join(SHARD_INDEX_FILE).exists() {
        let index = read_config_file(folder, SHARD_INDEX_FILE)?;
        let shards = ShardedCheckpoint::shard_names(&index)
            .map_err(|error| checkpoint_error(folder, error))?;
        if let Some(missing) = shards.iter().find(|name| !folder.join(name).exists()) {
            return Err(Error::Missing {
                folder: folder.to_owned(),
                name: missing.clone(),
            });
        }
        return Ok(std::iter::once(SHARD_INDEX_FILE.to_owned())
            .chain(shards)
            .collect());
    }
    let unreadable = |source| Error::Read {
        path: folder.to_owned(),
        source,
    };
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(folder).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        names.extend(name.into_string());
    }
    let names = hub_files::choose_weight_files(&Vec::from_iter(names.iter().map(String::as_str)));
    if names.is_empty() {
        return Err(Error::Missing {
            folder: folder.to_owned(),
            name: "model.safetensors".to_owned(),
        });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn checkpoint_error(folder: &Path, error: CheckpointFileError) -> Error {
    Error::Safetensors {
        path: folder.join(error.file),
        source: error.source,
    }
}

/// Reads a whole JSON file.
fn read_config_file(folder: &Path, name: &str) -> Result<Vec<u8>, Error> {
    let path = folder.join(name);
    let read = || -> std::io::Result<Option<Vec<u8>>> {
        let is_too_long = std::fs::metadata(&path)?.len() > MAX_CONFIG_FILE_BYTES;
        if is_too_long {
            Ok(None)
        } else {
            std::fs::read(&path).map(Some)
        }
    };
    match read() {
        Ok(Some(bytes)) => Ok(bytes),
        Ok(None) => Err(Error::Malformed {
            path,
            reason: format!("it is larger than {MAX_CONFIG_FILE_BYTES} bytes"),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(Error::Missing {
            folder: folder.to_owned(),
            name: name.to_owned(),
        }),
        Err(source) => Err(Error::Read { path, source }),
    }
}

/// Runs the tokenizer and the chat template once, and checks the vocabulary against the model's.
fn check_tokenizer(
    path: &Path,
    bundle: &TokenizerBundle,
    shape: &ImportedModelShape,
) -> Result<(), Error> {
    let rows = shape.vocab_size;
    let tokenizer_error = |source| Error::Text {
        path: path.to_owned(),
        source,
    };
    let tokenizer = ModelTokenizer::new(bundle).map_err(tokenizer_error)?;
    if tokenizer.vocab_size() > rows {
        return Err(Error::Vocabulary {
            path: path.to_owned(),
            tokenizer: tokenizer.vocab_size(),
            rows,
        });
    }
    let malformed = |reason: &str| Error::Malformed {
        path: path.to_owned(),
        reason: reason.to_owned(),
    };
    let sample = "Hello";
    if tokenizer
        .encode(sample)
        .map_err(tokenizer_error)?
        .is_empty()
    {
        return Err(malformed("its tokenizer returns no tokens for `Hello`"));
    }
    if tokenizer.supports_chat() {
        match tokenizer.encode_chat(&vec![ChatMessage::new(MessageRole::User, sample)].into()) {
            // A template may refuse these messages. That it can say so proves that it works.
            Ok(_) | Err(izar_text::Error::Refused(_)) => {}
            Err(error) => return Err(tokenizer_error(error)),
        }
    }
    Ok(())
}

/// Copies the files of `model`. None gets into the store unless all have the expected hashes.
fn store_files(
    model: &Path,
    paths: &[PathBuf],
    options: &ModelImportOptions,
    store: &blob::BlobStore,
) -> Result<Vec<ManifestFileEntry>, Error> {
    let store_error = |source| Error::Store {
        path: model.to_owned(),
        source,
    };
    let report = |latest| options.progress.send_modify(|progress| *progress = latest);
    let copies = match options.key.as_ref().map(|(key, _)| key) {
        None if options.is_pulled => pulls::stage(paths, report),
        key => store.stage(
            paths,
            key,
            &|bytes| options.peer_space.check_unhashed_bytes(bytes),
            &report,
        ),
    };
    let copies = copies.map_err(store_error)?;
    for (path, copy) in paths.iter().zip(&copies) {
        if let Some(expected) = options.sha256.or_else(|| checksums::expected_hash(path))
            && expected != copy.original_hash
        {
            copy.discard().map_err(|error| store_error(error.into()))?;
            return Err(Error::Checksum {
                path: path.clone(),
                expected,
                found: copy.original_hash,
            });
        }
    }
    let commit = |(path, copy): (&PathBuf, blob::StagedBlob)| {
        store
            .commit(&copy)
            .map_err(|error| store_error(error.into()))?;
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        Ok(ManifestFileEntry {
            name,
            hash: copy.hash,
            bytes: copy.bytes,
        })
    };
    paths.iter().zip(copies).map(commit).collect()
}

fn store_tokenizer(
    path: &Path,
    bundle: &TokenizerBundle,
    store: &blob::BlobStore,
) -> Result<ManifestFileEntry, Error> {
    let json = serde_json::to_vec(bundle).expect("a bundle has only string keys");
    match store.add_bytes(&json) {
        Ok(hash) => Ok(ManifestFileEntry {
            name: TOKENIZER_BUNDLE_FILE.to_owned(),
            hash,
            bytes: json.len() as u64,
        }),
        Err(source) => Err(Error::Store {
            path: path.to_owned(),
            source,
        }),
    }
}

#[cfg(test)]
mod tests;
