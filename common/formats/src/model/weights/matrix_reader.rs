//! Reads any rows of a matrix, so that threads can share the work, and a rank of a split reads only its shard.
//!
//! Rows are read whole, because a read for each row would cost more than the bytes that it saves, above all in an
//! encrypted file. Errors count elements and blocks from the beginning of the matrix.

use std::io;
use std::ops::Range;

use half::f16;

use super::disk_matrix::{NativeDtypeMatrix, OnDiskDtype, OnDiskMatrix};
use super::gguf_weights::{GgufMatrix, GgufWeights};
use super::packed::PackedRowReader;
use super::{GgmlMatrix, WeightSource, find_non_finite};
use crate::gguf::{self, GgmlType};
use crate::model::Error;
use crate::model::config::DecoderConfig;
use crate::model::gguf::blocks;
use crate::model::quantized::QuantizedMatrix;

/// A matrix whose shape and format have been checked. Ranges must lie within it, and must not be empty.
pub struct MatrixReader<'a> {
    source: &'a WeightSource,
    name: String,
    row_len: usize,
    /// The family's conversion of what a folder stores.
    convert_values: fn(&str, &mut [f32]),
    stored: StoredMatrix<'a>,
}

enum StoredMatrix<'a> {
    Safetensors(OnDiskMatrix),
    Packed(Box<PackedRowReader<'a>>),
    Gguf(GgufMatrix),
    /// It is not stored row by row, and has been read whole.
    Decoded(Vec<f32>),
}

impl<'a> MatrixReader<'a> {
    pub fn open(
        source: &'a WeightSource,
        config: &DecoderConfig,
        name: &str,
        shape: [usize; 2],
    ) -> Result<Self, Error> {
        let stored = match source {
            WeightSource::Gguf {
                name: file_name,
                file,
            } => {
                let weights = GgufWeights {
                    name: file_name,
                    file,
                };
                match weights.find_matrix(config, name, shape)? {
                    Some(matrix) => StoredMatrix::Gguf(matrix),
                    None => StoredMatrix::Decoded(weights.read_f32(config, name, &shape)?),
                }
            }
            WeightSource::Safetensors(folder) => match folder.find_packed(name, &shape)? {
                Some(packed) => StoredMatrix::Packed(Box::new(packed.open()?)),
                None => StoredMatrix::Safetensors(folder.check(name, &shape)?),
            },
        };
        Ok(Self {
            source,
            name: name.to_owned(),
            row_len: shape[1],
            convert_values: config.family.layout.convert_values,
            stored,
        })
    }

    /// Reads a matrix that is stored transposed into memory, which the first thread to read a row would otherwise do
    /// alone. `run_tasks(count, task)` is to call `task` with each index below `count`, on any threads.
    pub fn preload(&self, run_tasks: impl FnOnce(usize, &(dyn Fn(usize) + Sync))) {
        let transposed = match &self.stored {
            StoredMatrix::Safetensors(matrix) => matrix.column_major(),
            StoredMatrix::Packed(packed) => packed.transposed_codes.as_ref(),
            StoredMatrix::Gguf(_) | StoredMatrix::Decoded(_) => None,
        };
        if let Some(matrix) = transposed {
            matrix.preload(run_tasks);
        }
    }

    /// The number of columns of the whole matrix.
    pub fn row_len(&self) -> usize {
        self.row_len
    }

    /// Decodes some rows and columns into `out`, `[rows, columns]`.
    pub fn read_f32(
        &self,
        rows: Range<usize>,
        columns: Range<usize>,
        out: &mut [f32],
    ) -> Result<(), Error> {
        let width = columns.len();
        assert_eq!(out.len(), rows.len() * width, "values fill their shape");
        let copy_columns = |whole_rows: &[f32], out: &mut [f32]| {
            let whole_rows = whole_rows.chunks_exact(self.row_len);
            for (out, row) in out.chunks_exact_mut(width).zip(whole_rows) {
                out.copy_from_slice(&row[columns.clone()]);
            }
        };
        match &self.stored {
            StoredMatrix::Safetensors(matrix) => matrix
                .read_part(rows.clone(), columns.clone(), out)
                .map_err(|error| self.read_error(error))?,
            StoredMatrix::Packed(packed) => {
                copy_columns(&packed.read(rows.clone())?.dequantize(), out);
            }
            StoredMatrix::Gguf(matrix) => {
                let bytes = self.read_blocks(matrix, rows.clone())?;
                let dtype = OnDiskDtype::Ggml(matrix.ggml_type);
                dtype.decode_columns(&bytes, matrix.row_bytes, columns.clone(), out);
            }
            StoredMatrix::Decoded(all) => copy_columns(&all[rows.start * self.row_len..], out),
        }
        if let WeightSource::Safetensors(_) = self.source {
            (self.convert_values)(&self.name, out);
        }

        let Some(at) = find_non_finite(out) else {
            return Ok(());
        };
        let element = (rows.start + at / width) * self.row_len + columns.start + at % width;
        Err(self.tensor_error(format!("contains {} at element {element}", out[at])))
    }

