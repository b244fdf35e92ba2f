//! Checks a matmul with the model's own matrix and seeded inputs.
//!
//! The GPU computes all of it. The CPU reads some rows of weights back, dequantizes them with code of its own, and
//! computes a sample of the results in f64.
//!
//! The tensor-core kernel must also give the same bits whichever block adds a column's K splits, and the bits of its
//! smallest tile.

use burn::tensor::DType;
use half::{bf16, f16};
use izar_formats::model::minifloat::{e2m1, e4m3};

use super::check::{KernelCheckKey, compare, seeded_values};
use super::gpu::GpuBuffer;
use super::linear::{MatmulEpilogue, RowToMatrixMapping};
use super::matrix::{GpuMatrix, WEIGHTS_PER_THREAD_LOAD, WeightEncoding, stored_rows};
use super::tensor_cores::ColumnMode;
use crate::linear::PendingNorm;
use crate::{LinearInput, host, values};

/// The rows and the outputs in the sample: more than a tile of the tensor cores has.
const MATMUL_CHECK_SAMPLE_ROWS: usize = 17;
const MATMUL_CHECK_SAMPLE_OUTPUTS: usize = 33;

const MATMUL_CHECK_NORM_EPSILON: f32 = 1e-6;

/// Seeded inputs sometimes reach this limit.
const MATMUL_CHECK_SWIGLU_CLAMP: f32 = 2.0;

/// Which kernel computes a matmul.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MatmulKernel {
    pub uses_tensor_cores: bool,
    /// Whether it takes [`RowToMatrixMapping::Tiles`].
    pub has_tile_table: bool,
    /// The rows that are multiplied by a matrix together.
    pub tile_rows: usize,
}

/// The width of a matmul's input, and the operations that are fused around it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MatmulFusion {
    input_stride: usize,
    has_norm: bool,
    has_residual: bool,
    has_swiglu: bool,
    /// Only on tensor cores.
    pub output_dtype: DType,
}

/// Matmuls with one signature run the same code with the same sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MatmulSignature {
    encoding: WeightEncoding,
    shape: [usize; 3],
    has_bias: bool,
    /// `None` for an embedding lookup.
    matmul: Option<(MatmulKernel, MatmulFusion)>,
}

/// An exact result, and how far rounding can move it.
#[derive(Clone, Copy)]
struct ValueWithErrorBound {
    value: f64,
    bound: f64,
}

/// The seeded operands of a check. Those for fewer rows are the first of those for more.
struct CheckOperands {
    rows: usize,
    x: Vec<f32>,
    norm_weight: Option<Vec<f32>>,
    residual: Option<Vec<f32>>,
}

impl GpuMatrix {
    /// The result gets `dtype` only if its rows fill whole units of 16 bytes.
    pub(super) fn fusion(
        &self,
        x: &LinearInput,
        epilogue: &MatmulEpilogue,
        dtype: DType,
    ) -> MatmulFusion {
        let has_swiglu = matches!(epilogue, MatmulEpilogue::SwiGlu(_));
        let is_aligned = self.outputs.is_multiple_of(if has_swiglu { 16 } else { 8 });
        MatmulFusion {
            input_stride: x.rows.dims()[1],
            has_norm: x.norm.is_some(),
            has_residual: matches!(epilogue, MatmulEpilogue::Residual(_)),
            has_swiglu,
            output_dtype: if is_aligned { dtype } else { DType::F32 },
        }
    }

    /// Checks the tensor cores with every size of tile, for such an input and epilogue.
    pub(crate) fn check_all_tiles(&self, x: &LinearInput, epilogue: &MatmulEpilogue) {
        self.check_tiles(false, self.fusion(x, epilogue, DType::F32));
    }

    pub(super) fn check_tiles(&self, has_tile_table: bool, fusion: MatmulFusion) {
        for tile_rows in self.tile_sizes().filter(|_| self.can_use_tensor_cores()) {
            let kernel = MatmulKernel {
                uses_tensor_cores: true,
                has_tile_table,
                tile_rows,
            };
            self.check_tensor_cores(kernel, fusion);
        }
    }

    /// Returns whether tensor cores compute this matmul correctly. If not, the GPU stops using them.
    pub(super) fn check_tensor_cores(&self, kernel: MatmulKernel, fusion: MatmulFusion) -> bool {
        self.gpu.verify_tensor_cores(
            self.check_key(Some((kernel, fusion))),
            format_args!(
                "the kernel matmul, with {} rows and {self},",
                kernel.tile_rows
            ),
            || self.compare_matmul(kernel, fusion),
        )
    }

    /// Aborts the step if the portable kernel is wrong, because nothing can replace it.
    pub(super) fn check_portable(&self, kernel: MatmulKernel, fusion: MatmulFusion) {
        let check = || self.compare_matmul(kernel, fusion);
        if let Err(reason) = self
            .gpu
            .check_once(self.check_key(Some((kernel, fusion))), check)
        {
            self.gpu
                .abort_step(format!("a portable product with {self}"), reason);
        }
    }

