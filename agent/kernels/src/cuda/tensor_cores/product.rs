//! Matmuls on tensor cores: one kernel for dense and quantized matrices, heads and experts.
//!
//! Weights pass through shared memory as they are stored, and are unpacked in registers. The tensor cores multiply the
//! bare codes with the input in bf16; each group's scale is applied to its sum in f32, and its offset to the sum of its
//! inputs. So no weight is rounded a second time.
//!
//! [`layout`] divides the work among thread blocks, in a way that gives a row the same bits in any batch.
//!
//! Source: Frantar et al. 2024, "MARLIN".

mod layout;

use burn::tensor::Tensor;

use self::layout::{MATMUL_TILE_OUTPUTS, MatmulShape, busy_tiles};
use super::{CudaKernelSource, SM_COUNT};
use crate::cuda::gpu::{GpuBuffer, grid};
use crate::cuda::linear::{MatmulEpilogue, RowMapping};
use crate::cuda::matrix::{GpuMatrix, WEIGHTS_PER_PACK, WeightEncoding, stored_rows};
use crate::{LinearInput, ledger};

/// The bits of a row of weights in one stage of the kernel's pipeline.
const WEIGHT_BITS_PER_STAGE: usize = 512;
/// The most words that the sums of a row's inputs take in a stage.
const MAX_INPUT_SUM_WORDS: usize = 8;
/// The threads in a block of the kernels before and after the matmul. `product.cu` gets it as a macro of this name.
const THREADS: usize = 256;
/// The thread blocks that prepare the input, if it has enough elements. That many are always balanced.
const INPUT_CAST_THREAD_BLOCKS: usize = 6 * SM_COUNT;

impl GpuMatrix {
    pub(in crate::cuda) fn can_use_tensor_cores(&self) -> bool {
        self.gpu.uses_tensor_cores()
            && !matches!(self.encoding, WeightEncoding::Fp8(group) if !group.is_multiple_of(32))
    }

    /// The rows that a thread block takes, if each matrix has about this many.
    pub(in crate::cuda) fn tensor_core_tile_rows(
        &self,
        rows: usize,
        has_tile_table: bool,
    ) -> usize {
        if has_tile_table {
            self.matmul_shape(true).fitting_tile(rows)
        } else {
            self.matmul_shape(false).tile(rows)
        }
    }

    /// What a check must cover: the numbers of whole columns with which it launches, and an output from each end of the
    /// columns that have K splits.
    pub(in crate::cuda) fn check_cases(&self, has_tile_table: bool) -> (Vec<usize>, [usize; 2]) {
        let layout = self.matmul_shape(has_tile_table).layout(1);
        let ends = [layout.unsplit_columns, layout.columns];
        let outputs = ends.map(|column| column.min(layout.columns - 1) * MATMUL_TILE_OUTPUTS / 2);
        (layout.whole_columns_to_check(), outputs)
    }

