//! Plans a download: fetches a model's configuration, and the sizes and hashes of its files, but no weights.
//!
//! The small files go into a temporary folder, where the parsers of an import read them. A GGUF file
//! has its configuration in its header, so it is there as its header followed by a hole.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::blob::{self, ImportProgress};
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::config::quantization::QuantizationConfig;
use izar_formats::model::encoder::EncoderConfig;
use izar_formats::model::vision::VisionConfig;
use izar_formats::model::weights::WeightSource;
use izar_formats::model::whisper::WhisperConfig;
use izar_formats::safetensors::SHARD_INDEX_FILE;
use izar_formats::{gguf, hub_files};
use izar_sizing::ModelFootprint;
use izar_text::TokenizerBundle;
use tempfile::TempDir;

use crate::checksums::File;
use crate::download::{self, DownloadDestination, FileSource};
use crate::names::{HubModelRef, ModelFilePath};
use crate::repository::{HubRepository, MAX_IN_MEMORY_FILE_BYTES};
use crate::retry::{TransientError, retry};
use crate::select::{self, MAX_MODEL_FILES};
use crate::settings::HubSettings;

const MODEL_CONFIG_FILE: &str = "config.json";
/// Where ModelOpt, AutoAWQ and AutoGPTQ describe their weights.
const QUANTIZATION_CONFIG_FILES: [&str; 3] = [
    "hf_quant_config.json",
    "quant_config.json",
    "quantize_config.json",
];
const UNSUPPORTED_MODEL_MESSAGE: &str =
    "Izar cannot serve this model (docs/model-formats.md lists what it can without --engine)";

/// The files to download for a model on a hub whose configuration Izar supports.
pub struct DownloadPlan {
    repository: HubRepository,
    scratch: TempDir,
    footprint: Option<ModelFootprint>,
    files: Vec<File>,
    /// Where each of the files comes from.
    sources: Vec<FileSource>,
}

/// How a model will be imported.
#[derive(Debug, Clone, Default)]
pub struct ModelPullOptions {
    /// Overrides what a GGUF file says.
    pub pre_tokenizer: Option<String>,
    /// An external engine will read the weights, so only the tokenizer is checked.
    pub is_external: bool,
}

/// Keeps the bytes that a parser reads, and distinguishes a broken connection from a broken file.
struct ByteCapturingReader<R> {
    input: R,
    recorded: Vec<u8>,
    failure: Option<io::Error>,
}

impl DownloadPlan {
    /// Chooses a model's files, and checks its configuration and tokenizer.
    pub fn fetch(
        settings: &HubSettings,
        reference: &HubModelRef,
        pull_options: &ModelPullOptions,
    ) -> anyhow::Result<Self> {
        let mut plan = Self {
            repository: HubRepository::list(settings, reference)?,
            scratch: TempDir::with_prefix("izar-pull-").context("create a temporary folder")?,
            footprint: None,
            files: Vec::new(),
            sources: Vec::new(),
        };
        let paths: Vec<ModelFilePath> = plan.repository.entries.keys().cloned().collect();
        let parts = select::select_gguf_parts(&paths, reference.gguf_choice.as_ref())?;
        let weights = match &parts {
            Some(parts) => parts.clone(),
            None => {
                ensure!(
                    pull_options.pre_tokenizer.is_none(),
                    "--pre-tokenizer is for GGUF files"
                );
                plan.fetch_checkpoint(&paths, pull_options)?
            }
        };
        let count = plan.files.len() + weights.len();
        ensure!(
            count <= MAX_MODEL_FILES,
            "the model has {count} files; the limit is {MAX_MODEL_FILES}"
        );
        if let Some(parts) = &parts {
            plan.fetch_gguf(parts, pull_options)?;
        }
        for path in weights {
            plan.add_weights(path)?;
        }
        Ok(plan)
    }

    /// The files that will be downloaded.
    pub fn files(&self) -> &[File] {
        &self.files
    }

    /// The commit, or on ModelScope the revision that was asked for.
    pub fn revision(&self) -> &str {
        &self.repository.revision
    }

