//! A checkpoint in Hugging Face's format: JSON files, and tensors in one or several safetensors shards.

use std::collections::HashMap;

use izar_common::chat::TokenId;
use izar_common::seal::DataKey;
use serde_json::Value;

use super::TensorSummary;
use super::disk_matrix::{OnDiskDtype, OnDiskMatrix, TileScales};
use super::packed::PackedQuantMatrix;
use crate::byte_source::{ByteSource, ModelFileLocation};
use crate::gguf::GgmlType;
use crate::hub_files;
use crate::model::config::quantization::QuantizationConfig;
use crate::model::config::{self, DecoderConfig};
use crate::model::encoder::EncoderConfig;
use crate::model::vision::VisionConfig;
use crate::model::whisper::WhisperConfig;
use crate::model::{Error, classes};
use crate::safetensors::{CheckpointFileError, Dtype, SHARD_INDEX_FILE, ShardedCheckpoint};

/// The largest JSON file that is read from a model folder. Configurations have a few kilobytes, and
/// the largest known index has 12 MB.
const MAX_JSON_FILE_BYTES: u64 = 64 << 20;

const CONFIG_FILE: &str = "config.json";
const GENERATION_CONFIG_FILE: &str = "generation_config.json";
const TOKENIZER_FILE: &str = "tokenizer.json";

/// The rows and columns that share a scale in FP4 weights and in n-gram tables. No config states this.
const MICROSCALING_TILE_SHAPE: [usize; 2] = [1, 32];

/// Tensors that describe quantized weights and hold no parameters. So do those that begin with `weight_`.
const QUANT_METADATA_TENSORS: [&str; 5] = ["scale", "scales", "qzeros", "g_idx", "input_scale"];

/// A checkpoint's folder, opened and checked.
pub struct CheckpointFolder {
    json_files: HashMap<String, Vec<u8>>,
    checkpoint: ShardedCheckpoint,
    quantization: QuantizationConfig,
    tokenizer: Option<ModelFileLocation>,
    key: Option<DataKey>,
    /// Whether its vision layers are used, if it has any.
    pub(super) reads_images: bool,
}

impl CheckpointFolder {
    /// Opens files, each with its name in the checkpoint's folder.
    pub fn open(files: &[(&str, ModelFileLocation)], key: Option<&DataKey>) -> Result<Self, Error> {
        let mut json_files = HashMap::new();
        for (name, path) in files.iter().filter(|(name, _)| {
            [CONFIG_FILE, GENERATION_CONFIG_FILE, SHARD_INDEX_FILE].contains(name)
        }) {
            json_files.insert((*name).to_owned(), read_json(name, path, key)?);
        }
        let shards: Vec<_> = files
            .iter()
            .filter(|(name, _)| hub_files::is_weights(name))
            .cloned()
            .collect();
        if shards.is_empty() {
            return Err(Error::NoFile("*.safetensors".into()));
        }
        let index = json_files.remove(SHARD_INDEX_FILE);
        let tokenizer = files.iter().find(|(name, _)| *name == TOKENIZER_FILE);
        let declared = json_files
            .get(CONFIG_FILE)
            .and_then(|text| QuantizationConfig::from_json(text));
        Ok(Self {
            quantization: declared.unwrap_or_else(QuantizationConfig::channel_int8),
            tokenizer: tokenizer.map(|(_, path)| path.clone()),
            json_files,
            key: key.cloned(),
            reads_images: false,
            checkpoint: ShardedCheckpoint::open(&shards, index.as_deref(), key)
                .map(super::canonical::canonicalize)
                .map_err(shard_error)?,
        })
    }

    pub fn config(&self) -> Result<DecoderConfig, Error> {
        let (file, text) = self.config_file()?;
        DecoderConfig::from_json(file, text)
    }

    /// The name and the content of the model's configuration.
    pub(in crate::model) fn config_file(&self) -> Result<(&'static str, &[u8]), Error> {
        match self.json_files.get(CONFIG_FILE) {
            Some(text) => Ok((CONFIG_FILE, text)),
            None => Err(Error::NoFile(CONFIG_FILE.into())),
        }
    }

