//! A model without its weights: its configuration, and the sizes and hashes of its files.
//!
//! The small files go into a temporary folder, where the parsers of an import read them. A GGUF file
//! has its configuration in its header, so it is there as its header followed by a hole.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::blob::{self, Progress};
use izar_formats::model::config::Config;
use izar_formats::model::config::quantization::Quantization;
use izar_formats::model::encoder::Encoder;
use izar_formats::model::vision::Vision;
use izar_formats::model::weights::Source;
use izar_formats::model::whisper::Whisper;
use izar_formats::safetensors::INDEX;
use izar_formats::{gguf, published};
use izar_sizing::Footprint;
use izar_text::Bundle;
use tempfile::TempDir;

use crate::download::{self, Destination, Origin};
use crate::names::{FilePath, Reference};
use crate::repository::{Repository, SMALL_BYTES};
use crate::retry::{Transient, retry};
use crate::select::{self, FILE_LIMIT};
use crate::settings::Settings;
use crate::sums::File;

const CONFIG: &str = "config.json";
/// Where ModelOpt, AutoAWQ and AutoGPTQ describe their weights.
const QUANTIZATION_FILES: [&str; 3] = [
    "hf_quant_config.json",
    "quant_config.json",
    "quantize_config.json",
];
const UNSUPPORTED: &str =
    "Izar cannot serve this model (docs/model-formats.md lists what it can without --engine)";

/// A model on a hub whose configuration Izar supports.
pub struct Outline {
    repository: Repository,
    scratch: TempDir,
    footprint: Option<Footprint>,
    files: Vec<File>,
    /// Where each of the files comes from.
    origins: Vec<Origin>,
}

/// How a model will be imported.
#[derive(Debug, Clone, Default)]
pub struct Purpose {
    /// Overrides what a GGUF file says.
    pub pre_tokenizer: Option<String>,
    /// An external engine will read the weights, so only the tokenizer is checked.
    pub is_external: bool,
}

/// Keeps what a parser reads, and tells a broken connection from a broken file.
struct Recorder<R> {
    input: R,
    seen: Vec<u8>,
    failure: Option<io::Error>,
}

impl Outline {
    /// Chooses a model's files, and checks its configuration and tokenizer.
    pub fn fetch(
        settings: &Settings,
        reference: &Reference,
        purpose: &Purpose,
    ) -> anyhow::Result<Self> {
        let mut outline = Self {
            repository: Repository::list(settings, reference)?,
            scratch: TempDir::with_prefix("izar-pull-").context("create a temporary folder")?,
            footprint: None,
            files: Vec::new(),
            origins: Vec::new(),
        };
        let paths: Vec<FilePath> = outline.repository.entries.keys().cloned().collect();
        let parts = select::gguf(&paths, reference.choice.as_ref())?;
        let weights = match &parts {
            Some(parts) => parts.clone(),
            None => {
                ensure!(
                    purpose.pre_tokenizer.is_none(),
                    "--pre-tokenizer is for GGUF files"
                );
                outline.fetch_checkpoint(&paths, purpose)?
            }
        };
        let count = outline.files.len() + weights.len();
        ensure!(
            count <= FILE_LIMIT,
            "the model has {count} files; the limit is {FILE_LIMIT}"
        );
        if let Some(parts) = &parts {
            outline.fetch_gguf(parts, purpose)?;
        }
        for path in weights {
            outline.add_weights(path)?;
        }
        Ok(outline)
    }

    /// The files that a download brings.
    pub fn files(&self) -> &[File] {
        &self.files
    }

    /// The commit, or on ModelScope the revision that was asked for.
    pub fn revision(&self) -> &str {
        &self.repository.revision
    }

    /// The memory that it needs, if it is a language model.
    pub fn footprint(&self) -> Option<&Footprint> {
        self.footprint.as_ref()
    }

    /// Brings the bytes that the destination does not have yet.
    pub fn download(
        self,
        destination: &mut impl Destination,
        report: impl FnMut(Progress) + Send,
    ) -> anyhow::Result<()> {
        // Downloads are often interrupted, which would leave the folder behind.
        drop(self.scratch);
        download::all(
            &self.repository,
            &self.files,
            &self.origins,
            destination,
            report,
        )
    }

    fn fetch_small(&mut self, path: &FilePath) -> anyhow::Result<()> {
        let content = self.repository.read(path)?;
        self.keep(path, &content, content.len() as u64)?;
        self.add_content(path.clone(), content);
        Ok(())
    }

    /// Returns the files that have the weights.
    fn fetch_checkpoint(
        &mut self,
        paths: &[FilePath],
        purpose: &Purpose,
    ) -> anyhow::Result<Vec<FilePath>> {
        let folder = self.scratch.path().to_owned();
        for path in paths.iter().filter(|path| {
            select::is_needed(path.as_str(), paths)
                || (purpose.is_external && select::is_for_engines(path.as_str()))
        }) {
            self.fetch_small(path)?;
        }
        if purpose.is_external {
            Bundle::from_folder(&folder)?;
        } else {
            let config = std::fs::read(folder.join(CONFIG)).unwrap_or_default();
            let listed = |name: &str| paths.iter().find(|path| path.as_str() == name);
            let is_qwen3 = Config::from_json(CONFIG, &config)
                .is_ok_and(|config| config.family.name() == "qwen3");
            if let Some(card) = listed(select::MODEL_CARD).filter(|_| is_qwen3) {
                self.fetch_small(card)?;
            }
            self.footprint = check_checkpoint(&folder).context(UNSUPPORTED)?;
            if let Some(file) = QUANTIZATION_FILES.into_iter().find_map(listed) {
                ensure!(
                    Quantization::from_json(&config).is_some(),
                    "{UNSUPPORTED}: it has {file}, but no `quantization_config` in {CONFIG}"
                );
            }
        }
        let shards = select::shards(paths, std::fs::read(folder.join(INDEX)).ok().as_deref())?;
        ensure!(
            !purpose.is_external
                || !shards
                    .iter()
                    .any(|path| published::is_pytorch(path.as_str())),
            "the repository has only PyTorch's files, which an engine would run as code; use one with safetensors"
        );
        Ok(shards)
    }