    /// Like [`GpuMatrix::check_portable`], for embeddings.
    pub(super) fn check_embedding(&self) {
        let check = || {
            let rows = spread_indexes(self.outputs, MATMUL_CHECK_SAMPLE_ROWS);
            let tokens = self
                .gpu
                .upload_words(rows.iter().map(|row| *row as u32).collect());
            let expected: Vec<_> = rows.iter().flat_map(|row| self.read_row(0, *row)).collect();
            compare(&values(self.embed_unchecked(&tokens, 0)), &expected, 1e-5)
        };
        if let Err(reason) = self.gpu.check_once(self.check_key(None), check) {
            self.gpu
                .abort_step(format!("an embedding from {self}"), reason);
        }
    }

    fn check_key(&self, matmul: Option<(MatmulKernel, MatmulFusion)>) -> KernelCheckKey {
        KernelCheckKey::Matrix(MatmulSignature {
            encoding: self.encoding,
            shape: [self.matrices, self.outputs, self.inputs],
            has_bias: self.bias.is_some(),
            matmul,
        })
    }

    fn compare_matmul(&self, kernel: MatmulKernel, fusion: MatmulFusion) -> Result<(), String> {
        let operands = self.check_operands(kernel, fusion);
        let sample = spread_indexes(operands.rows, MATMUL_CHECK_SAMPLE_ROWS);
        let got = self.launch_for_check(kernel, fusion, &operands, ColumnMode::Whole, &sample);
        if !kernel.uses_tensor_cores {
            return self.compare_with_cpu(
                kernel,
                fusion,
                operands,
                sample.into_iter().zip(got),
                &[],
            );
        }

        let (has_k_splits, outputs) = self.check_cases();
        let bits = |rows: &[Vec<f32>]| {
            rows.iter()
                .flatten()
                .map(|x| x.to_bits())
                .collect::<Vec<_>>()
        };
        let split = has_k_splits
            .then(|| self.launch_for_check(kernel, fusion, &operands, ColumnMode::Split, &sample));
        self.compare_with_cpu(
            kernel,
            fusion,
            operands,
            sample.into_iter().zip(got.clone()),
            &outputs,
        )?;
        if split.is_some_and(|split| bits(&split) != bits(&got)) {
            return Err("its bits depend on which block adds the K splits".to_owned());
        }
        let smallest = MatmulKernel {
            tile_rows: self.tile_sizes().next().unwrap_or(kernel.tile_rows),
            ..kernel
        };
        if smallest != kernel {
            let operands = self.check_operands(smallest, fusion);
            if bits(&self.launch_for_check(smallest, fusion, &operands, ColumnMode::Whole, &[0]))
                != bits(&got[..1])
            {
                return Err(format!(
                    "its bits differ from those with {} rows",
                    smallest.tile_rows
                ));
            }
        }
        Ok(())
    }

    /// One tile for each matrix, or two tiles of a table.
    fn check_operands(&self, kernel: MatmulKernel, fusion: MatmulFusion) -> CheckOperands {
        let rows = kernel.tile_rows
            * if kernel.has_tile_table {
                2
            } else {
                self.matrices
            };
        CheckOperands {
            rows,
            x: seeded_values(rows * fusion.input_stride, 1),
            norm_weight: fusion
                .has_norm
                .then(|| seeded_values(fusion.input_stride, 2)),
            residual: fusion
                .has_residual
                .then(|| seeded_values(rows * self.outputs, 3)),
        }
    }

