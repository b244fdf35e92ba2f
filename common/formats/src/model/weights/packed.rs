//! A quantized matrix in a safetensors checkpoint: tensors of codes, scales, zero points and group indices (`g_idx`).
//!
//! | method | codes | zero points | transposed |
//! | --- | --- | --- | --- |
//! | AWQ | outputs share a word, interleaved | the same | all |
//! | GPTQ | inputs share a word | outputs share a word | all |
//! | the others | as in GPTQ, or bytes | as in GPTQ, bytes, or none | none |
//!
//! Checked against the formats' own tools; see `tests/golden/quantized/make.py`.

use std::io;
use std::ops::Range;

use crate::byte_source::ColumnMajorMatrix;
use crate::gguf::GgmlType;
use crate::model::Error;
use crate::model::config::quantization::{DeclaredQuantFormat, QuantMethod, QuantizationConfig};
use crate::model::gguf::blocks::dequantize;
use crate::model::quantized::{
    GroupScale, GroupScaleFormat, QuantCodeType, QuantScheme, QuantizedMatrix, contiguous_groups,
};
use crate::safetensors::{CheckpointTensor, Dtype, ShardedCheckpoint};

/// The position of each of eight outputs within AWQ's 32-bit word.
const AWQ_PACKING_ORDER: [usize; 8] = [0, 4, 1, 5, 2, 6, 3, 7];

/// The tensors of a matrix, whose shapes and types fit each other.
pub(super) struct PackedQuantMatrix<'a> {
    checkpoint: &'a ShardedCheckpoint,
    method: QuantMethod,
    rule: DeclaredQuantFormat,
    /// Outputs and inputs.
    shape: [usize; 2],
    codes: &'a CheckpointTensor,
    scales: &'a CheckpointTensor,
    zero_points: Option<&'a CheckpointTensor>,
    group_indices: Option<&'a CheckpointTensor>,
}

/// A matrix whose scales, zero points and groups have been read.
pub(super) struct PackedRowReader<'a> {
    matrix: PackedQuantMatrix<'a>,
    /// For each tile, like `zeros`.
    scales: Vec<f32>,
    zeros: Vec<u8>,
    column_groups: Vec<u32>,
    /// The words of the codes, if they are transposed.
    pub transposed_codes: Option<ColumnMajorMatrix>,
}

/// The axis along which neighbouring values are packed into one 32-bit word.
#[derive(Clone, Copy)]
enum PackingAxis {
    Outputs,
    Inputs,
}

impl<'a> PackedQuantMatrix<'a> {
    /// Finds and checks the tensors of the matrix `name`. Returns `None` if it is not quantized.
    pub fn find(
        checkpoint: &'a ShardedCheckpoint,
        quantization: &QuantizationConfig,
        name: &str,
        shape: &[usize],
    ) -> Result<Option<Self>, Error> {
        let (Some(layer), &[outputs, inputs]) = (name.strip_suffix(".weight"), shape) else {
            return Ok(None);
        };
        let [words, scales, zeros, groups] = match quantization.method {
            QuantMethod::Fp8 => return Ok(None),
            QuantMethod::Awq | QuantMethod::Gptq { .. } => ["qweight", "scales", "qzeros", "g_idx"],
            QuantMethod::CompressedTensors => [
                "weight_packed",
                "weight_scale",
                "weight_zero_point",
                "weight_g_idx",
            ],
            QuantMethod::BlockInt8 => [
                "weight_packed",
                "weight_scale_inv",
                "weight_zero_point",
                "weight_g_idx",
            ],
        };
        let optional = |part: &str| Some(checkpoint.tensor(&format!("{layer}.{part}"))?.1);
        let required = |part: &str| {
            optional(part).ok_or_else(|| {
                tensor_error(checkpoint, &format!("{layer}.{part}"), "is missing".into())
            })
        };
        let required_if = |is_required: bool, part| {
            if is_required {
                required(part).map(Some)
            } else {
                Ok(optional(part))
            }
        };
        let is_quantized = |tensor: &&CheckpointTensor| match tensor.dtype {
            Dtype::F8_E4M3 => quantization
                .rules
                .iter()
                .any(|rule| rule.code == QuantCodeType::E4m3),
            other => other == Dtype::I8,
        };
        let Some(codes) = optional(words).or_else(|| optional("weight").filter(is_quantized))
        else {
            let undeclared = "is quantized, but config.json has no `quantization_config` for it; copy the settings there, with `quant_method`";
            return optional("qweight").map_or(Ok(None), |codes| {
                Err(tensor_error(checkpoint, &codes.name, undeclared.into()))
            });
        };
        // Checkpoints for Ascend look like undeclared INT8, but mean something else.
        if let Some(offsets) = optional("weight_offset") {
            return Err(tensor_error(
                checkpoint,
                &offsets.name,
                "is not supported".into(),
            ));
        }

        let with_rule = |rule: &DeclaredQuantFormat| {
            let packed = Self {
                checkpoint,
                method: quantization.method,
                rule: *rule,
                shape: [outputs, inputs],
                codes,
                scales: required(scales)?,
                zero_points: required_if(rule.has_zero_points, zeros)?
                    .filter(|_| rule.code != QuantCodeType::E4m3),
                group_indices: required_if(rule.has_act_order && rule.tile[1] < inputs, groups)?,
            };
            packed.check().map(|()| Some(packed))
        };
        let mut results = quantization.rules.iter().map(with_rule);
        results
            .find(Result::is_ok)
            .unwrap_or_else(|| with_rule(&quantization.rules[0]))
    }

