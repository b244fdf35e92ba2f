//! The portable matmul with a weight matrix, and embedding lookup.
//!
//! With few rows, a matmul is bound by reading its weights. A warp reads four rows of weights in full cache lines, two
//! from each half of the outputs, and multiplies them with up to eight rows of the input. With one row from each half,
//! it has a gate and its up projection. The RMSNorm before the matmul and the epilogue after it are fused into the same
//! kernel.

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{GpuBuffer, NO_INDEX, WARPS_PER_BLOCK, grid};
use super::matmul_check::{MatmulFusion, MatmulKernel};
use super::matrix::{GpuMatrix, WEIGHTS_PER_THREAD_LOAD, WeightEncoding, dequantize, stored_rows};
use super::nvidia::{claim_registers, converge};
use super::prequantized::RowExperts;
use super::tensor_cores::RopeAndStore;
use crate::{LinearInput, gpu_counters};

/// Which tile a step takes is hard to foresee. So the first step with this many rows, which is a part of the warm-up,
/// has all tiles compiled and checked.
const MIN_ROWS_TO_CHECK_ALL_TILES: usize = 1024;

/// The outputs that a warp computes from each half of a matrix.
const OUTPUT_PAIRS_PER_WARP: usize = 2;

/// What is fused after a matmul.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "it is only an argument")]
pub enum MatmulEpilogue {
    None,
    /// Adds `[rows, outputs]`.
    Residual(Tensor<2>),
    /// Computes `silu(gate) * up` from the two halves, whose magnitudes have this limit.
    SwiGlu(Option<f32>),
    /// Only on tensor cores.
    RopeAndStore(RopeAndStore),
}

/// Which matrix of a stack multiplies which row of the input.
#[derive(Clone, Copy)]
pub(super) enum RowToMatrixMapping<'a> {
    /// Row `i` is multiplied by matrix `i % count`.
    RoundRobin,
    /// `table` is `[tiles, 1 + tile_rows]`: a matrix and its rows of the result. Each row of the input serves `repeats`
    /// consecutive rows of the result. A matrix has `mean_rows` rows on average.
    Tiles {
        table: &'a GpuBuffer,
        tile_rows: usize,
        repeats: usize,
        mean_rows: f32,
    },
    /// Each row of the result is a tile, whose matrix is its expert. Only on tensor cores.
    Picks {
        experts: RowExperts<'a>,
        repeats: usize,
        mean_rows: f32,
    },
}

#[derive(CubeLaunch, CubeType)]
struct MatmulKernelArgs {
    /// The rows of the result.
    rows: usize,
    repeats: usize,
    /// The elements in a row of the input. Only the first `inputs` are used.
    input_stride: usize,
    inputs: usize,
    outputs: usize,
    /// The packs in a row of weights, and the stored rows of a matrix.
    row_packs: usize,
    matrix_rows: usize,
    skipped_packs: usize,
    epsilon: f32,
    swiglu_limit: f32,
}

/// The compile-time parameters of the portable kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct MatmulKernelConfig {
    encoding: WeightEncoding,
    warp_size: usize,
    /// The rows that each warp takes.
    tile_rows: usize,
    is_gated: bool,
    /// Which optional buffers the kernel gets; see `compiled`.
    has_buffers: [bool; 4],
}

impl GpuMatrix {
    /// Applies the layer. `x` is `[rows, inputs]`. Returns `[rows, outputs]`, or half as many outputs
    /// after a gate.
    pub fn forward(&self, x: LinearInput, epilogue: MatmulEpilogue) -> Tensor<2> {
        self.forward_as(x, epilogue, DType::F32)
    }

    /// Like [`GpuMatrix::forward`]; see [`crate::Linear::forward_as`].
    pub fn forward_as(&self, x: LinearInput, epilogue: MatmulEpilogue, dtype: DType) -> Tensor<2> {
        let x = self.permute_input(x, None);
        let fusion = self.fusion(&x, &epilogue, dtype);
        let kernel = self.select_kernel(x.rows.dims()[0] / self.matrices, false, fusion);
        self.launch(
            kernel,
            x,
            RowToMatrixMapping::RoundRobin,
            (epilogue, fusion.output_dtype),
        )
    }