    /// Compares a sample of the outputs in `got_rows`, which includes the `required_outputs`.
    fn compare_with_cpu(
        &self,
        kernel: MatmulKernel,
        fusion: MatmulFusion,
        mut operands: CheckOperands,
        got_rows: impl Iterator<Item = (usize, Vec<f32>)>,
        required_outputs: &[usize],
    ) -> Result<(), String> {
        if let Some(norm_weight) = &operands.norm_weight {
            host::rms_norm(&mut operands.x, norm_weight, MATMUL_CHECK_NORM_EPSILON);
        }
        let bias = self.bias.as_ref().map(|bias| self.gpu.read(bias));
        let mut weights = std::collections::HashMap::new();
        for (row, got) in got_rows {
            let outputs = got.len();
            let matrix = self.matrix_for_row(kernel, row);
            let x = &operands.x[row * fusion.input_stride..];
            let mut sum = |output: usize| {
                let read = || self.read_row(matrix, output);
                let weights = weights.entry((matrix, output)).or_insert_with(read);
                let residual = operands
                    .residual
                    .as_ref()
                    .map(|rows| rows[row * outputs + output]);
                ValueWithErrorBound::dot(weights, x, self.tolerance(kernel))
                    .plus(
                        bias.as_ref()
                            .map_or(0.0, |bias| f32::from_bits(bias[output])),
                    )
                    .plus(residual.unwrap_or(0.0))
            };
            let sample = spread_indexes(outputs, MATMUL_CHECK_SAMPLE_OUTPUTS);
            for &output in sample.iter().chain(required_outputs) {
                let mut expected = sum(output);
                if fusion.has_swiglu {
                    expected = expected.swiglu(sum(outputs + output));
                }
                if kernel.uses_tensor_cores && fusion.output_dtype != DType::F32 {
                    expected.bound += expected.value.abs() * bf16::EPSILON.to_f64();
                }
                // With large weights, seeded inputs can overflow f16 where the model's own do not.
                let limit = match fusion.output_dtype {
                    DType::F16 => f16::MAX.to_f32(),
                    _ => f32::INFINITY,
                };
                expected.value = expected.value.clamp((-limit).into(), limit.into());
                if !expected.allows(got[output].clamp(-limit, limit)) {
                    let (got, expected) = (got[output], expected.value as f32);
                    return Err(format!(
                        "output {output} of row {row} is {got:?}, not {expected:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the rows of the result that are in the `sample`. The portable kernel has no `mode`.
    fn launch_for_check(
        &self,
        kernel: MatmulKernel,
        fusion: MatmulFusion,
        operands: &CheckOperands,
        mode: ColumnMode,
        sample: &[usize],
    ) -> Vec<Vec<f32>> {
        let gpu = &self.gpu;
        let width = fusion.input_stride;
        let norm =
            |weight| PendingNorm::new(gpu.tensor(weight, [width]), MATMUL_CHECK_NORM_EPSILON);
        let x = LinearInput {
            rows: gpu.tensor(operands.x.clone(), [operands.rows, width]),
            norm: operands.norm_weight.clone().map(norm),
        };
        let epilogue = match operands.residual.clone() {
            Some(residual) => {
                MatmulEpilogue::Residual(gpu.tensor(residual, [operands.rows, self.outputs]))
            }
            None if fusion.has_swiglu => MatmulEpilogue::SwiGlu(Some(MATMUL_CHECK_SWIGLU_CLAMP)),
            None => MatmulEpilogue::None,
        };
        let tile_rows = kernel.tile_rows;
        let tile = |first| {
            std::iter::once(self.matrix_for_row(kernel, first)).chain(first..first + tile_rows)
        };
        let words = [tile_rows, 0].into_iter().flat_map(tile);
        let table = &gpu.upload_words(words.map(|word| word as u32).collect());
        let mapping = if kernel.has_tile_table {
            RowToMatrixMapping::Tiles {
                table,
                tile_rows,
                repeats: 1,
                mean_rows: 0.0,
            }
        } else {
            RowToMatrixMapping::RoundRobin
        };
        let output = (epilogue, fusion.output_dtype);
        let result = if kernel.uses_tensor_cores {
            self.matmul_on_tensor_cores(x, mapping, output, tile_rows, Some(mode))
        } else {
            self.launch(kernel, x, mapping, output)
        };

        let dtype = result.dtype();
        let row_bytes = result.dims()[1] * dtype.size();
        let result = GpuBuffer::from_any_tensor(result);
        let number = |bytes: &[u8]| match dtype {
            DType::F16 => f16::from_le_bytes(bytes.as_chunks().0[0]).to_f32(),
            DType::BF16 => bf16::from_le_bytes(bytes.as_chunks().0[0]).to_f32(),
            _ => f32::from_le_bytes(bytes.as_chunks().0[0]),
        };
        let read_row = |row: &usize| {
            let bytes = gpu.read_bytes(&result, row * row_bytes, row_bytes);
            bytes.chunks_exact(dtype.size()).map(number).collect()
        };
        sample.iter().map(read_row).collect()
    }

    /// The matrix of a stack that multiplies a row. The two tiles take the first and the last.
    fn matrix_for_row(&self, kernel: MatmulKernel, row: usize) -> usize {
        if kernel.has_tile_table {
            row / kernel.tile_rows * (self.matrices - 1)
        } else {
            row % self.matrices
        }
    }

    /// The largest error of a sum, relative to the root of its squared terms. Rounding the input to bf16
    /// has a standard deviation of about 0.002, and to f16 an eighth of that. Tensor cores truncate their sums.
    fn tolerance(&self, kernel: MatmulKernel) -> f64 {
        match (kernel.uses_tensor_cores, self.encoding) {
            (false, _) => 0.0002,
            (true, WeightEncoding::F32 | WeightEncoding::F16) => 0.005,
            (true, _) => 0.02,
        }
    }

    /// Reads the weights of one output from the GPU.
    fn read_row(&self, matrix: usize, output: usize) -> Vec<f32> {
        let encoding = self.encoding;
        let padded = self.stored_inputs();
        let row = matrix * stored_rows(self.outputs) + output;
        let (part, skipped) = match self.outputs.div_ceil(2) {
            half if self.codes.len() > 1 && output >= half => (1, half),
            _ => (0, 0),
        };
        let read = |buffer, row: usize, bytes| self.gpu.read_bytes(buffer, row * bytes, bytes);
        let codes = read(
            &self.codes[part],
            row - skipped,
            padded * encoding.bits() / 8,
        );
        let scales = read(
            &self.scales,
            row / WEIGHTS_PER_THREAD_LOAD,
            WEIGHTS_PER_THREAD_LOAD * padded / encoding.group_size() * encoding.scale_bytes(),
        );

        let f32_at = |bytes: &[u8], at: usize| f32::from_le_bytes(bytes.as_chunks().0[at]);
        let f16_at = |bytes: &[u8], at: usize| f16::from_le_bytes(bytes.as_chunks().0[at]).to_f32();
        let weight = |at: usize| {
            let group = at / encoding.group_size() * WEIGHTS_PER_THREAD_LOAD
                + row % WEIGHTS_PER_THREAD_LOAD;
            // Within 16 bytes, the word is that of the pair, the half that of its member, and the rest that of the pack.
            let bits = encoding.bits();
            let unit_weights = 128 / bits;
            let bit = at / unit_weights * 128 + at % 8 * 16 + at % unit_weights / 8 * bits;
            let code = || codes[bit / 8] >> (bit % 8) & (u8::MAX >> (8 - bits));
            match encoding {
                WeightEncoding::F32 => f32_at(&codes, at),
                WeightEncoding::F16 => f16_at(&codes, at),
                WeightEncoding::Bf16 => bf16::from_le_bytes(codes.as_chunks().0[at]).to_f32(),
                WeightEncoding::Int8 => (f32::from(code()) - 128.0) * f16_at(&scales, group),
                WeightEncoding::Int4 => {
                    f32::from(code()) * f16_at(&scales, 2 * group) + f16_at(&scales, 2 * group + 1)
                }
                WeightEncoding::Nibbles(_) | WeightEncoding::Bytes(_) => {
                    f32::from(code()) * f32_at(&scales, 2 * group) + f32_at(&scales, 2 * group + 1)
                }
                WeightEncoding::ZeroPointNibbles(_) | WeightEncoding::ZeroPointBytes(_) => {
                    let [zero, a, b, c] = scales.as_chunks().0[group];
                    (f32::from(code()) - f32::from(zero)) * f32::from_le_bytes([0, a, b, c])
                }
                WeightEncoding::Fp8(_) => e4m3(code()) * f32_at(&scales, group),
                WeightEncoding::Fp4 => {
                    e2m1(code())[0] * f32::from_bits(u32::from(scales[group]) << 23)
                }
            }
        };
        (0..self.inputs).map(weight).collect()
    }
}

impl ValueWithErrorBound {
    fn dot(weights: &[f32], x: &[f32], tolerance: f64) -> Self {
        let mut value = 0.0;
        let mut squares = 0.0;
        for (weight, x) in weights.iter().zip(x) {
            let term = f64::from(*weight) * f64::from(*x);
            value += term;
            squares += term * term;
        }
        // The constant covers weights so small that 16 bits round them to zero.
        let bound = tolerance * squares.sqrt() + 1e-5;
        Self { value, bound }
    }

    fn plus(self, term: f32) -> Self {
        Self {
            value: self.value + f64::from(term),
            bound: self.bound + 1e-6 * f64::from(term.abs()),
        }
    }

    fn swiglu(self, up_value: Self) -> Self {
        let limit = f64::from(MATMUL_CHECK_SWIGLU_CLAMP);
        let gate = self.value.clamp(f64::MIN, limit);
        let up = up_value.value.clamp(-limit, limit);
        let silu = gate / (1.0 + (-gate).exp());
        Self {
            value: silu * up,
            // The slope of silu is below 1.1.
            bound: 1.1 * self.bound * (up.abs() + up_value.bound) + silu.abs() * up_value.bound,
        }
    }

    /// Weights that are not finite say nothing about the GPU.
    fn allows(self, got: f32) -> bool {
        !self.bound.is_finite() || (f64::from(got) - self.value).abs() <= self.bound
    }
}

/// Up to `max_count` of `count` indexes, with the first and the last. An odd stride reaches every position within a
/// tile.
fn spread_indexes(count: usize, max_count: usize) -> Vec<usize> {
    let stride = (count / (max_count - 1)).saturating_sub(1) | 1;
    let spread = (0..count - 1).step_by(stride).take(max_count - 1);
    spread.chain([count - 1]).collect()
}
