//! Residual streams, `[rows, streams * hidden]`, on a card. `crate::host::streams` has the rules.
//!
//! Streams are the largest activations, so they are changed in place. A row's *weights* are how much of
//! each stream a block reads, how much of its result each gets, and the matrix `[from, to]` that mixes
//! them.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::HyperConnections;

use super::card::{Buffer, Card, grid};
use super::linear::inverse_rms;
use super::rows::{WIDE, cube_sum};
use crate::host::streams::GATE_FLOOR;
use crate::ledger;

impl Card {
    /// Makes `count` streams of each row of `x`, `[rows, hidden]`.
    pub fn begin_streams(&self, x: Tensor<2>, count: usize) -> Tensor<2> {
        let [rows, hidden] = x.dims();
        let out = self.empty(rows * count * hidden);
        ledger::moved(4 * rows * hidden, out.bytes);
        begin_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.cube(),
            Buffer::of(x).arg(),
            out.arg(),
            hidden,
            count,
        );
        self.wrap(out, [rows, count * hidden])
    }

    /// Returns the weights for the logits `products * scales + bases`, in their shape. With one logit
    /// for each stream, there are only those for reading.
    pub fn weigh_streams(
        &self,
        products: Tensor<2>,
        [scales, bases]: [Tensor<1>; 2],
        shape: &HyperConnections,
    ) -> Tensor<2> {
        let [rows, width] = products.dims();
        let weights = self.empty(rows * width);
        ledger::moved(weights.bytes, weights.bytes);
        weigh_streams::launch(
            &self.client,
            grid(rows, 1, 1),
            CubeDim::new_1d(self.lanes as u32),
            Buffer::of(products).arg(),
            Buffer::of(scales).arg(),
            Buffer::of(bases).arg(),
            weights.arg(),
            shape.sinkhorn_rounds,
            shape.stream_epsilon,
            shape.streams,
            width,
        );
        self.wrap(weights, [rows, width])
    }

    /// Returns what a block reads of `count` streams, `[rows, hidden]`.
    pub fn fold_streams(&self, streams: Tensor<2>, weights: Tensor<2>, count: usize) -> Tensor<2> {
        let [rows, width] = weights.dims();
        let hidden = streams.dims()[1] / count;
        let out = self.empty(rows * hidden);
        ledger::moved(count * out.bytes, out.bytes);
        fold_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.cube(),
            Buffer::of(streams).arg(),
            Buffer::of(weights).arg(),
            out.arg(),
            hidden,
            count,
            width,
        );
        self.wrap(out, [rows, hidden])
    }

    /// Mixes the streams, and adds the `result` of a block, `[rows, hidden]`.
    pub fn spread_streams(&self, streams: &mut Tensor<2>, weights: Tensor<2>, result: Tensor<2>) {
        let [rows, hidden] = result.dims();
        let count = streams.dims()[1] / hidden;
        let streams = self.in_place(streams);
        ledger::moved(streams.bytes + 4 * rows * hidden, streams.bytes);
        spread_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.cube(),
            Buffer::of(result).arg(),
            Buffer::of(weights).arg(),
            streams.arg(),
            hidden,
            count,
        );
    }

    /// [`crate::host::streams::remember`] for each row.
    pub fn remember(
        &self,
        streams: &mut Tensor<2>,
        memory: Tensor<2>,
        gate: Tensor<1>,
        epsilon: f32,
    ) {
        let [rows, width] = streams.dims();
        let hidden = memory.dims()[1] - width;
        let (streams, memory) = (self.in_place(streams), Buffer::of(memory));
        ledger::moved(streams.bytes + memory.bytes, streams.bytes);
        remember::launch(
            &self.client,
            grid(width / hidden, rows, 1),
            CubeDim::new_1d((WIDE * self.lanes) as u32),
            memory.arg(),
            Buffer::of(gate).arg(),
            streams.arg(),
            hidden,
            epsilon,
            self.lanes,
        );
    }
}

#[cube(launch)]
fn begin_streams(x: &[f32], streams: &mut [f32], hidden: usize, count: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let value = x[row * hidden + column];
        for stream in 0..count {
            streams[(row * count + stream) * hidden + column] = value;
        }
    }
}

