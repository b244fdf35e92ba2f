//! A quantized matrix in the one form that all file formats are read into, and all kernels are fed from.
//!
//! Each weight is a *code*. The inputs of a row form *groups*, each with a scale, and a zero point or a minimum. In
//! ggml's K-quants, each *sub-block* (or run) of a group multiplies these by small integers. Codes take a byte each
//! here, because only one layer at a time has this form.

use std::ops::Range;

use super::minifloat::e4m3;

/// Kernels need groups that consist of whole blocks of this many inputs.
pub const QUANT_BLOCK_SIZE: usize = 32;

/// How a matrix is quantized. It follows from the file's headers alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuantScheme {
    pub code: QuantCodeType,
    /// The inputs in a group.
    pub group_size: usize,
    /// The inputs in a sub-block: 16 or 32.
    pub sub_block_size: Option<usize>,
    pub scale_format: GroupScaleFormat,
    /// Whether the inputs of a group may be scattered over the row (act-order).
    pub has_act_order: bool,
}

/// The number format of codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuantCodeType {
    /// An unsigned integer that fits into this many bits: 4, 5, 6 or 8.
    Integer(usize),
    E4m3,
}

/// How the [`GroupScale`] of a group is stored, which decides its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupScaleFormat {
    /// As in Izar's own int4 and int8. Such a matrix is read with `MatrixReader::read_ggml`.
    Builtin,
    /// A scale of 16 bits, and a zero point.
    HalfAndZeroPoint,
    /// Two f32.
    TwoF32,
}

/// The scale, and the zero point or minimum, that turn the codes of a group into weights.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum GroupScale {
    /// `(code - zero) * scale`.
    ZeroPoint { scale: f32, zero: u8 },
    /// `code * scale + minimum`.
    Minimum { scale: f32, minimum: f32 },
}

/// A quantized matrix with its rows in canonical order.
#[derive(Debug, Clone, PartialEq)]
pub struct QuantizedMatrix {
    pub scheme: QuantScheme,
    /// `[rows, columns]`.
    pub codes: Vec<u8>,
    /// The group of each column.
    pub column_groups: Vec<u32>,
    /// `[rows, groups]`.
    pub group_scales: Vec<GroupScale>,
    /// What each sub-block multiplies the scale and the minimum by, `[rows, sub_blocks]`.
    pub multipliers: Vec<[i8; 2]>,
    /// The input of each column, if [`QuantizedMatrix::slice`] has sorted or padded them.
    pub permutation: Option<Vec<u32>>,
}

impl QuantCodeType {
    pub fn bits(self) -> usize {
        match self {
            Self::Integer(bits) => bits,
            Self::E4m3 => 8,
        }
    }
}

impl QuantScheme {
    /// Whether even a whole row of `inputs` may need a [permutation](QuantizedMatrix::permutation).
    pub fn needs_permutation(self, inputs: usize) -> bool {
        self.group_size < inputs
            && (self.has_act_order || !self.group_size.is_multiple_of(QUANT_BLOCK_SIZE))
    }

    /// Whether a GPU keeps a group's scale and zero point in one word. The scale then has at most 24 bits.
    pub fn has_compact_scales(self) -> bool {
        self.scale_format == GroupScaleFormat::HalfAndZeroPoint && self.sub_block_size.is_none()
    }

    /// How many columns share a scale on a GPU, where the group size is uniform along a row. `is_divisible` says
    /// whether the groups consist of whole pieces of a size.
    pub fn uniform_group_size(self, is_divisible: impl Fn(usize) -> bool) -> usize {
        let largest = [128, 64].into_iter().find(|size| is_divisible(*size));
        self.sub_block_size.or(largest).unwrap_or(QUANT_BLOCK_SIZE)
    }
}

impl GroupScale {
    /// The scale and the offset in `code * scale + offset`.
    pub fn scale_and_offset(self) -> [f32; 2] {
        match self {
            Self::ZeroPoint { scale, zero } => [scale, -f32::from(zero) * scale],
            Self::Minimum { scale, minimum } => [scale, minimum],
        }
    }