    /// See [`crate::PerHeadLinear::forward_as`].
    pub fn forward_per_head(&self, x: Tensor<3>, dtype: DType) -> Tensor<3> {
        let [rows, heads, width] = x.dims();
        let x = x.reshape([rows * heads, width]).into();
        let y = self.forward_as(x, MatmulEpilogue::None, dtype);
        y.reshape([rows, heads, self.outputs])
    }

    /// Looks up the row `token - first` for each token. Tokens without a row get zeros.
    pub fn embed(&self, tokens: &GpuBuffer, first: usize) -> Tensor<2> {
        self.check_embedding();
        self.embed_unchecked(tokens, first)
    }

    /// Like [`GpuMatrix::embed`], without the check.
    pub(super) fn embed_unchecked(&self, tokens: &GpuBuffer, first: usize) -> Tensor<2> {
        let gpu = &self.gpu;
        let rows = tokens.bytes / 4;
        let out = gpu.empty(rows * self.inputs);
        let halves = self.half_args();
        gpu_counters::record_traffic(rows * self.bytes() / self.outputs, out.bytes);
        look_up::launch(
            &gpu.client,
            grid(rows, 1, 1),
            gpu.block_dim(),
            self.encoding.pack_elements(),
            tokens.arg(),
            halves.first,
            halves.second,
            self.scales_arg(),
            out.arg(),
            first,
            self.outputs,
            self.inputs,
            self.row_packs(),
            halves.skipped_packs,
            self.encoding,
            self.encoding.element_types(),
        );
        gpu.wrap(out, [rows, self.inputs])
    }

    /// Returns the kernel for this many rows of each matrix, after its check.
    pub(super) fn select_kernel(
        &self,
        rows: usize,
        has_tile_table: bool,
        fusion: MatmulFusion,
    ) -> MatmulKernel {
        let tensor_core_kernel = MatmulKernel {
            uses_tensor_cores: true,
            has_tile_table,
            tile_rows: self.tensor_core_tile_rows(rows, has_tile_table),
        };
        if rows * self.matrices >= MIN_ROWS_TO_CHECK_ALL_TILES * self.token_matrices {
            self.check_tiles(has_tile_table, fusion);
        }
        if self.can_use_tensor_cores() && self.check_tensor_cores(tensor_core_kernel, fusion) {
            return tensor_core_kernel;
        }
        let portable = MatmulKernel {
            uses_tensor_cores: false,
            has_tile_table,
            tile_rows: portable_tile_rows(rows),
        };
        self.check_portable(portable, fusion);
        portable
    }

    /// The rows of the tile for `x`, if the tensor cores pass their check with it.
    pub(super) fn checked_tile_rows(&self, x: &LinearInput) -> Option<usize> {
        let fusion = self.fusion(x, &MatmulEpilogue::None, DType::F32);
        let kernel = self.select_kernel(x.rows.dims()[0], false, fusion);
        kernel.uses_tensor_cores.then_some(kernel.tile_rows)
    }

    /// `output` is the epilogue, and the type of the result on tensor cores.
    pub(super) fn launch(
        &self,
        kernel: MatmulKernel,
        x: LinearInput,
        mapping: RowToMatrixMapping<'_>,
        output: (MatmulEpilogue, DType),
    ) -> Tensor<2> {
        if kernel.uses_tensor_cores {
            self.matmul_on_tensor_cores(x, mapping, output, kernel.tile_rows, None)
        } else {
            self.matmul_portable(x, mapping, output.0)
        }
    }

