//! LoRA adapters on a GPU: two small matmuls (shrink and expand) for each matrix of each adapter in a step.
//!
//! All adapters share one buffer, so neither their number nor the allocator's pages can exhaust the GPU.

use std::sync::Arc;

use burn::tensor::{Bytes, DType, Tensor};
use cubecl::prelude::*;
use half::f16;
use izar_formats::adapter::{GPU_ADAPTER_POOL_BYTES, LORA_SCALE};

use super::gpu::{Gpu, GpuBuffer, WARPS_PER_BLOCK, grid};
use super::nvidia::converge;
use crate::lora::{LoraSegment, LoraWeights};
use crate::{LinearInput, gpu_counters};

/// Every device can bind a part of a buffer that begins at a multiple of this.
const LORA_BUFFER_ALIGNMENT_BYTES: usize = 256;

/// The memory for adapters. It is filled from its start, and emptied when it is full. The adapters that
/// are still in use are then copied again; the engine's budget ensures that they fit together.
#[derive(Default)]
pub(super) struct LoraArena {
    /// Allocated for the first adapter.
    memory: Option<GpuBuffer>,
    used_bytes: usize,
    /// Each is valid until it is dropped here.
    copies: Vec<Arc<GpuBuffer>>,
}

impl Gpu {
    /// See [`crate::DeviceOps::add_lora`].
    pub fn add_lora(
        &self,
        x: LinearInput,
        y: Tensor<2>,
        segments: &[LoraSegment<'_>],
    ) -> Tensor<2> {
        let inputs = x.rows.dims()[1];
        let shape = y.dims();
        let x = match x.norm {
            Some(_) => self.norm_and_cast(x, DType::F32),
            None => GpuBuffer::from_tensor(x.rows),
        };
        let y = GpuBuffer::from_tensor(y);
        for (loras, rows) in rows_by_adapter(segments) {
            let count = rows.len();
            let rows = self.upload_words(rows);
            for lora in loras {
                let weights = self.upload_lora(lora);
                let shrunk = self.empty(count * lora.rank);
                let outputs = lora.outputs.len();
                gpu_counters::record_traffic(
                    weights.bytes + 4 * count * inputs,
                    4 * count * outputs,
                );
                lower::launch(
                    &self.client,
                    grid(lora.rank.div_ceil(WARPS_PER_BLOCK), count, 1),
                    self.block_dim(),
                    x.arg(),
                    rows.arg(),
                    weights.sized_arg(2),
                    shrunk.arg(),
                    inputs,
                    lora.rank,
                    self.warp_size,
                );
                raise::launch(
                    &self.client,
                    grid(outputs.div_ceil(self.block_dim().x as usize), count, 1),
                    self.block_dim(),
                    shrunk.arg(),
                    rows.arg(),
                    weights.sized_arg(2),
                    y.arg(),
                    lora.a.len(),
                    lora.rank,
                    lora.outputs.start,
                    outputs,
                    shape[1],
                );
            }
        }
        self.wrap(y, shape)
    }

    /// See [`crate::DeviceOps::swiglu`]. It gives the same bits as the matmul's SwiGLU epilogue, so a sequence is not
    /// affected by the adapters of others.
    pub fn swiglu(&self, gate_up: Tensor<2>) -> Tensor<2> {
        if self.can_use_matmul_swiglu() {
            self.swiglu_like_matmul(gate_up)
        } else {
            self.swiglu_portable(gate_up)
        }
    }

    pub(super) fn swiglu_portable(&self, gate_up: Tensor<2>) -> Tensor<2> {
        let [rows, gate_up_width] = gate_up.dims();
        let out = self.empty(rows * gate_up_width / 2);
        gpu_counters::record_traffic(2 * out.bytes, out.bytes);
        swiglu::launch(
            &self.client,
            grid(rows, 1, 1),
            self.block_dim(),
            GpuBuffer::from_tensor(gate_up).arg(),
            out.arg(),
            gate_up_width / 2,
        );
        self.wrap(out, [rows, gate_up_width / 2])
    }

    /// Returns A and B on the GPU, for the kernels that are launched before the next call. Copies and
    /// kernels share a stream, so a copy never overwrites what an earlier kernel has yet to read.
    fn upload_lora(&self, lora: &LoraWeights) -> GpuBuffer {
        let mut cached = lora.gpu_copy.lock().expect("a panic ends the worker");
        if let Some(copy) = cached.upgrade() {
            return GpuBuffer::clone(&copy);
        }
        let mut a_and_b = [&lora.a[..], &lora.b].concat();
        a_and_b.resize(
            a_and_b
                .len()
                .next_multiple_of(LORA_BUFFER_ALIGNMENT_BYTES / 2),
            f16::ZERO,
        );
        let bytes = 2 * a_and_b.len();

        let mut arena = self.lora_arena.lock().expect("a panic ends the worker");
        let allocate = || {
            self.alloc_persistent(
                LoraWeights::memory_budget(GPU_ADAPTER_POOL_BYTES)
                    .min(self.max_buffer_bytes(2) as usize),
            )
        };
        let memory = arena.memory.get_or_insert_with(allocate).clone();
        if arena.used_bytes + bytes > memory.bytes {
            arena.copies.clear();
            arena.used_bytes = 0;
        }
        let copy = memory.slice(arena.used_bytes, bytes);
        self.client.write(&copy.handle, Bytes::from_elems(a_and_b));
        arena.used_bytes += bytes;
        let shared = Arc::new(copy.clone());
        *cached = Arc::downgrade(&shared);
        arena.copies.push(shared);
        copy
    }
}

/// The rows of each adapter.
fn rows_by_adapter<'a>(segments: &[LoraSegment<'a>]) -> Vec<(&'a [LoraWeights], Vec<u32>)> {
    let mut adapters: Vec<(&[LoraWeights], Vec<u32>)> = Vec::new();
    for (rows, loras) in segments {
        let rows = rows.start as u32..rows.end as u32;
        match adapters
            .iter_mut()
            .find(|(known, _)| std::ptr::eq(*known, *loras))
        {
            Some((_, adapter_rows)) => adapter_rows.extend(rows),
            None => adapters.push((loras, rows.collect())),
        }
    }
    adapters
}

