//! A tensor on disk that is decoded row by row: plain numbers, or codes with a scale for each tile.
//!
//! N-gram tables stay in this form. They take 200 GB and a token needs only a few rows, so they are not
//! converted even when they are copied into memory.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::byte_source::{ByteSource, ColumnMajorMatrix, TensorExtent};
use crate::gguf::GgmlType;
use crate::model::gguf::blocks::dequantize;
use crate::model::minifloat::{e2m1, e4m3, e8m0};
use crate::safetensors::Dtype;

/// A matrix in a model file, or a copy of its bytes.
#[derive(Debug, Clone)]
pub struct OnDiskMatrix {
    pub(super) extent: TensorExtent,
    pub(super) dtype: OnDiskDtype,
    pub(super) row_bytes: u64,
    pub(super) scales: Option<TileScales>,
}

/// A scale for each tile of an [`OnDiskMatrix`].
#[derive(Debug, Clone)]
pub(super) struct TileScales {
    pub(super) matrix: Box<OnDiskMatrix>,
    /// The rows and columns of a tile. Tiles at the edges may be partial.
    pub(super) tile: [usize; 2],
}

/// The codes or the scales of an [`OnDiskMatrix`].
pub struct StoredBytes<'a> {
    extent: &'a TensorExtent,
    pub length: u64,
}

/// A row-major matrix in its file's own dtype. All of its values are finite.
#[derive(Debug, Clone, PartialEq)]
pub struct NativeDtypeMatrix {
    pub dtype: RawDtype,
    pub bytes: Vec<u8>,
    /// For FP8 and FP4, the scale of each group, `[rows, groups]`. Those of FP4 are powers of two.
    pub scales: Vec<f32>,
    /// The columns in a group; 1 without scales.
    pub group_size: usize,
}

/// The dtype of a [`NativeDtypeMatrix`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RawDtype {
    F32,
    F16,
    Bf16,
    E4m3,
    /// Two codes in a byte, the even column in the low half.
    E2m1,
}

impl RawDtype {
    pub fn bits(self) -> usize {
        match self {
            Self::F32 => 32,
            Self::F16 | Self::Bf16 => 16,
            Self::E4m3 => 8,
            Self::E2m1 => 4,
        }
    }

    fn are_finite(self, bytes: &[u8]) -> bool {
        /// In infinities and NaNs, all of the `bits` are set. Without an early exit, this vectorizes.
        fn none_has_all_bits<const N: usize>(bytes: &[u8], bits: [u8; N]) -> bool {
            let has =
                |code: &[u8; N]| (0..N).fold(true, |all, i| all & (code[i] & bits[i] == bits[i]));
            !bytes
                .as_chunks()
                .0
                .iter()
                .fold(false, |any, code| any | has(code))
        }
        match self {
            Self::F32 => none_has_all_bits(bytes, 0x7f80_0000_u32.to_le_bytes()),
            Self::F16 => none_has_all_bits(bytes, 0x7c00_u16.to_le_bytes()),
            Self::Bf16 => none_has_all_bits(bytes, 0x7f80_u16.to_le_bytes()),
            Self::E4m3 => none_has_all_bits(bytes, [0x7f]),
            Self::E2m1 => true,
        }
    }
}

/// The dtype of an [`OnDiskMatrix`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDiskDtype {
    Ggml(GgmlType),
    /// Only for small numbers, such as expert ids.
    I64,
    E4m3,
    /// Two codes in a byte, the even column in the low half.
    E2m1,
    E8m0,
}

impl OnDiskDtype {
    pub fn from_safetensors(dtype: Dtype) -> Option<Self> {
        Some(match dtype {
            Dtype::F32 => Self::Ggml(GgmlType::F32),
            Dtype::F16 => Self::Ggml(GgmlType::F16),
            Dtype::BF16 => Self::Ggml(GgmlType::BF16),
            Dtype::I32 => Self::Ggml(GgmlType::I32),
            Dtype::I64 => Self::I64,
            Dtype::F8_E4M3 => Self::E4m3,
            Dtype::I8 => Self::E2m1,
            Dtype::F8_E8M0 => Self::E8m0,
            _ => return None,
        })
    }

