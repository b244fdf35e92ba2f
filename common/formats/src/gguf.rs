//! Reads GGUF, the single-file format for models: its metadata, its list of tensors, and tensors as
//! raw bytes.
//!
//! Model files are untrusted input. Every count, length and range is checked against the file
//! before memory is allocated for it, and no input can cause a panic. Nothing is dequantized here.
//! Large models come in several files (shards), of which the first contains the metadata; they are read as one. Source:
//! ggml's `docs/gguf.md`, versions 2 and 3 (little-endian).

mod parse;
mod shards;
mod types;
pub mod vocabulary;
mod write;

use std::collections::HashMap;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};

use izar_common::seal::DataKey;

use crate::byte_source::{ByteSource, ModelFileLocation, TensorExtent};
pub use shards::find_shards;
pub use types::{GgmlType, GgufValue};
pub use write::{GgufWriter, quantize_q8_0};

/// Why a GGUF file cannot be used. Names the key or the tensor; the caller adds the file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read")]
    Read(#[source] std::io::Error),
    #[error("not a GGUF file: it does not begin with `GGUF`")]
    NotGguf,
    #[error("GGUF version {0} is not supported: 2 and 3 are")]
    Version(u32),
    #[error("truncated or corrupt: {0}")]
    Corrupt(String),
    #[error(
        "tensor `{tensor}` is stored as {kind}, which is not supported; supported are {}",
        types::supported_names()
    )]
    Unsupported { tensor: String, kind: String },
    #[error("the model is in {count} files, and `{name}` is missing")]
    MissingShard { name: String, count: usize },
    /// The shards of one model do not belong together.
    #[error("{0}")]
    InconsistentShards(String),
    #[error("file {number} of {count} cannot be used")]
    Shard {
        number: usize,
        count: usize,
        source: Box<Error>,
    },
    #[error("metadata key `{0}` is missing")]
    MissingKey(String),
    #[error("metadata key `{key}` is not {expected}")]
    WrongType { key: String, expected: &'static str },
    #[error("{name} is invalid: {reason}")]
    Invalid { name: String, reason: String },
    #[error("there is no tensor `{0}`")]
    NoTensor(String),
}

/// Describes one tensor in a GGUF file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GgufTensor {
    pub name: String,
    /// Elements along each axis, in ggml's order: the innermost, contiguous axis first. One to four
    /// axes.
    pub dims: Vec<u64>,
    pub ggml_type: GgmlType,
    /// Index of the shard that contains the tensor, from 0.
    pub shard: usize,
    /// Where its bytes begin in that file.
    pub offset: u64,
    pub bytes: u64,
}

impl GgufTensor {
    /// The number of elements.
    pub fn elements(&self) -> u64 {
        self.dims.iter().product()
    }
}

/// A model in one or several GGUF files whose headers have been read and checked.
#[derive(Debug)]
pub struct GgufFile {
    sources: Vec<ByteSource>,
    metadata: HashMap<String, GgufValue>,
    tensors: Vec<GgufTensor>,
    by_name: HashMap<String, usize>,
}