    /// Like [`GpuMatrix::matmul_portable`]. Only a check overrides the number of `whole_columns`.
    pub(in crate::cuda) fn matmul_on_tensor_cores(
        &self,
        x: LinearInput,
        mapping: RowMapping<'_>,
        epilogue: MatmulEpilogue,
        tile_rows: usize,
        whole_columns: Option<usize>,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let encoding = self.encoding;
        let [input_rows, width] = x.rows.dims();
        assert!(width >= self.inputs, "a row has all inputs");
        let (table, tiles, repeats, mut layout) = match mapping {
            RowMapping::RoundRobin => {
                let tiles = (input_rows / self.matrices).div_ceil(tile_rows) * self.matrices;
                (None, tiles, 1, self.matmul_shape(false).layout(tiles))
            }
            RowMapping::Tiles {
                table,
                tile_rows: table_tile_rows,
                repeats,
                mean_rows,
            } => {
                assert_eq!(table_tile_rows, tile_rows, "the table is for this kernel");
                let layout = self.matmul_shape(true).layout_for_about(busy_tiles(
                    self.matrices,
                    mean_rows,
                    tile_rows,
                ));
                (
                    Some(table),
                    table.bytes / 4 / (1 + table_tile_rows),
                    repeats,
                    layout,
                )
            }
        };
        layout.whole_columns = whole_columns.unwrap_or(layout.whole_columns);
        let rows = input_rows * repeats;
        let half = self.outputs.div_ceil(2);
        let stages = (self.inputs * encoding.bits()).div_ceil(WEIGHT_BITS_PER_STAGE);
        let stored_inputs = self.row_packs() * WEIGHTS_PER_PACK;
        let padded_inputs = stages * WEIGHT_BITS_PER_STAGE / encoding.bits();

        let (norm_weight, epsilon) = x.norm.unzip();
        let x = GpuBuffer::from_tensor(x.rows);
        let norm_weight = norm_weight.map(GpuBuffer::from_tensor);
        let (residual, swiglu_limit, outputs) = epilogue.into_parts(self.outputs);
        let sizes = {
            let epilogue_flags = [
                self.bias.is_some(),
                residual.is_some(),
                swiglu_limit.is_some(),
            ];
            [
                &[rows, input_rows, repeats, width, self.inputs, self.outputs][..],
                &[
                    self.matrices,
                    stored_rows(self.outputs),
                    (self.codes.len() - 1) * half,
                ],
                &[
                    stored_inputs * encoding.bits() / 128,
                    stored_inputs / encoding.group_size(),
                    stages,
                ],
                &[
                    layout.k_splits,
                    tile_rows,
                    layout.unsplit_columns,
                    layout.whole_columns,
                ],
                &[norm_weight.is_some(), table.is_some()].map(usize::from),
                &epilogue_flags.map(usize::from),
                &[epsilon, swiglu_limit].map(|number| number.unwrap_or(0.0).to_bits() as usize),
            ]
            .concat()
        };
        let cast_input = gpu.empty(input_rows * padded_inputs * encoding.bits().max(16) / 32);
        // The kernel reads the input sums a stage ahead. Only integers have offsets, which need them.
        let input_sums = match encoding {
            WeightEncoding::Int8
            | WeightEncoding::Int4
            | WeightEncoding::Nibbles(_)
            | WeightEncoding::Bytes(_) => {
                gpu.empty(input_rows * (stages + 1) * MAX_INPUT_SUM_WORDS)
            }
            _ => cast_input.clone(),
        };
        let out = gpu.empty(rows * outputs);
        let partials = match layout.partial_blocks() {
            0 => out.clone(),
            parts => gpu.empty(parts * rows * MATMUL_TILE_OUTPUTS),
        };
        let listed_rows = table.map_or(rows, |_| tiles * tile_rows);
        let weight_bytes = self.bytes() / self.matrices * self.matrices.min(rows);
        ledger::record_traffic(
            weight_bytes + x.bytes + residual.as_ref().map_or(0, |buffer| buffer.bytes),
            out.bytes,
        );

        // Any buffer stands in for an absent one.
        let [norm_arg, table_arg, bias, residual_arg] = [
            norm_weight.as_ref(),
            table,
            self.bias.as_ref(),
            residual.as_ref(),
        ]
        .map(|buffer| buffer.unwrap_or(&x));
        let first = &self.codes[0];
        let second = &self.codes[self.codes.len() - 1];
        let parts = padded_inputs
            .div_ceil(4 * THREADS)
            .min(INPUT_CAST_THREAD_BLOCKS.div_ceil(input_rows));
        // SAFETY: the buffers have these sizes, and a table names only rows of the result and matrices of this stack.
        unsafe {
            kernel_source("factors", THREADS, defines(encoding, 0)).launch(
                gpu,
                grid(
                    if repeats == 1 {
                        listed_rows
                    } else {
                        input_rows
                    },
                    parts,
                    1,
                ),
                &[&x, norm_arg, table_arg],
                &[&cast_input, &input_sums],
                &sizes,
            );
            let inputs = [
                &cast_input,
                &input_sums,
                first,
                second,
                &self.scales,
                table_arg,
                bias,
                residual_arg,
            ];
            kernel_source("matmul", MATMUL_TILE_OUTPUTS, defines(encoding, tile_rows)).launch(
                gpu,
                grid(tiles, layout.blocks(), 1),
                &inputs,
                &[&partials, &out],
                &sizes,
            );
            if layout.partial_blocks() > 0 {
                let reduce_grid = grid(
                    listed_rows.div_ceil(THREADS / 32),
                    layout.columns - layout.whole_columns,
                    1,
                );
                kernel_source("conclude", THREADS, Vec::new()).launch(
                    gpu,
                    reduce_grid,
                    &[&partials, table_arg, bias, residual_arg],
                    &[&out],
                    &sizes,
                );
            }
        }
        gpu.wrap(out, [rows, outputs])
    }

    fn matmul_shape(&self, has_tile_table: bool) -> MatmulShape {
        MatmulShape {
            outputs: self.outputs,
            inputs: self.inputs,
            bits: self.encoding.bits(),
            group: self.encoding.group_size(),
            matrices: if has_tile_table { 1 } else { self.matrices },
        }
    }
}

fn defines(encoding: WeightEncoding, tile_rows: usize) -> Vec<(&'static str, usize)> {
    let encoding_id = match encoding {
        WeightEncoding::F32 | WeightEncoding::F16 | WeightEncoding::Bf16 => 0,
        WeightEncoding::Int8 => 1,
        WeightEncoding::Int4 => 2,
        WeightEncoding::Fp8(_) => 3,
        WeightEncoding::Fp4 => 4,
        WeightEncoding::Nibbles(_) | WeightEncoding::Bytes(_) => 5,
    };
    vec![
        ("CODING", encoding_id),
        ("HALF", (encoding == WeightEncoding::F16).into()),
        ("BITS", encoding.bits()),
        ("GROUP", encoding.group_size()),
        ("TILE", tile_rows),
    ]
}

fn kernel_source(
    name: &'static str,
    threads: usize,
    defines: Vec<(&'static str, usize)>,
) -> CudaKernelSource {
    CudaKernelSource {
        text: include_str!("product.cu"),
        name,
        threads,
        defines,
    }
}
