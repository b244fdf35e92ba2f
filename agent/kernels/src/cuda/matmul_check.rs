//! Checks a matmul with the model's own matrix and seeded inputs.
//!
//! The GPU computes all of it. The CPU reads some rows of weights back, dequantizes them with code of its own, and
//! computes a sample of the results in f64.
//!
//! In a long prefill, the tensor-core kernel adds a column's K splits in one thread block; in a small batch, a second
//! kernel adds them. The check takes one tile, and has some of its columns added in each way.

use half::{bf16, f16};
use izar_formats::model::minifloat::{e2m1, e4m3};

use super::check::{KernelCheckKey, compare, seeded_values};
use super::gpu::GpuBuffer;
use super::linear::{MatmulEpilogue, RowToMatrixMapping};
use super::matrix::{GpuMatrix, WEIGHTS_PER_THREAD_LOAD, WeightEncoding, stored_rows};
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

impl MatmulFusion {
    pub fn of(x: &LinearInput, epilogue: &MatmulEpilogue) -> Self {
        Self {
            input_stride: x.rows.dims()[1],
            has_norm: x.norm.is_some(),
            has_residual: matches!(epilogue, MatmulEpilogue::Residual(_)),
            has_swiglu: matches!(epilogue, MatmulEpilogue::SwiGlu(_)),
        }
    }
}

impl GpuMatrix {
    /// Returns whether tensor cores compute this matmul correctly. If not, the GPU stops using them.
    pub(super) fn check_tensor_cores(&self, kernel: MatmulKernel, fusion: MatmulFusion) -> bool {
        self.gpu.verify_tensor_cores(
            self.check_key(Some((kernel, fusion))),
            format_args!("a product of {} rows with {self}", kernel.tile_rows),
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
        if !kernel.uses_tensor_cores {
            return self.compare_launch(kernel, fusion, None, &[]);
        }
        let (launches, outputs) = self.check_cases(kernel.has_tile_table);
        launches.into_iter().try_for_each(|whole_columns| {
            self.compare_launch(kernel, fusion, Some(whole_columns), &outputs)
        })
    }

    /// `whole_columns` is for [`GpuMatrix::matmul_on_tensor_cores`]. The sample includes the `required_outputs`.
    fn compare_launch(
        &self,
        kernel: MatmulKernel,
        fusion: MatmulFusion,
        whole_columns: Option<usize>,
        required_outputs: &[usize],
    ) -> Result<(), String> {
        let rows = kernel.tile_rows
            * if kernel.has_tile_table {
                2
            } else {
                self.matrices
            };
        let gpu = &self.gpu;
        let width = fusion.input_stride;
        let outputs = self.outputs / if fusion.has_swiglu { 2 } else { 1 };
        let mut x = seeded_values(rows * width, 1);
        let norm_weight = fusion.has_norm.then(|| seeded_values(width, 2));
        let residual = fusion
            .has_residual
            .then(|| seeded_values(rows * outputs, 3));
        let input = LinearInput {
            rows: gpu.tensor(x.clone(), [rows, width]),
            norm: norm_weight.clone().map(|norm_weight| PendingNorm {
                weight: gpu.tensor(norm_weight, [width]),
                epsilon: MATMUL_CHECK_NORM_EPSILON,
            }),
        };
        let epilogue = match residual.clone() {
            Some(residual) => MatmulEpilogue::Residual(gpu.tensor(residual, [rows, outputs])),
            None if fusion.has_swiglu => MatmulEpilogue::SwiGlu(Some(MATMUL_CHECK_SWIGLU_CLAMP)),
            None => MatmulEpilogue::None,
        };
        let result = self.launch_for_check(kernel, input, epilogue, whole_columns);

        if let Some(norm_weight) = norm_weight {
            host::rms_norm(&mut x, &norm_weight, MATMUL_CHECK_NORM_EPSILON);
        }
        let bias = self.bias.as_ref().map(|bias| gpu.read(bias));
        let mut weights = std::collections::HashMap::new();
        for row in spread_indexes(rows, MATMUL_CHECK_SAMPLE_ROWS) {
            let got = gpu.read_bytes(&result, 4 * row * outputs, 4 * outputs);
            let matrix = self.matrix_for_row(kernel, row);
            let mut sum = |output: usize| {
                let read = || self.read_row(matrix, output);
                let weights = weights.entry((matrix, output)).or_insert_with(read);
                ValueWithErrorBound::dot(weights, &x[row * width..], self.tolerance(kernel))
                    .plus(
                        bias.as_ref()
                            .map_or(0.0, |bias| f32::from_bits(bias[output])),
                    )
                    .plus(
                        residual
                            .as_ref()
                            .map_or(0.0, |residual_rows| residual_rows[row * outputs + output]),
                    )
            };
            for output in spread_indexes(outputs, MATMUL_CHECK_SAMPLE_OUTPUTS)
                .into_iter()
                .chain(required_outputs.iter().copied())
            {
                let expected = if fusion.has_swiglu {
                    sum(output).swiglu(sum(outputs + output))
                } else {
                    sum(output)
                };
                let got = f32::from_le_bytes(got.as_chunks().0[output]);
                if !expected.allows(got) {
                    let expected = expected.value as f32;
                    return Err(format!(
                        "output {output} of row {row} is {got:?}, not {expected:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn launch_for_check(
        &self,
        kernel: MatmulKernel,
        x: LinearInput,
        epilogue: MatmulEpilogue,
        whole_columns: Option<usize>,
    ) -> GpuBuffer {
        let tile_rows = kernel.tile_rows;
        let tile = |first| {
            std::iter::once(self.matrix_for_row(kernel, first)).chain(first..first + tile_rows)
        };
        let words = [tile_rows, 0].into_iter().flat_map(tile);
        let table = &self
            .gpu
            .upload_words(words.map(|word| word as u32).collect());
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
        GpuBuffer::from_tensor(match whole_columns {
            Some(_) => self.matmul_on_tensor_cores(x, mapping, epilogue, tile_rows, whole_columns),
            None => self.launch(kernel, x, mapping, epilogue),
        })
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
        let padded = self.row_packs() * WEIGHTS_PER_THREAD_LOAD;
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
            let nibble = || f32::from(codes[at / 2] >> (4 * (at % 2)) & 15);
            let affine =
                |code: f32| code * f32_at(&scales, 2 * group) + f32_at(&scales, 2 * group + 1);
            match encoding {
                WeightEncoding::F32 => f32_at(&codes, at),
                WeightEncoding::F16 => f16_at(&codes, at),
                WeightEncoding::Bf16 => bf16::from_le_bytes(codes.as_chunks().0[at]).to_f32(),
                WeightEncoding::Int8 => (f32::from(codes[at]) - 128.0) * f16_at(&scales, group),
                WeightEncoding::Int4 => {
                    nibble() * f16_at(&scales, 2 * group) + f16_at(&scales, 2 * group + 1)
                }
                WeightEncoding::Nibbles(_) => affine(nibble()),
                WeightEncoding::Bytes(_) => affine(codes[at].into()),
                WeightEncoding::Fp8(_) => e4m3(codes[at]) * f32_at(&scales, group),
                WeightEncoding::Fp4 => {
                    e2m1(codes[at / 2])[at % 2] * f32::from_bits(u32::from(scales[group]) << 23)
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