impl GgufFile {
    /// Opens a model and reads everything except the tensors' data. If the model has several files,
    /// `path` may be any of them; the others must be in the same folder.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_shards(&find_shards(path)?, None)
    }
    /// Opens all shards of a model in order, whatever their names are. `key` decrypts encrypted files.
    pub fn open_shards(
        paths: &[impl Into<ModelFileLocation> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let count = paths.len();
        let mut files = Vec::with_capacity(count);
        for (index, path) in paths.iter().enumerate() {
            let opened = open_shard(path.clone(), key).map_err(|source| match count {
                1 => source,
                _ => Error::Shard {
                    number: index + 1,
                    count,
                    source: Box::new(source),
                },
            });
            files.push(opened?);
        }
        let (sources, headers) = files.into_iter().unzip();
        Ok(Self::new(sources, shards::merge_headers(headers)?))
    }
    /// Opens a model only for its metadata. Its tensors may have any format.
    pub fn open_metadata(paths: &[PathBuf]) -> Result<Self, Error> {
        let mut metadata = HashMap::new();
        for path in paths.iter().rev() {
            let (source, length) = ByteSource::open(path, None).map_err(Error::Read)?;
            metadata = parse::read_lenient_header(source.reader(length), length)?.metadata;
        }
        Ok(Self::new(
            Vec::new(),
            parse::GgufHeader {
                metadata,
                tensors: Vec::new(),
            },
        ))
    }

    /// Reads a file that is already in memory (for tests).
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, Error> {
        let header = parse::read_header(Cursor::new(&bytes), bytes.len() as u64)?;
        Ok(Self::new(
            vec![ByteSource::Memory(bytes.into())],
            shards::merge_headers(vec![header])?,
        ))
    }
    fn new(sources: Vec<ByteSource>, header: parse::GgufHeader) -> Self {
        let by_name = header
            .tensors
            .iter()
            .enumerate()
            .map(|(i, t)| (t.name.clone(), i))
            .collect();
        Self {
            sources,
            metadata: header.metadata,
            tensors: header.tensors,
            by_name,
        }
    }

    /// All metadata keys with their values, in no particular order.
    pub fn metadata(&self) -> impl Iterator<Item = (&str, &GgufValue)> {
        self.metadata
            .iter()
            .map(|(key, value)| (key.as_str(), value))
    }
    pub fn value(&self, key: &str) -> Option<&GgufValue> {
        self.metadata.get(key)
    }
    fn typed_value<'a, T>(
        &'a self,
        key: &str,
        expected: &'static str,
        read: impl FnOnce(&'a GgufValue) -> Option<T>,
    ) -> Result<T, Error> {
        let value = self
            .metadata
            .get(key)
            .ok_or_else(|| Error::MissingKey(key.to_owned()))?;
        read(value).ok_or_else(|| Error::WrongType {
            key: key.to_owned(),
            expected,
        })
    }
    pub fn str(&self, key: &str) -> Result<&str, Error> {
        self.typed_value(key, "a string", GgufValue::as_str)
    }
    /// An integer of any width and sign whose value fits.
    pub fn u32(&self, key: &str) -> Result<u32, Error> {
        self.typed_value(key, "an integer of 32 bits", |v| {
            v.as_u64().and_then(|n| n.try_into().ok())
        })
    }
    pub fn u64(&self, key: &str) -> Result<u64, Error> {
        self.typed_value(key, "an integer", GgufValue::as_u64)
    }
    pub fn f32(&self, key: &str) -> Result<f32, Error> {
        self.typed_value(key, "a number", |v| v.as_f64().map(|n| n as f32))
    }
    pub fn bool(&self, key: &str) -> Result<bool, Error> {
        self.typed_value(key, "true or false", GgufValue::as_bool)
    }
    pub fn strings(&self, key: &str) -> Result<Vec<&str>, Error> {
        self.typed_value(key, "a list of strings", |v| {
            v.as_array()?.iter().map(GgufValue::as_str).collect()
        })
    }
    pub fn u32s(&self, key: &str) -> Result<Vec<u32>, Error> {
        let integer = |v: &GgufValue| v.as_u64().and_then(|n| n.try_into().ok());
        self.typed_value(key, "a list of integers", |v| {
            v.as_array()?.iter().map(integer).collect()
        })
    }
    pub fn f32s(&self, key: &str) -> Result<Vec<f32>, Error> {
        self.typed_value(key, "a list of numbers", |v| {
            v.as_array()?
                .iter()
                .map(|n| n.as_f64().map(|n| n as f32))
                .collect()
        })
    }

    /// All tensors, in the file's order.
    pub fn tensors(&self) -> impl ExactSizeIterator<Item = &GgufTensor> {
        self.tensors.iter()
    }
    pub fn tensor(&self, name: &str) -> Option<&GgufTensor> {
        self.by_name.get(name).map(|&i| &self.tensors[i])
    }
    /// Reads one tensor's bytes as they are stored. Callers hold one tensor at a time, never the
    /// whole file.
    pub fn read_tensor(&self, name: &str) -> Result<(&GgufTensor, Vec<u8>), Error> {
        let tensor = self
            .tensor(name)
            .ok_or_else(|| Error::NoTensor(name.to_owned()))?;
        Ok((
            tensor,
            self.read(tensor.shard, tensor.offset, tensor.bytes)?,
        ))
    }
    /// Reads one of `slices` equal slices of a tensor, such as one expert.
    ///
    /// Panics if the tensor cannot be divided this way or has no such slice; callers check shapes first.
    pub fn read_slice(
        &self,
        name: &str,
        slice: u64,
        slices: u64,
    ) -> Result<(&GgufTensor, Vec<u8>), Error> {
        let tensor = self
            .tensor(name)
            .ok_or_else(|| Error::NoTensor(name.to_owned()))?;
        assert!(
            slice < slices && tensor.bytes.is_multiple_of(slices),
            "part {slice} of {slices} of `{name}`"
        );
        let bytes = tensor.bytes / slices;
        Ok((
            tensor,
            self.read(tensor.shard, tensor.offset + slice * bytes, bytes)?,
        ))
    }
    pub(crate) fn extent(&self, tensor: &GgufTensor) -> TensorExtent {
        TensorExtent {
            source: self.sources[tensor.shard].clone(),
            offset: tensor.offset,
        }
    }
    fn read(&self, shard: usize, offset: u64, bytes: u64) -> Result<Vec<u8>, Error> {
        self.sources[shard].read(offset, bytes).map_err(Error::Read)
    }
}

/// Checks the header of a file of `length` bytes, and reads nothing beyond it. Tensors may have any format.
pub fn check_header(input: &mut dyn Read, length: u64) -> Result<(), Error> {
    parse::read_lenient_header(input, length).map(drop)
}

fn open_shard(
    path: impl Into<ModelFileLocation>,
    key: Option<&DataKey>,
) -> Result<(ByteSource, parse::GgufHeader), Error> {
    let (source, length) = ByteSource::open(path, key).map_err(Error::Read)?;
    let header = parse::read_header(source.reader(length), length)?;
    Ok((source, header))
}

#[cfg(test)]
mod tests;