    /// The encoder's config, if the checkpoint is an encoder.
    pub fn encoder(&self) -> Result<Option<EncoderConfig>, Error> {
        match self.json_files.get(CONFIG_FILE) {
            Some(text) => EncoderConfig::from_json(CONFIG_FILE, text),
            None => Err(Error::NoFile(CONFIG_FILE.into())),
        }
    }

    /// Whisper's config, if the checkpoint is a Whisper model.
    pub fn whisper(&self) -> Result<Option<WhisperConfig>, Error> {
        let text = self.json_files.get(CONFIG_FILE);
        text.map_or(Ok(None), |text| WhisperConfig::from_json(CONFIG_FILE, text))
    }

    /// The config of the vision layers, if they are used and the files have any of their tensors.
    pub(super) fn vision(&self) -> Result<Option<VisionConfig>, Error> {
        let Some(text) = self
            .json_files
            .get(CONFIG_FILE)
            .filter(|_| self.reads_images)
        else {
            return Ok(None);
        };
        let is_stored = |vision: &VisionConfig| {
            vision
                .tensors()
                .iter()
                .any(|spec| self.has_tensor(&spec.name))
        };
        Ok(VisionConfig::from_json(CONFIG_FILE, text)?.filter(is_stored))
    }

    /// The name under which an encoder's tensor is stored. A checkpoint with a head, such as a
    /// classifier, has the encoder's own tensors under `bert.` or `roberta.`.
    pub fn encoder_tensor_name(&self, name: &str) -> String {
        let nested = ["bert", "roberta"].map(|model| format!("{model}.{name}"));
        let found = nested.into_iter().find(|nested| self.has_tensor(nested));
        found.unwrap_or_else(|| name.to_owned())
    }

    /// The tokens that end an answer, according to both JSON files.
    pub fn eos_tokens(&self) -> Result<Vec<TokenId>, Error> {
        let mut eos = Vec::new();
        for (file, text) in &self.json_files {
            let value: Value = serde_json::from_slice(text).map_err(|e| Error::Format {
                file: file.clone(),
                reason: format!("not JSON: {e}"),
            })?;
            eos.extend(config::token_ids(value.get("eos_token_id")));
            eos.extend(config::token_ids(value["text_config"].get("eos_token_id")));
        }
        Ok(eos)
    }

    /// The rows and columns of FP8 weights that share a scale.
    pub fn fp8_tile(&self) -> Option<[usize; 2]> {
        self.quantization.fp8_tile()
    }

    pub fn has_tensor(&self, name: &str) -> bool {
        self.checkpoint.tensor(name).is_some()
    }
    /// See [`ShardedCheckpoint::file_of`].
    pub fn file_of(&self, tensor: &str) -> &str {
        self.checkpoint.file_of(tensor)
    }