/// A cube takes a row, and a thread one weight.
#[cube(launch)]
fn weigh_streams(
    products: &[f32],
    scales: &[f32],
    bases: &[f32],
    weights: &mut [f32],
    rounds: usize,
    epsilon: f32,
    #[comptime] count: usize,
    #[comptime] width: usize,
) {
    let mut old = Shared::<[f32]>::new_slice(width);
    let mut new = Shared::<[f32]>::new_slice(width);
    let (start, own, step) = (CUBE_POS * width, UNIT_POS as usize, CUBE_DIM as usize);
    for at in range_stepped(own, width, step) {
        let logit = fma(products[start + at], scales[at], bases[at]);
        let share = sigmoid(logit);
        old[at] = select(
            at < count,
            share + epsilon,
            select(at < 2 * count, 2.0 * share, logit),
        );
    }
    sync_cube();
    if comptime!(width > count) {
        // The softmax of each row of the matrix.
        for at in range_stepped(2 * count + own, width, step) {
            let mut total = 0.0f32;
            #[unroll]
            for other in 0..count {
                total += (old[at / count * count + other] - old[at]).exp();
            }
            new[at] = 1.0 / total + epsilon;
        }
        sync_cube();
        balance(&new, &mut old, epsilon, count, true);
        for _ in 1..rounds {
            balance(&old, &mut new, epsilon, count, false);
            balance(&new, &mut old, epsilon, count, true);
        }
    }
    for at in range_stepped(own, width, step) {
        weights[start + at] = old[at];
    }
}

/// Divides the columns or the rows of the matrix by their sums.
#[cube]
fn balance(
    from: &[f32],
    to: &mut [f32],
    epsilon: f32,
    #[comptime] count: usize,
    #[comptime] columns: bool,
) {
    for cell in range_stepped(UNIT_POS as usize, count * count, CUBE_DIM as usize) {
        let mut sum = 0.0f32;
        #[unroll]
        for other in 0..count {
            let neighbour = if columns {
                other * count + cell % count
            } else {
                cell / count * count + other
            };
            sum += from[2 * count + neighbour];
        }
        to[2 * count + cell] = from[2 * count + cell] / (sum + epsilon);
    }
    sync_cube();
}

#[cube(launch)]
fn fold_streams(
    streams: &[f32],
    weights: &[f32],
    out: &mut [f32],
    hidden: usize,
    #[comptime] count: usize,
    #[comptime] width: usize,
) {
    let mut own = Shared::<[f32]>::new_slice(width);
    share_row(weights, &mut own, width);
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let mut sum = 0.0f32;
        #[unroll]
        for stream in 0..count {
            let value = streams[(row * count + stream) * hidden + column];
            sum = fma(own[stream], value, sum);
        }
        out[row * hidden + column] = sum;
    }
}

/// A thread takes one column of all streams.
#[cube(launch)]
fn spread_streams(
    result: &[f32],
    weights: &[f32],
    streams: &mut [f32],
    hidden: usize,
    #[comptime] count: usize,
) {
    let width = comptime!((2 + count) * count);
    let mut own = Shared::<[f32]>::new_slice(width);
    share_row(weights, &mut own, width);
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let added = result[row * hidden + column];
        let mut old = Array::<f32>::new(count);
        #[unroll]
        for from in 0..count {
            old[from] = streams[(row * count + from) * hidden + column];
        }
        #[unroll]
        for to in 0..count {
            let mut sum = own[count + to] * added;
            #[unroll]
            for from in 0..count {
                sum = fma(own[(2 + from) * count + to], old[from], sum);
            }
            streams[(row * count + to) * hidden + column] = sum;
        }
    }
}

/// Reads the weights of the cube's row once for all of its threads.
#[cube]
fn share_row(weights: &[f32], shared: &mut [f32], #[comptime] width: usize) {
    for at in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        shared[at] = weights[CUBE_POS_Y as usize * width + at];
    }
    sync_cube();
}

/// A cube takes one stream of one row.
#[cube(launch)]
fn remember(
    memory: &[f32],
    gate: &[f32],
    streams: &mut [f32],
    hidden: usize,
    epsilon: f32,
    #[comptime] lanes: usize,
) {
    let mut shared = Shared::<[f32]>::new_slice(WIDE);
    let (stream, count) = (CUBE_POS_X as usize, CUBE_COUNT_X as usize);
    let start = CUBE_POS * hidden;
    let keys = CUBE_POS_Y as usize * (count + 1) * hidden;
    let mut product = 0.0f32;
    let mut squares = 0.0f32;
    let mut key_squares = 0.0f32;
    for column in range_stepped(UNIT_POS as usize, hidden, CUBE_DIM as usize) {
        let value = streams[start + column];
        let key = memory[keys + stream * hidden + column];
        product = fma(value * gate[stream * hidden + column], key, product);
        squares = fma(value, value, squares);
        key_squares = fma(key, key, key_squares);
    }
    let mut score = cube_sum(product, &mut shared, lanes) / (hidden as f32).sqrt();
    score *= inverse_rms(cube_sum(squares, &mut shared, lanes), hidden, epsilon);
    score *= inverse_rms(cube_sum(key_squares, &mut shared, lanes), hidden, epsilon);
    let root = score.abs().max(GATE_FLOOR).sqrt();
    let share = sigmoid(select(score < 0.0, -root, root));
    for column in range_stepped(UNIT_POS as usize, hidden, CUBE_DIM as usize) {
        let value = memory[keys + count * hidden + column];
        streams[start + column] = fma(share, value, streams[start + column]);
    }
}

#[cube]
fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}