    fn multiplied_by(self, multipliers: [i8; 2]) -> Self {
        let [of_scale, of_minimum] = multipliers.map(f32::from);
        match self {
            Self::ZeroPoint { scale, zero } => Self::ZeroPoint {
                scale: scale * of_scale,
                zero,
            },
            Self::Minimum { scale, minimum } => Self::Minimum {
                scale: scale * of_scale,
                minimum: minimum * of_minimum,
            },
        }
    }
}

impl QuantizedMatrix {
    pub fn columns(&self) -> usize {
        self.column_groups.len()
    }

    pub fn rows(&self) -> usize {
        self.codes.len() / self.columns()
    }

    /// The number of inputs. With padding, there are more columns than inputs.
    pub fn inputs(&self) -> usize {
        let last = self.permutation.iter().flatten().max();
        last.map_or(self.columns(), |last| *last as usize + 1)
    }

    /// The codes, the group scales and the multipliers of a row.
    pub fn row(&self, row: usize) -> (&[u8], &[GroupScale], &[[i8; 2]]) {
        let rows = self.rows();
        let range = |length: usize| row * (length / rows)..(row + 1) * (length / rows);
        (
            &self.codes[range(self.codes.len())],
            &self.group_scales[range(self.group_scales.len())],
            &self.multipliers[range(self.multipliers.len())],
        )
    }

    /// The ranges of neighbouring columns that are in one group.
    pub fn group_ranges(&self) -> Vec<Range<usize>> {
        let mut end = 0;
        let span = |columns: &[u32]| {
            end += columns.len();
            end - columns.len()..end
        };
        self.column_groups.chunk_by(u32::eq).map(span).collect()
    }

    /// Returns a function that gives the scale of each column in a row, multipliers included.
    pub fn scales_of_row(&self, row: usize) -> impl Fn(usize) -> GroupScale {
        let (_, group_scales, multipliers) = self.row(row);
        move |column| {
            let group_scale = group_scales[self.column_groups[column] as usize];
            match self.scheme.sub_block_size {
                Some(sub_block_size) => {
                    group_scale.multiplied_by(multipliers[column / sub_block_size])
                }
                None => group_scale,
            }
        }
    }

    /// The weights, `[rows, columns]`, to the last bit as the formats define them in f32.
    pub fn dequantize(&self) -> Vec<f32> {
        let pieces = match self.scheme.sub_block_size {
            Some(sub_block_size) => (0..self.columns())
                .step_by(sub_block_size)
                .map(|at| at..at + sub_block_size)
                .collect(),
            None => self.group_ranges(),
        };
        let mut out = Vec::with_capacity(self.codes.len());
        for (row, codes) in self.codes.chunks_exact(self.columns()).enumerate() {
            let scale_of = self.scales_of_row(row);
            for piece in &pieces {
                let codes = codes[piece.clone()].iter().copied();
                match scale_of(piece.start) {
                    GroupScale::ZeroPoint { scale, .. }
                        if self.scheme.code == QuantCodeType::E4m3 =>
                    {
                        out.extend(codes.map(|code| e4m3(code) * scale));
                    }
                    GroupScale::ZeroPoint { scale, zero } => {
                        out.extend(codes.map(|code| (f32::from(code) - f32::from(zero)) * scale));
                    }
                    GroupScale::Minimum { scale, minimum } => {
                        out.extend(codes.map(|code| f32::from(code) * scale + minimum));
                    }
                }
            }
        }
        out
    }