    /// The columns of the whole blocks that hold these `columns`, and their bytes in a row.
    pub fn blocks_of(self, columns: &Range<usize>) -> (Range<usize>, Range<usize>) {
        let (elements, bytes) = match self {
            Self::Ggml(kind) => (kind.block_elements() as usize, kind.block_bytes() as usize),
            Self::I64 => (1, 8),
            Self::E4m3 | Self::E8m0 => (1, 1),
            Self::E2m1 => (2, 1),
        };
        let first = columns.start / elements;
        let end = columns.end.div_ceil(elements);
        (first * elements..end * elements, first * bytes..end * bytes)
    }

    /// Decodes some columns of whole `rows` into `out`, `[rows, columns]`.
    pub fn decode_columns(
        self,
        rows: &[u8],
        row_bytes: usize,
        columns: Range<usize>,
        out: &mut [f32],
    ) {
        let (decoded, bytes) = self.blocks_of(&columns);
        let kept = columns.start - decoded.start..columns.end - decoded.start;
        let out_rows = out.chunks_exact_mut(columns.len());
        for (row, out) in rows.chunks_exact(row_bytes).zip(out_rows) {
            out.copy_from_slice(&self.decode(&row[bytes.clone()])[kept.clone()]);
        }
    }

    fn decode(self, bytes: &[u8]) -> Vec<f32> {
        let codes = bytes.iter().copied();
        match self {
            Self::Ggml(kind) => dequantize(kind, bytes),
            Self::I64 => bytes
                .as_chunks()
                .0
                .iter()
                .map(|b| i64::from_le_bytes(*b) as f32)
                .collect(),
            Self::E4m3 => codes.map(e4m3).collect(),
            Self::E2m1 => codes.flat_map(e2m1).collect(),
            Self::E8m0 => codes.map(e8m0).collect(),
        }
    }
}

impl StoredBytes<'_> {
    /// Fills `buffer` with plain bytes, from an offset.
    pub fn read_into(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let TensorExtent {
            source,
            offset: start,
        } = self.extent;
        let bytes = source.read(start + offset, buffer.len() as u64)?;
        buffer.copy_from_slice(&bytes);
        Ok(())
    }

    /// Drops bytes that were copied, at least one, from the page cache, so that memory holds them once.
    pub fn evict(&self, offset: u64, bytes: u64) {
        self.extent.evict(offset, bytes);
    }
}

impl OnDiskMatrix {
    /// The size of this many rows, with their scales.
    pub fn stored_bytes(&self, rows: u64) -> u64 {
        let scale_bytes = self.scales.as_ref().map_or(0, |scales| {
            scales.matrix.stored_bytes(scales.tile_rows(rows))
        });
        rows * self.row_bytes + scale_bytes
    }

