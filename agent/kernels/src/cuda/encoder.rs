//! What encoders and Whisper need beyond the kernels of language models: GELU, and attention without RoPE or a causal
//! mask. Their keys and values are laid out as a KV cache, for the same attention kernel.

use std::f32::consts::FRAC_1_SQRT_2;

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, grid};
use super::kv_cache::{BlockTable, GpuKvCache};
use crate::{GqaShape, gpu_counters};

/// Consecutive rows that attend to the same slots. Its rows and its slots follow those of the segment before.
#[derive(Debug, Clone, Copy)]
pub struct VarlenSegment {
    pub rows: usize,
    pub slots: usize,
}

impl Gpu {
    /// See [`crate::DeviceOps::gelu`].
    pub fn gelu(&self, x: Tensor<2>) -> Tensor<2> {
        let shape @ [rows, width] = x.dims();
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(out.bytes, out.bytes);
        gelu::launch(
            &self.client,
            grid(rows, 1, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(x).arg(),
            out.arg(),
            width,
        );
        self.wrap(out, shape)
    }

    /// See [`crate::DeviceOps::encoder_attention`]. Rows after the last input get zeros.
    pub fn encoder_attention(
        &self,
        shape: GqaShape,
        qkv: Tensor<2>,
        lengths: &[usize],
    ) -> Tensor<2> {
        let kv_cache = GpuKvCache::unpaged(self, shape, qkv.dims()[0]);
        kv_cache.store_from(shape, 0, qkv.clone());
        let segments = lengths.iter().map(|&length| VarlenSegment {
            rows: length,
            slots: length,
        });
        kv_cache.attend_varlen(shape, qkv, segments)
    }

    /// Copies `parts` consecutive `[heads, dim]` of each row of `x`, from `first_column` on, to the rows of `out` from
    /// `first_row` on, which are `[heads, parts, dim]`.
    fn interleave_heads(
        &self,
        shape: GqaShape,
        x: Tensor<2>,
        first_column: usize,
        parts: usize,
        out: &GpuBuffer,
        first_row: usize,
    ) {
        let [rows, width] = x.dims();
        let bytes = 4 * rows * parts * shape.heads * shape.head_dim;
        gpu_counters::record_traffic(bytes, bytes);
        regroup::launch(
            &self.client,
            grid(rows, parts, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(x).arg(),
            out.arg(),
            width,
            first_column,
            first_row,
            shape.heads,
            shape.head_dim,
        );
    }
}

impl GpuKvCache {
    /// A short-lived, contiguous KV cache in f32.
    pub fn unpaged(gpu: &Gpu, shape: GqaShape, slots: usize) -> Self {
        let width = 2 * shape.heads * shape.head_dim;
        Self::from_tensor(gpu, gpu.wrap(gpu.empty(slots * width), [slots, width]))
    }

    /// Fills the slots of an unpaged cache from `first_slot` on. Each of the `rows` ends with keys, then values.
    pub fn store_from(&self, shape: GqaShape, first_slot: usize, rows: Tensor<2>) {
        let key_column = rows.dims()[1] - self.slot_len;
        self.gpu
            .interleave_heads(shape, rows, key_column, 2, &self.buffer, first_slot);
    }

    /// Attends the queries with which the rows of `x` begin.
    pub fn attend_varlen(
        &self,
        shape: GqaShape,
        x: Tensor<2>,
        segments: impl Iterator<Item = VarlenSegment>,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let rows = x.dims()[0];
        let mut table = Vec::new();
        let mut end = 0;
        let mut max_keys = 0;
        for segment in segments {
            table.extend([segment.slots as u32, (2 * rows + end) as u32].repeat(segment.rows));
            end += segment.slots;
            max_keys = segment.slots.max(max_keys);
        }
        table.resize(2 * rows, 0);
        table.extend(0..end as u32);
        let block_table = BlockTable::new(gpu.upload_words(table), rows, 1, max_keys);

        let queries = gpu.empty(rows * shape.heads * shape.head_dim);
        gpu.interleave_heads(shape, x, 0, 1, &queries, 0);
        self.attend_cached(shape, &queries, &block_table, DType::F32)
    }
}

#[cube(launch)]
fn gelu(x: &[f32], out: &mut [f32], width: usize) {
    let start = CUBE_POS_X as usize * width;
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        let value = x[start + column];
        out[start + column] = 0.5 * value * (1.0 + Erf::erf(value * FRAC_1_SQRT_2));
    }
}

/// A thread block takes one part (queries, keys or values) of one row.
#[cube(launch)]
fn regroup(
    x: &[f32],
    out: &mut [f32],
    width: usize,
    first_column: usize,
    first_row: usize,
    heads: usize,
    dim: usize,
) {
    let row = CUBE_POS_X as usize;
    let part = CUBE_POS_Y as usize;
    let start = row * width + first_column + part * heads * dim;
    for column in range_stepped(UNIT_POS as usize, heads * dim, CUBE_DIM as usize) {
        let head = (first_row + row) * heads + column / dim;
        out[(head * CUBE_COUNT_Y as usize + part) * dim + column % dim] = x[start + column];
    }
}
