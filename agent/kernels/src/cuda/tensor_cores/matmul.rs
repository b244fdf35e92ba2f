//! Matmuls on tensor cores: one kernel for dense and quantized matrices, heads and experts.
//!
//! Weights pass through shared memory as they are stored, and are dequantized in registers. The tensor cores multiply the
//! codes, less their zero point, with the input in bf16. Each group's scale is applied to its sum in f32, and any other
//! offset to the sum of its inputs. So no weight is rounded a second time.
//!
//! [`layout`] divides the work among thread blocks, in a way that gives a row the same bits in any batch.
//!
//! Source: Frantar et al. 2024, "MARLIN".

mod layout;
mod rope;

use burn::tensor::{DType, Tensor};

pub use self::layout::ColumnMode;
use self::layout::{COLUMN_OUTPUTS, MAX_SPLIT_TILES, SplitKLayout, busy_tiles};
pub use self::rope::RopeAndStore;
use super::activations::{InputFormat, MatmulInput};
use super::tiles::{MatmulTile, MatmulTiles};
use super::{
    BARRIER_BYTES, CudaKernel, KernelLaunch, PRODUCER_THREADS, TensorMap, element_type_id,
    float_bits,
};
use crate::cuda::gpu::GpuBuffer;
use crate::cuda::linear::{EpilogueArgs, MatmulEpilogue, RowToMatrixMapping};
use crate::cuda::matrix::{GpuMatrix, WeightEncoding, stored_rows};
use crate::{LinearInput, gpu_counters};

/// The size of `StagedRow` in `matmul_epilogue.cu`.
const STAGED_ROW_BYTES: usize = 4 * (COLUMN_OUTPUTS + 4);

/// Larger clusters are not portable.
const MAX_CLUSTER_BLOCKS: usize = 8;

/// How the rows of a matmul are divided into tiles.
struct RowTiling<'a> {
    /// The number of its `RowMapping` in `matmul_epilogue.cu`.
    mapping_id: usize,
    table: Option<&'a GpuBuffer>,
    first_matrix: usize,
    tiles: usize,
    /// About how many of them have rows.
    busy_tiles: usize,
    /// The rows of the result for each row of the input.
    repeats: usize,
}

impl GpuMatrix {
    pub(in crate::cuda) fn can_use_tensor_cores(&self) -> bool {
        self.gpu.uses_tensor_cores()
            && !matches!(self.encoding, WeightEncoding::Fp8(group) if !group.is_multiple_of(32))
    }

    /// The type in which the kernel before this layer should write its input. With 16 bits, no kernel comes between.
    pub fn input_dtype(&self) -> DType {
        let format = self.input_format();
        let reads_directly = self.can_use_tensor_cores()
            && self.permutation.is_none()
            && format.summed_span.is_none()
            && self.inputs.is_multiple_of(8);
        if reads_directly {
            format.dtype
        } else {
            DType::F32
        }
    }

    /// Applies the norm of `x` once, for this matrix and for a router with f32 weights.
    pub(in crate::cuda) fn prepare_input_with_f32(&self, x: &LinearInput) {
        if self.can_use_tensor_cores() && self.permutation.is_none() && x.norm.is_some() {
            self.gpu.matmul_input(x, self.input_format(), true);
        }
    }

    /// The sizes of tiles that this GPU has for this matrix, from the smallest.
    pub(in crate::cuda) fn tile_sizes(&self) -> impl DoubleEndedIterator<Item = usize> {
        self.tiles().tiles.iter().map(|tile| tile.rows)
    }

    /// The rows that a thread block takes, if each matrix has about this many.
    pub(in crate::cuda) fn tensor_core_tile_rows(
        &self,
        rows: usize,
        has_tile_table: bool,
    ) -> usize {
        let best = if has_tile_table {
            let fitting = self.tile_sizes().find(|tile_rows| *tile_rows >= rows);
            fitting.or(self.tile_sizes().next_back())
        } else {
            let layout = self.layout();
            self.tile_sizes().min_by_key(|tile_rows| {
                let tiles = rows.div_ceil(*tile_rows) * self.matrices;
                layout.best_mode(*tile_rows, tiles, tiles).1
            })
        };
        best.expect("tiles.toml lists a tile")
    }

