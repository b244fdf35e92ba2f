//! What DeepSeek-V4's windowed attention needs around its matmuls: the norms and RoPE of heads, and the compression of
//! tokens into KV cache entries.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::KvCompressionSpec;

use super::gpu::{Gpu, GpuBuffer, MIN_LOGIT, WARPS_PER_BLOCK, grid};
use super::kv_cache::{BlockTable, GpuKvCache, key_count, key_slot};
use super::nvidia::converge;
use super::rows::norm_scale;
use crate::gpu_counters;

/// What [`Gpu::rope_in_place`] does to each head.
#[derive(Debug, Clone, Copy)]
pub enum InPlaceRopeOp<'a> {
    Forward,
    Inverse,
    /// Applies an RMSNorm with this epsilon and perhaps a weight, `[dim]`, then rotates forward.
    NormThenForward(f32, Option<&'a Tensor<1>>),
}

impl Gpu {
    /// Like [`crate::host::RopeAngles::rotate`], in place. `x` is `[rows, heads * dim]`, and `angles` is
    /// `[rows, pairs]` of cosine and sine.
    pub fn rope_in_place(
        &self,
        x: &mut Tensor<2>,
        dim: usize,
        angles: &Tensor<2>,
        mode: InPlaceRopeOp<'_>,
    ) {
        let [rows, rotary_dim] = angles.dims();
        let heads = x.dims()[1] / dim;
        let (sign, epsilon, norm_weight) = match mode {
            InPlaceRopeOp::Forward => (1.0, None, None),
            InPlaceRopeOp::Inverse => (-1.0, None, None),
            InPlaceRopeOp::NormThenForward(epsilon, norm_weight) => {
                (1.0, Some(epsilon), norm_weight)
            }
        };
        let bytes = 4 * rows * heads * epsilon.map_or(rotary_dim, |_| dim);
        gpu_counters::record_traffic(bytes, bytes);
        turn_heads::launch(
            &self.client,
            grid(heads.div_ceil(WARPS_PER_BLOCK), rows, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(angles.clone()).arg(),
            norm_weight
                .map(|norm_weight| GpuBuffer::from_tensor(norm_weight.clone()).arg())
                .into(),
            self.buffer_for_update(x).arg(),
            heads,
            dim,
            rotary_dim,
            sign,
            epsilon.unwrap_or(0.0),
            epsilon.is_some(),
            self.warp_size,
        );
    }
}

impl GpuKvCache {
    /// [`crate::host::entries::compress`] over the tokens that `block_table` lists for each row, in an f32 cache. They
    /// begin with a group; a row that does not end one gets zeros. `bias`, `[ratio, groups, dim]`, is added to the
    /// gates. Returns `[rows, dim]`.
    pub fn compress(
        &self,
        block_table: &BlockTable,
        shape: KvCompressionSpec,
        bias: Option<&Tensor<1>>,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let dim = self.slot_len / 2 / shape.groups();
        let out = gpu.empty(block_table.rows * dim);
        gpu_counters::record_traffic(4 * block_table.rows * self.slot_len, out.bytes);
        compress::launch(
            &gpu.client,
            gpu.grid_over([block_table.rows, dim]),
            gpu.block_dim(),
            self.arg(),
            block_table.buffer.arg(),
            bias.map(|bias| GpuBuffer::from_tensor(bias.clone()).arg())
                .into(),
            out.arg(),
            dim,
            self.slot_len / 2,
            shape.ratio,
            block_table.block_size,
        );
        gpu.wrap(out, [block_table.rows, dim])
    }
}

/// A warp takes one head. The two threads of a pair exchange their channels and their angle.
#[cube(launch)]
fn turn_heads(
    angles: &[f32],
    norm_weight: ComptimeOption<&[f32]>,
    x: &mut [f32],
    heads: usize,
    dim: usize,
    rotary_dim: usize,
    sign: f32,
    epsilon: f32,
    #[comptime] is_normed: bool,
    #[comptime] warp_size: usize,
) {
    let (row, head) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize / warp_size);
    if head >= heads {
        terminate!();
    }
    let lane = UNIT_POS as usize % warp_size;
    let start = (row * heads + head) * dim;
    let mut scale = 1.0f32;
    if is_normed {
        scale = norm_scale(&*x, start, dim, 0.0f32, epsilon, warp_size);
        for channel in range_stepped(lane, dim - rotary_dim, warp_size) {
            x[start + channel] *= channel_scale(norm_weight, channel, scale);
        }
    }
    for begin in range_stepped(0usize, rotary_dim, warp_size) {
        let rotary_index = (begin + lane).min(rotary_dim - 1);
        let channel = dim - rotary_dim + rotary_index;
        let value = x[start + channel] * channel_scale(norm_weight, channel, scale);
        let angle = angles[row * rotary_dim + rotary_index];
        converge();
        let other = plane_shuffle(value, (lane ^ 1) as u32);
        let cos = plane_shuffle(angle, (lane / 2 * 2) as u32);
        let sin = plane_shuffle(angle, (lane | 1) as u32) * select(lane % 2 == 1, sign, -sign);
        if begin + lane < rotary_dim {
            x[start + channel] = fma(value, cos, other * sin);
        }
    }
}

#[cube]
fn channel_scale(norm_weight: ComptimeOption<&[f32]>, channel: usize, scale: f32) -> f32 {
    let mut product = scale;
    #[comptime]
    if let ComptimeOption::Some(norm_weight) = norm_weight {
        product *= norm_weight[channel];
    }
    product
}

/// A thread takes one channel, with an online softmax. A token has `width` values, then their gates.
#[cube(launch)]
fn compress(
    tokens: &[f32],
    table: &[u32],
    bias: ComptimeOption<&[f32]>,
    out: &mut [f32],
    dim: usize,
    width: usize,
    ratio: usize,
    #[comptime] block_size: usize,
) {
    let (row, channel) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if channel >= dim {
        terminate!();
    }
    let listed = key_count(table, row);
    let count = select(listed.is_multiple_of(ratio), listed, 0);
    let mut largest = MIN_LOGIT.runtime();
    let mut total = 0.0f32;
    let mut sum = 0.0f32;
    for token in 0..count {
        let column = select(token + ratio < count, 0, width - dim) + channel;
        let at = key_slot(table, row, token, block_size) * 2 * width + column;
        let mut gate = tokens[at + width];
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            gate += bias[token % ratio * width + column];
        }
        let old_scale = (largest - largest.max(gate)).exp();
        largest = largest.max(gate);
        let weight = (gate - largest).exp();
        total = fma(total, old_scale, weight);
        sum = fma(tokens[at], weight, sum * old_scale);
    }
    out[row * dim + channel] = select(count > 0, sum / total, 0.0);
}
