//! LoRA adapters on a card: two small products for each matrix of each adapter in a step.
//!
//! All adapters share one buffer, so neither their number nor the allocator's pages can exhaust the card.

use std::sync::Arc;

use burn::tensor::{Bytes, DType, Tensor};
use cubecl::prelude::*;
use half::f16;
use izar_formats::adapter::{CARD_BYTES, SCALE};

use super::card::{Buffer, Card, PLANES, grid};
use super::nvidia::converge;
use crate::low_rank::{LowRank, Run};
use crate::{Input, ledger};

/// Every device can bind a part of a buffer that begins at a multiple of this.
const ALIGNMENT: usize = 256;

/// The memory for adapters. It is filled from its start, and emptied when it is full. The adapters that
/// are still in use are then copied again; the engine's budget ensures that they fit together.
#[derive(Default)]
pub(super) struct Arena {
    /// Allocated for the first adapter.
    memory: Option<Buffer>,
    used_bytes: usize,
    /// Each is valid until it is dropped here.
    copies: Vec<Arc<Buffer>>,
}

impl Card {
    /// See [`crate::Ops::add_low_rank`].
    pub fn add_low_rank(&self, x: Input, y: Tensor<2>, runs: &[Run<'_>]) -> Tensor<2> {
        let inputs = x.rows.dims()[1];
        let shape = y.dims();
        let x = match x.norm {
            Some(_) => self.rounded(x, DType::F32),
            None => Buffer::of(x.rows),
        };
        let y = Buffer::of(y);
        for (parts, rows) in by_adapter(runs) {
            let count = rows.len();
            let rows = self.words(rows);
            for part in parts {
                let weights = self.copy_of(part);
                let low = self.empty(count * part.rank);
                let outputs = part.outputs.len();
                ledger::moved(weights.bytes + 4 * count * inputs, 4 * count * outputs);
                lower::launch(
                    &self.client,
                    grid(part.rank.div_ceil(PLANES), count, 1),
                    self.cube(),
                    x.arg(),
                    rows.arg(),
                    weights.arg_of(2),
                    low.arg(),
                    inputs,
                    part.rank,
                    self.lanes,
                );
                raise::launch(
                    &self.client,
                    grid(outputs.div_ceil(self.cube().x as usize), count, 1),
                    self.cube(),
                    low.arg(),
                    rows.arg(),
                    weights.arg_of(2),
                    y.arg(),
                    part.a.len(),
                    part.rank,
                    part.outputs.start,
                    outputs,
                    shape[1],
                );
            }
        }
        self.wrap(y, shape)
    }

    /// See [`crate::Ops::swiglu`]. It gives the bits of the gate that follows a product, so a sequence is not
    /// affected by the adapters of others.
    pub fn swiglu(&self, gate_up: Tensor<2>) -> Tensor<2> {
        let [rows, both] = gate_up.dims();
        let out = self.empty(rows * both / 2);
        ledger::moved(2 * out.bytes, out.bytes);
        swiglu::launch(
            &self.client,
            grid(rows, 1, 1),
            self.cube(),
            Buffer::of(gate_up).arg(),
            out.arg(),
            both / 2,
        );
        self.wrap(out, [rows, both / 2])
    }

    /// Returns A and B on the card, for the kernels that are launched before the next call. Copies and
    /// kernels share a stream, so a copy never overwrites what an earlier kernel has yet to read.
    fn copy_of(&self, part: &LowRank) -> Buffer {
        let mut known = part.on_card.lock().expect("a panic ends the worker");
        if let Some(copy) = known.upgrade() {
            return Buffer::clone(&copy);
        }
        let mut both = [&part.a[..], &part.b].concat();
        both.resize(both.len().next_multiple_of(ALIGNMENT / 2), f16::ZERO);
        let bytes = 2 * both.len();

        let mut arena = self.adapters.lock().expect("a panic ends the worker");
        let allocate =
            || self.lasting(LowRank::budget(CARD_BYTES).min(self.buffer_limit(2) as usize));
        let memory = arena.memory.get_or_insert_with(allocate).clone();
        if arena.used_bytes + bytes > memory.bytes {
            arena.copies.clear();
            arena.used_bytes = 0;
        }
        let copy = memory.part(arena.used_bytes, bytes);
        self.client.write(&copy.handle, Bytes::from_elems(both));
        arena.used_bytes += bytes;
        let shared = Arc::new(copy.clone());
        *known = Arc::downgrade(&shared);
        arena.copies.push(shared);
        copy
    }
}

/// The rows of each adapter.
fn by_adapter<'a>(runs: &[Run<'a>]) -> Vec<(&'a [LowRank], Vec<u32>)> {
    let mut adapters: Vec<(&[LowRank], Vec<u32>)> = Vec::new();
    for (rows, parts) in runs {
        let rows = rows.start as u32..rows.end as u32;
        match adapters
            .iter_mut()
            .find(|(known, _)| std::ptr::eq(*known, *parts))
        {
            Some((_, all)) => all.extend(rows),
            None => adapters.push((parts, rows.collect())),
        }
    }
    adapters
}

/// A plane computes one number of `low`, `[rows, rank]`.
#[cube(launch)]
fn lower(
    x: &[f32],
    rows: &[u32],
    weights: &[f16],
    low: &mut [f32],
    inputs: usize,
    rank: usize,
    #[comptime] lanes: usize,
) {
    let index = ABSOLUTE_POS_X as usize / lanes;
    let lane = UNIT_POS as usize % lanes;
    if index < rank {
        let start = rows[CUBE_POS_Y as usize] as usize * inputs;
        let mut sum = 0.0f32;
        for column in range_stepped(lane, inputs, lanes) {
            sum = fma(
                x[start + column],
                f32::cast_from(weights[index * inputs + column]),
                sum,
            );
        }
        converge();
        sum = plane_sum(sum);
        if lane == 0 {
            low[CUBE_POS_Y as usize * rank + index] = sum * SCALE;
        }
    }
}

/// A thread adds to one number of `y`, whose rows have `width`. B begins at the weight `b`.
#[cube(launch)]
fn raise(
    low: &[f32],
    rows: &[u32],
    weights: &[f16],
    y: &mut [f32],
    b: usize,
    rank: usize,
    first: usize,
    outputs: usize,
    width: usize,
) {
    let output = ABSOLUTE_POS_X as usize;
    let row = CUBE_POS_Y as usize;
    if output < outputs {
        let mut sum = 0.0f32;
        for index in 0..rank {
            sum = fma(
                low[row * rank + index],
                f32::cast_from(weights[b + index * outputs + output]),
                sum,
            );
        }
        y[rows[row] as usize * width + first + output] += sum;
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