/// The shrink, `x Aᵀ`. A warp computes one element of `shrunk`, `[rows, rank]`.
#[cube(launch)]
fn lower(
    x: &[f32],
    rows: &[u32],
    weights: &[f16],
    shrunk: &mut [f32],
    inputs: usize,
    rank: usize,
    #[comptime] warp_size: usize,
) {
    let index = ABSOLUTE_POS_X as usize / warp_size;
    let lane = UNIT_POS as usize % warp_size;
    if index < rank {
        let start = rows[CUBE_POS_Y as usize] as usize * inputs;
        let mut sum = 0.0f32;
        for column in range_stepped(lane, inputs, warp_size) {
            sum = fma(
                x[start + column],
                f32::cast_from(weights[index * inputs + column]),
                sum,
            );
        }
        converge();
        sum = plane_sum(sum);
        if lane == 0 {
            shrunk[CUBE_POS_Y as usize * rank + index] = sum * LORA_SCALE;
        }
    }
}

/// The expand. A thread adds to one element of `y`, whose rows have `width`. B begins at `b_offset` in `weights`.
#[cube(launch)]
fn raise(
    shrunk: &[f32],
    rows: &[u32],
    weights: &[f16],
    y: &mut [f32],
    b_offset: usize,
    rank: usize,
    first_output: usize,
    outputs: usize,
    width: usize,
) {
    let output = ABSOLUTE_POS_X as usize;
    let row = CUBE_POS_Y as usize;
    if output < outputs {
        let mut sum = 0.0f32;
        for index in 0..rank {
            sum = fma(
                shrunk[row * rank + index],
                f32::cast_from(weights[b_offset + index * outputs + output]),
                sum,
            );
        }
        y[rows[row] as usize * width + first_output + output] += sum;
    }
}

#[cube(launch)]
fn swiglu(gate_up: &[f32], out: &mut [f32], width: usize) {
    let row = CUBE_POS_X as usize;
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        let gate = gate_up[2 * row * width + column];
        out[row * width + column] =
            gate / (1.0 + (-gate).exp()) * gate_up[(2 * row + 1) * width + column];
    }
}
