//! A checkpoint in Hugging Face's format: JSON files, and tensors in one or several safetensors
//! files.

use std::collections::HashMap;
use std::path::Path;

use half::bf16;
use serde_json::Value;

use super::Entry;
use crate::chat::Token;
use crate::model::Error;
use crate::model::config::{self, Config};
use crate::model::encoder::Encoder;
use crate::model::gguf::blocks::halves;
use crate::safetensors::{Checkpoint, Dtype, Fault, INDEX};

/// The largest JSON file that is read from a model folder. Configurations have a few kilobytes, and
/// the largest known index has 12 MB.
const JSON_LIMIT: u64 = 64 << 20;

const CONFIG: &str = "config.json";
const GENERATION: &str = "generation_config.json";

/// The supported number formats.
pub enum Form {
    F32,
    F16,
    Bf16,
}

/// A checkpoint's folder, opened and checked.
pub struct Folder {
    json: HashMap<String, Vec<u8>>,
    tensors: Checkpoint,
}

impl Folder {
    pub fn open(files: &[(&str, &Path)]) -> Result<Self, Error> {
        let mut json = HashMap::new();
        for (name, path) in files
            .iter()
            .filter(|(name, _)| [CONFIG, GENERATION, INDEX].contains(name))
        {
            json.insert((*name).to_owned(), read_json(name, path)?);
        }
        let tensors: Vec<_> = files
            .iter()
            .copied()
            .filter(|(name, _)| name.ends_with(".safetensors"))
            .collect();
        if tensors.is_empty() {
            return Err(Error::NoFile("*.safetensors".into()));
        }
        let index = json.remove(INDEX);
        Ok(Self {
            json,
            tensors: Checkpoint::open(&tensors, index.as_deref()).map_err(safetensors)?,
        })
    }

    pub fn config(&self) -> Result<Config, Error> {
        let text = self
            .json
            .get(CONFIG)
            .ok_or_else(|| Error::NoFile(CONFIG.into()))?;
        Config::from_json(CONFIG, text)
    }
    /// The shape of the encoder, if the checkpoint is one.
    pub fn encoder(&self) -> Result<Option<Encoder>, Error> {
        match self.json.get(CONFIG) {
            Some(text) => Encoder::from_json(CONFIG, text),
            None => Err(Error::NoFile(CONFIG.into())),
        }
    }

    /// The name under which an encoder's tensor is stored. A checkpoint with a head, such as a
    /// classifier, has the encoder's own tensors under `bert.`.
    pub fn encoder_name(&self, name: &str) -> String {
        let nested = format!("bert.{name}");
        if self.has(&nested) {
            nested
        } else {
            name.to_owned()
        }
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
        }
        Ok(eos)
    }

    pub fn has(&self, name: &str) -> bool {
        self.tensors.tensor(name).is_some()
    }
    /// The file that contains a tensor, for error messages; `*.safetensors` if none does.
    pub fn file_of(&self, tensor: &str) -> &str {
        self.tensors
            .tensor(tensor)
            .map_or("*.safetensors", |(file, _)| file)
    }
    /// Checks that a tensor exists and has the requested shape and a supported format.
    pub fn check(&self, name: &str, shape: &[usize]) -> Result<Form, Error> {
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
        if !tensor
            .shape
            .iter()
            .copied()
            .eq(shape.iter().map(|n| *n as u64))
        {
            return Err(bad(format!(
                "has shape {:?}, the configuration asks for {shape:?}",
                tensor.shape
            )));
        }
        match tensor.dtype {
            Dtype::F32 => Ok(Form::F32),
            Dtype::F16 => Ok(Form::F16),
            Dtype::BF16 => Ok(Form::Bf16),
            other => Err(bad(format!(
                "is stored as {other}, which is not supported; supported are F32, F16, BF16"
            ))),
        }
    }
    pub fn rows(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let form = self.check(name, shape)?;
        let bytes = self.tensors.data(name).map_err(safetensors)?;
        Ok(match form {
            Form::F32 => bytes
                .as_chunks()
                .0
                .iter()
                .map(|b| f32::from_le_bytes(*b))
                .collect(),
            Form::F16 => halves(&bytes),
            Form::Bf16 => bytes
                .as_chunks()
                .0
                .iter()
                .map(|b| bf16::from_le_bytes(*b).to_f32())
                .collect(),
        })
    }
    pub fn entries(&self) -> Vec<Entry> {
        let entry = |t: &crate::safetensors::Tensor| {
            let (name, kind) = (t.name.clone(), t.dtype.to_string());
            Entry {
                name,
                kind,
                elements: t.elements(),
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

fn read_json(name: &str, path: &Path) -> Result<Vec<u8>, Error> {
    let read = |source| Error::Read {
        file: name.to_owned(),
        source,
    };
    let bytes = std::fs::metadata(path).map_err(read)?.len();
    if bytes > JSON_LIMIT {
        let reason = format!("{bytes} bytes, over the limit of {JSON_LIMIT}");
        return Err(Error::Format {
            file: name.to_owned(),
            reason,
        });
    }
    std::fs::read(path).map_err(read)
}
