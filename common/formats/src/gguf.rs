//! Reads GGUF, the single-file format for models: its metadata, its list of tensors, and tensors as
//! raw bytes.
//!
//! Model files are untrusted input. Every count, length and range is checked against the file
//! before memory is allocated for it, and no input can cause a panic. Nothing is dequantized here.
//! Large models come in several files, of which the first contains the metadata; they are read as
//! one. Source: ggml's `docs/gguf.md`, versions 2 and 3 (little-endian).

mod parse;
mod parts;
mod types;
pub mod vocabulary;
mod write;

use std::collections::HashMap;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};

use izar_common::seal::DataKey;

use crate::source::{Extent, Location, Source};
pub use parts::find as parts;
pub use types::{GgmlType, Value};
pub use write::{Writer, put_q8_0};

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
        types::names()
    )]
    Unsupported { tensor: String, kind: String },
    #[error("the model is in {count} files, and `{name}` is missing")]
    MissingPart { name: String, count: usize },
    /// The files of one model do not belong together.
    #[error("{0}")]
    Parts(String),
    #[error("file {number} of {count} cannot be used")]
    Part {
        number: usize,
        count: usize,
        source: Box<Error>,
    },
    #[error("metadata key `{0}` is missing")]
    Missing(String),
    #[error("metadata key `{key}` is not {wanted}")]
    WrongType { key: String, wanted: &'static str },
    #[error("{name} is invalid: {reason}")]
    Invalid { name: String, reason: String },
    #[error("there is no tensor `{0}`")]
    NoTensor(String),
}

/// One tensor in the file's list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tensor {
    pub name: String,
    /// Elements along each axis, in ggml's order: the innermost, contiguous axis first. One to four
    /// axes.
    pub dims: Vec<u64>,
    pub ggml_type: GgmlType,
    /// Index of the model's file that contains it, from 0.
    pub part: usize,
    /// Where its bytes begin in that file.
    pub offset: u64,
    pub bytes: u64,
}

impl Tensor {
    /// The number of elements.
    pub fn elements(&self) -> u64 {
        self.dims.iter().product()
    }
}

/// A model in one or several GGUF files whose headers have been read and checked.
#[derive(Debug)]
pub struct File {
    sources: Vec<Source>,
    meta: HashMap<String, Value>,
    tensors: Vec<Tensor>,
    by_name: HashMap<String, usize>,
}