    fn matmul_portable(
        &self,
        x: LinearInput,
        mapping: RowToMatrixMapping<'_>,
        epilogue: MatmulEpilogue,
    ) -> Tensor<2> {
        let gpu = &self.gpu;
        let [rows, width] = x.rows.dims();
        assert!(width >= self.inputs, "a row has all inputs");
        let thread_blocks = self
            .outputs
            .div_ceil(2)
            .div_ceil(OUTPUT_PAIRS_PER_WARP * WARPS_PER_BLOCK);
        let (table, tile_rows, repeats, grid) = match mapping {
            RowToMatrixMapping::RoundRobin => {
                let matrix_rows = rows / self.matrices;
                let tile_rows = portable_tile_rows(rows / self.matrices);
                (
                    None,
                    tile_rows,
                    1,
                    grid(
                        matrix_rows.div_ceil(tile_rows),
                        thread_blocks,
                        self.matrices,
                    ),
                )
            }
            RowToMatrixMapping::Tiles {
                table,
                tile_rows: size,
                repeats,
                ..
            } => {
                let tiles = table.bytes / 4 / (1 + size);
                (Some(table), size, repeats, grid(tiles, thread_blocks, 1))
            }
            RowToMatrixMapping::Picks { .. } => unreachable!("the portable kernel gets a table"),
        };
        let rows = rows * repeats;
        let epsilon = x.norm.as_ref().map(|norm| norm.epsilon);
        let norm_weight = x.norm.map(|norm| norm.weight);
        let x = GpuBuffer::from_tensor(x.rows);
        let norm_weight = norm_weight.map(GpuBuffer::from_tensor);
        let EpilogueArgs {
            residual,
            swiglu_limit,
            outputs,
            ..
        } = epilogue.into_args(self.outputs);
        let out = gpu.empty(rows * outputs);
        let halves = self.half_args();
        let is_aligned =
            self.inputs.is_multiple_of(WEIGHTS_PER_THREAD_LOAD) && width.is_multiple_of(4);

        let extra_buffers = [&norm_weight, &self.bias, &residual].into_iter().flatten();
        let weight_bytes = self.bytes() / self.matrices * self.matrices.min(rows);
        gpu_counters::record_traffic(
            weight_bytes + x.bytes + extra_buffers.map(|other| other.bytes).sum::<usize>(),
            out.bytes,
        );
        // SAFETY: the kernel clamps rows and outputs to the sizes of these buffers, and a table of
        // tiles names only matrices of this stack.
        unsafe {
            product::launch_unchecked(
                &gpu.client,
                grid,
                gpu.block_dim(),
                self.encoding.pack_elements(),
                if is_aligned { 4 } else { 1 },
                x.arg(),
                norm_weight.as_ref().map(GpuBuffer::arg).into(),
                halves.first,
                halves.second,
                self.scales_arg(),
                table.map(GpuBuffer::arg).into(),
                self.bias.as_ref().map(GpuBuffer::arg).into(),
                residual.as_ref().map(GpuBuffer::arg).into(),
                out.arg(),
                MatmulKernelArgsLaunch::new(
                    rows,
                    repeats,
                    width,
                    self.inputs,
                    self.outputs,
                    self.row_packs(),
                    stored_rows(self.outputs),
                    halves.skipped_packs,
                    epsilon.unwrap_or(0.0),
                    swiglu_limit.unwrap_or(0.0),
                ),
                MatmulKernelConfig {
                    encoding: self.encoding,
                    warp_size: gpu.warp_size,
                    tile_rows,
                    is_gated: swiglu_limit.is_some(),
                    has_buffers: [
                        norm_weight.is_some(),
                        table.is_some(),
                        self.bias.is_some(),
                        residual.is_some(),
                    ],
                },
                self.encoding.element_types(),
            );
        }
        gpu.wrap(out, [rows, outputs])
    }
}

/// A [`MatmulEpilogue`] as a kernel takes it.
pub(super) struct EpilogueArgs {
    pub residual: Option<GpuBuffer>,
    /// `None` unless the epilogue is a SwiGLU.
    pub swiglu_limit: Option<f32>,
    pub rope: Option<RopeAndStore>,
    /// The width of the result.
    pub outputs: usize,
}

