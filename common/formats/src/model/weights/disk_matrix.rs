//! A tensor on disk that is decoded row by row: plain numbers, or codes with a scale for each tile.
//!
//! N-gram tables stay in this form. They take 200 GB and a token needs only a few rows, so the page cache
//! holds them, once for all workers of a server.

use std::io;

use crate::byte_source::TensorExtent;
use crate::gguf::GgmlType;
use crate::model::gguf::blocks::dequantize;
use crate::model::minifloat::{e2m1, e4m3, e8m0};
use crate::safetensors::Dtype;

/// A matrix in a model file.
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

/// A row-major matrix in its file's own dtype. All of its values are finite.
#[derive(Debug, Clone, PartialEq)]
pub struct NativeDtypeMatrix {
    pub dtype: RawDtype,
    pub bytes: Vec<u8>,
    /// For FP8 and FP4, the scale of each tile, row by row. Those of FP4 are powers of two.
    pub scales: Vec<f32>,
    /// The rows and columns of a tile; 1 and 1 without scales.
    pub tile: [usize; 2],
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

impl OnDiskMatrix {
    /// Reads a row. Blocks on the disk unless the row is in the page cache.
    pub fn read_row(&self, row: u64) -> io::Result<Vec<f32>> {
        let mut values = self
            .dtype
            .decode(&self.extent.read_row(row, self.row_bytes)?);
        if let Some(scales) = &self.scales {
            let [height, width] = scales.tile;
            apply_scales(
                &mut values,
                &scales.matrix.read_row(row / height as u64)?,
                width,
            );
        }
        Ok(values)
    }

    /// Starts to fetch a row from the disk.
    pub fn prefetch(&self, row: u64) {
        self.extent.prefetch(row, self.row_bytes);
        if let Some(scales) = &self.scales {
            let [height, _] = scales.tile;
            scales.matrix.prefetch(row / height as u64);
        }
    }

    /// See [`super::WeightSource::read_raw`].
    pub(super) fn read_raw(&self, rows: usize) -> io::Result<Option<NativeDtypeMatrix>> {
        let dtype = match self.dtype {
            OnDiskDtype::Ggml(GgmlType::F32) => RawDtype::F32,
            OnDiskDtype::Ggml(GgmlType::F16) => RawDtype::F16,
            OnDiskDtype::Ggml(GgmlType::BF16) => RawDtype::Bf16,
            OnDiskDtype::E4m3 => RawDtype::E4m3,
            OnDiskDtype::E2m1 => RawDtype::E2m1,
            _ => return Ok(None),
        };
        let (scales, tile) = match &self.scales {
            Some(TileScales { matrix, tile }) => (matrix.read_all(rows.div_ceil(tile[0]))?, *tile),
            None => (Vec::new(), [1, 1]),
        };
        let bytes = self.extent.read_row(0, rows as u64 * self.row_bytes)?;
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
            tile,
        }))
    }

    /// Reads the whole matrix, which has `rows` rows.
    pub(super) fn read_all(&self, rows: usize) -> io::Result<Vec<f32>> {
        let mut values = self
            .dtype
            .decode(&self.extent.read_row(0, rows as u64 * self.row_bytes)?);
        if let Some(scales) = &self.scales {
            let [height, width] = scales.tile;
            let scales = scales.matrix.read_all(rows.div_ceil(height))?;
            let columns = values.len() / rows;
            for (row, values) in values.chunks_exact_mut(columns).enumerate() {
                apply_scales(
                    values,
                    &scales[row / height * columns.div_ceil(width)..],
                    width,
                );
            }
        }
        Ok(values)
    }
}

fn apply_scales(row: &mut [f32], scales: &[f32], tile_width: usize) {
    for (tile, scale) in row.chunks_mut(tile_width).zip(scales) {
        tile.iter_mut().for_each(|value| *value *= scale);
    }
}
