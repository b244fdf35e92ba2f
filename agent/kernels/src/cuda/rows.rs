//! Operations on single rows that no product absorbs: norms, rotations and selections.
//!
//! A cube takes one row. Each of its planes computes the row's sums for itself, which needs no barrier.

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::card::{Buffer, Card, element, grid};
use super::linear::inverse_rms;
use super::nvidia::converge;
use super::step::{Plan, bucket};
use crate::{Input, LayerNorm, ledger};

impl Card {
    /// Like Burn's `zeros`, without gaps between the rows.
    pub fn zeros(&self, [rows, width]: [usize; 2]) -> Tensor<2> {
        let out = self.empty(rows * width);
        ledger::moved(0, out.bytes);
        let cubes = self.grid_over([rows, width]);
        fill_zeros::launch(&self.client, cubes, self.cube(), out.arg(), width);
        self.wrap(out, [rows, width])
    }

    /// A grid with a thread for each number. Rows are its second axis.
    pub(super) fn grid_over(&self, [rows, width]: [usize; 2]) -> CubeCount {
        grid(width.div_ceil(self.cube().x as usize), rows, 1)
    }

    /// The memory of a tensor, for a kernel that changes it, and with it any clones.
    pub(super) fn in_place(&self, x: &mut Tensor<2>) -> Buffer {
        let buffer = Buffer::of(x.clone());
        *x = self.wrap(buffer.clone(), x.dims());
        buffer
    }

    /// See [`crate::Ops::layer_norm`].
    pub fn layer_norm(&self, x: Tensor<2>, norm: &LayerNorm) -> Tensor<2> {
        let shape = x.dims();
        let input = Input {
            rows: x,
            norm: Some((norm.weight.clone(), norm.epsilon)),
        };
        let bias = Buffer::of(norm.bias.clone());
        self.wrap(self.normalized(input, Some(bias), DType::F32), shape)
    }

    /// See [`crate::Ops::rotate`]. Channels beyond the plan's pairs stay as they are.
    pub fn rotate(&self, x: Tensor<3>, plan: &Plan, neighbours: bool) -> Tensor<3> {
        let (shape @ [rows, heads, dim], x) = (x.dims(), Buffer::of(x));
        let out = self.empty(rows * heads * dim);
        ledger::moved(x.bytes, out.bytes);
        rotate::launch(
            &self.client,
            grid(rows, heads, 1),
            self.cube(),
            x.arg(),
            plan.rotation.arg(),
            out.arg(),
            dim,
            plan.pairs,
            neighbours,
        );
        self.wrap(out, shape)
    }

    /// Returns the rows with these indexes, and repeats the last until they fill a bucket.
    pub fn select(&self, x: Tensor<2>, wanted: &[usize]) -> Tensor<2> {
        let (rows, width) = (bucket(wanted.len()), x.dims()[1]);
        let index = |row: usize| wanted[row.min(wanted.len() - 1)] as u32;
        let (indexes, out) = (
            self.words((0..rows).map(index).collect()),
            self.empty(rows * width),
        );
        ledger::moved(out.bytes, out.bytes);
        gather::launch(
            &self.client,
            grid(rows, 1, 1),
            self.cube(),
            Buffer::of(x).arg(),
            indexes.arg(),
            out.arg(),
            width,
        );
        self.wrap(out, [rows, width])
    }

    /// Applies the input's norm, if it has one, and rounds to `dtype`.
    pub(super) fn rounded(&self, x: Input, dtype: DType) -> Buffer {
        self.normalized(x, None, dtype)
    }

    /// With a bias, this is a layer norm.
    fn normalized(&self, x: Input, bias: Option<Buffer>, dtype: DType) -> Buffer {
        let ([rows, width], (gain, epsilon)) = (x.rows.dims(), x.norm.unzip());
        let out = self.empty((rows * width * dtype.size()).div_ceil(4));
        ledger::moved(4 * rows * width, out.bytes);
        normalize::launch(
            &self.client,
            grid(rows, 1, 1),
            self.cube(),
            Buffer::of(x.rows).arg(),
            gain.map(|gain| Buffer::of(gain).arg()).into(),
            bias.as_ref().map(Buffer::arg).into(),
            out.arg_of(dtype.size()),
            width,
            epsilon.unwrap_or(0.0),
            self.lanes,
            element(dtype),
        );
        out
    }
}