    /// The memory that the model needs, if it is a language model.
    pub fn footprint(&self) -> Option<&ModelFootprint> {
        self.footprint.as_ref()
    }

    /// Downloads the bytes that the destination does not have yet.
    pub fn download(
        self,
        destination: &mut impl DownloadDestination,
        on_progress: impl FnMut(ImportProgress) + Send,
    ) -> anyhow::Result<()> {
        // Downloads are often interrupted, which would leave the folder behind.
        drop(self.scratch);
        download::download_files(
            &self.repository,
            &self.files,
            &self.sources,
            destination,
            on_progress,
        )
    }

    fn fetch_small_file(&mut self, path: &ModelFilePath) -> anyhow::Result<()> {
        let content = self.repository.read(path)?;
        self.write_scratch_file(path, &content, content.len() as u64)?;
        self.add_content(path.clone(), content);
        Ok(())
    }

    /// Fetches and checks a checkpoint's configuration. Returns the files that have the weights.
    fn fetch_checkpoint(
        &mut self,
        paths: &[ModelFilePath],
        pull_options: &ModelPullOptions,
    ) -> anyhow::Result<Vec<ModelFilePath>> {
        let folder = self.scratch.path().to_owned();
        for path in paths.iter().filter(|path| {
            select::is_needed_configuration(path.as_str(), paths)
                || (pull_options.is_external && select::is_for_external_engines(path.as_str()))
        }) {
            self.fetch_small_file(path)?;
        }
        if pull_options.is_external {
            TokenizerBundle::from_folder(&folder)?;
        } else {
            let config = std::fs::read(folder.join(MODEL_CONFIG_FILE)).unwrap_or_default();
            let listed = |name: &str| paths.iter().find(|path| path.as_str() == name);
            let is_qwen3 = DecoderConfig::from_json(MODEL_CONFIG_FILE, &config)
                .is_ok_and(|config| config.family.name() == "qwen3");
            if let Some(model_card) = listed(select::MODEL_CARD_FILE).filter(|_| is_qwen3) {
                self.fetch_small_file(model_card)?;
            }
            self.footprint = check_checkpoint(&folder).context(UNSUPPORTED_MODEL_MESSAGE)?;
            if let Some(file) = QUANTIZATION_CONFIG_FILES.into_iter().find_map(listed) {
                ensure!(
                    QuantizationConfig::from_json(&config).is_some(),
                    "{UNSUPPORTED_MODEL_MESSAGE}: it has {file}, but no `quantization_config` in {MODEL_CONFIG_FILE}"
                );
            }
        }
        let shards = select::select_shards(
            paths,
            std::fs::read(folder.join(SHARD_INDEX_FILE)).ok().as_deref(),
        )?;
        ensure!(
            !pull_options.is_external
                || !shards
                    .iter()
                    .any(|path| hub_files::is_pytorch(path.as_str())),
            "the repository has only PyTorch's files, which an engine would run as code; use one with safetensors"
        );
        Ok(shards)
    }

    fn fetch_gguf(
        &mut self,
        parts: &[ModelFilePath],
        pull_options: &ModelPullOptions,
    ) -> anyhow::Result<()> {
        for path in parts {
            let bytes = self.repository.entries[path].bytes;
            let header = retry(|| read_gguf_header(self.repository.open(path, 0)?, bytes))
                .with_context(|| format!("read the header of {path}"))?;
            self.write_scratch_file(&path.file_name(), &header, bytes)?;
        }
        let first = parts[0].file_name();
        let pre_tokenizer = pull_options.pre_tokenizer.as_deref();
        if pull_options.is_external {
            let file = gguf::GgufFile::open_metadata(&[self.scratch.path().join(&first)])?;
            TokenizerBundle::from_gguf_with_pre_tokenizer(&file, pre_tokenizer)?;
            return Ok(());
        }
        let file = gguf::GgufFile::open(&self.scratch.path().join(&first))
            .context(UNSUPPORTED_MODEL_MESSAGE)?;
        let bundle = TokenizerBundle::from_gguf_with_pre_tokenizer(&file, pre_tokenizer);
        let source = WeightSource::Gguf {
            name: first.to_string(),
            file,
        };
        // A wrong architecture is reported first: no --pre-tokenizer would help.
        let config = source.config().context(UNSUPPORTED_MODEL_MESSAGE)?;
        bundle.context(UNSUPPORTED_MODEL_MESSAGE)?;
        self.footprint = Some(ModelFootprint::new(&config, &source));
        Ok(())
    }