    /// What a check must cover: whether there are K splits, and an output from each end of the columns that have them.
    pub(in crate::cuda) fn check_cases(&self) -> (bool, [usize; 2]) {
        let layout = self.layout();
        let ends = [layout.unsplit_columns, layout.columns];
        let outputs = ends.map(|column| column.min(layout.columns - 1) * COLUMN_OUTPUTS / 2);
        (layout.k_splits > 1, outputs)
    }

    /// Like [`GpuMatrix::matmul_portable`], with a result of `dtype`. Only a check chooses the `mode`.
    pub(in crate::cuda) fn matmul_on_tensor_cores(
        &self,
        x: LinearInput,
        mapping: RowToMatrixMapping<'_>,
        (epilogue, dtype): (MatmulEpilogue, DType),
        tile_rows: usize,
        mode: Option<ColumnMode>,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let [input_rows, width] = x.rows.dims();
        assert!(width >= self.inputs, "a row has all inputs");
        let tiling = self.row_tiling(mapping, input_rows, tile_rows);
        let layout = self.layout();
        let mode = mode.unwrap_or_else(|| {
            layout
                .best_mode(tile_rows, tiling.tiles, tiling.busy_tiles)
                .0
        });
        let MatmulInput { rows: x, span_sums } = gpu.matmul_input(&x, self.input_format(), false);
        let EpilogueArgs {
            residual,
            swiglu_limit,
            rope,
            outputs,
        } = epilogue.into_args(self.outputs);
        let rows = input_rows * tiling.repeats;
        assert!(
            dtype == DType::F32 || self.outputs.is_multiple_of(4),
            "the kernel stores pairs"
        );
        let out = gpu.empty(rows * outputs * dtype.size() / 4);
        let weight_bytes = self.bytes() / self.matrices * self.matrices.min(rows);
        let residual_bytes = residual.as_ref().map_or(0, |buffer| buffer.bytes);
        gpu_counters::record_traffic(weight_bytes + x.bytes + residual_bytes, out.bytes);

        let rope = rope.as_ref();
        let tile = self.tile(tile_rows);
        let whole_columns = layout.whole_columns(mode);
        let has_clusters =
            tile.cluster && whole_columns == 0 && layout.k_splits <= MAX_CLUSTER_BLOCKS;
        let is_split = whole_columns < layout.columns && !has_clusters;
        let partials = is_split.then(|| gpu.workspace());
        let counters = is_split.then(|| gpu.zeroed_counters(MAX_SPLIT_TILES));
        let mut scalars = vec![
            rows,
            tiling.repeats,
            self.inputs,
            self.outputs,
            x.bytes / input_rows,
            span_sums.as_ref().map_or(0, |sums| sums.bytes / input_rows),
            self.row_bytes(),
            self.matrices,
            stored_rows(self.outputs),
            (self.codes.len() - 1) * self.outputs.div_ceil(2),
            self.stored_inputs() / self.encoding.group_size(),
            tiling.mapping_id,
            tiling.first_matrix,
            layout.columns,
            layout.k_splits,
            layout.unsplit_columns,
            whole_columns,
            tiling.tiles,
            has_clusters.into(),
            if rope.is_some() {
                2
            } else {
                swiglu_limit.is_some().into()
            },
            element_type_id(rope.map_or(dtype, |rope| rope.cache_dtype)),
            float_bits(swiglu_limit.unwrap_or(0.0)),
        ];
        scalars.extend(rope.map_or([0; 4], RopeAndStore::scalars));
        let (kernel, shared_bytes) = self.kernel(tile);
        let mut blocks = tiling.tiles * layout.blocks(mode);
        if tile.epilogue_rows.is_some() {
            blocks = blocks.min(gpu.library.hardware.sm_count * tile.resident_blocks);
        }
        let tensor_maps = tile
            .producer
            .then(|| self.tensor_maps(tile, &x, input_rows));
        let launch = KernelLaunch {
            grid: [blocks, 1],
            cluster_blocks: has_clusters.then_some(layout.k_splits),
            shared_bytes,
            inputs: &[
                Some(&x),
                span_sums.as_ref(),
                self.codes.first(),
                self.codes.last(),
                Some(&self.scales),
                tiling.table,
                self.bias.as_ref(),
                residual.as_ref(),
                rope.map(|rope| &rope.cos_sin),
                rope.map(|rope| &rope.block_table),
            ],
            outputs: &[
                partials.as_ref(),
                counters.as_ref(),
                Some(&out),
                rope.map(|rope| &rope.cache),
            ],
            scalars: &scalars,
            tensor_maps: tensor_maps.as_ref().map_or(&[], |maps| maps),
            may_start_early: true,
        };
        // SAFETY: the buffers have these sizes, and a table names only rows of the result and matrices of this stack.
        unsafe { kernel.launch(gpu, launch) };
        gpu.wrap_as(out, [rows, outputs], dtype)
    }