    /// Takes some rows and inputs of a matrix that was just read, and arranges them for kernels: the columns of each
    /// group follow each other, and all groups but the last are padded to whole blocks with weights of zero. Returns
    /// `None` if that would divide a sub-block, or pad a group that has no code for zero.
    pub fn slice(&self, rows: Range<usize>, inputs: Range<usize>) -> Option<Self> {
        let is_aligned = inputs.start.is_multiple_of(QUANT_BLOCK_SIZE)
            && inputs.end.is_multiple_of(QUANT_BLOCK_SIZE);
        let sub_blocks = match self.scheme.sub_block_size {
            Some(sub_block_size) => {
                is_aligned.then_some(inputs.start / sub_block_size..inputs.end / sub_block_size)?
            }
            None => 0..0,
        };
        let mut sorted: Vec<usize> = inputs.clone().collect();
        sorted.sort_by_key(|input| self.column_groups[*input]);
        let members: Vec<_> = sorted
            .chunk_by(|a, b| self.column_groups[*a] == self.column_groups[*b])
            .collect();

        let mut column_groups = Vec::new();
        let mut permutation = Vec::new();
        let mut ends = Vec::new();
        for (group, group_inputs) in members.iter().enumerate() {
            permutation.extend(
                group_inputs
                    .iter()
                    .map(|input| (input - inputs.start) as u32),
            );
            if group + 1 < members.len() {
                // Padding repeats an input, so that it does not change how the block's activations are quantized.
                permutation.resize(
                    permutation.len().next_multiple_of(QUANT_BLOCK_SIZE),
                    permutation[permutation.len() - 1],
                );
            }
            column_groups.resize(permutation.len(), group as u32);
            ends.push(permutation.len());
        }
        let is_in_order = permutation.iter().copied().eq(0..inputs.len() as u32);

        let mut sliced = Self {
            scheme: self.scheme,
            codes: Vec::with_capacity(rows.len() * column_groups.len()),
            column_groups,
            group_scales: Vec::with_capacity(rows.len() * members.len()),
            multipliers: Vec::with_capacity(rows.len() * sub_blocks.len()),
            permutation: (!is_in_order).then_some(permutation),
        };
        for row in rows {
            let (codes, group_scales, multipliers) = self.row(row);
            let group_scales = members
                .iter()
                .map(|group_inputs| group_scales[self.column_groups[group_inputs[0]] as usize]);
            sliced.group_scales.extend(group_scales.clone());
            sliced.multipliers.extend(&multipliers[sub_blocks.clone()]);
            if is_in_order {
                sliced.codes.extend(&codes[inputs.clone()]);
                continue;
            }
            let start = sliced.codes.len();
            for ((group_inputs, end), group_scale) in members.iter().zip(&ends).zip(group_scales) {
                let GroupScale::ZeroPoint { zero, .. } = group_scale else {
                    return None;
                };
                sliced
                    .codes
                    .extend(group_inputs.iter().map(|input| codes[*input]));
                sliced.codes.resize(start + end, zero);
            }
        }
        Some(sliced)
    }

    /// Whether two results of [`QuantizedMatrix::slice`] can be rows of one matrix.
    pub fn is_compatible(&self, other: &Self) -> bool {
        self.scheme == other.scheme
            && self.column_groups == other.column_groups
            && self.permutation == other.permutation
    }

    /// Adds the rows of a matrix that [is compatible](QuantizedMatrix::is_compatible) with this one.
    pub fn append(&mut self, other: &Self) {
        self.codes.extend(&other.codes);
        self.group_scales.extend(&other.group_scales);
        self.multipliers.extend(&other.multipliers);
    }

    /// Whether every weight is finite.
    pub(super) fn is_finite(&self) -> bool {
        // No code is as large, even with its multiplier.
        const QUANT_CODE_UPPER_BOUND: f32 = 65_536.0;
        let mut numbers = self
            .group_scales
            .iter()
            .flat_map(|group_scale| group_scale.scale_and_offset());
        let has_nan = self.scheme.code == QuantCodeType::E4m3
            && [0x7f, 0xff].iter().any(|nan| self.codes.contains(nan));
        !has_nan && numbers.all(|number| (number * QUANT_CODE_UPPER_BOUND).is_finite())
    }
}

/// The group of each input, if groups consist of neighbours.
pub(super) fn contiguous_groups(inputs: usize, group_size: usize) -> Vec<u32> {
    (0..inputs)
        .map(|input| (input / group_size) as u32)
        .collect()
}
