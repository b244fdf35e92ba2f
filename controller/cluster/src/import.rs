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
use izar_common::chat::{DIMENSIONS, Message, Role};
use izar_common::id::{self, DeploymentId, Hash};
use izar_common::manifest::{BERT, EMBEDDING_SUFFIX, File, Kind, Manifest, VISION_SUFFIX, WHISPER};
use izar_common::seal::{DataKey, WrappedKey};
use izar_formats::model::config::Config;
use izar_formats::model::encoder::Encoder;
use izar_formats::model::weights::Source;
use izar_formats::model::whisper::Whisper;
use izar_formats::safetensors::{self, Checkpoint, Fault, INDEX};
use izar_formats::{gguf, model, published};
use izar_text::{Bundle, Pooling, Text};
use tokio::sync::watch;

pub use peers::Peers;

/// The name of the text bundle in a manifest.
const TEXT_FILE: &str = "text.json";
/// Context length of the echo model; it needs no memory for it.
const ECHO_CONTEXT: u32 = 32_768;
/// Limit for `config.json` and for the index of weights; the largest known index has 12 MB.
const CONFIG_LIMIT: u64 = 64 << 20;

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
pub struct Given {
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
    /// The other controllers, which will fetch the files.
    pub peers: Peers,
    /// Where the import reports its progress.
    pub progress: watch::Sender<blob::Progress>,
}

/// Imports a GGUF model, or a folder in Hugging Face format, under a name. Returns the manifest to
/// register. If a GGUF model consists of several files, `path` can be any of them, or their folder.
pub fn import(
    path: &Path,
    name: &str,
    given: &Given,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    DeploymentId::new(name)?;
    import_files(path, name, given, store).map_err(|error| match error {
        Error::Store { .. } => error,
        // Damage in a header looks like an unusable model, and would be there at every attempt.
        _ if given.is_pulled => checksums::remove_damaged(path).unwrap_or(error),
        _ => error,
    })
}

fn import_files(
    path: &Path,
    name: &str,
    given: &Given,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    let gguf = izar_hub::gguf_in(path);
    let path = gguf.as_deref().unwrap_or(path);
    let attributes = std::fs::metadata(path).map_err(|source| Error::Read {
        path: path.to_owned(),
        source,
    })?;
    let manifest = if attributes.is_dir() {
        if given.sha256.is_some() {
            return Err(Error::ChecksumOfMany(path.to_owned()));
        }
        if given.pre_tokenizer.is_some() {
            return Err(Error::PreTokenizerOfFolder(path.to_owned()));
        }
        import_folder(path, name, given, store)
    } else {
        import_gguf(path, name, given, store)
    };
    let encryption = given.key.as_ref().map(|(_, wrapped)| wrapped.clone());
    Ok(Manifest {
        encryption,
        ..manifest?
    })
}

/// Creates the echo model: deterministic words at the given speed, without files.
pub fn echo(
    name: &str,
    first_token_us: u64,
    next_token_us: u64,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    DeploymentId::new(name)?;
    Ok(Manifest {
        name: name.to_owned(),
        kind: Kind::Echo {
            first_token_us,
            next_token_us,
        },
        files: Vec::new(),
        text: store_text(Path::new("the echo model"), &Bundle::echo(), store)?,
        context: ECHO_CONTEXT,
        vocabulary: izar_text::echo::VOCABULARY,
        architecture: "echo".to_owned(),
        encryption: None,
    })
}

