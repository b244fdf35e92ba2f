//! The portable product with a matrix, and embeddings.
//!
//! With few rows, a product takes as long as reading its weights. A plane reads four rows of weights
//! in full cache lines, two from each half of the outputs, and multiplies them with up to eight rows
//! of the input. With one row from each half, it has a gate and its partner. The norm before the
//! product and everything after it happen in the same kernel.

use burn::tensor::Tensor;
use cubecl::prelude::*;

use super::card::{Buffer, NONE, PLANES, grid};
use super::matrix::{Coding, Matrix, OCTET, decode, stored_rows};
use super::nvidia::{claim_registers, converge};
use super::product_check::{Kernel, Usage};
use crate::{Input, ledger};

/// Outputs that a plane computes from each half of a matrix.
const PAIRS: usize = 2;

/// What follows a product.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "it is only an argument")]
pub enum Epilogue {
    None,
    /// Adds `[rows, outputs]`.
    Residual(Tensor<2>),
    /// Computes `silu(gate) * up` from the two halves, whose magnitudes have this limit.
    Gate(Option<f32>),
}

/// Which row of the input meets which matrix of a stack.
pub(super) enum Rows<'a> {
    /// The rows take turns: row `i` meets matrix `i % count`.
    InTurn,
    /// `[count, 1 + size]`: a matrix and its rows of the result. Each row of the input serves
    /// `repeats` neighbouring rows of the result. A matrix has `load` rows on average.
    Tiles {
        table: &'a Buffer,
        size: usize,
        repeats: usize,
        load: f32,
    },
}

#[derive(CubeLaunch, CubeType)]
struct Sizes {
    /// Of the result.
    rows: usize,
    repeats: usize,
    /// Numbers in a row of the input. Only the first `inputs` are used.
    width: usize,
    inputs: usize,
    outputs: usize,
    /// Octets in a row of weights, and rows in a matrix.
    octets: usize,
    matrix: usize,
    skipped: usize,
    epsilon: f32,
    limit: f32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Variant {
    coding: Coding,
    lanes: usize,
    /// Rows for each plane.
    tile: usize,
    is_gated: bool,
    /// Which optional buffers it gets; see `compiled`.
    present: [bool; 4],
}

impl Matrix {
    /// Applies the layer. `x` is `[rows, inputs]`. Returns `[rows, outputs]`, or half as many outputs
    /// after a gate.
    pub fn forward(&self, x: Input, epilogue: Epilogue) -> Tensor<2> {
        let x = self.reordered(x, None);
        self.multiply(x, epilogue)
    }

    /// See [`crate::Heads::forward`].
    pub fn per_head(&self, x: Tensor<3>) -> Tensor<3> {
        let [rows, heads, width] = x.dims();
        let x = x.reshape([rows * heads, width]).into();
        let y = self.multiply(self.reordered(x, None), Epilogue::None);
        y.reshape([rows, heads, self.outputs])
    }

    /// Looks up the row `token - first` for each token. Tokens without a row get zeros.
    pub fn embed(&self, tokens: &Buffer, first: usize) -> Tensor<2> {
        self.check_look_up();
        self.look_up(tokens, first)
    }

    /// Like [`Matrix::embed`], without the check.
    pub(super) fn look_up(&self, tokens: &Buffer, first: usize) -> Tensor<2> {
        let (card, rows) = (&self.card, tokens.bytes / 4);
        let out = card.empty(rows * self.inputs);
        let (low, high, skipped) = self.halves();
        ledger::moved(rows * self.bytes() / self.outputs, out.bytes);
        look_up::launch(
            &card.client,
            grid(rows, 1, 1),
            card.cube(),
            self.coding.width(),
            tokens.arg(),
            low,
            high,
            self.scales_arg(),
            out.arg(),
            first,
            self.outputs,
            self.inputs,
            self.octets(),
            skipped,
            self.coding,
            self.coding.types(),
        );
        card.wrap(out, [rows, self.inputs])
    }

