//! Products on tensor cores: one kernel for dense and quantized matrices, heads and experts.
//!
//! Weights pass through shared memory as they are stored, and are decoded in registers. The tensor
//! cores multiply the bare codes with the input in bf16; each group's scale is applied to its sum in
//! f32, and its offset to the sum of its inputs. So no weight is rounded a second time.
//!
//! [`layout`] divides the work among blocks, in a way that gives a row the same bits in any batch.
//!
//! Source: Frantar et al. 2024, "MARLIN".

mod layout;

use burn::tensor::Tensor;

use self::layout::{OUTPUTS, Shape, busy_tiles};
use super::{PROCESSORS, Source};
use crate::cuda::card::{Buffer, grid};
use crate::cuda::linear::{Epilogue, Rows};
use crate::cuda::matrix::{Coding, Matrix, OCTET, stored_rows};
use crate::{Input, ledger};

/// The bits of a row of weights in one stage of the kernel's pipeline.
const STAGE_BITS: usize = 512;
/// The most words that the totals of a row's inputs take in a stage.
const TOTAL_WORDS: usize = 8;
/// Threads in a block of the kernels before and after the product.
const THREADS: usize = 256;
/// The blocks that prepare the input, if it has enough numbers. That many are always balanced.
const FACTOR_BLOCKS: usize = 6 * PROCESSORS;

impl Matrix {
    pub(in crate::cuda) fn suits_tensor_cores(&self) -> bool {
        self.card.uses_tensor_cores()
            && !matches!(self.coding, Coding::Fp8(group) if !group.is_multiple_of(32))
    }

    /// The rows that a block takes, if each matrix has about this many.
    pub(in crate::cuda) fn tensor_tile(&self, rows: usize, has_table: bool) -> usize {
        match has_table {
            true => self.tensor_shape(true).fitting_tile(rows),
            false => self.tensor_shape(false).tile(rows),
        }
    }

    /// What a check must cover: the numbers of whole columns with which it launches, and an output
    /// from each end of the columns that have splits.
    pub(in crate::cuda) fn tensor_samples(&self, has_table: bool) -> (Vec<usize>, [usize; 2]) {
        let layout = self.tensor_shape(has_table).layout(1);
        let ends = [layout.unsplit, layout.columns];
        let outputs = ends.map(|column| column.min(layout.columns - 1) * OUTPUTS / 2);
        (layout.samples(), outputs)
    }

    /// Like [`Matrix::portable`]. Only a check says how many columns are `whole`.
    pub(in crate::cuda) fn on_tensor_cores(
        &self,
        x: Input,
        order: Rows<'_>,
        epilogue: Epilogue,
        tile: usize,
        whole: Option<usize>,
    ) -> Tensor<2> {
        let (card, coding, [sources, width]) = (&self.card, self.coding, x.rows.dims());
        assert!(width >= self.inputs, "a row has all inputs");
        let (table, tiles, repeats, mut layout) = match order {
            Rows::InTurn => {
                let tiles = (sources / self.count).div_ceil(tile) * self.count;
                (None, tiles, 1, self.tensor_shape(false).layout(tiles))
            }
            Rows::Tiles {
                table,
                size,
                repeats,
                load,
            } => {
                assert_eq!(size, tile, "the table is for this kernel");
                let layout = self
                    .tensor_shape(true)
                    .layout_for_about(busy_tiles(self.count, load, tile));
                (Some(table), table.bytes / 4 / (1 + size), repeats, layout)
            }
        };
        layout.whole = whole.unwrap_or(layout.whole);
        let (rows, half) = (sources * repeats, self.outputs.div_ceil(2));
        let stages = (self.inputs * coding.bits()).div_ceil(STAGE_BITS);
        let (stored, padded) = (self.octets() * OCTET, stages * STAGE_BITS / coding.bits());

        let (gain, epsilon) = x.norm.unzip();
        let (x, gain) = (Buffer::of(x.rows), gain.map(Buffer::of));
        let (residual, limit, outputs) = epilogue.parts(self.outputs);
        let sizes = {
            let after = [self.bias.is_some(), residual.is_some(), limit.is_some()];
            [
                &[rows, sources, repeats, width, self.inputs, self.outputs][..],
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
                &[layout.splits, tile, layout.unsplit, layout.whole],
                &[gain.is_some(), table.is_some()].map(usize::from),
                &after.map(usize::from),
                &[epsilon, limit].map(|number| number.unwrap_or(0.0).to_bits() as usize),
            ]
            .concat()
        };
        let factors = card.empty(sources * padded * coding.bits().max(16) / 32);
        // The kernel reads the totals a stage ahead. Only integers have offsets, which need them.
        let totals = match coding {
            Coding::Int8 | Coding::Int4 | Coding::Nibbles(_) | Coding::Bytes(_) => {
                card.empty(sources * (stages + 1) * TOTAL_WORDS)
            }
            _ => factors.clone(),
        };
        let out = card.empty(rows * outputs);
        let partials = match layout.parts() {
            0 => out.clone(),
            parts => card.empty(parts * rows * OUTPUTS),
        };
        let listed = table.map_or(rows, |_| tiles * tile);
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
            .min(FACTOR_BLOCKS.div_ceil(sources));
        // SAFETY: the buffers have these sizes, and a table names only rows of the result and matrices of this stack.
        unsafe {
            source("factors", THREADS, constants(coding, 0)).launch(
                card,
                grid(if repeats == 1 { listed } else { sources }, parts, 1),
                &[&x, gains, places],
                &[&factors, &totals],
                &sizes,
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
                grid(tiles, layout.blocks(), 1),
                &read,
                &[&partials, &out],
                &sizes,
            );
            if layout.parts() > 0 {
                let all = grid(
                    listed.div_ceil(THREADS / 32),
                    layout.columns - layout.whole,
                    1,
                );
                source("conclude", THREADS, Vec::new()).launch(
                    card,
                    all,
                    &[&partials, places, bias, added],
                    &[&out],
                    &sizes,
                );
            }
        }
        card.wrap(out, [rows, outputs])
    }

    fn tensor_shape(&self, has_table: bool) -> Shape {
        Shape {
            outputs: self.outputs,
            inputs: self.inputs,
            bits: self.coding.bits(),
            group: self.coding.group(),
            matrices: if has_table { 1 } else { self.count },
        }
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