    /// Returns a matrix of this many rows that never reads the file. `copy` returns all of the bytes that it is given.
    pub fn copy_to_memory<E>(
        &self,
        rows: u64,
        copy: &mut dyn FnMut(StoredBytes<'_>) -> Result<Vec<u8>, E>,
    ) -> Result<Self, E> {
        let bytes = copy(StoredBytes {
            extent: &self.extent,
            length: rows * self.row_bytes,
        })?;
        let scales = match &self.scales {
            Some(scales) => Some(TileScales {
                matrix: Box::new(scales.matrix.copy_to_memory(scales.tile_rows(rows), copy)?),
                tile: scales.tile,
            }),
            None => None,
        };
        Ok(Self {
            extent: TensorExtent {
                source: ByteSource::Memory(Arc::new(bytes)),
                offset: 0,
            },
            dtype: self.dtype,
            row_bytes: self.row_bytes,
            scales,
        })
    }

    /// Reads a row. Blocks on the disk unless the row is in the page cache.
    pub fn read_row(&self, row: u64) -> io::Result<Vec<f32>> {
        self.read_rows(row as usize..row as usize + 1)
    }

    /// Starts to fetch a row from the disk.
    pub fn prefetch(&self, row: u64) {
        self.extent.prefetch(row, self.row_bytes);
        if let Some(scales) = &self.scales {
            let [height, _] = scales.tile;
            scales.matrix.prefetch(row / height as u64);
        }
    }

    /// The stored matrix, if it is column-major.
    pub(super) fn column_major(&self) -> Option<&ColumnMajorMatrix> {
        match &self.extent.source {
            ByteSource::Transposed(matrix) => Some(matrix),
            _ => None,
        }
    }

    /// See [`super::MatrixReader::read_raw`].
    pub(super) fn read_raw(&self, rows: Range<usize>) -> io::Result<Option<NativeDtypeMatrix>> {
        let dtype = match self.dtype {
            OnDiskDtype::Ggml(GgmlType::F32) => RawDtype::F32,
            OnDiskDtype::Ggml(GgmlType::F16) => RawDtype::F16,
            OnDiskDtype::Ggml(GgmlType::BF16) => RawDtype::Bf16,
            OnDiskDtype::E4m3 => RawDtype::E4m3,
            OnDiskDtype::E2m1 => RawDtype::E2m1,
            _ => return Ok(None),
        };
        let (scales, group_size) = match &self.scales {
            Some(scales) => (scales.of_rows(rows.clone())?, scales.tile[1]),
            None => (Vec::new(), 1),
        };
        let bytes = self.extent.read_rows(rows, self.row_bytes)?;
        let is_usable = |scale: &f32| match dtype {
            RawDtype::E2m1 => {
                (6.0 * scale).is_finite() && e8m0((scale.to_bits() >> 23) as u8) == *scale
            }
            _ => (448.0 * scale).is_finite(),
        };
        let is_valid = dtype.are_finite(&bytes) && scales.iter().all(is_usable);
        Ok(is_valid.then_some(NativeDtypeMatrix {
            dtype,
            bytes,
            scales,
            group_size,
        }))
    }

    /// Reads whole rows, at least one.
    pub(super) fn read_rows(&self, rows: Range<usize>) -> io::Result<Vec<f32>> {
        let bytes = self.extent.read_rows(rows.clone(), self.row_bytes)?;
        let mut values = self.dtype.decode(&bytes);
        if let Some(scales) = &self.scales {
            scales.apply(rows, 0, &mut values)?;
        }
        Ok(values)
    }

    /// Reads some rows and columns into `out`, `[rows, columns]`.
    pub(super) fn read_part(
        &self,
        rows: Range<usize>,
        columns: Range<usize>,
        out: &mut [f32],
    ) -> io::Result<()> {
        let bytes = self.extent.read_rows(rows.clone(), self.row_bytes)?;
        self.dtype
            .decode_columns(&bytes, self.row_bytes as usize, columns.clone(), out);
        match &self.scales {
            Some(scales) => scales.apply(rows, columns.start, out),
            None => Ok(()),
        }
    }
}

impl TileScales {
    /// The rows of scales for this many rows of the matrix.
    fn tile_rows(&self, rows: u64) -> u64 {
        let [height, _] = self.tile;
        rows.div_ceil(height as u64)
    }

    /// Scales the `values` of some rows, which begin at `first_column`.
    fn apply(&self, rows: Range<usize>, first_column: usize, values: &mut [f32]) -> io::Result<()> {
        let [_, width] = self.tile;
        let scales = self.of_rows(rows.clone())?;
        let columns = values.len() / rows.len();
        let row_scales = scales.chunks_exact(scales.len() / rows.len());
        for (row, scales) in values.chunks_exact_mut(columns).zip(row_scales) {
            let (first_tile, rest) = row.split_at_mut(columns.min(width - first_column % width));
            let tiles = std::iter::once(first_tile).chain(rest.chunks_mut(width));
            for (tile, scale) in tiles.zip(&scales[first_column / width..]) {
                tile.iter_mut().for_each(|value| *value *= scale);
            }
        }
        Ok(())
    }

    /// The scales of each of these rows, `[rows, groups]`.
    fn of_rows(&self, rows: Range<usize>) -> io::Result<Vec<f32>> {
        let [height, _] = self.tile;
        let tile_rows = rows.start / height..rows.end.div_ceil(height);
        let tiles = self.matrix.read_rows(tile_rows.clone())?;
        let groups = tiles.len() / tile_rows.len();
        let mut scales = Vec::with_capacity(rows.len() * groups);
        for row in rows {
            scales.extend_from_slice(&tiles[(row / height - tile_rows.start) * groups..][..groups]);
        }
        Ok(scales)
    }
}
