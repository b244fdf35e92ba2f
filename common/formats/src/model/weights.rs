//! Reads weights by their canonical names, as f32 rows or as they are quantized, from any supported file
//! format.
//!
//! Canonical names and row orders are those of Hugging Face checkpoints. Each tensor is read only
//! when it is requested, so that loading never holds the file and the model at the same time.
//! Callers state the expected shape, which is checked. Values that are not finite are refused,
//! because they would ruin every answer.

mod canonical;
mod disk_matrix;
mod folder;
mod gguf_weights;
mod matrix_reader;
mod packed;

use std::path::{Path, PathBuf};

use izar_common::chat::TokenId;
use izar_common::manifest::{ModelFormat, ModelManifest};
use izar_common::seal::DataKey;

use super::Error;
use super::config::draft::DraftLayerConfig;
use super::config::{DecoderConfig, EngramConfig, TensorSpec};
use super::encoder::EncoderConfig;
use super::quantized::QuantScheme;
use super::vision::VisionConfig;
use super::whisper::WhisperConfig;
use crate::byte_source::ModelFileLocation;
use crate::gguf::{self, GgmlType};
use crate::hub_files;
use crate::safetensors::SHARD_INDEX_FILE;
pub use disk_matrix::{NativeDtypeMatrix, OnDiskMatrix, RawDtype, StoredBytes};
pub use folder::CheckpointFolder;
use gguf_weights::GgufWeights;
pub use matrix_reader::MatrixReader;

/// A folder without any of these does not say how to scale images, and is served as text.
/// DeepSeek's families need none.
const IMAGE_PROCESSOR_FILES: [&str; 2] = ["preprocessor_config.json", "processor_config.json"];

/// The files with a model's weights and configuration.
pub enum WeightSource {
    Gguf { name: String, file: gguf::GgufFile },
    Safetensors(CheckpointFolder),
}

/// A matrix in ggml's blocks, with its rows in canonical order.
///
/// Each row consists of `columns / ggml_type.block_elements()` blocks. Every scale and minimum is finite.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GgmlMatrix {
    /// Q4_0, Q4_1 or Q8_0.
    pub ggml_type: GgmlType,
    pub bytes: Vec<u8>,
}

/// A tensor as `inspect` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorSummary {
    pub name: String,
    pub dtype: String,
    /// The number of parameters in the tensor. Scales and zero points do not count.
    pub parameters: u64,
    pub bytes: u64,
}