    pub fn scheme(&self) -> QuantScheme {
        let factors = match self.scales.dtype {
            Dtype::F32 => GroupScaleFormat::TwoF32,
            _ => GroupScaleFormat::HalfAndZeroPoint,
        };
        let mut scheme = self.rule.scheme(self.shape[1], factors);
        // A byte can hold any number, whatever the rule says.
        if self.codes.dtype == Dtype::I8 {
            scheme.code = QuantCodeType::Integer(8);
        }
        scheme
    }

    pub fn open(self) -> Result<PackedRowReader<'a>, Error> {
        let tiles @ [tile_rows, groups] = self.tile_counts();
        let scales = self.untranspose(self.read_scales()?, tiles);
        let zeros = match (self.zero_points, self.scheme().code) {
            (Some(zeros), _) => self.read_zero_points(zeros)?,
            (None, QuantCodeType::Integer(bits)) => vec![1 << (bits - 1); tile_rows * groups],
            (None, QuantCodeType::E4m3) => vec![0; tile_rows * groups],
        };
        let transposed_codes = self.is_transposed().then(|| {
            let shape = self.packed_shape(self.codes, self.shape, self.code_packing_axis());
            let stored = self.checkpoint.extent(self.codes);
            ColumnMajorMatrix::new(stored, shape, shape[0], size_of::<u32>())
        });
        Ok(PackedRowReader {
            scales,
            zeros,
            transposed_codes,
            column_groups: self.read_groups()?,
            matrix: self,
        })
    }

    /// Reads and checks everything except the codes.
    pub fn check_scales(&self) -> Result<(), Error> {
        self.read_scales()?;
        self.zero_points
            .map(|zeros| self.read_zero_points(zeros))
            .transpose()?;
        self.read_groups().map(drop)
    }

    fn check(&self) -> Result<(), Error> {
        let types: &[_] = match self.rule.code {
            QuantCodeType::E4m3 => &[Dtype::F8_E4M3],
            _ if self.is_transposed() => &[Dtype::I32],
            _ => &[Dtype::I32, Dtype::I8],
        };
        let check = |tensor, types, shape, axis| {
            let mut shape = self.packed_shape(tensor, shape, axis);
            if self.is_transposed() {
                shape.reverse();
            }
            self.check_tensor(tensor, types, &shape)
        };
        check(self.codes, types, self.shape, self.code_packing_axis())?;
        check(
            self.scales,
            &[Dtype::F16, Dtype::BF16, Dtype::F32],
            self.tile_counts(),
            PackingAxis::Outputs,
        )?;
        if let Some(zeros) = self.zero_points {
            check(zeros, types, self.tile_counts(), PackingAxis::Outputs)?;
        }
        self.group_indices.map_or(Ok(()), |groups| {
            self.check_tensor(groups, &[Dtype::I32], &self.shape[1..])
        })
    }

    fn check_tensor(
        &self,
        tensor: &CheckpointTensor,
        types: &[Dtype],
        shape: &[usize],
    ) -> Result<(), Error> {
        let found: Vec<_> = tensor.shape.iter().map(|size| *size as usize).collect();
        // A column may be stored as a vector, and one number as a scalar.
        let omitted = shape.strip_prefix(&found[..]);
        let reason = if !types.contains(&tensor.dtype) {
            format!(
                "is stored as {}, the configuration asks for {}",
                tensor.dtype, types[0]
            )
        } else if omitted.is_none_or(|sizes| sizes.iter().any(|size| *size != 1)) {
            format!("has shape {found:?}, the configuration asks for {shape:?}")
        } else {
            return Ok(());
        };
        Err(tensor_error(self.checkpoint, &tensor.name, reason))
    }

    fn is_transposed(&self) -> bool {
        matches!(self.method, QuantMethod::Awq | QuantMethod::Gptq { .. })
    }

    fn code_packing_axis(&self) -> PackingAxis {
        match self.method {
            QuantMethod::Awq => PackingAxis::Outputs,
            _ => PackingAxis::Inputs,
        }
    }

    /// The number of tiles along each axis.
    fn tile_counts(&self) -> [usize; 2] {
        [0, 1].map(|axis| self.shape[axis].div_ceil(self.rule.tile[axis]))
    }

    /// The shape that `tensor` needs to hold values of this `shape`, before any transposing.
    fn packed_shape(
        &self,
        tensor: &CheckpointTensor,
        mut shape: [usize; 2],
        axis: PackingAxis,
    ) -> [usize; 2] {
        if tensor.dtype == Dtype::I32 {
            shape[axis as usize] = shape[axis as usize].div_ceil(32 / self.rule.code.bits());
        }
        shape
    }

    fn read_scales(&self) -> Result<Vec<f32>, Error> {
        let ggml_type = match self.scales.dtype {
            Dtype::F16 => GgmlType::F16,
            Dtype::BF16 => GgmlType::BF16,
            _ => GgmlType::F32,
        };
        let scales = dequantize(ggml_type, &self.read_bytes(self.scales)?);
        match super::find_non_finite(&scales) {
            Some(at) => Err(tensor_error(
                self.checkpoint,
                &self.scales.name,
                format!("is not finite at element {at}"),
            )),
            None => Ok(scales),
        }
    }

    fn read_zero_points(&self, tensor: &CheckpointTensor) -> Result<Vec<u8>, Error> {
        let bytes = self.read_bytes(tensor)?;
        let mut zeros = self.unpack(tensor, bytes, self.tile_counts(), PackingAxis::Outputs);
        let bits = self.scheme().code.bits();
        let midpoint = |tensor: &CheckpointTensor| match tensor.dtype {
            Dtype::I8 => 128_u8,
            _ => 1 << (self.rule.code.bits() - 1),
        };
        let correction = match self.method {
            QuantMethod::Gptq { is_first_version } => u8::from(is_first_version),
            // Packed codes may come with zero points in bytes.
            _ => midpoint(self.codes).wrapping_sub(midpoint(tensor)),
        };
        let largest = u8::MAX >> (8 - bits);
        for zero in &mut zeros {
            *zero = zero.wrapping_add(correction);
            if *zero > largest && tensor.dtype == Dtype::I8 {
                return Err(tensor_error(
                    self.checkpoint,
                    &tensor.name,
                    format!("has a number that exceeds {bits} bits"),
                ));
            }
            *zero &= largest;
        }
        Ok(zeros)
    }

    fn read_groups(&self) -> Result<Vec<u32>, Error> {
        let Some(tensor) = self.group_indices else {
            return Ok(contiguous_groups(self.shape[1], self.rule.tile[1]));
        };
        let groups = to_words(&self.read_bytes(tensor)?);
        let count = self.tile_counts()[1];
        let group_size = self.rule.tile[1];
        let mut sizes = vec![0; count];
        for group in &groups {
            let reason = match sizes.get_mut(*group as usize) {
                Some(size) if *size < group_size => {
                    *size += 1;
                    continue;
                }
                Some(_) => {
                    format!("has more inputs in group {group} than `group_size`, {group_size}")
                }
                None => format!(
                    "names group {}, but there are only {count}",
                    group.cast_signed()
                ),
            };
            return Err(tensor_error(self.checkpoint, &tensor.name, reason));
        }
        Ok(groups)
    }

    /// Unpacks `bytes` of `tensor` to values of this `shape`, each into a byte. Signed bytes get an offset of 128.
    fn unpack(
        &self,
        tensor: &CheckpointTensor,
        bytes: Vec<u8>,
        shape: [usize; 2],
        axis: PackingAxis,
    ) -> Vec<u8> {
        match tensor.dtype {
            Dtype::F8_E4M3 => return bytes,
            Dtype::I8 => return bytes.into_iter().map(|byte| byte ^ 128).collect(),
            _ => {}
        }
        let packed @ [_, width] = self.packed_shape(tensor, shape, axis);
        let words = self.untranspose(to_words(&bytes), packed);
        let bits = self.rule.code.bits();
        let mask = u8::MAX >> (8 - bits);
        let mut out = Vec::with_capacity(words.len() * 32 / bits);
        for (row, words) in words.chunks_exact(width).enumerate() {
            if let PackingAxis::Inputs = axis {
                let bytes = words.iter().flat_map(|word| word.to_le_bytes());
                match bits {
                    4 => out.extend(bytes.flat_map(|byte| [byte & 15, byte >> 4])),
                    _ => out.extend(bytes),
                }
                out.truncate((row + 1) * shape[1]);
                continue;
            }
            for (plain, interleaved) in (0..32 / bits).zip(AWQ_PACKING_ORDER) {
                let field = if self.method == QuantMethod::Awq {
                    interleaved
                } else {
                    plain
                };
                let shift = field * bits % 32;
                out.extend(words.iter().map(|word| (word >> shift) as u8 & mask));
            }
        }
        out.truncate(shape[0] * shape[1]);
        out
    }

    /// Undoes the transposing, if the method has it. The result is `[rows, columns]`.
    fn untranspose<T: Copy>(&self, stored: Vec<T>, [rows, columns]: [usize; 2]) -> Vec<T> {
        /// This many columns are filled together, so that what is read stays in the CPU cache.
        const TRANSPOSE_STRIP_COLUMNS: usize = 8;
        if !self.is_transposed() {
            return stored;
        }
        let mut out = stored.clone();
        for first in (0..columns).step_by(TRANSPOSE_STRIP_COLUMNS) {
            for row in 0..rows {
                for column in first..columns.min(first + TRANSPOSE_STRIP_COLUMNS) {
                    out[row * columns + column] = stored[column * rows + row];
                }
            }
        }
        out
    }

    fn read_bytes(&self, tensor: &CheckpointTensor) -> Result<Vec<u8>, Error> {
        self.read_rows(tensor, 0..1, tensor.bytes)
    }

    fn read_rows(
        &self,
        tensor: &CheckpointTensor,
        rows: Range<usize>,
        row_bytes: u64,
    ) -> Result<Vec<u8>, Error> {
        let bytes = self.checkpoint.extent(tensor).read_rows(rows, row_bytes);
        bytes.map_err(|source| self.read_error(tensor, source))
    }

    fn read_error(&self, tensor: &CheckpointTensor, source: io::Error) -> Error {
        Error::Read {
            file: self.checkpoint.file_of(&tensor.name).to_owned(),
            source,
        }
    }
}