    fn fetch_gguf(&mut self, parts: &[FilePath], purpose: &Purpose) -> anyhow::Result<()> {
        for path in parts {
            let bytes = self.repository.entries[path].bytes;
            let header = retry(|| gguf_header(self.repository.open(path, 0)?, bytes))
                .with_context(|| format!("read the header of {path}"))?;
            self.keep(&path.name(), &header, bytes)?;
        }
        let first = parts[0].name();
        let pre_tokenizer = purpose.pre_tokenizer.as_deref();
        if purpose.is_external {
            let file = gguf::File::open_metadata(&[self.scratch.path().join(&first)])?;
            Bundle::from_gguf_split_as(&file, pre_tokenizer)?;
            return Ok(());
        }
        let file = gguf::File::open(&self.scratch.path().join(&first)).context(UNSUPPORTED)?;
        let bundle = Bundle::from_gguf_split_as(&file, pre_tokenizer);
        let source = Source::Gguf {
            name: first.to_string(),
            file,
        };
        // A wrong architecture is reported first: no --pre-tokenizer would help.
        let config = source.config().context(UNSUPPORTED)?;
        bundle.context(UNSUPPORTED)?;
        self.footprint = Some(Footprint::new(&config, &source));
        Ok(())
    }

    /// Writes a temporary file of `bytes` that begins with `content`.
    fn keep(&self, path: &FilePath, content: &[u8], bytes: u64) -> anyhow::Result<()> {
        let path = self.scratch.path().join(path);
        let write = || {
            std::fs::create_dir_all(path.parent().expect("it is in a folder"))?;
            let mut file = std::fs::File::create(&path)?;
            file.write_all(content)?;
            file.set_len(bytes)
        };
        write().with_context(|| format!("write {} (TMPDIR names another folder)", path.display()))
    }

    fn add_weights(&mut self, path: FilePath) -> anyhow::Result<()> {
        let entry = &self.repository.entries[&path];
        let bytes = entry.bytes;
        let Some(sha256) = entry.sha256 else {
            // Weights outside of Git LFS are tiny. The limit is for all of them, as they stay in memory.
            ensure!(
                crate::sums::total_bytes(&self.files).saturating_add(bytes) <= SMALL_BYTES,
                "the hub lists no SHA-256 for {path}; try another mirror"
            );
            self.add_content(path.name(), self.repository.read(&path)?);
            return Ok(());
        };
        self.files.push(File {
            path: path.name(),
            bytes,
            sha256,
        });
        self.origins.push(Origin::Hub(path));
        Ok(())
    }

    fn add_content(&mut self, path: FilePath, content: Vec<u8>) {
        self.files.push(File {
            path,
            bytes: content.len() as u64,
            sha256: blob::hash(&content),
        });
        self.origins.push(Origin::Memory(content));
    }
}

fn check_checkpoint(folder: &Path) -> anyhow::Result<Option<Footprint>> {
    let config = std::fs::read(folder.join(CONFIG))
        .ok()
        .context("it has no config.json")?;
    if Encoder::from_json(CONFIG, &config)?.is_some() {
        Bundle::from_encoder_folder(folder)?;
    } else if Whisper::from_json(CONFIG, &config)?.is_some() {
        Bundle::from_speech_folder(folder)?;
    } else {
        let footprint = Footprint::from_json(CONFIG, &config)?;
        if !Bundle::is_encoder_folder(folder)? {
            if Bundle::from_folder(folder)?.vision.is_some() {
                Vision::from_json(CONFIG, &config)?;
            }
            return Ok(Some(footprint));
        }
        Bundle::from_encoder_folder(folder)?;
    }
    Ok(None)
}

/// Reads a file of `bytes` until its header has ended.
fn gguf_header(input: impl Read, bytes: u64) -> anyhow::Result<Vec<u8>> {
    let mut recorder = Recorder {
        input: input.take(SMALL_BYTES),
        seen: Vec::new(),
        failure: None,
    };
    let checked = gguf::check_header(&mut BufReader::new(&mut recorder), bytes);
    if let Some(failure) = recorder.failure {
        return Err(Transient::broken(failure).into());
    }
    ensure!(
        recorder.input.limit() > 0,
        "it exceeds the limit of {SMALL_BYTES} bytes"
    );
    checked.context(UNSUPPORTED)?;
    Ok(recorder.seen)
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self
            .input
            .read(into)
            .map_err(|error| self.failure.insert(error).kind())?;
        self.seen.extend(&into[..count]);
        Ok(count)
    }
}
