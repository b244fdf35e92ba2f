//! Products on tensor cores: one kernel for dense and quantized matrices, heads and experts.
//!
//! Weights pass through shared memory as they are stored, and are decoded in registers. The tensor
//! cores multiply the bare codes with the input in bf16; each group's scale is applied to its sum in
//! f32, and its offset to the sum of its inputs. So no weight is rounded a second time.
//!
//! A matrix with too few outputs for the whole card is split along its inputs, at every size of batch.
//!
//! Source: Frantar et al. 2024, "MARLIN".

use burn::tensor::Tensor;

use super::{PROCESSORS, Source};
use crate::cuda::card::{Buffer, grid};
use crate::cuda::linear::{Epilogue, Rows};
use crate::cuda::matrix::{Coding, Matrix, OCTET, stored_rows};
use crate::{Input, ledger};

/// The outputs of a block, which has as many threads.
const OUTPUTS: usize = 128;
/// The bits of a row of weights in one stage of the kernel's pipeline.
const STAGE_BITS: usize = 512;
/// A shorter split would write about as much as it reads.
const SPLIT_INPUTS: usize = 256;
/// Threads in a block of the kernels before and after the product.
const THREADS: usize = 256;

impl Matrix {
    pub(in crate::cuda) fn suits_tensor_cores(&self) -> bool {
        self.card.uses_tensor_cores()
            && !matches!(self.coding, Coding::Fp8(group) if !group.is_multiple_of(32))
    }

    /// The rows that a block takes. Quantized weights meet more of the input in a stage.
    pub(in crate::cuda) fn tensor_tile(&self, rows: usize) -> usize {
        let most = if self.coding.bits() == 16 { 128 } else { 64 };
        rows.next_power_of_two().clamp(8, most)
    }

    /// Like [`Matrix::portable`].
    pub(in crate::cuda) fn on_tensor_cores(
        &self,
        x: Input,
        order: Rows<'_>,
        epilogue: Epilogue,
    ) -> Tensor<2> {
        let (card, coding, [sources, width]) = (&self.card, self.coding, x.rows.dims());
        assert!(width >= self.inputs, "a row has all inputs");
        let (table, tile, tiles, repeats) = match order {
            Rows::InTurn => {
                let (each, tile) = (sources / self.count, self.tensor_tile(sources / self.count));
                (None, tile, each.div_ceil(tile) * self.count, 1)
            }
            Rows::Tiles {
                table,
                size,
                repeats,
            } => (Some(table), size, table.bytes / 4 / (1 + size), repeats),
        };
        let (rows, half, blocks) = (
            sources * repeats,
            self.outputs.div_ceil(2),
            self.outputs.div_ceil(OUTPUTS),
        );
        let splits = PROCESSORS
            .div_ceil(blocks * self.busy)
            .min(self.inputs / SPLIT_INPUTS)
            .max(1);
        let stages = (self.inputs * coding.bits()).div_ceil(STAGE_BITS);
        let (stored, padded) = (self.octets() * OCTET, stages * STAGE_BITS / coding.bits());

        let (gain, epsilon) = x.norm.unzip();
        let (x, gain) = (Buffer::of(x.rows), gain.map(Buffer::of));
        let (residual, limit, outputs) = epilogue.parts(self.outputs);
        let sizes = |is_last: bool| {
            let after = [self.bias.is_some(), residual.is_some(), limit.is_some()];
            [
                &[rows, repeats, width, self.inputs, self.outputs][..],
                &[
                    self.count,
                    stored_rows(self.outputs),
                    (self.codes.len() - 1) * half,
                ],
                &[
                    stored * coding.bits() / 128,
                    stored / coding.group(),
                    stages,
                ],
                &[splits, tile, gain.is_some().into(), table.is_some().into()],
                &after.map(|is_there| (is_last && is_there).into()),
                &[epsilon, limit].map(|number| number.unwrap_or(0.0).to_bits() as usize),
            ]
            .concat()
        };
        let factors = card.empty(sources * padded * coding.bits().max(16) / 32);
        let totals = card.empty(2 * sources * padded / span(coding));
        let out = card.empty(rows * outputs);
        let sums = if splits == 1 {
            out.clone()
        } else {
            card.empty(splits * rows * self.outputs)
        };
        let weights = self.bytes() / self.count * self.count.min(rows);
        ledger::moved(
            weights + x.bytes + residual.as_ref().map_or(0, |own| own.bytes),
            out.bytes,
        );

        // Any buffer stands in for an absent one.
        let [gains, places, bias, added] =
            [gain.as_ref(), table, self.bias.as_ref(), residual.as_ref()]
                .map(|own| own.unwrap_or(&x));
        let (first, second) = (&self.codes[0], &self.codes[self.codes.len() - 1]);
        let parts = padded
            .div_ceil(4 * THREADS)
            .min((4 * PROCESSORS).div_ceil(sources));
        // SAFETY: the buffers have these sizes, and a table names only rows of the result and matrices of this stack.
        unsafe {
            source("factors", THREADS, constants(coding, 0)).launch(
                card,
                grid(sources, parts, 1),
                &[&x, gains],
                &[&factors, &totals],
                &sizes(false),
            );
            let read = [
                &factors,
                &totals,
                first,
                second,
                &self.scales,
                places,
                bias,
                added,
            ];
            source("matmul", OUTPUTS, constants(coding, tile)).launch(
                card,
                grid(tiles, blocks, splits),
                &read,
                &[&sums],
                &sizes(splits == 1),
            );
            if splits > 1 {
                let all = grid(
                    table.map_or(rows, |_| tiles * tile),
                    half.div_ceil(THREADS),
                    1,
                );
                source("conclude", THREADS, Vec::new()).launch(
                    card,
                    all,
                    &[&sums, places, bias, added],
                    &[&out],
                    &sizes(true),
                );
            }
        }
        card.wrap(out, [rows, outputs])
    }
}

/// The inputs whose products are summed before they are scaled. They lie within a group and a stage.
fn span(coding: Coding) -> usize {
    let stage = STAGE_BITS / coding.bits();
    match coding.scale_bytes() {
        0 => stage,
        _ => stage.min(1 << coding.group().trailing_zeros()),
    }
}

fn constants(coding: Coding, tile: usize) -> Vec<(&'static str, usize)> {
    let number = match coding {
        Coding::F32 | Coding::F16 | Coding::Bf16 => 0,
        Coding::Int8 => 1,
        Coding::Int4 => 2,
        Coding::Fp8(_) => 3,
        Coding::Fp4 => 4,
        Coding::Nibbles(_) | Coding::Bytes(_) => 5,
    };
    vec![
        ("CODING", number),
        ("HALF", (coding == Coding::F16).into()),
        ("BITS", coding.bits()),
        ("GROUP", coding.group()),
        ("SPAN", span(coding)),
        ("TILE", tile),
    ]
}

fn source(name: &'static str, threads: usize, constants: Vec<(&'static str, usize)>) -> Source {
    Source {
        file: include_str!("product.cu"),
        name,
        threads,
        constants,
    }
}