impl MatmulEpilogue {
    /// `outputs` is the width of the matmul's own result.
    pub(super) fn into_args(self, outputs: usize) -> EpilogueArgs {
        let plain = EpilogueArgs {
            residual: None,
            swiglu_limit: None,
            rope: None,
            outputs,
        };
        match self {
            Self::None => plain,
            Self::Residual(residual) => EpilogueArgs {
                residual: Some(GpuBuffer::from_tensor(residual)),
                ..plain
            },
            Self::SwiGlu(swiglu_limit) => EpilogueArgs {
                swiglu_limit: Some(swiglu_limit.unwrap_or(f32::MAX)),
                outputs: outputs / 2,
                ..plain
            },
            Self::RopeAndStore(rope) => EpilogueArgs {
                outputs: rope.query_width(),
                rope: Some(rope),
                ..plain
            },
        }
    }
}

/// The rows that a warp takes. Each size is a kernel to compile, so there are few.
fn portable_tile_rows(rows: usize) -> usize {
    match rows {
        ..=1 => 1,
        2..=4 => 4,
        _ => 8,
    }
}

#[cube(launch_unchecked)]
fn product<W: Numeric, N: Size, S: Numeric, V: Size>(
    x: &[Vector<f32, V>],
    norm_weight: ComptimeOption<&[Vector<f32, V>]>,
    first: &[Vector<W, N>],
    second: &[Vector<W, N>],
    scales: &[S],
    tiles: ComptimeOption<&[u32]>,
    bias: ComptimeOption<&[f32]>,
    residual: ComptimeOption<&[f32]>,
    out: &mut [f32],
    sizes: MatmulKernelArgs,
    #[comptime] config: MatmulKernelConfig,
    #[define(W, S)] _types: [ElemType; 2],
) {
    claim_registers();
    let tile_rows = config.tile_rows;
    let lane = UNIT_POS as usize % config.warp_size;
    let first_output = (CUBE_POS_Y as usize * WARPS_PER_BLOCK
        + UNIT_POS as usize / config.warp_size)
        * OUTPUT_PAIRS_PER_WARP;
    let half = sizes.outputs.div_ceil(2);
    let mut matrix = CUBE_POS_Z;
    let mut rows = Array::<usize>::new(tile_rows);
    #[unroll]
    for r in 0..tile_rows {
        rows[r] =
            (CUBE_POS_X as usize * tile_rows + r) * CUBE_COUNT_Z as usize + CUBE_POS_Z as usize;
    }
    #[comptime]
    if let ComptimeOption::Some(tiles) = tiles {
        let at = CUBE_POS_X as usize * (1 + tile_rows);
        matrix = tiles[at];
        #[unroll]
        for r in 0..tile_rows {
            rows[r] = tiles[at + 1 + r] as usize;
        }
    }
    if first_output >= half || matrix == NO_INDEX {
        terminate!();
    }

    // Rows and outputs beyond the end repeat the last one, and are not written.
    let mut weight_rows = Array::<usize>::new(2 * OUTPUT_PAIRS_PER_WARP);
    #[unroll]
    for o in 0..comptime!(2 * OUTPUT_PAIRS_PER_WARP) {
        let output = (first_output + o % OUTPUT_PAIRS_PER_WARP).min(half - 1)
            + o / OUTPUT_PAIRS_PER_WARP * half;
        weight_rows[o] = matrix as usize * sizes.matrix_rows + output.min(sizes.outputs - 1);
    }
    let mut input_offsets = Array::<usize>::new(tile_rows);
    let mut squares = Array::<f32>::new(tile_rows);
    let mut sums = Array::<f32>::new(tile_rows * 2 * OUTPUT_PAIRS_PER_WARP);
    #[unroll]
    for r in 0..tile_rows {
        input_offsets[r] = rows[r].min(sizes.rows - 1) / sizes.repeats * sizes.input_stride;
        squares[r] = 0.0;
        #[unroll]
        for o in 0..comptime!(2 * OUTPUT_PAIRS_PER_WARP) {
            sums[r * 2 * OUTPUT_PAIRS_PER_WARP + o] = 0.0;
        }
    }

    for pack in range_stepped(
        lane,
        sizes.inputs.div_ceil(WEIGHTS_PER_THREAD_LOAD),
        config.warp_size,
    ) {
        let mut weights = Sequence::<Array<f32>>::new();
        #[unroll]
        for o in 0..OUTPUT_PAIRS_PER_WARP {
            weights.push(dequantize(
                first,
                scales,
                weight_rows[o],
                pack,
                sizes.row_packs,
                0usize,
                config.encoding,
            ));
        }
        #[unroll]
        for o in OUTPUT_PAIRS_PER_WARP..comptime!(2 * OUTPUT_PAIRS_PER_WARP) {
            weights.push(dequantize(
                second,
                scales,
                weight_rows[o],
                pack,
                sizes.row_packs,
                sizes.skipped_packs,
                config.encoding,
            ));
        }
        #[unroll]
        for r in 0..tile_rows {
            let mut inputs = load_pack(x, input_offsets[r], pack, sizes.inputs);
            #[comptime]
            if let ComptimeOption::Some(norm_weight) = norm_weight {
                let norm_weights = load_pack(norm_weight, 0usize, pack, sizes.inputs);
                #[unroll]
                for k in 0..WEIGHTS_PER_THREAD_LOAD {
                    squares[r] = fma(inputs[k], inputs[k], squares[r]);
                    inputs[k] *= norm_weights[k];
                }
            }
            #[unroll]
            for o in 0..comptime!(2 * OUTPUT_PAIRS_PER_WARP) {
                #[unroll]
                for k in 0..WEIGHTS_PER_THREAD_LOAD {
                    sums[r * 2 * OUTPUT_PAIRS_PER_WARP + o] = fma(
                        weights[o][k],
                        inputs[k],
                        sums[r * 2 * OUTPUT_PAIRS_PER_WARP + o],
                    );
                }
            }
        }
    }

    #[unroll]
    for r in 0..tile_rows {
        let mut scale = 1.0f32;
        converge();
        if comptime!(norm_weight.is_some()) {
            scale = inverse_rms(plane_sum(squares[r]), sizes.inputs, sizes.epsilon);
        }
        #[unroll]
        for o in 0..OUTPUT_PAIRS_PER_WARP {
            converge();
            let low = plane_sum(sums[r * 2 * OUTPUT_PAIRS_PER_WARP + o]);
            let high = plane_sum(sums[r * 2 * OUTPUT_PAIRS_PER_WARP + OUTPUT_PAIRS_PER_WARP + o]);
            if lane == 0 && rows[r] < sizes.rows && first_output + o < half {
                store_with_epilogue(
                    (low, high),
                    scale,
                    bias,
                    residual,
                    out,
                    (rows[r], first_output + o),
                    sizes.outputs,
                    sizes.swiglu_limit,
                    config.is_gated,
                );
            }
        }
    }
}

