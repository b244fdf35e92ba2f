//! Row-wise operations that are not fused into a matmul: norms, RoPE and gathers. Also reductions over a thread block.
//!
//! A thread block takes one row. Each of its warps computes the row's sums for itself, which needs no barrier.

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, element_type, grid};
use super::linear::inverse_rms;
use super::nvidia::converge;
use super::step::{GpuAttentionMetadata, bucket_rows};
use crate::linear::PendingNorm;
use crate::{LayerNorm, LinearInput, gpu_counters};

impl Gpu {
    /// Like Burn's `zeros`, without gaps between the rows.
    pub fn zeros(&self, [rows, width]: [usize; 2]) -> Tensor<2> {
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(0, out.bytes);
        let thread_blocks = self.grid_over([rows, width]);
        fill_zeros::launch(
            &self.client,
            thread_blocks,
            self.block_dim(),
            out.arg(),
            width,
        );
        self.wrap(out, [rows, width])
    }

    /// A grid with a thread for each element. Rows are its second axis.
    pub(super) fn grid_over(&self, [rows, width]: [usize; 2]) -> CubeCount {
        grid(width.div_ceil(self.block_dim().x as usize), rows, 1)
    }

    /// The memory of a tensor, for a kernel that changes it, and with it any clones.
    pub(super) fn buffer_for_update(&self, x: &mut Tensor<2>) -> GpuBuffer {
        let buffer = GpuBuffer::from_tensor(x.clone());
        *x = self.wrap(buffer.clone(), x.dims());
        buffer
    }

    /// See [`crate::DeviceOps::layer_norm`].
    pub fn layer_norm(&self, x: Tensor<2>, norm: &LayerNorm) -> Tensor<2> {
        let shape = x.dims();
        let input = LinearInput {
            rows: x,
            norm: Some(PendingNorm::new(norm.weight.clone(), norm.epsilon)),
        };
        let bias = GpuBuffer::from_tensor(norm.bias.clone());
        self.wrap(self.launch_norm(input, Some(bias), DType::F32), shape)
    }

    /// See [`crate::DeviceOps::apply_rope`]. Channels beyond the metadata's pairs stay as they are.
    pub fn apply_rope(
        &self,
        x: Tensor<3>,
        metadata: &GpuAttentionMetadata,
        interleaved: bool,
    ) -> Tensor<3> {
        let shape @ [rows, heads, dim] = x.dims();
        let x = GpuBuffer::from_tensor(x);
        let out = self.empty(rows * heads * dim);
        gpu_counters::record_traffic(x.bytes, out.bytes);
        rotate::launch(
            &self.client,
            grid(rows, heads, 1),
            self.block_dim(),
            x.arg(),
            metadata.cos_sin.arg(),
            out.arg(),
            dim,
            metadata.rope_pairs,
            interleaved,
        );
        self.wrap(out, shape)
    }

    /// Returns the rows with these indexes, and repeats the last until they fill a bucket.
    pub fn select_rows(&self, x: Tensor<2>, row_indexes: &[usize]) -> Tensor<2> {
        let rows = bucket_rows(row_indexes.len());
        let width = x.dims()[1];
        let index = |row: usize| row_indexes[row.min(row_indexes.len() - 1)] as u32;
        let indexes = self.upload_words((0..rows).map(index).collect());
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(out.bytes, out.bytes);
        gather::launch(
            &self.client,
            grid(rows, 1, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(x).arg(),
            indexes.arg(),
            out.arg(),
            width,
        );
        self.wrap(out, [rows, width])
    }

    /// Applies the input's norm, if it has one, and rounds to `dtype`.
    pub(super) fn norm_and_cast(&self, x: LinearInput, dtype: DType) -> GpuBuffer {
        self.launch_norm(x, None, dtype)
    }

    /// With a bias, this is a layer norm.
    fn launch_norm(&self, x: LinearInput, bias: Option<GpuBuffer>, dtype: DType) -> GpuBuffer {
        let [rows, width] = x.rows.dims();
        let epsilon = x.norm.as_ref().map(|norm| norm.epsilon);
        let norm_weight = x.norm.map(|norm| norm.weight);
        let out = self.empty((rows * width * dtype.size()).div_ceil(4));
        gpu_counters::record_traffic(4 * rows * width, out.bytes);
        normalize::launch(
            &self.client,
            grid(rows, 1, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(x.rows).arg(),
            norm_weight
                .map(|norm_weight| GpuBuffer::from_tensor(norm_weight).arg())
                .into(),
            bias.as_ref().map(GpuBuffer::arg).into(),
            out.sized_arg(dtype.size()),
            width,
            epsilon.unwrap_or(0.0),
            self.warp_size,
            element_type(dtype),
        );
        out
    }
}

#[cube(launch)]
fn normalize<F: Float>(
    x: &[f32],
    norm_weight: ComptimeOption<&[f32]>,
    bias: ComptimeOption<&[f32]>,
    out: &mut [F],
    width: usize,
    epsilon: f32,
    #[comptime] warp_size: usize,
    #[define(F)] _type: ElemType,
) {
    let start = CUBE_POS_X as usize * width;
    let mut mean = 0.0f32;
    if comptime!(bias.is_some()) {
        for column in range_stepped(UNIT_POS as usize % warp_size, width, warp_size) {
            mean += x[start + column];
        }
        converge();
        mean = plane_sum(mean) / width as f32;
    }
    let mut scale = 1.0f32;
    if comptime!(norm_weight.is_some()) {
        scale = norm_scale(x, start, width, mean, epsilon, warp_size);
    }
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        let mut value = (x[start + column] - mean) * scale;
        #[comptime]
        if let ComptimeOption::Some(norm_weight) = norm_weight {
            value *= norm_weight[column];
        }
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            value += bias[column];
        }
        out[start + column] = F::cast_from(value);
    }
}

