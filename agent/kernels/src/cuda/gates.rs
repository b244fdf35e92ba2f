//! The kernels of [`crate::gates`]. A thread takes one element.

use burn::tensor::Tensor;
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, grid};
use crate::{GqaShape, gpu_counters};

impl Gpu {
    /// See [`crate::DeviceOps::strip_gates`].
    pub fn strip_gates(&self, shape: GqaShape, projected: Tensor<2>) -> Tensor<2> {
        let [rows, stride] = projected.dims();
        let query_width = shape.heads * shape.head_dim;
        let width = stride - query_width;
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(out.bytes, out.bytes);
        skip_gates::launch(
            &self.client,
            self.elementwise_grid(rows, width),
            self.block_dim(),
            GpuBuffer::from_tensor(projected).arg(),
            out.arg(),
            width,
            query_width,
            shape.head_dim,
        );
        self.wrap(out, [rows, width])
    }

    /// With a `head_dim`, this is [`crate::DeviceOps::gate_heads`]; otherwise [`crate::DeviceOps::gate_rows`].
    pub fn apply_gates(
        &self,
        x: Tensor<2>,
        logits: Tensor<2>,
        head_dim: Option<usize>,
    ) -> Tensor<2> {
        let [rows, width] = x.dims();
        let stride = logits.dims()[1];
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(2 * out.bytes, out.bytes);
        apply_gates::launch(
            &self.client,
            self.elementwise_grid(rows, width),
            self.block_dim(),
            GpuBuffer::from_tensor(x).arg(),
            GpuBuffer::from_tensor(logits).arg(),
            out.arg(),
            width,
            stride,
            head_dim.unwrap_or(1),
            head_dim.is_some(),
        );
        self.wrap(out, [rows, width])
    }

    /// A grid with a thread for each element: the column is its x, and the row its y.
    pub(super) fn elementwise_grid(&self, rows: usize, width: usize) -> CubeCount {
        grid(width.div_ceil(self.block_dim().x as usize), rows, 1)
    }
}

#[cube]
pub fn sigmoid(x: f32) -> f32 {
    1.0f32 / (1.0f32 + (-x).min(80.0f32).exp())
}

#[cube(launch)]
fn skip_gates(projected: &[f32], out: &mut [f32], width: usize, query_width: usize, dim: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        let skipped = select(column < query_width, column / dim * dim, query_width);
        out[row * width + column] = projected[row * (width + query_width) + column + skipped];
    }
}

#[cube(launch)]
fn apply_gates(
    x: &[f32],
    logits: &[f32],
    out: &mut [f32],
    width: usize,
    stride: usize,
    dim: usize,
    #[comptime] has_heads: bool,
) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        let mut logit_index = row * stride;
        if has_heads {
            logit_index += column + (column / dim + 1) * dim;
        }
        out[row * width + column] = x[row * width + column] * sigmoid(logits[logit_index]);
    }
}