fn import_gguf(
    path: &Path,
    name: &str,
    given: &Given,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    let hash = |path: &PathBuf| match blob::hash_file(path) {
        Ok((hash, _)) => Ok(hash),
        Err(source) => Err(Error::Read {
            path: path.clone(),
            source,
        }),
    };
    let found = given.sha256.map(|_| hash(&path.to_owned())).transpose()?;
    if let (Some(expected), Some(found)) = (given.sha256, found)
        && expected != found
    {
        return Err(Error::Checksum {
            path: path.to_owned(),
            expected,
            found,
        });
    }
    let is_safetensors = path.extension().is_some_and(|end| end == "safetensors");
    let wrong = |source| match source {
        gguf::Error::NotGguf if is_safetensors => Error::OnlyWeights(path.to_owned()),
        source => Error::Gguf {
            path: path.to_owned(),
            source,
        },
    };
    let parts = gguf::parts(path).map_err(wrong)?;
    if found.is_some() && parts.len() > 1 {
        return Err(Error::ChecksumOfMany(path.to_owned()));
    }
    let file = match given.engine {
        Some(_) => gguf::File::open_metadata(&parts),
        None => gguf::File::open_all(&parts, None),
    };
    let file = file.map_err(wrong)?;
    let bundle = Bundle::from_gguf_split_as(&file, given.pre_tokenizer.as_deref());
    let bundle = bundle.map_err(|source| Error::Text {
        path: path.to_owned(),
        source,
    })?;
    let file_name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let shape = match &given.engine {
        Some(engine) => external::gguf_shape(&file, engine).map_err(wrong)?,
        None => Shape::of(
            &check(
                path,
                &Source::Gguf {
                    name: file_name,
                    file,
                },
            )?,
            &Kind::Gguf,
        ),
    };
    prove(path, &bundle, &shape)?;
    let files = store_files(path, &parts, given, store)?;
    manifest(path, name, Kind::Gguf, files, &bundle, shape, store)
}