impl WeightSource {
    /// Opens an imported model. `paths` are those of the manifest's files, in the same order, and `key`
    /// decrypts them if they are encrypted.
    pub fn from_manifest(
        manifest: &ModelManifest,
        paths: &[impl Into<ModelFileLocation> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let names = manifest.files.iter().map(|file| file.name.as_str());
        let named: Vec<_> = names.zip(paths.iter().cloned().map(Into::into)).collect();
        match manifest.kind {
            ModelFormat::Gguf => {
                Self::open_gguf(named.first().map_or("*.gguf", |(name, _)| name), paths, key)
            }
            ModelFormat::Safetensors | ModelFormat::Echo { .. } => {
                let mut folder = CheckpointFolder::open(&named, key)?;
                folder.reads_images = manifest.has_vision();
                Ok(Self::Safetensors(folder))
            }
        }
    }

    /// Opens a model in one or several GGUF files, given in order. Errors call it `name`.
    fn open_gguf(
        name: &str,
        paths: &[impl Into<ModelFileLocation> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let file = gguf::GgufFile::open_shards(paths, key).map_err(|source| Error::Gguf {
            file: name.to_owned(),
            source,
        })?;
        Ok(Self::Gguf {
            name: name.to_owned(),
            file,
        })
    }

    /// Opens a GGUF file or a folder.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let name = path
            .file_name()
            .unwrap_or(path.as_os_str())
            .to_string_lossy()
            .into_owned();
        if !path.is_dir() {
            let shards = gguf::find_shards(path).map_err(|source| Error::Gguf {
                file: name.clone(),
                source,
            })?;
            return Self::open_gguf(&name, &shards, None);
        }
        let read_error = |source| Error::Read {
            file: name.clone(),
            source,
        };
        let mut paths: Vec<PathBuf> = Vec::new();
        for entry in std::fs::read_dir(path).map_err(read_error)? {
            paths.push(entry.map_err(read_error)?.path());
        }
        paths.sort();
        let mut named: Vec<(&str, ModelFileLocation)> = paths
            .iter()
            .filter_map(|p| Some((p.file_name()?.to_str()?, p.into())))
            .collect();
        let names: Vec<_> = named.iter().map(|(name, _)| *name).collect();
        if !names.contains(&SHARD_INDEX_FILE) {
            let chosen = hub_files::choose_weight_files(&names);
            named.retain(|(name, _)| !hub_files::is_weights(name) || chosen.contains(name));
        }
        let mut folder = CheckpointFolder::open(&named, None)?;
        folder.reads_images = IMAGE_PROCESSOR_FILES
            .iter()
            .any(|name| names.contains(name))
            || folder
                .config()
                .is_ok_and(|config| !config.family.layout.needs_processor);
        Ok(Self::Safetensors(folder))
    }

    /// Reads the decoder's config.
    pub fn config(&self) -> Result<DecoderConfig, Error> {
        match self {
            Self::Gguf { name, file } => DecoderConfig::from_gguf(name, file),
            Self::Safetensors(folder) => folder.config(),
        }
    }

    /// Checks, without reading weights, that every tensor that the decoder needs exists and has a supported shape and
    /// format. Returns the decoder's config.
    pub fn check(&self) -> Result<DecoderConfig, Error> {
        let config = self.config()?;
        self.check_tensors(&config, config.tensors())?;
        self.rope_divisors(config.rotary_dim() / 2)?;
        if let Some(engram) = &config.engram {
            self.ngram_tables(engram)?;
            self.token_classes(engram)?;
        }
        Ok(config)
    }

    /// Reads the config of the draft layers, and checks their tensors like [`WeightSource::check`]. Fails if there are
    /// none.
    pub fn check_draft(&self, config: &DecoderConfig) -> Result<DraftLayerConfig, Error> {
        let folder = match self {
            Self::Safetensors(folder) => folder,
            Self::Gguf { name, .. } => {
                return Err(Error::Format {
                    file: name.clone(),
                    reason: "draft layers are not read from GGUF; import the safetensors folder"
                        .into(),
                });
            }
        };
        let (file, text) = folder.config_file()?;
        let draft = DraftLayerConfig::from_json(file, text, config)?;
        let tensors = draft.tensors(config);
        if !tensors.iter().any(|tensor| folder.has_tensor(&tensor.name)) {
            return Err(Error::Format {
                file: file.to_owned(),
                reason: format!(
                    "it announces draft layers, but the checkpoint has no tensors `{}.*`",
                    draft.layer_prefixes[0]
                ),
            });
        }
        self.check_tensors(config, tensors)?;
        Ok(draft)
    }

    pub(super) fn check_tensors(
        &self,
        config: &DecoderConfig,
        specs: Vec<TensorSpec>,
    ) -> Result<(), Error> {
        for spec in specs {
            match self {
                Self::Gguf { name, file } => {
                    GgufWeights { name, file }.check(config, &spec.name, &spec.shape)?
                }
                Self::Safetensors(folder) => {
                    if folder.find_packed(&spec.name, &spec.shape)?.is_none() {
                        folder.check(&spec.name, &spec.shape)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads and checks the scales, zero points and groups of a folder's quantized matrices.
    pub fn check_scales(&self, specs: &[TensorSpec]) -> Result<(), Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(());
        };
        for spec in specs {
            if let Some(packed) = folder.find_packed(&spec.name, &spec.shape)? {
                packed.check_scales()?;
            }
        }
        Ok(())
    }

    /// Like `check`, for encoders. Returns `None` if the model is a decoder.
    pub fn check_encoder(&self) -> Result<Option<EncoderConfig>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let Some(encoder) = folder.encoder()? else {
            return Ok(None);
        };
        for spec in encoder.tensors() {
            folder.check(&folder.encoder_tensor_name(&spec.name), &spec.shape)?;
        }
        Ok(Some(encoder))
    }

    /// Like `check`, for Whisper. Returns `None` for any other model.
    pub fn check_whisper(&self) -> Result<Option<WhisperConfig>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let whisper = folder.whisper()?;
        for spec in whisper.iter().flat_map(WhisperConfig::tensors) {
            folder.check(&spec.name, &spec.shape)?;
        }
        Ok(whisper)
    }

    /// Like `check`, for the vision layers of a decoder. Returns `None` if it is served as text.
    pub fn check_vision(&self) -> Result<Option<VisionConfig>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let vision = folder.vision()?;
        let decoder_tensors = vision.iter().flat_map(VisionConfig::decoder_tensors);
        for spec in vision
            .iter()
            .flat_map(VisionConfig::tensors)
            .chain(decoder_tensors)
        {
            if folder.find_packed(&spec.name, &spec.shape)?.is_none() {
                folder.check(&spec.name, &spec.shape)?;
            }
        }
        Ok(vision)
    }

    /// The tokens that end an answer.
    pub fn eos_tokens(&self) -> Result<Vec<TokenId>, Error> {
        let mut eos = match self {
            Self::Gguf { name, file } => {
                gguf::vocabulary::eos_tokens(file).map_err(|source| Error::Tokenizer {
                    file: name.clone(),
                    source,
                })?
            }
            Self::Safetensors(folder) => folder.eos_tokens()?,
        };
        eos.sort_unstable();
        eos.dedup();
        Ok(eos)
    }

    /// Whether a tensor with this name exists.
    pub fn has_tensor(&self, name: &str) -> bool {
        match self {
            Self::Gguf {
                name: file_name,
                file,
            } => GgufWeights {
                name: file_name,
                file,
            }
            .has_tensor(name),
            Self::Safetensors(folder) => folder.has_tensor(name),
        }
    }

    /// Reads the tensor with this name and shape as row-major f32. [`MatrixReader`] reads parts of a matrix.
    pub fn read_f32(
        &self,
        config: &DecoderConfig,
        name: &str,
        shape: &[usize],
    ) -> Result<Vec<f32>, Error> {
        let values = match self {
            Self::Gguf {
                name: file_name,
                file,
            } => GgufWeights {
                name: file_name,
                file,
            }
            .read_f32(config, name, shape)?,
            Self::Safetensors(folder) => {
                let mut values = folder.read_f32(name, shape)?;
                (config.family.layout.convert_values)(name, &mut values);
                values
            }
        };
        self.check_finite(name, values)
    }

    /// Like `read_f32`, for encoders and Whisper.
    pub fn read_encoder_f32(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        match self {
            Self::Safetensors(folder) => {
                let name = folder.encoder_tensor_name(name);
                self.check_finite(&name, folder.read_f32(&name, shape)?)
            }
            Self::Gguf { .. } => Err(self.tensor_error(
                name,
                "belongs to an encoder, which GGUF is not supported for".into(),
            )),
        }
    }

    fn check_finite(&self, name: &str, values: Vec<f32>) -> Result<Vec<f32>, Error> {
        match find_non_finite(&values) {
            Some(at) => {
                Err(self.tensor_error(name, format!("contains {} at element {at}", values[at])))
            }
            None => Ok(values),
        }
    }

    /// How a matrix is quantized. Returns `None` for floats, for DeepSeek's FP8 and FP4, and for what
    /// [`WeightSource::check`] refuses.
    pub fn scheme(
        &self,
        config: &DecoderConfig,
        name: &str,
        shape: [usize; 2],
    ) -> Option<QuantScheme> {
        match self {
            Self::Gguf {
                name: file_name,
                file,
            } => GgufWeights {
                name: file_name,
                file,
            }
            .scheme(config, name),
            Self::Safetensors(folder) => Some(folder.find_packed(name, &shape).ok()??.scheme()),
        }
    }

    /// Opens the n-gram tables without reading them.
    pub fn ngram_tables(&self, engram: &EngramConfig) -> Result<Vec<OnDiskMatrix>, Error> {
        match self {
            Self::Gguf { name, file } => GgufWeights { name, file }.ngram_tables(engram),
            Self::Safetensors(folder) => {
                let names = engram
                    .tables
                    .iter()
                    .map(|table| format!("layers.{}.engram.embed.weight", table.layer));
                names
                    .zip(engram.table_sizes())
                    .map(|(name, rows)| folder.check(&name, &[rows, engram.head_dim]))
                    .collect()
            }
        }
    }

    /// The class of each token in the n-gram memory.
    pub fn token_classes(&self, engram: &EngramConfig) -> Result<Vec<u32>, Error> {
        let classes = match self {
            Self::Safetensors(folder) => folder.token_classes()?,
            Self::Gguf { file, .. } => {
                let list = file
                    .value("deepseek41.engram.token_map")
                    .and_then(gguf::GgufValue::as_array);
                list.into_iter()
                    .flatten()
                    .filter_map(|class| Some(class.as_u64()? as u32))
                    .collect()
            }
        };
        let found = classes.iter().max().map_or(0, |last| *last as usize + 1);
        if found != engram.classes || engram.pad_token >= classes.len() {
            let reason = format!(
                "it does not match the n-gram memory ({found} token classes, {} expected); use the model's own tokenizer",
                engram.classes
            );
            return Err(Error::Format {
                file: "the tokenizer".into(),
                reason,
            });
        }
        Ok(classes)
    }

    /// Reads the divisors of the RoPE frequencies, which some GGUF files contain (Llama 3.1).
    pub fn rope_divisors(&self, pairs: usize) -> Result<Option<Vec<f32>>, Error> {
        const ROPE_DIVISORS_TENSOR: &str = "rope_freqs.weight";
        let Self::Gguf { name, file } = self else {
            return Ok(None);
        };
        if file.tensor(ROPE_DIVISORS_TENSOR).is_none() {
            return Ok(None);
        }
        let values =
            GgufWeights { name, file }.read_by_ggml_name(ROPE_DIVISORS_TENSOR, &[pairs])?;
        let is_valid = values.iter().all(|v| v.is_finite() && *v > 0.0);
        if is_valid {
            Ok(Some(values))
        } else {
            Err(self.tensor_error(
                ROPE_DIVISORS_TENSOR,
                "contains a value that is not positive".into(),
            ))
        }
    }

    /// All tensors, as they are stored.
    pub fn tensor_summaries(&self) -> Vec<TensorSummary> {
        match self {
            Self::Gguf { file, .. } => {
                let summarize = |t: &gguf::GgufTensor| {
                    let name = t.name.clone();
                    let dtype = t.ggml_type.to_string();
                    TensorSummary {
                        name,
                        dtype,
                        parameters: t.elements(),
                        bytes: t.bytes,
                    }
                };
                file.tensors().map(summarize).collect()
            }
            Self::Safetensors(folder) => folder.tensor_summaries(),
        }
    }

    /// An error about a tensor.
    pub fn tensor_error(&self, tensor: &str, reason: String) -> Error {
        let file = match self {
            Self::Gguf { name, .. } => name.clone(),
            Self::Safetensors(folder) => folder.file_of(tensor).to_owned(),
        };
        Error::Tensor {
            file,
            tensor: tensor.to_owned(),
            reason,
        }
    }
}

/// The position of the first value that is not finite. Checks whole chunks first, which is enough for a valid model.
fn find_non_finite(values: &[f32]) -> Option<usize> {
    const SCAN_CHUNK_ELEMENTS: usize = 4096;
    // In infinities and NaNs all bits of the exponent are set, so it is greater than any finite
    // one's.
    let is_finite = |chunk: &[f32]| {
        chunk
            .iter()
            .fold(0, |max, v| max.max(v.to_bits() & 0x7fff_ffff))
            < f32::INFINITY.to_bits()
    };
    let chunk_index = values
        .chunks(SCAN_CHUNK_ELEMENTS)
        .position(|chunk| !is_finite(chunk))?;
    let inside = values[chunk_index * SCAN_CHUNK_ELEMENTS..]
        .iter()
        .position(|v| !v.is_finite())?;
    Some(chunk_index * SCAN_CHUNK_ELEMENTS + inside)
}

#[cfg(test)]
mod tests;
