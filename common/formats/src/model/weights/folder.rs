//! A checkpoint in Hugging Face's format: JSON files, and tensors in one or several safetensors
//! files.

use std::collections::HashMap;

use izar_common::chat::Token;
use izar_common::seal::DataKey;
use serde_json::Value;

use super::Entry;
use super::packed::Packed;
use super::stored::{Form, Stored};
use crate::gguf::GgmlType;
use crate::model::config::quantization::Quantization;
use crate::model::config::{self, Config};
use crate::model::encoder::Encoder;
use crate::model::vision::Vision;
use crate::model::whisper::Whisper;
use crate::model::{Error, classes};
use crate::published;
use crate::safetensors::{Checkpoint, Dtype, Fault, INDEX};
use crate::source::{Location, Source};

/// The largest JSON file that is read from a model folder. Configurations have a few kilobytes, and
/// the largest known index has 12 MB.
const JSON_LIMIT: u64 = 64 << 20;

const CONFIG: &str = "config.json";
const GENERATION: &str = "generation_config.json";
const TOKENIZER: &str = "tokenizer.json";

/// The tile of FP4 weights and of n-gram tables, which no configuration states.
const ROW_TILE: [usize; 2] = [1, 32];

/// Tensors that only describe quantized weights, as those do that begin with `weight_`.
const NO_PARAMETERS: [&str; 5] = ["scale", "scales", "qzeros", "g_idx", "input_scale"];

/// A checkpoint's folder, opened and checked.
pub struct Folder {
    json: HashMap<String, Vec<u8>>,
    tensors: Checkpoint,
    quantization: Quantization,
    tokenizer: Option<Location>,
    key: Option<DataKey>,
    /// Whether its vision layers are used, if it has any.
    pub(super) reads_images: bool,
}

impl Folder {
    /// Opens files, each with its name in the checkpoint's folder.
    pub fn open(files: &[(&str, Location)], key: Option<&DataKey>) -> Result<Self, Error> {
        let mut json = HashMap::new();
        for (name, path) in files
            .iter()
            .filter(|(name, _)| [CONFIG, GENERATION, INDEX].contains(name))
        {
            json.insert((*name).to_owned(), read_json(name, path, key)?);
        }
        let tensors: Vec<_> = files
            .iter()
            .filter(|(name, _)| published::is_weights(name))
            .cloned()
            .collect();
        if tensors.is_empty() {
            return Err(Error::NoFile("*.safetensors".into()));
        }
        let index = json.remove(INDEX);
        let tokenizer = files.iter().find(|(name, _)| *name == TOKENIZER);
        let declared = json
            .get(CONFIG)
            .and_then(|text| Quantization::from_json(text));
        Ok(Self {
            quantization: declared.unwrap_or_else(Quantization::channel_int8),
            tokenizer: tokenizer.map(|(_, path)| path.clone()),
            json,
            key: key.cloned(),
            reads_images: false,
            tensors: Checkpoint::open(&tensors, index.as_deref(), key)
                .map(super::canonical::rename)
                .map_err(safetensors)?,
        })
    }

    pub fn config(&self) -> Result<Config, Error> {
        let (file, text) = self.config_file()?;
        Config::from_json(file, text)
    }

    /// The name and the content of the model's configuration.
    pub(in crate::model) fn config_file(&self) -> Result<(&'static str, &[u8]), Error> {
        match self.json.get(CONFIG) {
            Some(text) => Ok((CONFIG, text)),
            None => Err(Error::NoFile(CONFIG.into())),
        }
    }

    /// The shape of the encoder, if the checkpoint is one.
    pub fn encoder(&self) -> Result<Option<Encoder>, Error> {
        match self.json.get(CONFIG) {
            Some(text) => Encoder::from_json(CONFIG, text),
            None => Err(Error::NoFile(CONFIG.into())),
        }
    }

    /// The shape of the speech model, if the checkpoint is one.
    pub fn whisper(&self) -> Result<Option<Whisper>, Error> {
        let text = self.json.get(CONFIG);
        text.map_or(Ok(None), |text| Whisper::from_json(CONFIG, text))
    }

    /// The shape of the vision layers, if they are used and the files have any of their tensors.
    pub(super) fn vision(&self) -> Result<Option<Vision>, Error> {
        let Some(text) = self.json.get(CONFIG).filter(|_| self.reads_images) else {
            return Ok(None);
        };
        let is_stored = |vision: &Vision| vision.tensors().iter().any(|one| self.has(&one.name));
        Ok(Vision::from_json(CONFIG, text)?.filter(is_stored))
    }

    /// The name under which an encoder's tensor is stored. A checkpoint with a head, such as a
    /// classifier, has the encoder's own tensors under `bert.` or `roberta.`.
    pub fn encoder_name(&self, name: &str) -> String {
        let nested = ["bert", "roberta"].map(|model| format!("{model}.{name}"));
        let found = nested.into_iter().find(|nested| self.has(nested));
        found.unwrap_or_else(|| name.to_owned())
    }

    /// The tokens that end an answer, according to both JSON files.
    pub fn eos(&self) -> Result<Vec<Token>, Error> {
        let mut eos = Vec::new();
        for (file, text) in &self.json {
            let value: Value = serde_json::from_slice(text).map_err(|e| Error::Format {
                file: file.clone(),
                reason: format!("not JSON: {e}"),
            })?;
            eos.extend(config::tokens(value.get("eos_token_id")));
            eos.extend(config::tokens(value["text_config"].get("eos_token_id")));
        }
        Ok(eos)
    }

