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

use self::layout::{MATMUL_TILE_OUTPUTS, MatmulWeightShape, SplitKLayout, busy_tiles};
use super::{ASSUMED_SM_COUNT, CudaKernelSource};
use crate::cuda::gpu::{GpuBuffer, grid};
use crate::cuda::linear::{EpilogueArgs, MatmulEpilogue, RowToMatrixMapping};
use crate::cuda::matrix::{GpuMatrix, WEIGHTS_PER_THREAD_LOAD, WeightEncoding, stored_rows};
use crate::{LinearInput, gpu_counters};

/// The bits of a row of weights in one stage of the kernel's pipeline.
const WEIGHT_BITS_PER_STAGE: usize = 512;
/// The most words that the sums of a row's inputs take in a stage.
const ACTIVATION_SUM_WORDS_PER_STAGE: usize = 8;
/// The threads in a block of the kernels before and after the matmul. `product.cu` gets it as a macro of this name.
const THREADS: usize = 256;
/// The thread blocks that prepare the input, if it has enough elements. That many are always balanced.
const INPUT_CAST_THREAD_BLOCKS: usize = 6 * ASSUMED_SM_COUNT;

/// How the rows of a matmul are divided into tiles.
struct MatmulRowTiling<'a> {
    /// See [`RowToMatrixMapping::Tiles`].
    table: Option<&'a GpuBuffer>,
    tiles: usize,
    /// The rows of the result for each row of the input.
    repeats: usize,
    layout: SplitKLayout,
}