    fn row_tiling<'a>(
        &self,
        mapping: RowToMatrixMapping<'a>,
        input_rows: usize,
        tile_rows: usize,
    ) -> RowTiling<'a> {
        match mapping {
            RowToMatrixMapping::RoundRobin => {
                let tiles = (input_rows / self.matrices).div_ceil(tile_rows) * self.matrices;
                RowTiling {
                    mapping_id: 0,
                    table: None,
                    first_matrix: 0,
                    tiles,
                    busy_tiles: tiles,
                    repeats: 1,
                }
            }
            RowToMatrixMapping::Tiles {
                table,
                tile_rows: table_tile_rows,
                repeats,
                mean_rows,
            } => {
                assert_eq!(table_tile_rows, tile_rows, "the table is for this kernel");
                RowTiling {
                    mapping_id: 1,
                    table: Some(table),
                    first_matrix: 0,
                    tiles: table.bytes / 4 / (1 + tile_rows),
                    busy_tiles: busy_tiles(self.matrices, mean_rows, tile_rows),
                    repeats,
                }
            }
            RowToMatrixMapping::Picks {
                experts,
                repeats,
                mean_rows,
            } => RowTiling {
                mapping_id: 2,
                table: Some(experts.topk_ids),
                first_matrix: experts.first_expert,
                tiles: input_rows * repeats,
                busy_tiles: (self.matrices as f32 * mean_rows).ceil() as usize,
                repeats,
            },
        }
    }

    /// Those of the input, and of the buffers with the first and the second half of the weights.
    fn tensor_maps(&self, tile: &MatmulTile, x: &GpuBuffer, input_rows: usize) -> [TensorMap; 3] {
        let inputs = TensorMap {
            input: 0,
            rows: input_rows.div_ceil(self.matrices),
            matrices: self.matrices,
            stride: x.bytes / input_rows,
            row_bytes: self.inputs * self.input_format().dtype.size(),
            box_rows: tile.rows,
            box_bytes: 128,
        };
        let weights = |input, buffer: &GpuBuffer| TensorMap {
            input,
            rows: buffer.bytes / self.row_bytes(),
            matrices: 1,
            stride: self.row_bytes(),
            row_bytes: self.row_bytes(),
            box_rows: COLUMN_OUTPUTS / 2,
            box_bytes: (tile.stage_inputs * self.encoding.bits() / 8).min(128),
        };
        let second = &self.codes[self.codes.len() - 1];
        [inputs, weights(2, &self.codes[0]), weights(3, second)]
    }

    fn row_bytes(&self) -> usize {
        self.stored_inputs() * self.encoding.bits() / 8
    }

    fn tile(&self, rows: usize) -> &MatmulTile {
        let tile = self.tiles().tiles.iter().find(|tile| tile.rows == rows);
        tile.expect("the tile is one of `tile_sizes`")
    }

    /// The kernel for a tile, and its shared memory.
    fn kernel(&self, tile: &MatmulTile) -> (CudaKernel, usize) {
        let encoding = self.encoding;
        let stage_bytes = self.stage_bytes(tile);
        let is_persistent = tile.epilogue_rows.is_some();
        let epilogue_rows = tile.epilogue_rows.unwrap_or(tile.rows);
        let epilogue_bytes = epilogue_rows * STAGED_ROW_BYTES;
        let reserved_bytes = usize::from(is_persistent) * epilogue_bytes + BARRIER_BYTES;
        let stages = tile
            .stages
            .min((self.gpu.library.hardware.shared_bytes - reserved_bytes) / stage_bytes);
        // Unless the block is persistent, its epilogue takes the place of the stages.
        let epilogue_at = usize::from(is_persistent) * stages * stage_bytes;
        let end_of = |stages: usize| (stages * stage_bytes).max(epilogue_at + epilogue_bytes);
        let producer_threads = usize::from(tile.producer) * PRODUCER_THREADS;
        let kernel = CudaKernel {
            name: "matmul",
            files: &[
                "wgmma.cu",
                "pipeline.cu",
                "dequantize.cu",
                "matmul_epilogue.cu",
                "matmul_loaders.cu",
                "matmul.cu",
            ],
            threads: 32 * tile.warps + producer_threads,
            defines: vec![
                ("ENCODING", encoding_id(encoding)),
                ("IS_F16", (encoding == WeightEncoding::F16).into()),
                ("BITS", encoding.bits()),
                ("GROUP", encoding.group_size()),
                ("SPAN", span(encoding)),
                ("SCALE_BYTES", encoding.scale_bytes()),
                ("SPLIT_INPUTS", self.tiles().split_inputs),
                ("TILE", tile.rows),
                ("STAGE_INPUTS", tile.stage_inputs),
                ("STAGE_BYTES", stage_bytes),
                ("STAGES", stages),
                ("RESIDENT_BLOCKS", tile.resident_blocks),
                ("PREFETCH_LINES", tile.prefetch_lines),
                ("WGMMA", tile.wgmma.into()),
                ("PRODUCERS", producer_threads),
                ("BARRIERS_AT", end_of(stages)),
                ("CLUSTER", tile.cluster.into()),
                ("PERSISTENT", is_persistent.into()),
                ("EPILOGUE_AT", epilogue_at),
                ("EPILOGUE_ROWS", epilogue_rows),
            ],
        };
        let shared_bytes = if tile.producer {
            end_of(stages) + BARRIER_BYTES
        } else {
            // Short rows need fewer stages, which leaves room for more blocks.
            end_of(stages.min(self.inputs.div_ceil(tile.stage_inputs)))
        };
        (kernel, shared_bytes)
    }

    /// The weights, inputs, span sums and scales of a stage. `matmul.cu` asserts that they fit.
    fn stage_bytes(&self, tile: &MatmulTile) -> usize {
        let encoding = self.encoding;
        let format = self.input_format();
        let weights = COLUMN_OUTPUTS * tile.stage_inputs * encoding.bits() / 8;
        let inputs = tile.rows * tile.stage_inputs * format.dtype.size();
        let span_sums = format.summed_span.map_or(0, |_| 8 * tile.rows);
        let scales = (COLUMN_OUTPUTS + 8) * encoding.scale_bytes().next_multiple_of(4);
        let spans = tile.stage_inputs / span(encoding);
        (weights + inputs + spans * (span_sums + scales)).next_multiple_of(1024)
    }

    fn tiles(&self) -> &MatmulTiles {
        let tiles = &self.gpu.library.tiles.matmul;
        match self.encoding.bits() {
            32 => &tiles.f32,
            16 => &tiles.halves,
            8 => &tiles.bytes,
            _ => &tiles.nibbles,
        }
    }

    fn layout(&self) -> SplitKLayout {
        let wave_blocks = self.gpu.library.hardware.sm_count * self.tiles().blocks_per_sm;
        SplitKLayout::new(
            [self.outputs, self.inputs],
            self.token_matrices,
            wave_blocks,
        )
    }

    fn input_format(&self) -> InputFormat {
        InputFormat {
            dtype: match self.encoding {
                WeightEncoding::F32 => DType::F32,
                WeightEncoding::F16 => DType::F16,
                _ => DType::BF16,
            },
            inputs: self.inputs,
            summed_span: has_offsets(self.encoding).then(|| span(self.encoding)),
        }
    }
}

/// Whether a group has an offset that is no whole number of steps.
fn has_offsets(encoding: WeightEncoding) -> bool {
    matches!(
        encoding,
        WeightEncoding::Int4 | WeightEncoding::Nibbles(_) | WeightEncoding::Bytes(_)
    )
}

/// The inputs whose products are summed before their scale is applied. A stage has at least one span, and four if
/// they have offsets.
fn span(encoding: WeightEncoding) -> usize {
    let longest = if has_offsets(encoding) { 32 } else { 128 };
    encoding.group_size().isolate_lowest_one().min(longest)
}

/// The number of an encoding in `dequantize.cu`.
fn encoding_id(encoding: WeightEncoding) -> usize {
    match encoding {
        WeightEncoding::F32 | WeightEncoding::F16 | WeightEncoding::Bf16 => 0,
        WeightEncoding::Int8 => 1,
        WeightEncoding::Int4 => 2,
        WeightEncoding::Fp8(_) => 3,
        WeightEncoding::Fp4 => 4,
        WeightEncoding::Nibbles(_) | WeightEncoding::Bytes(_) => 5,
        WeightEncoding::ZeroPointNibbles(_) | WeightEncoding::ZeroPointBytes(_) => 6,
    }
}