impl File {
    /// Opens a model and reads everything except the tensors' data. If the model has several files,
    /// `path` may be any of them; the others must be in the same folder.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_all(&parts::find(path)?, None)
    }
    /// Opens all files of a model in order, whatever their names are. `key` decrypts encrypted files.
    pub fn open_all(
        paths: &[impl Into<Location> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let count = paths.len();
        let mut files = Vec::with_capacity(count);
        for (index, path) in paths.iter().enumerate() {
            let opened = open(path.clone(), key).map_err(|source| match count {
                1 => source,
                _ => Error::Part {
                    number: index + 1,
                    count,
                    source: Box::new(source),
                },
            });
            files.push(opened?);
        }
        let (sources, headers) = files.into_iter().unzip();
        Ok(Self::new(sources, parts::join(headers)?))
    }
    /// Opens a model only for its metadata. Its tensors may have any format.
    pub fn open_metadata(paths: &[PathBuf]) -> Result<Self, Error> {
        let mut meta = HashMap::new();
        for path in paths.iter().rev() {
            let (source, length) = Source::open(path, None).map_err(Error::Read)?;
            meta = parse::lenient_header(source.reader(length), length)?.meta;
        }
        Ok(Self::new(
            Vec::new(),
            parse::Header {
                meta,
                tensors: Vec::new(),
            },
        ))
    }

    /// Reads a file that is already in memory (for tests).
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, Error> {
        let header = parse::header(Cursor::new(&bytes), bytes.len() as u64)?;
        Ok(Self::new(
            vec![Source::Memory(bytes.into())],
            parts::join(vec![header])?,
        ))
    }
    fn new(sources: Vec<Source>, header: parse::Header) -> Self {
        let by_name = header
            .tensors
            .iter()
            .enumerate()
            .map(|(i, t)| (t.name.clone(), i))
            .collect();
        Self {
            sources,
            meta: header.meta,
            tensors: header.tensors,
            by_name,
        }
    }

    /// All metadata keys with their values, in no particular order.
    pub fn metadata(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.meta.iter().map(|(key, value)| (key.as_str(), value))
    }
    pub fn meta(&self, key: &str) -> Option<&Value> {
        self.meta.get(key)
    }
    fn get<'a, T>(
        &'a self,
        key: &str,
        wanted: &'static str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<T, Error> {
        let value = self
            .meta
            .get(key)
            .ok_or_else(|| Error::Missing(key.to_owned()))?;
        read(value).ok_or_else(|| Error::WrongType {
            key: key.to_owned(),
            wanted,
        })
    }
    pub fn str(&self, key: &str) -> Result<&str, Error> {
        self.get(key, "a string", Value::as_str)
    }
    /// An integer of any width and sign whose value fits.
    pub fn u32(&self, key: &str) -> Result<u32, Error> {
        self.get(key, "an integer of 32 bits", |v| {
            v.as_u64().and_then(|n| n.try_into().ok())
        })
    }
    pub fn u64(&self, key: &str) -> Result<u64, Error> {
        self.get(key, "an integer", Value::as_u64)
    }
    pub fn f32(&self, key: &str) -> Result<f32, Error> {
        self.get(key, "a number", |v| v.as_f64().map(|n| n as f32))
    }
    pub fn bool(&self, key: &str) -> Result<bool, Error> {
        self.get(key, "true or false", Value::as_bool)
    }
    pub fn strings(&self, key: &str) -> Result<Vec<&str>, Error> {
        self.get(key, "a list of strings", |v| {
            v.as_array()?.iter().map(Value::as_str).collect()
        })
    }
    pub fn u32s(&self, key: &str) -> Result<Vec<u32>, Error> {
        let integer = |v: &Value| v.as_u64().and_then(|n| n.try_into().ok());
        self.get(key, "a list of integers", |v| {
            v.as_array()?.iter().map(integer).collect()
        })
    }
    pub fn f32s(&self, key: &str) -> Result<Vec<f32>, Error> {
        self.get(key, "a list of numbers", |v| {
            v.as_array()?
                .iter()
                .map(|n| n.as_f64().map(|n| n as f32))
                .collect()
        })
    }

    /// All tensors, in the file's order.
    pub fn tensors(&self) -> impl ExactSizeIterator<Item = &Tensor> {
        self.tensors.iter()
    }
    pub fn tensor(&self, name: &str) -> Option<&Tensor> {
        self.by_name.get(name).map(|&i| &self.tensors[i])
    }
    /// Reads one tensor's bytes as they are stored. Callers hold one tensor at a time, never the
    /// whole file.
    pub fn data(&self, name: &str) -> Result<(&Tensor, Vec<u8>), Error> {
        let tensor = self
            .tensor(name)
            .ok_or_else(|| Error::NoTensor(name.to_owned()))?;
        Ok((tensor, self.read(tensor.part, tensor.offset, tensor.bytes)?))
    }
    /// Reads one of `parts` equal parts of a tensor, such as one expert.
    ///
    /// Panics if the tensor cannot be divided this way or has no such part; callers check shapes
    /// first.
    pub fn part(&self, name: &str, part: u64, parts: u64) -> Result<(&Tensor, Vec<u8>), Error> {
        let tensor = self
            .tensor(name)
            .ok_or_else(|| Error::NoTensor(name.to_owned()))?;
        assert!(
            part < parts && tensor.bytes.is_multiple_of(parts),
            "part {part} of {parts} of `{name}`"
        );
        let bytes = tensor.bytes / parts;
        Ok((
            tensor,
            self.read(tensor.part, tensor.offset + part * bytes, bytes)?,
        ))
    }
    pub(crate) fn extent(&self, tensor: &Tensor) -> Extent {
        Extent {
            source: self.sources[tensor.part].clone(),
            offset: tensor.offset,
        }
    }
    fn read(&self, part: usize, offset: u64, bytes: u64) -> Result<Vec<u8>, Error> {
        self.sources[part].read(offset, bytes).map_err(Error::Read)
    }
}

/// Checks the header of a file of `length` bytes, and reads nothing beyond it. Tensors may have any format.
pub fn check_header(input: &mut dyn Read, length: u64) -> Result<(), Error> {
    parse::lenient_header(input, length).map(drop)
}

fn open(
    path: impl Into<Location>,
    key: Option<&DataKey>,
) -> Result<(Source, parse::Header), Error> {
    let (source, length) = Source::open(path, key).map_err(Error::Read)?;
    let header = parse::header(source.reader(length), length)?;
    Ok((source, header))
}

#[cfg(test)]
mod tests;