    /// The rows and columns of FP8 weights that share a scale.
    pub fn tile(&self) -> Option<[usize; 2]> {
        self.quantization.fp8_tile()
    }

    pub fn has(&self, name: &str) -> bool {
        self.tensors.tensor(name).is_some()
    }
    /// See [`Checkpoint::file_of`].
    pub fn file_of(&self, tensor: &str) -> &str {
        self.tensors.file_of(tensor)
    }

    /// See [`Packed::find`]. For other tensors there is [`Folder::check`].
    pub(super) fn packed(&self, name: &str, shape: &[usize]) -> Result<Option<Packed<'_>>, Error> {
        Packed::find(&self.tensors, &self.quantization, name, shape)
    }

    /// Checks that a tensor exists and has the requested shape and a supported format.
    pub fn check(&self, name: &str, shape: &[usize]) -> Result<Stored, Error> {
        let bad = |reason: String| {
            let (file, tensor) = (self.file_of(name).to_owned(), name.to_owned());
            Error::Tensor {
                file,
                tensor,
                reason,
            }
        };
        let (_, tensor) = self
            .tensors
            .tensor(name)
            .ok_or_else(|| bad("is missing".into()))?;
        let is_usable = |form: &Form| match form {
            Form::I64 | Form::Ggml(GgmlType::I32) => name.ends_with(".tid2eid"),
            Form::E4m3 | Form::E2m1 => {
                self.tile().is_some() && shape.len() == 2 && name.ends_with(".weight")
            }
            Form::E8m0 => !name.ends_with(".weight"),
            Form::Ggml(_) => true,
        };
        let form = Form::of(tensor.dtype).filter(is_usable).ok_or_else(|| {
            bad(format!("is stored as {}, which is not supported; supported are F32, F16, BF16, and what quantization_config declares", tensor.dtype))
        })?;
        let mut found: Vec<_> = tensor.shape.iter().map(|n| *n as usize).collect();
        if let (Form::E2m1, [_, columns]) = (form, &mut found[..]) {
            *columns = columns.saturating_mul(2);
        }
        if found != shape {
            return Err(bad(format!(
                "has shape {found:?}, the configuration asks for {shape:?}"
            )));
        }

        let tile = match form {
            Form::E4m3 if !name.ends_with(".engram.embed.weight") => self.tile(),
            Form::E4m3 | Form::E2m1 => Some(ROW_TILE),
            _ => None,
        };
        let scales = |tile: [usize; 2]| {
            // Despite its name, V3's `weight_scale_inv` is a factor too.
            let newer = format!("{}.scale", name.trim_end_matches(".weight"));
            let name = if self.has(&newer) || name.starts_with("layers.") {
                newer
            } else {
                format!("{name}_scale_inv")
            };
            let scales = self.check(&name, &[0, 1].map(|axis| shape[axis].div_ceil(tile[axis])))?;
            Ok((Box::new(scales), tile))
        };
        Ok(Stored {
            extent: self.tensors.extent(tensor),
            form,
            row_bytes: tensor.bytes / shape[0] as u64,
            scales: tile.map(scales).transpose()?,
        })
    }

    pub fn rows(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        if let Some(packed) = self.packed(name, shape)? {
            return Ok(packed.read()?.values());
        }
        let values = self.check(name, shape)?.all(shape[0]);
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
            .ok_or_else(|| Error::NoFile(TOKENIZER.into()))?;
        classes::token_classes(&read_json(TOKENIZER, path, self.key.as_ref())?).map_err(|error| {
            Error::Format {
                file: TOKENIZER.into(),
                reason: error.to_string(),
            }
        })
    }

    pub fn entries(&self) -> Vec<Entry> {
        let entry = |t: &crate::safetensors::Tensor| {
            let part = t.name.rsplit('.').next().unwrap_or_default();
            let (kind, elements) = match t.dtype {
                Dtype::I8 if self.tile().is_some() => ("F4_E2M1", 2 * t.elements()),
                Dtype::I32 if matches!(part, "qweight" | "weight_packed") => {
                    match self.quantization.rules[0].code.bits() {
                        4 => ("I4", 8 * t.elements()),
                        _ => ("I8", 4 * t.elements()),
                    }
                }
                other if part.starts_with("weight_") || NO_PARAMETERS.contains(&part) => {
                    (other.name(), 0)
                }
                other => (other.name(), t.elements()),
            };
            Entry {
                name: t.name.clone(),
                kind: kind.to_owned(),
                elements,
                bytes: t.bytes,
            }
        };
        self.tensors.tensors().map(entry).collect()
    }
}

fn safetensors(fault: Fault) -> Error {
    Error::Safetensors {
        file: fault.file,
        source: fault.source,
    }
}

fn read_json(name: &str, path: &Location, key: Option<&DataKey>) -> Result<Vec<u8>, Error> {
    let read = |source| Error::Read {
        file: name.to_owned(),
        source,
    };
    let (source, bytes) = Source::open(path.clone(), key).map_err(read)?;
    if bytes > JSON_LIMIT {
        let reason = format!("{bytes} bytes, over the limit of {JSON_LIMIT}");
        return Err(Error::Format {
            file: name.to_owned(),
            reason,
        });
    }
    let bytes = source.read(0, bytes).map_err(read)?;
    Ok(published::text(&bytes).map_err(read)?.into())
}
