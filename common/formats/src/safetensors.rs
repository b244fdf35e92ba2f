//! Reads safetensors, the multi-file format for models: a file's list of tensors, and tensors as
//! raw bytes.
//!
//! Model files are untrusted input. Every count, shape and range is checked against the file,
//! errors name the tensor, and no input can cause a panic. The format's own library makes the same
//! checks, but does not say which tensor is wrong; tests compare the two. Source: the description
//! at huggingface/safetensors, `README.md`, "Format".

mod checkpoint;
pub(crate) mod header;

use std::collections::HashMap;
use std::ops::Range;

use izar_common::seal::DataKey;

use crate::byte_source::{ByteSource, ColumnMajorMatrix, ModelFileLocation, TensorExtent};
use crate::pytorch;
pub use crate::tensor::{CheckpointTensor, Dtype};
pub use checkpoint::{CheckpointFileError, SHARD_INDEX_FILE, ShardedCheckpoint};

/// Why a file cannot be used. Names the tensor; the caller adds the file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read")]
    Read(#[source] std::io::Error),
    #[error("truncated or corrupt: {0}")]
    Corrupt(String),
    #[error("tensor `{tensor}` is stored as {kind}, which is not supported")]
    Unsupported { tensor: String, kind: String },
    #[error("{0}; download it again, or convert it to safetensors")]
    Pytorch(String),
    #[error("there is no tensor `{0}`")]
    NoTensor(String),
    /// The files contradict each other or the index.
    #[error("{0}")]
    Inconsistent(String),
}

/// A file whose header has been read and checked.
#[derive(Debug)]
pub struct SafetensorsFile {
    source: ByteSource,
    tensors: Vec<CheckpointTensor>,
    by_name: HashMap<String, usize>,
}

impl SafetensorsFile {
    /// Opens a file and reads everything except the tensors' data. `key` decrypts an encrypted file.
    pub fn open(path: impl Into<ModelFileLocation>, key: Option<&DataKey>) -> Result<Self, Error> {
        let (source, length) = ByteSource::open(path, key).map_err(Error::Read)?;
        let tensors = header::read(source.reader(length), length)?;
        Ok(Self::new(source, tensors))
    }
    /// Like [`SafetensorsFile::open`], for a file that `torch.save` has written.
    pub(crate) fn open_pytorch(
        path: impl Into<ModelFileLocation>,
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let (source, length) = ByteSource::open(path, key).map_err(Error::Read)?;
        let tensors = pytorch::read_tensors(&source, length).map_err(Error::Pytorch)?;
        Ok(Self::new(source, tensors))
    }
    /// Reads a file that is already in memory (for tests).
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, Error> {
        let tensors = header::read(&bytes[..], bytes.len() as u64)?;
        Ok(Self::new(ByteSource::Memory(bytes.into()), tensors))
    }
    fn new(source: ByteSource, tensors: Vec<CheckpointTensor>) -> Self {
        let by_name = tensors
            .iter()
            .enumerate()
            .map(|(i, t)| (t.name.clone(), i))
            .collect();
        Self {
            source,
            tensors,
            by_name,
        }
    }

    /// All tensors, in the order of their data.
    pub fn tensors(&self) -> impl ExactSizeIterator<Item = &CheckpointTensor> {
        self.tensors.iter()
    }
    pub fn tensor(&self, name: &str) -> Option<&CheckpointTensor> {
        self.by_name.get(name).map(|&i| &self.tensors[i])
    }
    /// Reads one tensor's bytes.
    pub fn read_tensor(&self, name: &str) -> Result<Vec<u8>, Error> {
        let tensor = self
            .tensor(name)
            .ok_or_else(|| Error::NoTensor(name.to_owned()))?;
        self.extent(tensor)
            .read_row(0, tensor.bytes)
            .map_err(Error::Read)
    }

    /// Reads the bytes of some elements of a tensor, each of which must have whole bytes.
    pub(crate) fn read_elements(
        &self,
        tensor: &CheckpointTensor,
        range: Range<u64>,
    ) -> std::io::Result<Vec<u8>> {
        let size = tensor.dtype.bits() / 8;
        let TensorExtent { source, offset } = self.extent(tensor);
        source.read(
            offset + size * range.start,
            size * (range.end - range.start),
        )
    }

    fn extent(&self, tensor: &CheckpointTensor) -> TensorExtent {
        let stored = TensorExtent {
            source: self.source.clone(),
            offset: tensor.offset,
        };
        let Some(stride) = tensor.column_stride.filter(|_| tensor.bytes > 0) else {
            return stored;
        };
        let shape = [tensor.shape[0] as usize, tensor.shape[1] as usize];
        let element_bytes = tensor.dtype.bits() as usize / 8;
        let matrix = ColumnMajorMatrix::new(stored, shape, stride as usize, element_bytes);
        TensorExtent {
            source: ByteSource::Transposed(matrix.into()),
            offset: 0,
        }
    }
}

#[cfg(test)]
mod tests;