fn import_folder(
    folder: &Path,
    name: &str,
    given: &Given,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    checksums::check_configuration(folder)?;
    if let Some(engine) = &given.engine {
        return external::import_folder(folder, name, engine, given, store);
    }
    let mut names = vec!["config.json".to_owned()];
    if !folder.join(&names[0]).exists() {
        return Err(Error::Missing {
            folder: folder.to_owned(),
            name: names.remove(0),
        });
    }
    names.extend(weights(folder)?);
    let mut paths: Vec<PathBuf> = names.iter().map(|name| folder.join(name)).collect();
    let unsupported = |source| Error::Model {
        path: folder.to_owned(),
        source,
    };
    let source = Source::open(folder).map_err(|error| match error {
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
        let bundle = Bundle::from_speech_folder(folder).map_err(unusable)?;
        let shape = Shape::of_whisper(folder, &whisper, &bundle)?;
        (bundle, shape, whisper.tensors())
    } else if Bundle::is_encoder_folder(folder).map_err(unusable)? {
        let bundle = Bundle::from_encoder_folder(folder).map_err(unusable)?;
        let embedding = bundle.embedding.expect("it is an encoder's");
        let encoder = embedding.check(&source).map_err(unsupported)?;
        let shape = Shape::of_encoder(folder, &encoder, &bundle)?;
        (bundle, shape, encoder.tensors())
    } else {
        let config = check(folder, &source)?;
        let shape = Shape::of(&config, &Kind::Safetensors);
        if config.engram.is_some() {
            // Workers derive the classes of the n-gram memory from it.
            paths.push(folder.join("tokenizer.json"));
        }
        let mut bundle = Bundle::from_folder(folder).map_err(unusable)?;
        let mut tensors = config.tensors();
        match source.check_vision().map_err(unsupported)? {
            Some(vision) => {
                tensors.extend(vision.tensors());
                // An external engine builds its image processor from these.
                let settings = external::companions(folder)?.into_iter();
                let settings = settings.filter(|name| name.ends_with(".json") && name != INDEX);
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
        .refuse_surplus(&tensors)
        .and_then(|()| source.check_factors(&tensors))
        .map_err(|error| Error::Malformed {
            path: folder.to_owned(),
            reason: error.to_string(),
        })?;
    prove(folder, &bundle, &shape)?;
    let files = store_files(folder, &paths, given, store)?;
    manifest(
        folder,
        name,
        Kind::Safetensors,
        files,
        &bundle,
        shape,
        store,
    )
}

/// What a manifest says about the shape of a model.
struct Shape {
    context: u32,
    vocabulary: u32,
    architecture: String,
}

impl Shape {
    /// The sizes were checked with the configuration.
    fn of(config: &Config, kind: &Kind) -> Self {
        let family = config.family;
        Self {
            context: config.context as u32,
            vocabulary: config.vocabulary as u32,
            architecture: match kind {
                Kind::Gguf => family.ggml_name(),
                _ => family.name(),
            }
            .to_owned(),
        }
    }

    /// Checks that the model has the tokens that steer it.
    fn of_whisper(folder: &Path, whisper: &Whisper, bundle: &Bundle) -> Result<Self, Error> {
        let speech = bundle.speech.as_ref().expect("it is a speech model's");
        if speech.highest() as usize >= whisper.vocabulary || speech.end >= speech.zero {
            return Err(Error::Malformed {
                path: folder.join("generation_config.json"),
                reason: "its tokens do not fit the model's vocabulary".to_owned(),
            });
        }
        Ok(Self {
            context: whisper.context as u32,
            vocabulary: whisper.vocabulary as u32,
            architecture: WHISPER.to_owned(),
        })
    }

    /// Checks that the encoder has what its vectors are said to be made of.
    fn of_encoder(folder: &Path, encoder: &Encoder, bundle: &Bundle) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            path: folder.to_owned(),
            reason,
        };
        let embedding = bundle.embedding.as_ref().expect("it is an encoder's");
        if !encoder.is_cross && embedding.dimensions as usize != encoder.hidden {
            return Err(malformed(format!(
                "its pooling expects vectors of {} numbers, but the encoder makes {}",
                embedding.dimensions, encoder.hidden
            )));
        }
        if encoder.hidden > DIMENSIONS {
            return Err(malformed(format!(
                "its vectors have {} numbers, the limit is {DIMENSIONS}",
                encoder.hidden
            )));
        }
        let mut architecture = encoder.architecture();
        if architecture == BERT && (bundle.prompts.is_some() || embedding.pooling == Pooling::Last)
        {
            // See `Manifest::level`.
            architecture += EMBEDDING_SUFFIX;
        }
        let context = encoder.context as u32;
        Ok(Self {
            context: embedding
                .context
                .map_or(context, |limit| limit.min(context)),
            vocabulary: encoder.vocabulary as u32,
            architecture,
        })
    }
}

/// Performs the checks that a worker makes before it reads weights.
fn check(path: &Path, source: &Source) -> Result<Config, Error> {
    source.check().map_err(|source| Error::Model {
        path: path.to_owned(),
        source,
    })
}

fn manifest(
    path: &Path,
    name: &str,
    kind: Kind,
    files: Vec<File>,
    bundle: &Bundle,
    shape: Shape,
    store: &blob::Store,
) -> Result<Manifest, Error> {
    Ok(Manifest {
        name: name.to_owned(),
        kind,
        files,
        text: store_text(path, bundle, store)?,
        context: shape.context,
        vocabulary: shape.vocabulary,
        architecture: shape.architecture + bundle.vision.as_ref().map_or("", |_| VISION_SUFFIX),
        encryption: None,
    })
}

/// The names of the files that hold weights, and of their index if there is one.
fn weights(folder: &Path) -> Result<Vec<String>, Error> {
    if folder.join(INDEX).exists() {
        let index = read_file(folder, INDEX)?;
        let shards = Checkpoint::shards(&index).map_err(|fault| unusable(folder, fault))?;
        if let Some(missing) = shards.iter().find(|name| !folder.join(name).exists()) {
            return Err(Error::Missing {
                folder: folder.to_owned(),
                name: missing.clone(),
            });
        }
        return Ok(std::iter::once(INDEX.to_owned()).chain(shards).collect());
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
    let names = published::weights(&Vec::from_iter(names.iter().map(String::as_str)));
    if names.is_empty() {
        return Err(Error::Missing {
            folder: folder.to_owned(),
            name: "model.safetensors".to_owned(),
        });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn unusable(folder: &Path, fault: Fault) -> Error {
    Error::Safetensors {
        path: folder.join(fault.file),
        source: fault.source,
    }
}

/// Reads a whole JSON file.
fn read_file(folder: &Path, name: &str) -> Result<Vec<u8>, Error> {
    let path = folder.join(name);
    let read = || -> std::io::Result<Option<Vec<u8>>> {
        let long = std::fs::metadata(&path)?.len() > CONFIG_LIMIT;
        if long {
            Ok(None)
        } else {
            std::fs::read(&path).map(Some)
        }
    };
    match read() {
        Ok(Some(bytes)) => Ok(bytes),
        Ok(None) => Err(Error::Malformed {
            path,
            reason: format!("it is larger than {CONFIG_LIMIT} bytes"),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(Error::Missing {
            folder: folder.to_owned(),
            name: name.to_owned(),
        }),
        Err(source) => Err(Error::Read { path, source }),
    }
}

/// Uses the tokenizer and the template once, and compares them with the model.
fn prove(path: &Path, bundle: &Bundle, shape: &Shape) -> Result<(), Error> {
    let rows = shape.vocabulary;
    let wrong = |source| Error::Text {
        path: path.to_owned(),
        source,
    };
    let text = Text::new(bundle).map_err(wrong)?;
    if text.vocabulary() > rows {
        return Err(Error::Vocabulary {
            path: path.to_owned(),
            tokenizer: text.vocabulary(),
            rows,
        });
    }
    let malformed = |reason: &str| Error::Malformed {
        path: path.to_owned(),
        reason: reason.to_owned(),
    };
    let sample = "Hello";
    if text.encode(sample).map_err(wrong)?.is_empty() {
        return Err(malformed("its tokenizer returns no tokens for `Hello`"));
    }
    if text.has_chat() {
        match text.encode_chat(&vec![Message::new(Role::User, sample)].into()) {
            // A template may refuse these messages. That it can say so proves that it works.
            Ok(_) | Err(izar_text::Error::Refused(_)) => {}
            Err(error) => return Err(wrong(error)),
        }
    }
    Ok(())
}

/// Copies the files of `model`. None gets into the store unless all have the expected hashes.
fn store_files(
    model: &Path,
    paths: &[PathBuf],
    given: &Given,
    store: &blob::Store,
) -> Result<Vec<File>, Error> {
    let failed = |source| Error::Store {
        path: model.to_owned(),
        source,
    };
    let report = |now| given.progress.send_modify(|progress| *progress = now);
    let copies = match given.key.as_ref().map(|(key, _)| key) {
        None if given.is_pulled => pulls::stage(paths, report),
        key => store.stage(paths, key, &|bytes| given.peers.admit(bytes), &report),
    };
    let copies = copies.map_err(failed)?;
    for (path, copy) in paths.iter().zip(&copies) {
        if let Some(expected) = given.sha256.or_else(|| checksums::expected(path))
            && expected != copy.original
        {
            copy.discard().map_err(|error| failed(error.into()))?;
            return Err(Error::Checksum {
                path: path.clone(),
                expected,
                found: copy.original,
            });
        }
    }
    let commit = |(path, copy): (&PathBuf, blob::Staged)| {
        store.commit(&copy).map_err(|error| failed(error.into()))?;
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        Ok(File {
            name,
            hash: copy.hash,
            bytes: copy.bytes,
        })
    };
    paths.iter().zip(copies).map(commit).collect()
}

fn store_text(path: &Path, bundle: &Bundle, store: &blob::Store) -> Result<File, Error> {
    let json = serde_json::to_vec(bundle).expect("a bundle has only string keys");
    match store.add_bytes(&json) {
        Ok(hash) => Ok(File {
            name: TEXT_FILE.to_owned(),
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