    /// See [`PackedQuantMatrix::find`]. For other tensors there is [`CheckpointFolder::check`].
    pub(super) fn find_packed(
        &self,
        name: &str,
        shape: &[usize],
    ) -> Result<Option<PackedQuantMatrix<'_>>, Error> {
        PackedQuantMatrix::find(&self.checkpoint, &self.quantization, name, shape)
    }

    /// Checks that a tensor exists and has the requested shape and a supported format.
    pub fn check(&self, name: &str, shape: &[usize]) -> Result<OnDiskMatrix, Error> {
        let tensor_error = |reason: String| {
            let file = self.file_of(name).to_owned();
            let tensor = name.to_owned();
            Error::Tensor {
                file,
                tensor,
                reason,
            }
        };
        let (_, tensor) = self
            .checkpoint
            .tensor(name)
            .ok_or_else(|| tensor_error("is missing".into()))?;
        let is_usable = |dtype: &OnDiskDtype| match dtype {
            OnDiskDtype::I64 | OnDiskDtype::Ggml(GgmlType::I32) => name.ends_with(".tid2eid"),
            OnDiskDtype::E4m3 | OnDiskDtype::E2m1 => {
                self.fp8_tile().is_some() && shape.len() == 2 && name.ends_with(".weight")
            }
            OnDiskDtype::E8m0 => !name.ends_with(".weight"),
            OnDiskDtype::Ggml(_) => true,
        };
        let dtype = OnDiskDtype::from_safetensors(tensor.dtype).filter(is_usable).ok_or_else(|| {
            tensor_error(format!("is stored as {}, which is not supported; supported are F32, F16, BF16, and what quantization_config declares", tensor.dtype))
        })?;
        let mut found: Vec<_> = tensor.shape.iter().map(|n| *n as usize).collect();
        if let (OnDiskDtype::E2m1, [_, columns]) = (dtype, &mut found[..]) {
            *columns = columns.saturating_mul(2);
        }
        if found != shape {
            return Err(tensor_error(format!(
                "has shape {found:?}, the configuration asks for {shape:?}"
            )));
        }

        let tile = match dtype {
            OnDiskDtype::E4m3 if !name.ends_with(".engram.embed.weight") => self.fp8_tile(),
            OnDiskDtype::E4m3 | OnDiskDtype::E2m1 => Some(MICROSCALING_TILE_SHAPE),
            _ => None,
        };
        let scales = |tile: [usize; 2]| {
            // Despite its name, V3's `weight_scale_inv` is multiplied too.
            let newer = format!("{}.scale", name.trim_end_matches(".weight"));
            let name = if self.has_tensor(&newer) || name.starts_with("layers.") {
                newer
            } else {
                format!("{name}_scale_inv")
            };
            let scales = self.check(&name, &[0, 1].map(|axis| shape[axis].div_ceil(tile[axis])))?;
            Ok(TileScales {
                matrix: Box::new(scales),
                tile,
            })
        };
        Ok(OnDiskMatrix {
            extent: self.checkpoint.extent(tensor),
            dtype,
            row_bytes: tensor.bytes / shape[0] as u64,
            scales: tile.map(scales).transpose()?,
        })
    }

    pub fn read_f32(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        if let Some(packed) = self.find_packed(name, shape)? {
            return Ok(packed.open()?.read(0..shape[0])?.dequantize());
        }
        let values = self.check(name, shape)?.read_rows(0..shape[0]);
        values.map_err(|source| Error::Read {
            file: self.file_of(name).to_owned(),
            source,
        })
    }

    /// See [`classes::token_classes`].
    pub fn token_classes(&self) -> Result<Vec<u32>, Error> {
        let path = self
            .tokenizer
            .as_ref()
            .ok_or_else(|| Error::NoFile(TOKENIZER_FILE.into()))?;
        classes::token_classes(&read_json(TOKENIZER_FILE, path, self.key.as_ref())?).map_err(
            |error| Error::Format {
                file: TOKENIZER_FILE.into(),
                reason: error.to_string(),
            },
        )
    }

    pub fn tensor_summaries(&self) -> Vec<TensorSummary> {
        let summarize = |t: &crate::safetensors::CheckpointTensor| {
            let part = t.name.rsplit('.').next().unwrap_or_default();
            let (kind, parameters) = match t.dtype {
                Dtype::I8 if self.fp8_tile().is_some() => ("F4_E2M1", 2 * t.elements()),
                Dtype::I32 if matches!(part, "qweight" | "weight_packed") => {
                    match self.quantization.rules[0].code.bits() {
                        4 => ("I4", 8 * t.elements()),
                        _ => ("I8", 4 * t.elements()),
                    }
                }
                other if part.starts_with("weight_") || QUANT_METADATA_TENSORS.contains(&part) => {
                    (other.name(), 0)
                }
                other => (other.name(), t.elements()),
            };
            TensorSummary {
                name: t.name.clone(),
                dtype: kind.to_owned(),
                parameters,
                bytes: t.bytes,
            }
        };
        self.checkpoint.tensors().map(summarize).collect()
    }
}

fn shard_error(error: CheckpointFileError) -> Error {
    Error::Safetensors {
        file: error.file,
        source: error.source,
    }
}

fn read_json(
    name: &str,
    path: &ModelFileLocation,
    key: Option<&DataKey>,
) -> Result<Vec<u8>, Error> {
    let read_error = |source| Error::Read {
        file: name.to_owned(),
        source,
    };
    let (source, bytes) = ByteSource::open(path.clone(), key).map_err(read_error)?;
    if bytes > MAX_JSON_FILE_BYTES {
        let reason = format!("{bytes} bytes, over the limit of {MAX_JSON_FILE_BYTES}");
        return Err(Error::Format {
            file: name.to_owned(),
            reason,
        });
    }
    let bytes = source.read(0, bytes).map_err(read_error)?;
    Ok(hub_files::decode_text(&bytes).map_err(read_error)?.into())
}