#[cube(launch)]
fn normalize<F: Float>(
    x: &[f32],
    gain: ComptimeOption<&[f32]>,
    bias: ComptimeOption<&[f32]>,
    out: &mut [F],
    width: usize,
    epsilon: f32,
    #[comptime] lanes: usize,
    #[define(F)] _type: ElemType,
) {
    let start = CUBE_POS_X as usize * width;
    let mut mean = 0.0f32;
    if comptime!(bias.is_some()) {
        for column in range_stepped(UNIT_POS as usize % lanes, width, lanes) {
            mean += x[start + column];
        }
        converge();
        mean = plane_sum(mean) / width as f32;
    }
    let mut scale = 1.0f32;
    if comptime!(gain.is_some()) {
        scale = norm_scale(x, start, width, mean, epsilon, lanes);
    }
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        let mut value = (x[start + column] - mean) * scale;
        #[comptime]
        if let ComptimeOption::Some(gain) = gain {
            value *= gain[column];
        }
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            value += bias[column];
        }
        out[start + column] = F::cast_from(value);
    }
}

/// One over the root mean square of `count` numbers around their `mean`. A whole plane must call it.
#[cube]
pub fn norm_scale(
    x: &[f32],
    start: usize,
    count: usize,
    mean: f32,
    epsilon: f32,
    #[comptime] lanes: usize,
) -> f32 {
    let mut squares = 0.0f32;
    for column in range_stepped(UNIT_POS as usize % lanes, count, lanes) {
        let value = x[start + column] - mean;
        squares = fma(value, value, squares);
    }
    converge();
    inverse_rms(plane_sum(squares), count, epsilon)
}

#[cube(launch)]
fn rotate(
    x: &[f32],
    rotation: &[f32],
    out: &mut [f32],
    dim: usize,
    pairs: usize,
    #[comptime] neighbours: bool,
) {
    let row = CUBE_POS_X as usize;
    let start = (row * CUBE_COUNT_Y as usize + CUBE_POS_Y as usize) * dim;
    for channel in range_stepped(UNIT_POS as usize, dim, CUBE_DIM as usize) {
        let mut value = x[start + channel];
        if channel < 2 * pairs {
            let (partner, cos, sin) = angle(rotation, row, channel, pairs, neighbours);
            value = fma(value, cos, x[start + partner] * sin);
        }
        out[start + channel] = value;
    }
}

/// Returns the other channel of a channel's pair, and the factors of both in the rotated channel.
#[cube]
pub fn angle(
    rotation: &[f32],
    row: usize,
    channel: usize,
    pairs: usize,
    #[comptime] neighbours: bool,
) -> (usize, f32, f32) {
    let partner = if neighbours {
        channel ^ 1
    } else {
        (channel + pairs) % (2 * pairs)
    };
    let pair = if neighbours {
        channel / 2
    } else {
        channel % pairs
    };
    let at = 2 * (row * pairs + pair);
    let sin = rotation[at + 1];
    (partner, rotation[at], select(partner > channel, -sin, sin))
}

#[cube(launch)]
fn fill_zeros(out: &mut [f32], width: usize) {
    if (ABSOLUTE_POS_X as usize) < width {
        out[CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize] = 0.0;
    }
}

#[cube(launch)]
fn gather(x: &[f32], indexes: &[u32], out: &mut [f32], width: usize) {
    let row = CUBE_POS_X as usize;
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        out[row * width + column] = x[indexes[row] as usize * width + column];
    }
}

/// Planes in the cubes whose threads work together on one long row.
pub const WIDE: usize = 32;

/// Sums a number over a cube of [`WIDE`] planes, in a fixed order. All threads must call it.
#[cube]
pub fn cube_sum(value: f32, shared: &mut [f32], #[comptime] lanes: usize) -> f32 {
    converge();
    share(plane_sum(value), shared, lanes);
    let mut sum = 0.0f32;
    #[unroll]
    for plane in 0..WIDE {
        sum += shared[plane];
    }
    sum
}

/// Like [`cube_sum`], for the largest number.
#[cube]
pub fn cube_max(value: f32, shared: &mut [f32], #[comptime] lanes: usize) -> f32 {
    converge();
    share(plane_max(value), shared, lanes);
    let mut largest = shared[0];
    #[unroll]
    for plane in 1..WIDE {
        largest = largest.max(shared[plane]);
    }
    largest
}

/// Makes a number of each plane visible to all.
#[cube]
pub fn share(value: f32, shared: &mut [f32], #[comptime] lanes: usize) {
    // Others may still be reading the last numbers.
    sync_cube();
    if (UNIT_POS as usize).is_multiple_of(lanes) {
        shared[UNIT_POS as usize / lanes] = value;
    }
    sync_cube();
}