/// A pack of the row that begins at `start`. Elements beyond `count` are zeros.
#[cube]
fn load_pack<V: Size>(x: &[Vector<f32, V>], start: usize, pack: usize, count: usize) -> Array<f32> {
    let mut elements = Array::<f32>::new(WEIGHTS_PER_THREAD_LOAD);
    let size = V::value().comptime();
    #[unroll]
    for part in 0..comptime!(WEIGHTS_PER_THREAD_LOAD / size) {
        let column = pack * WEIGHTS_PER_THREAD_LOAD + part * size;
        if comptime!(size == 1) {
            let number = x[start + column.min(count - 1)].extract(0usize);
            elements[part] = select(column < count, number, 0.0);
        } else {
            let vector = x[(start + column) / size];
            #[unroll]
            for k in 0..size {
                elements[part * size + k] = vector.extract(k);
            }
        }
    }
    elements
}

/// Scales the sums of an output in the first half and of its partner in the second, applies the epilogue, and writes
/// them. `position` is the row and that output.
#[cube]
fn store_with_epilogue(
    sums: (f32, f32),
    scale: f32,
    bias: ComptimeOption<&[f32]>,
    residual: ComptimeOption<&[f32]>,
    out: &mut [f32],
    position: (usize, usize),
    outputs: usize,
    swiglu_limit: f32,
    #[comptime] is_gated: bool,
) {
    let (row, output) = position;
    let half = outputs.div_ceil(2);
    let partner = (half + output).min(outputs - 1);
    let mut low = 0.0f32;
    let mut high = 0.0f32;
    #[comptime]
    if let ComptimeOption::Some(bias) = bias {
        low = bias[output];
        high = bias[partner];
    }
    #[comptime]
    if let ComptimeOption::Some(residual) = residual {
        low += residual[row * outputs + output];
        high += residual[row * outputs + partner];
    }
    low = fma(sums.0, scale, low);
    high = fma(sums.1, scale, high);
    if is_gated {
        // Unlike `min`, comparisons keep a NaN.
        let gate = select(low > swiglu_limit, swiglu_limit, low);
        let up = select(
            high > swiglu_limit,
            swiglu_limit,
            select(high < -swiglu_limit, -swiglu_limit, high),
        );
        out[row * half + output] = gate / (1.0 + (-gate).exp()) * up;
    } else {
        out[row * outputs + output] = low;
        if half + output < outputs {
            out[row * outputs + partner] = high;
        }
    }
}