/// One over the root mean square of `count` elements around their `mean`. A whole warp must call it.
#[cube]
pub fn norm_scale(
    x: &[f32],
    start: usize,
    count: usize,
    mean: f32,
    epsilon: f32,
    #[comptime] warp_size: usize,
) -> f32 {
    let mut squares = 0.0f32;
    for column in range_stepped(UNIT_POS as usize % warp_size, count, warp_size) {
        let value = x[start + column] - mean;
        squares = fma(value, value, squares);
    }
    converge();
    inverse_rms(plane_sum(squares), count, epsilon)
}

#[cube(launch)]
fn rotate(
    x: &[f32],
    cos_sin: &[f32],
    out: &mut [f32],
    dim: usize,
    rope_pairs: usize,
    #[comptime] interleaved: bool,
) {
    let row = CUBE_POS_X as usize;
    let start = (row * CUBE_COUNT_Y as usize + CUBE_POS_Y as usize) * dim;
    for channel in range_stepped(UNIT_POS as usize, dim, CUBE_DIM as usize) {
        let mut value = x[start + channel];
        if channel < 2 * rope_pairs {
            let (partner, cos, sin) = rope_terms(cos_sin, row, channel, rope_pairs, interleaved);
            value = fma(value, cos, x[start + partner] * sin);
        }
        out[start + channel] = value;
    }
}

/// Returns the other channel of a channel's pair, and the factors of both in the rotated channel.
#[cube]
pub fn rope_terms(
    cos_sin: &[f32],
    row: usize,
    channel: usize,
    rope_pairs: usize,
    #[comptime] interleaved: bool,
) -> (usize, f32, f32) {
    let partner = if interleaved {
        channel ^ 1
    } else {
        (channel + rope_pairs) % (2 * rope_pairs)
    };
    let pair = if interleaved {
        channel / 2
    } else {
        channel % rope_pairs
    };
    let at = 2 * (row * rope_pairs + pair);
    let sin = cos_sin[at + 1];
    (partner, cos_sin[at], select(partner > channel, -sin, sin))
}

#[cube(launch)]
fn fill_zeros(out: &mut [f32], width: usize) {
    if (ABSOLUTE_POS_X as usize) < width {
        out[CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize] = 0.0;
    }
}

#[cube(launch)]
fn gather(x: &[f32], indexes: &[u32], out: &mut [f32], width: usize) {
    let row = CUBE_POS_X as usize;
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        out[row * width + column] = x[indexes[row] as usize * width + column];
    }
}

/// The warps in a thread block whose threads work together on one long row.
pub const WARPS_PER_WIDE_BLOCK: usize = 32;

/// Sums a number over a block of [`WARPS_PER_WIDE_BLOCK`] warps, in a fixed order. All threads must call it.
#[cube]
pub fn block_reduce_sum(value: f32, shared: &mut [f32], #[comptime] warp_size: usize) -> f32 {
    converge();
    share_warp_value(plane_sum(value), shared, warp_size);
    let mut sum = 0.0f32;
    #[unroll]
    for warp in 0..WARPS_PER_WIDE_BLOCK {
        sum += shared[warp];
    }
    sum
}

/// Like [`block_reduce_sum`], for the largest number.
#[cube]
pub fn block_reduce_max(value: f32, shared: &mut [f32], #[comptime] warp_size: usize) -> f32 {
    converge();
    share_warp_value(plane_max(value), shared, warp_size);
    let mut largest = shared[0];
    #[unroll]
    for warp in 1..WARPS_PER_WIDE_BLOCK {
        largest = largest.max(shared[warp]);
    }
    largest
}

/// Writes one value of each warp to shared memory, where all threads can read it.
#[cube]
pub fn share_warp_value(value: f32, shared: &mut [f32], #[comptime] warp_size: usize) {
    // Others may still be reading the last numbers.
    sync_cube();
    if (UNIT_POS as usize).is_multiple_of(warp_size) {
        shared[UNIT_POS as usize / warp_size] = value;
    }
    sync_cube();
}