/// What the kernels need to know about one matmul, beyond its matrix.
#[derive(Clone, Copy)]
struct MatmulLaunch {
    rows: usize,
    input_rows: usize,
    repeats: usize,
    /// The stride of the input's rows.
    width: usize,
    stages: usize,
    tile_rows: usize,
    layout: SplitKLayout,
    has_tile_table: bool,
    has_residual: bool,
    norm_epsilon: Option<f32>,
    swiglu_limit: Option<f32>,
}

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
        mapping: RowToMatrixMapping<'_>,
        epilogue: MatmulEpilogue,
        tile_rows: usize,
        whole_columns: Option<usize>,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let encoding = self.encoding;
        let [input_rows, width] = x.rows.dims();
        assert!(width >= self.inputs, "a row has all inputs");
        let MatmulRowTiling {
            table,
            tiles,
            repeats,
            mut layout,
        } = self.plan_tiles(mapping, input_rows, tile_rows);
        layout.whole_columns = whole_columns.unwrap_or(layout.whole_columns);
        let rows = input_rows * repeats;
        let stages = (self.inputs * encoding.bits()).div_ceil(WEIGHT_BITS_PER_STAGE);
        let padded_inputs = stages * WEIGHT_BITS_PER_STAGE / encoding.bits();

        let norm_epsilon = x.norm.as_ref().map(|norm| norm.epsilon);
        let norm_weight = x.norm.map(|norm| norm.weight);
        let x = GpuBuffer::from_tensor(x.rows);
        let norm_weight = norm_weight.map(GpuBuffer::from_tensor);
        let EpilogueArgs {
            residual,
            swiglu_limit,
            outputs,
        } = epilogue.into_args(self.outputs);
        let sizes = self.kernel_sizes(MatmulLaunch {
            rows,
            input_rows,
            repeats,
            width,
            stages,
            tile_rows,
            layout,
            has_tile_table: table.is_some(),
            has_residual: residual.is_some(),
            norm_epsilon,
            swiglu_limit,
        });

        let cast_input = gpu.empty(input_rows * padded_inputs * encoding.bits().max(16) / 32);
        // The kernel reads the input sums a stage ahead. Only offsets need them.
        let input_sums = if has_offsets(encoding) {
            gpu.empty(input_rows * (stages + 1) * ACTIVATION_SUM_WORDS_PER_STAGE)
        } else {
            cast_input.clone()
        };
        let out = gpu.empty(rows * outputs);
        let partials = match layout.partial_blocks() {
            0 => out.clone(),
            parts => gpu.empty(parts * rows * MATMUL_TILE_OUTPUTS),
        };
        let listed_rows = table.map_or(rows, |_| tiles * tile_rows);
        let weight_bytes = self.bytes() / self.matrices * self.matrices.min(rows);
        gpu_counters::record_traffic(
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
        let cast_rows = if repeats == 1 {
            listed_rows
        } else {
            input_rows
        };
        let cast_parts = padded_inputs
            .div_ceil(4 * THREADS)
            .min(INPUT_CAST_THREAD_BLOCKS.div_ceil(input_rows));
        // SAFETY: the buffers have these sizes, and a table names only rows of the result and matrices of this stack.
        unsafe {
            kernel_source("factors", THREADS, defines(encoding, 0)).launch(
                gpu,
                grid(cast_rows, cast_parts, 1),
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

    fn plan_tiles<'a>(
        &self,
        mapping: RowToMatrixMapping<'a>,
        input_rows: usize,
        tile_rows: usize,
    ) -> MatmulRowTiling<'a> {
        match mapping {
            RowToMatrixMapping::RoundRobin => {
                let tiles = (input_rows / self.matrices).div_ceil(tile_rows) * self.matrices;
                MatmulRowTiling {
                    table: None,
                    tiles,
                    repeats: 1,
                    layout: self.matmul_shape(false).layout(tiles),
                }
            }
            RowToMatrixMapping::Tiles {
                table,
                tile_rows: table_tile_rows,
                repeats,
                mean_rows,
            } => {
                assert_eq!(table_tile_rows, tile_rows, "the table is for this kernel");
                let busy_tiles = busy_tiles(self.matrices, mean_rows, tile_rows);
                let layout = self.matmul_shape(true).layout_for_about(busy_tiles);
                MatmulRowTiling {
                    table: Some(table),
                    tiles: table.bytes / 4 / (1 + table_tile_rows),
                    repeats,
                    layout,
                }
            }
        }
    }

    /// The struct of sizes that all kernels of `product.cu` take, field by field.
    fn kernel_sizes(&self, launch: MatmulLaunch) -> Vec<usize> {
        let half = self.outputs.div_ceil(2);
        let stored_inputs = self.row_packs() * WEIGHTS_PER_THREAD_LOAD;
        let float_bits = |number: Option<f32>| number.unwrap_or(0.0).to_bits() as usize;
        vec![
            launch.rows,
            launch.input_rows,
            launch.repeats,
            launch.width,
            self.inputs,
            self.outputs,
            self.matrices,
            stored_rows(self.outputs),
            (self.codes.len() - 1) * half,
            stored_inputs * self.encoding.bits() / 128,
            stored_inputs / self.encoding.group_size(),
            launch.stages,
            launch.layout.k_splits,
            launch.tile_rows,
            launch.layout.unsplit_columns,
            launch.layout.whole_columns,
            usize::from(launch.norm_epsilon.is_some()),
            usize::from(launch.has_tile_table),
            usize::from(self.bias.is_some()),
            usize::from(launch.has_residual),
            usize::from(launch.swiglu_limit.is_some()),
            float_bits(launch.norm_epsilon),
            float_bits(launch.swiglu_limit),
        ]
    }

    fn matmul_shape(&self, has_tile_table: bool) -> MatmulWeightShape {
        MatmulWeightShape {
            outputs: self.outputs,
            inputs: self.inputs,
            bits: self.encoding.bits(),
            group: self.encoding.group_size(),
            matrices: if has_tile_table { 1 } else { self.matrices },
        }
    }
}

/// Only integers have offsets.
fn has_offsets(encoding: WeightEncoding) -> bool {
    matches!(
        encoding,
        WeightEncoding::Int8
            | WeightEncoding::Int4
            | WeightEncoding::Nibbles(_)
            | WeightEncoding::Bytes(_)
    )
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