/// One over the root mean square, with epsilon inside the root.
#[cube]
pub fn inverse_rms(squares: f32, count: usize, epsilon: f32) -> f32 {
    1.0 / fma(squares, 1.0 / count as f32, epsilon).sqrt()
}

#[cube(launch)]
fn look_up<W: Numeric, N: Size, S: Numeric>(
    tokens: &[u32],
    first: &[Vector<W, N>],
    second: &[Vector<W, N>],
    scales: &[S],
    out: &mut [f32],
    first_token: usize,
    outputs: usize,
    inputs: usize,
    row_packs: usize,
    skipped_packs: usize,
    #[comptime] encoding: WeightEncoding,
    #[define(W, S)] _types: [ElemType; 2],
) {
    let token = tokens[CUBE_POS_X as usize] as usize;
    let is_in_shard = token >= first_token && token < first_token + outputs;
    let output = select(is_in_shard, token - first_token, 0);
    for pack in range_stepped(
        UNIT_POS as usize,
        inputs.div_ceil(WEIGHTS_PER_THREAD_LOAD),
        CUBE_DIM as usize,
    ) {
        let start = CUBE_POS_X as usize * inputs;
        if output < outputs.div_ceil(2) {
            let weights = dequantize(first, scales, output, pack, row_packs, 0usize, encoding);
            store_pack(&weights, is_in_shard, out, start, pack, inputs);
        } else {
            let weights = dequantize(
                second,
                scales,
                output,
                pack,
                row_packs,
                skipped_packs,
                encoding,
            );
            store_pack(&weights, is_in_shard, out, start, pack, inputs);
        }
    }
}

/// Writes a pack of the row that begins at `start` and has `count` elements.
#[cube]
fn store_pack(
    elements: &Array<f32>,
    is_in_shard: bool,
    out: &mut [f32],
    start: usize,
    pack: usize,
    count: usize,
) {
    #[unroll]
    for k in 0..WEIGHTS_PER_THREAD_LOAD {
        if pack * WEIGHTS_PER_THREAD_LOAD + k < count {
            out[start + pack * WEIGHTS_PER_THREAD_LOAD + k] = select(is_in_shard, elements[k], 0.0);
        }
    }
}