    /// Returns the kernel for this many rows of each matrix, after its check.
    pub(super) fn kernel(&self, rows: usize, has_table: bool, usage: Usage) -> Kernel {
        let fast = Kernel {
            uses_tensor_cores: true,
            has_table,
            tile: self.tensor_tile(rows, has_table),
        };
        if self.suits_tensor_cores() && self.check_tensor_cores(fast, usage) {
            return fast;
        }
        let portable = Kernel {
            uses_tensor_cores: false,
            has_table,
            tile: tile_for(rows),
        };
        self.check_portable(portable, usage);
        portable
    }

    fn multiply(&self, x: Input, epilogue: Epilogue) -> Tensor<2> {
        let kernel = self.kernel(
            x.rows.dims()[0] / self.count,
            false,
            Usage::of(&x, &epilogue),
        );
        self.launch(kernel, x, Rows::InTurn, epilogue)
    }

    pub(super) fn launch(
        &self,
        kernel: Kernel,
        x: Input,
        order: Rows<'_>,
        epilogue: Epilogue,
    ) -> Tensor<2> {
        match kernel.uses_tensor_cores {
            true => self.on_tensor_cores(x, order, epilogue, kernel.tile, None),
            false => self.portable(x, order, epilogue),
        }
    }

    fn portable(&self, x: Input, order: Rows<'_>, epilogue: Epilogue) -> Tensor<2> {
        let (card, [rows, width]) = (&self.card, x.rows.dims());
        assert!(width >= self.inputs, "a row has all inputs");
        let cubes = self.outputs.div_ceil(2).div_ceil(PAIRS * PLANES);
        let (table, tile, repeats, grid) = match order {
            Rows::InTurn => {
                let (each, tile) = (rows / self.count, tile_for(rows / self.count));
                (None, tile, 1, grid(each.div_ceil(tile), cubes, self.count))
            }
            Rows::Tiles {
                table,
                size,
                repeats,
                ..
            } => {
                let tiles = table.bytes / 4 / (1 + size);
                (Some(table), size, repeats, grid(tiles, cubes, 1))
            }
        };
        let rows = rows * repeats;
        let (gain, epsilon) = x.norm.unzip();
        let (x, gain) = (Buffer::of(x.rows), gain.map(Buffer::of));
        let (residual, limit, outputs) = epilogue.parts(self.outputs);
        let out = card.empty(rows * outputs);
        let (first, second, skipped) = self.halves();
        let is_aligned = self.inputs.is_multiple_of(OCTET) && width.is_multiple_of(4);

        let others = [&gain, &self.bias, &residual].into_iter().flatten();
        let weights = self.bytes() / self.count * self.count.min(rows);
        ledger::moved(
            weights + x.bytes + others.map(|other| other.bytes).sum::<usize>(),
            out.bytes,
        );
        // SAFETY: the kernel clamps rows and outputs to the sizes of these buffers, and a table of
        // tiles names only matrices of this stack.
        unsafe {
            product::launch_unchecked(
                &card.client,
                grid,
                card.cube(),
                self.coding.width(),
                if is_aligned { 4 } else { 1 },
                x.arg(),
                gain.as_ref().map(Buffer::arg).into(),
                first,
                second,
                self.scales_arg(),
                table.map(Buffer::arg).into(),
                self.bias.as_ref().map(Buffer::arg).into(),
                residual.as_ref().map(Buffer::arg).into(),
                out.arg(),
                SizesLaunch::new(
                    rows,
                    repeats,
                    width,
                    self.inputs,
                    self.outputs,
                    self.octets(),
                    stored_rows(self.outputs),
                    skipped,
                    epsilon.unwrap_or(0.0),
                    limit.unwrap_or(0.0),
                ),
                Variant {
                    coding: self.coding,
                    lanes: card.lanes,
                    tile,
                    is_gated: limit.is_some(),
                    present: [
                        gain.is_some(),
                        table.is_some(),
                        self.bias.is_some(),
                        residual.is_some(),
                    ],
                },
                self.coding.types(),
            );
        }
        card.wrap(out, [rows, outputs])
    }
}

impl Epilogue {
    /// The residual, the limit if there is a gate, and the width of the result.
    pub(super) fn parts(self, outputs: usize) -> (Option<Buffer>, Option<f32>, usize) {
        match self {
            Self::None => (None, None, outputs),
            Self::Residual(residual) => (Some(Buffer::of(residual)), None, outputs),
            Self::Gate(limit) => (None, Some(limit.unwrap_or(f32::MAX)), outputs / 2),
        }
    }
}

/// The rows that a plane takes. Each size is a kernel to compile, so there are few.
fn tile_for(rows: usize) -> usize {
    match rows {
        ..=1 => 1,
        2..=4 => 4,
        _ => 8,
    }
}

#[cube(launch_unchecked)]
fn product<W: Numeric, N: Size, S: Numeric, V: Size>(
    x: &[Vector<f32, V>],
    gain: ComptimeOption<&[Vector<f32, V>]>,
    first: &[Vector<W, N>],
    second: &[Vector<W, N>],
    scales: &[S],
    tiles: ComptimeOption<&[u32]>,
    bias: ComptimeOption<&[f32]>,
    residual: ComptimeOption<&[f32]>,
    out: &mut [f32],
    sizes: Sizes,
    #[comptime] variant: Variant,
    #[define(W, S)] _types: [ElemType; 2],
) {
    claim_registers();
    let tile = variant.tile;
    let lane = UNIT_POS as usize % variant.lanes;
    let lowest = (CUBE_POS_Y as usize * PLANES + UNIT_POS as usize / variant.lanes) * PAIRS;
    let half = sizes.outputs.div_ceil(2);
    let mut matrix = CUBE_POS_Z;
    let mut rows = Array::<usize>::new(tile);
    #[unroll]
    for r in 0..tile {
        rows[r] = (CUBE_POS_X as usize * tile + r) * CUBE_COUNT_Z as usize + CUBE_POS_Z as usize;
    }
    #[comptime]
    if let ComptimeOption::Some(tiles) = tiles {
        let at = CUBE_POS_X as usize * (1 + tile);
        matrix = tiles[at];
        #[unroll]
        for r in 0..tile {
            rows[r] = tiles[at + 1 + r] as usize;
        }
    }
    if lowest >= half || matrix == NONE {
        terminate!();
    }

    // Rows and outputs beyond the end repeat the last one, and are not written.
    let mut stored = Array::<usize>::new(2 * PAIRS);
    #[unroll]
    for o in 0..comptime!(2 * PAIRS) {
        let output = (lowest + o % PAIRS).min(half - 1) + o / PAIRS * half;
        stored[o] = matrix as usize * sizes.matrix + output.min(sizes.outputs - 1);
    }
    let mut sources = Array::<usize>::new(tile);
    let mut squares = Array::<f32>::new(tile);
    let mut sums = Array::<f32>::new(tile * 2 * PAIRS);
    #[unroll]
    for r in 0..tile {
        sources[r] = rows[r].min(sizes.rows - 1) / sizes.repeats * sizes.width;
        squares[r] = 0.0;
        #[unroll]
        for o in 0..comptime!(2 * PAIRS) {
            sums[r * 2 * PAIRS + o] = 0.0;
        }
    }

    for octet in range_stepped(lane, sizes.inputs.div_ceil(OCTET), variant.lanes) {
        let mut weights = Sequence::<Array<f32>>::new();
        #[unroll]
        for o in 0..PAIRS {
            weights.push(decode(
                first,
                scales,
                stored[o],
                octet,
                sizes.octets,
                0usize,
                variant.coding,
            ));
        }
        #[unroll]
        for o in PAIRS..comptime!(2 * PAIRS) {
            weights.push(decode(
                second,
                scales,
                stored[o],
                octet,
                sizes.octets,
                sizes.skipped,
                variant.coding,
            ));
        }
        #[unroll]
        for r in 0..tile {
            let mut inputs = load(x, sources[r], octet, sizes.inputs);
            #[comptime]
            if let ComptimeOption::Some(gain) = gain {
                let gains = load(gain, 0usize, octet, sizes.inputs);
                #[unroll]
                for k in 0..OCTET {
                    squares[r] = fma(inputs[k], inputs[k], squares[r]);
                    inputs[k] *= gains[k];
                }
            }
            #[unroll]
            for o in 0..comptime!(2 * PAIRS) {
                #[unroll]
                for k in 0..OCTET {
                    sums[r * 2 * PAIRS + o] =
                        fma(weights[o][k], inputs[k], sums[r * 2 * PAIRS + o]);
                }
            }
        }
    }

    #[unroll]
    for r in 0..tile {
        let mut scale = 1.0f32;
        converge();
        if comptime!(gain.is_some()) {
            scale = inverse_rms(plane_sum(squares[r]), sizes.inputs, sizes.epsilon);
        }
        #[unroll]
        for o in 0..PAIRS {
            converge();
            let low = plane_sum(sums[r * 2 * PAIRS + o]);
            let high = plane_sum(sums[r * 2 * PAIRS + PAIRS + o]);
            if lane == 0 && rows[r] < sizes.rows && lowest + o < half {
                finish(
                    (low, high),
                    scale,
                    bias,
                    residual,
                    out,
                    (rows[r], lowest + o),
                    sizes.outputs,
                    sizes.limit,
                    variant.is_gated,
                );
            }
        }
    }
}

/// An octet of the row that begins at `start`. Numbers beyond `count` are zeros.
#[cube]
fn load<V: Size>(x: &[Vector<f32, V>], start: usize, octet: usize, count: usize) -> Array<f32> {
    let mut numbers = Array::<f32>::new(OCTET);
    let size = V::value().comptime();
    #[unroll]
    for part in 0..comptime!(OCTET / size) {
        let column = octet * OCTET + part * size;
        if comptime!(size == 1) {
            let number = x[start + column.min(count - 1)].extract(0usize);
            numbers[part] = select(column < count, number, 0.0);
        } else {
            let vector = x[(start + column) / size];
            #[unroll]
            for k in 0..size {
                numbers[part * size + k] = vector.extract(k);
            }
        }
    }
    numbers
}

/// Scales the sums of an output in the first half and of its partner in the second, applies the
/// epilogue, and writes them. `place` is the row and that output.
#[cube]
fn finish(
    sums: (f32, f32),
    scale: f32,
    bias: ComptimeOption<&[f32]>,
    residual: ComptimeOption<&[f32]>,
    out: &mut [f32],
    place: (usize, usize),
    outputs: usize,
    limit: f32,
    #[comptime] is_gated: bool,
) {
    let (row, output) = place;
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
        let gate = select(low > limit, limit, low);
        let up = select(high > limit, limit, select(high < -limit, -limit, high));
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
    octets: usize,
    skipped: usize,
    #[comptime] coding: Coding,
    #[define(W, S)] _types: [ElemType; 2],
) {
    let token = tokens[CUBE_POS_X as usize] as usize;
    let is_own = token >= first_token && token < first_token + outputs;
    let output = select(is_own, token - first_token, 0);
    for octet in range_stepped(UNIT_POS as usize, inputs.div_ceil(OCTET), CUBE_DIM as usize) {
        let start = CUBE_POS_X as usize * inputs;
        if output < outputs.div_ceil(2) {
            let weights = decode(first, scales, output, octet, octets, 0usize, coding);
            store(&weights, is_own, out, start, octet, inputs);
        } else {
            let weights = decode(second, scales, output, octet, octets, skipped, coding);
            store(&weights, is_own, out, start, octet, inputs);
        }
    }
}

/// Writes an octet of the row that begins at `start` and has `count` numbers.
#[cube]
fn store(
    numbers: &Array<f32>,
    is_kept: bool,
    out: &mut [f32],
    start: usize,
    octet: usize,
    count: usize,
) {
    #[unroll]
    for k in 0..OCTET {
        if octet * OCTET + k < count {
            out[start + octet * OCTET + k] = select(is_kept, numbers[k], 0.0);
        }
    }
}