impl PackedRowReader<'_> {
    pub fn read(&self, rows: Range<usize>) -> Result<QuantizedMatrix, Error> {
        let [_, groups] = self.matrix.tile_counts();
        let group_scales = rows.clone().flat_map(|row| {
            let first = row / self.matrix.rule.tile[0] * groups;
            (first..first + groups).map(|at| GroupScale::ZeroPoint {
                scale: self.scales[at],
                zero: self.zeros[at],
            })
        });
        Ok(QuantizedMatrix {
            scheme: self.matrix.scheme(),
            codes: self.read_codes(rows)?,
            column_groups: self.column_groups.clone(),
            group_scales: group_scales.collect(),
            multipliers: Vec::new(),
            permutation: None,
        })
    }

    fn read_codes(&self, rows: Range<usize>) -> Result<Vec<u8>, Error> {
        let matrix = &self.matrix;
        let [outputs, inputs] = matrix.shape;
        let axis = matrix.code_packing_axis();
        let Some(transposed) = &self.transposed_codes else {
            let row_bytes = matrix.codes.bytes / outputs as u64;
            let bytes = matrix.read_rows(matrix.codes, rows.clone(), row_bytes)?;
            return Ok(matrix.unpack(matrix.codes, bytes, [rows.len(), inputs], axis));
        };

        let rows_per_word = match axis {
            PackingAxis::Outputs => 32 / matrix.rule.code.bits(),
            PackingAxis::Inputs => 1,
        };
        let words = rows.start / rows_per_word..rows.end.div_ceil(rows_per_word);
        let first_row = words.start * rows_per_word;
        let bytes = transposed
            .column_parts(words)
            .map_err(|source| matrix.read_error(matrix.codes, source))?
            .concat();
        let mut codes = matrix.unpack(matrix.codes, bytes, [rows.end - first_row, inputs], axis);
        codes.drain(..(rows.start - first_row) * inputs);
        Ok(codes)
    }
}

fn to_words(bytes: &[u8]) -> Vec<u32> {
    bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from_le_bytes(*word))
        .collect()
}

fn tensor_error(checkpoint: &ShardedCheckpoint, name: &str, reason: String) -> Error {
    Error::Tensor {
        file: checkpoint.file_of(name).to_owned(),
        tensor: name.to_owned(),
        reason,
    }
}

#[cfg(test)]
mod tests;
