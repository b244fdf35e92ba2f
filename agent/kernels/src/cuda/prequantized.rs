//! Matrices on a GPU that keep the codes, scales and column order (GPTQ's act-order) of a quantized checkpoint.

use burn::tensor::DType;
use cubecl::prelude::*;
use izar_formats::model::quantized::{
    GroupScale, QUANT_BLOCK_SIZE, QuantCodeType, QuantizedMatrix,
};
use izar_formats::model::weights::RawDtype;

use super::check::KernelCheckKey;
use super::gpu::{Gpu, GpuBuffer, grid};
use super::matrix::{GpuMatrix, WeightEncoding};
use crate::{LinearInput, PackedWeightFormat, WeightRow, gpu_counters};

/// The input that each column of the weights multiplies. With padding, there are more columns than inputs.
#[derive(Debug, Clone)]
pub struct InputPermutation {
    /// `[matrices, columns]`.
    pub(super) sources: GpuBuffer,
    pub(super) inputs: usize,
}

/// Assigns rows to the matrices of a stack of experts.
#[derive(Clone, Copy)]
pub(super) struct RowExperts<'a> {
    /// The expert of each row.
    pub topk_ids: &'a GpuBuffer,
    /// The first expert of the stack.
    pub first_expert: usize,
}

impl GpuMatrix {
    /// See [`crate::DeviceOps::linear_from_quantized`].
    pub fn from_quantized(gpu: &Gpu, matrix: &QuantizedMatrix, bias: Option<Vec<f32>>) -> Self {
        let shape @ [outputs, columns] = [matrix.rows(), matrix.columns()];
        let spans = matrix.group_ranges();
        let group_size = matrix
            .scheme
            .uniform_group_size(|size| spans.iter().all(|span| span.start.is_multiple_of(size)));
        let group_scales = |output| {
            (0..columns)
                .step_by(group_size)
                .map(matrix.scales_of_row(output))
        };
        let fill_row = |output, codes: &mut [u8], scales: &mut [GroupScale]| {
            codes.copy_from_slice(matrix.row(output).0);
            for (to, scale) in scales.iter_mut().zip(group_scales(output)) {
                *to = scale;
            }
        };
        let gpu_matrix = match matrix.scheme.code {
            QuantCodeType::Integer(bits) => {
                // Tensor cores take nibbles only in whole blocks.
                let has_nibbles = bits == 4 && group_size >= QUANT_BLOCK_SIZE;
                let encoding = match (matrix.scheme.has_compact_scales(), has_nibbles) {
                    (true, true) => WeightEncoding::ZeroPointNibbles(group_size),
                    (true, false) => WeightEncoding::ZeroPointBytes(group_size),
                    (false, true) => WeightEncoding::Nibbles(group_size),
                    (false, false) => WeightEncoding::Bytes(group_size),
                };
                Self::from_integers(gpu, encoding, shape, fill_row, bias)
            }
            QuantCodeType::E4m3 => {
                let scales: Vec<_> = (0..outputs)
                    .flat_map(group_scales)
                    .map(|scale| scale.scale_and_offset()[0])
                    .collect();
                let row_groups = columns.div_ceil(group_size);
                let row = |output| WeightRow::Raw {
                    number: RawDtype::E4m3,
                    bytes: matrix.row(output).0,
                    scales: &scales[output * row_groups..][..row_groups],
                    group_size,
                };
                Self::new(gpu, PackedWeightFormat::F16, shape, row, bias)
            }
        };

        // An expert whose columns happen to be in order must match the others in its stack.
        let identity = || {
            matrix
                .scheme
                .needs_permutation(columns)
                .then(|| (0..columns as u32).collect())
        };
        let permutation =
            matrix
                .permutation
                .clone()
                .or_else(identity)
                .map(|sources| InputPermutation {
                    sources: gpu.upload(u32::as_bytes(&sources)),
                    inputs: matrix.inputs(),
                });
        Self {
            permutation,
            ..gpu_matrix
        }
    }

    /// Permutes the input like the columns of the weights, if they are permuted. With `experts`, that makes a row for
    /// each pair of a row and an expert. Without, rows go round-robin to the matrices.
    pub(super) fn permute_input(
        &self,
        x: LinearInput,
        experts: Option<RowExperts<'_>>,
    ) -> LinearInput {
        let Some(permutation) = &self.permutation else {
            return x;
        };
        let gpu = &self.gpu;
        let check = || {
            let indexes = gpu.upload_words((0..permutation.inputs as u32).collect());
            let matrices = gpu.upload_words((0..self.matrices as u32).collect());
            let each_matrix = RowExperts {
                topk_ids: &matrices,
                first_expert: 0,
            };
            let permuted = self.launch_permute(permutation, &indexes, Some(each_matrix));
            if gpu.read(&permuted) == gpu.read(&permutation.sources) {
                Ok(())
            } else {
                Err("they are in other places".to_owned())
            }
        };
        if let Err(reason) = gpu.check_once(KernelCheckKey::InputPermutation(self.inputs), check) {
            gpu.abort_step(format!("reordering {} inputs", permutation.inputs), reason);
        }

        let x = match x.norm {
            Some(_) => gpu.norm_and_cast(x, DType::F32),
            None => GpuBuffer::from_tensor(x.rows),
        };
        let out = self.launch_permute(permutation, &x, experts);
        let rows = out.bytes / 4 / self.inputs;
        gpu.wrap(out, [rows, self.inputs]).into()
    }

    fn launch_permute(
        &self,
        permutation: &InputPermutation,
        x: &GpuBuffer,
        experts: Option<RowExperts<'_>>,
    ) -> GpuBuffer {
        let gpu = &self.gpu;
        let input_rows = x.bytes / 4 / permutation.inputs;
        let rows = experts.map_or(input_rows, |experts| experts.topk_ids.bytes / 4);
        let out = gpu.empty(rows * self.inputs);
        gpu_counters::record_traffic(x.bytes + out.bytes, out.bytes);
        reorder::launch(
            &gpu.client,
            grid(rows, self.inputs.div_ceil(gpu.block_dim().x as usize), 1),
            gpu.block_dim(),
            x.arg(),
            permutation.sources.arg(),
            // Without `experts`, this argument is ignored.
            experts.map_or(x, |experts| experts.topk_ids).arg(),
            out.arg(),
            u32::from(experts.is_some()),
            experts.map_or(0, |experts| experts.first_expert),
            self.matrices,
            rows / input_rows,
            permutation.inputs,
            self.inputs,
        );
        out
    }
}

#[cube(launch)]
fn reorder(
    x: &[u32],
    sources: &[u32],
    topk_ids: &[u32],
    out: &mut [u32],
    has_topk_ids: u32,
    first_expert: usize,
    matrices: usize,
    repeats: usize,
    inputs: usize,
    columns: usize,
) {
    let row = CUBE_POS_X as usize;
    let column = (CUBE_POS_Y * CUBE_DIM + UNIT_POS) as usize;
    let expert = select(has_topk_ids == 1, topk_ids[row] as usize, row % matrices);
    // The rows for experts on other GPUs are never read.
    let matrix = (expert.max(first_expert) - first_expert).min(matrices - 1);
    if column < columns {
        let source = sources[matrix * columns + column] as usize;
        out[row * columns + column] = x[row / repeats * inputs + source];
    }
}