    /// Reads some rows and inputs of a matrix that has a [scheme](WeightSource::scheme), as a result of
    /// [`QuantizedMatrix::slice`]. Returns `None` if that does, or if [`MatrixReader::read_ggml`] reads the matrix.
    pub fn read_quantized(
        &self,
        rows: Range<usize>,
        inputs: Range<usize>,
    ) -> Result<Option<QuantizedMatrix>, Error> {
        let row_count = rows.len();
        let (unpacked, first_input) = match &self.stored {
            StoredMatrix::Packed(packed) => (Some(packed.read(rows)?), 0),
            StoredMatrix::Gguf(matrix) => {
                let (columns, kept) = OnDiskDtype::Ggml(matrix.ggml_type).blocks_of(&inputs);
                let bytes = self.read_blocks(matrix, rows)?;
                let whole_rows = bytes.chunks_exact(matrix.row_bytes);
                let kept_blocks: Vec<_> = whole_rows.map(|row| &row[kept.clone()]).collect();
                let unpacked =
                    blocks::unpack(matrix.ggml_type, &kept_blocks.concat(), columns.len());
                (unpacked, columns.start)
            }
            StoredMatrix::Safetensors(_) | StoredMatrix::Decoded(_) => (None, 0),
        };
        let Some(unpacked) = unpacked else {
            return Ok(None);
        };
        if !unpacked.is_finite() {
            return Err(self.tensor_error("has a scale or a weight that is not finite".into()));
        }
        let inputs = inputs.start - first_input..inputs.end - first_input;
        Ok(unpacked.slice(0..row_count, inputs))
    }

    /// Reads rows in the ggml blocks in which they are stored, so that their scales and integers can be used exactly.
    /// Returns `None` if they are not stored as Q4_0, Q4_1 or Q8_0.
    pub fn read_ggml(&self, rows: Range<usize>) -> Result<Option<GgmlMatrix>, Error> {
        let StoredMatrix::Gguf(matrix) = &self.stored else {
            return Ok(None);
        };
        let ggml_type = matrix.ggml_type;
        // The byte offsets of the f16 scale, and of the f16 minimum if any, in a block.
        let scale_offsets: &[usize] = match ggml_type {
            GgmlType::Q4_0 | GgmlType::Q8_0 => &[0],
            GgmlType::Q4_1 => &[0, 2],
            _ => return Ok(None),
        };
        let block_bytes = ggml_type.block_bytes() as usize;
        let first_block = rows.start * matrix.row_bytes / block_bytes;
        let bytes = self.read_blocks(matrix, rows)?;
        let is_finite = |block: &[u8]| {
            scale_offsets
                .iter()
                .all(|at| f16::from_le_bytes([block[*at], block[at + 1]]).is_finite())
        };
        let bad_block = bytes
            .chunks_exact(block_bytes)
            .position(|block| !is_finite(block));
        match bad_block {
            Some(block) => Err(self.tensor_error(format!(
                "has a scale that is not finite in block {}",
                first_block + block
            ))),
            None => Ok(Some(GgmlMatrix { ggml_type, bytes })),
        }
    }

    /// Reads rows without converting them. Returns `None` if they are not floats in a safetensors file, or have a value
    /// that [`MatrixReader::read_f32`] would refuse.
    pub fn read_raw(&self, rows: Range<usize>) -> Result<Option<NativeDtypeMatrix>, Error> {
        let StoredMatrix::Safetensors(matrix) = &self.stored else {
            return Ok(None);
        };
        matrix
            .read_raw(rows)
            .map_err(|error| self.read_error(error))
    }

    fn read_blocks(&self, matrix: &GgufMatrix, rows: Range<usize>) -> Result<Vec<u8>, Error> {
        matrix.read(rows).map_err(|error| self.read_error(error))
    }

    fn read_error(&self, error: io::Error) -> Error {
        read_error(self.source, &self.name, error)
    }

    fn tensor_error(&self, reason: String) -> Error {
        self.source.tensor_error(&self.name, reason)
    }
}

fn read_error(source: &WeightSource, tensor: &str, error: io::Error) -> Error {
    match source {
        WeightSource::Gguf { name, .. } => Error::Gguf {
            file: name.clone(),
            source: gguf::Error::Read(error),
        },
        WeightSource::Safetensors(folder) => Error::Read {
            file: folder.file_of(tensor).to_owned(),
            source: error,
        },
    }
}