    /// Writes a temporary file of `bytes` that begins with `content`.
    fn write_scratch_file(
        &self,
        path: &ModelFilePath,
        content: &[u8],
        bytes: u64,
    ) -> anyhow::Result<()> {
        let path = self.scratch.path().join(path);
        let write = || {
            std::fs::create_dir_all(path.parent().expect("it is in a folder"))?;
            let mut file = std::fs::File::create(&path)?;
            file.write_all(content)?;
            file.set_len(bytes)
        };
        write().with_context(|| format!("write {} (TMPDIR names another folder)", path.display()))
    }

    fn add_weights(&mut self, path: ModelFilePath) -> anyhow::Result<()> {
        let entry = &self.repository.entries[&path];
        let bytes = entry.bytes;
        let Some(sha256) = entry.sha256 else {
            // Weights outside of Git LFS are tiny. The limit is for all of them, as they stay in memory.
            ensure!(
                crate::checksums::total_bytes(&self.files).saturating_add(bytes)
                    <= MAX_IN_MEMORY_FILE_BYTES,
                "the hub lists no SHA-256 for {path}; try another mirror"
            );
            self.add_content(path.file_name(), self.repository.read(&path)?);
            return Ok(());
        };
        self.files.push(File {
            path: path.file_name(),
            bytes,
            sha256,
        });
        self.sources.push(FileSource::Hub(path));
        Ok(())
    }

    fn add_content(&mut self, path: ModelFilePath, content: Vec<u8>) {
        self.files.push(File {
            path,
            bytes: content.len() as u64,
            sha256: blob::hash(&content),
        });
        self.sources.push(FileSource::Memory(content));
    }
}

fn check_checkpoint(folder: &Path) -> anyhow::Result<Option<ModelFootprint>> {
    let config = std::fs::read(folder.join(MODEL_CONFIG_FILE))
        .ok()
        .context("it has no config.json")?;
    if EncoderConfig::from_json(MODEL_CONFIG_FILE, &config)?.is_some() {
        TokenizerBundle::from_encoder_folder(folder)?;
    } else if WhisperConfig::from_json(MODEL_CONFIG_FILE, &config)?.is_some() {
        TokenizerBundle::from_speech_folder(folder)?;
    } else {
        let footprint = ModelFootprint::from_json(MODEL_CONFIG_FILE, &config)?;
        if !TokenizerBundle::is_encoder_folder(folder)? {
            if TokenizerBundle::from_folder(folder)?.vision.is_some() {
                VisionConfig::from_json(MODEL_CONFIG_FILE, &config)?;
            }
            return Ok(Some(footprint));
        }
        TokenizerBundle::from_encoder_folder(folder)?;
    }
    Ok(None)
}

/// Reads a file of `bytes` until its header has ended.
fn read_gguf_header(input: impl Read, bytes: u64) -> anyhow::Result<Vec<u8>> {
    let mut recorder = ByteCapturingReader {
        input: input.take(MAX_IN_MEMORY_FILE_BYTES),
        recorded: Vec::new(),
        failure: None,
    };
    let checked = gguf::check_header(&mut BufReader::new(&mut recorder), bytes);
    if let Some(failure) = recorder.failure {
        return Err(TransientError::from_read_error(failure).into());
    }
    ensure!(
        recorder.input.limit() > 0,
        "it exceeds the limit of {MAX_IN_MEMORY_FILE_BYTES} bytes"
    );
    checked.context(UNSUPPORTED_MODEL_MESSAGE)?;
    Ok(recorder.recorded)
}

impl<R: Read> Read for ByteCapturingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self
            .input
            .read(buffer)
            .map_err(|error| self.failure.insert(error).kind())?;
        self.recorded.extend(&buffer[..count]);
        Ok(count)
    }
}
