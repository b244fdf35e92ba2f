//! The residual streams of hyper-connections, `[rows, streams * hidden]`, on a GPU. `crate::host::streams` has the
//! rules.
//!
//! Streams are the largest activations, so they are changed in place. A row's *weights* are how much of
//! each stream a block reads, how much of its result each gets, and the matrix `[from, to]` that mixes
//! them.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::HyperConnectionSpec;

use super::gpu::{Gpu, GpuBuffer, grid};
use super::linear::inverse_rms;
use super::rows::{WARPS_PER_WIDE_BLOCK, block_reduce_sum};
use crate::gpu_counters;
use crate::host::streams::ENGRAM_GATE_SQRT_EPSILON;

impl Gpu {
    /// Makes `count` streams of each row of `x`, `[rows, hidden]`.
    pub fn expand_streams(&self, x: Tensor<2>, count: usize) -> Tensor<2> {
        let [rows, hidden] = x.dims();
        let out = self.empty(rows * count * hidden);
        gpu_counters::record_traffic(4 * rows * hidden, out.bytes);
        begin_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.block_dim(),
            GpuBuffer::from_tensor(x).arg(),
            out.arg(),
            hidden,
            count,
        );
        self.wrap(out, [rows, count * hidden])
    }

    /// Returns the mixing weights for the logits `products * scales + bases`, in their shape. With one logit for each
    /// stream, there are only the weights for reading.
    pub fn stream_weights(
        &self,
        products: Tensor<2>,
        [scales, bases]: [Tensor<1>; 2],
        shape: &HyperConnectionSpec,
    ) -> Tensor<2> {
        let [rows, width] = products.dims();
        let weights = self.empty(rows * width);
        gpu_counters::record_traffic(weights.bytes, weights.bytes);
        weigh_streams::launch(
            &self.client,
            grid(rows, 1, 1),
            CubeDim::new_1d(self.warp_size as u32),
            GpuBuffer::from_tensor(products).arg(),
            GpuBuffer::from_tensor(scales).arg(),
            GpuBuffer::from_tensor(bases).arg(),
            weights.arg(),
            shape.sinkhorn_rounds,
            shape.stream_epsilon,
            shape.streams,
            width,
        );
        self.wrap(weights, [rows, width])
    }

    /// Returns what a block reads of `count` streams, `[rows, hidden]`.
    pub fn read_streams(&self, streams: Tensor<2>, weights: Tensor<2>, count: usize) -> Tensor<2> {
        let [rows, width] = weights.dims();
        let hidden = streams.dims()[1] / count;
        let out = self.empty(rows * hidden);
        gpu_counters::record_traffic(count * out.bytes, out.bytes);
        fold_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.block_dim(),
            GpuBuffer::from_tensor(streams).arg(),
            GpuBuffer::from_tensor(weights).arg(),
            out.arg(),
            hidden,
            count,
            width,
        );
        self.wrap(out, [rows, hidden])
    }

    /// Mixes the streams, and adds the `result` of a block, `[rows, hidden]`.
    pub fn write_streams(&self, streams: &mut Tensor<2>, weights: Tensor<2>, result: Tensor<2>) {
        let [rows, hidden] = result.dims();
        let count = streams.dims()[1] / hidden;
        let streams = self.buffer_for_update(streams);
        gpu_counters::record_traffic(streams.bytes + 4 * rows * hidden, streams.bytes);
        spread_streams::launch(
            &self.client,
            self.grid_over([rows, hidden]),
            self.block_dim(),
            GpuBuffer::from_tensor(result).arg(),
            GpuBuffer::from_tensor(weights).arg(),
            streams.arg(),
            hidden,
            count,
        );
    }

    /// [`crate::host::streams::remember`] for each row.
    pub fn add_memory(
        &self,
        streams: &mut Tensor<2>,
        memory: Tensor<2>,
        gate: Tensor<1>,
        epsilon: f32,
    ) {
        let [rows, width] = streams.dims();
        let hidden = memory.dims()[1] - width;
        let streams = self.buffer_for_update(streams);
        let memory = GpuBuffer::from_tensor(memory);
        gpu_counters::record_traffic(streams.bytes + memory.bytes, streams.bytes);
        remember::launch(
            &self.client,
            grid(width / hidden, rows, 1),
            CubeDim::new_1d((WARPS_PER_WIDE_BLOCK * self.warp_size) as u32),
            memory.arg(),
            GpuBuffer::from_tensor(gate).arg(),
            streams.arg(),
            hidden,
            epsilon,
            self.warp_size,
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

/// A thread block takes a row, and a thread one weight.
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
    let (start, thread, step) = (CUBE_POS * width, UNIT_POS as usize, CUBE_DIM as usize);
    for at in range_stepped(thread, width, step) {
        let logit = fma(products[start + at], scales[at], bases[at]);
        let gate = sigmoid(logit);
        old[at] = select(
            at < count,
            gate + epsilon,
            select(at < 2 * count, 2.0 * gate, logit),
        );
    }
    sync_cube();
    if comptime!(width > count) {
        // The softmax of each row of the matrix.
        for at in range_stepped(2 * count + thread, width, step) {
            let mut total = 0.0f32;
            #[unroll]
            for other in 0..count {
                total += (old[at / count * count + other] - old[at]).exp();
            }
            new[at] = 1.0 / total + epsilon;
        }
        sync_cube();
        sinkhorn_step(&new, &mut old, epsilon, count, true);
        for _ in 1..rounds {
            sinkhorn_step(&old, &mut new, epsilon, count, false);
            sinkhorn_step(&new, &mut old, epsilon, count, true);
        }
    }
    for at in range_stepped(thread, width, step) {
        weights[start + at] = old[at];
    }
}

/// One Sinkhorn step: divides the columns or the rows of the matrix by their sums.
#[cube]
fn sinkhorn_step(
    from: &[f32],
    to: &mut [f32],
    epsilon: f32,
    #[comptime] count: usize,
    #[comptime] by_columns: bool,
) {
    for cell in range_stepped(UNIT_POS as usize, count * count, CUBE_DIM as usize) {
        let mut sum = 0.0f32;
        #[unroll]
        for other in 0..count {
            let neighbour = if by_columns {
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
    let mut row_weights = Shared::<[f32]>::new_slice(width);
    load_row_weights(weights, &mut row_weights, width);
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let mut sum = 0.0f32;
        #[unroll]
        for stream in 0..count {
            let value = streams[(row * count + stream) * hidden + column];
            sum = fma(row_weights[stream], value, sum);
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
    let mut row_weights = Shared::<[f32]>::new_slice(width);
    load_row_weights(weights, &mut row_weights, width);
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
            let mut sum = row_weights[count + to] * added;
            #[unroll]
            for from in 0..count {
                sum = fma(row_weights[(2 + from) * count + to], old[from], sum);
            }
            streams[(row * count + to) * hidden + column] = sum;
        }
    }
}

/// Loads the weights of the block's row into shared memory, once for all of its threads.
#[cube]
fn load_row_weights(weights: &[f32], shared: &mut [f32], #[comptime] width: usize) {
    for at in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        shared[at] = weights[CUBE_POS_Y as usize * width + at];
    }
    sync_cube();
}

/// A thread block takes one stream of one row.
#[cube(launch)]
fn remember(
    memory: &[f32],
    gate: &[f32],
    streams: &mut [f32],
    hidden: usize,
    epsilon: f32,
    #[comptime] warp_size: usize,
) {
    let mut shared = Shared::<[f32]>::new_slice(WARPS_PER_WIDE_BLOCK);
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
    let mut score = block_reduce_sum(product, &mut shared, warp_size) / (hidden as f32).sqrt();
    score *= inverse_rms(
        block_reduce_sum(squares, &mut shared, warp_size),
        hidden,
        epsilon,
    );
    score *= inverse_rms(
        block_reduce_sum(key_squares, &mut shared, warp_size),
        hidden,
        epsilon,
    );
    let root = score.abs().max(ENGRAM_GATE_SQRT_EPSILON).sqrt();
    let value_weight = sigmoid(select(score < 0.0, -root, root));
    for column in range_stepped(UNIT_POS as usize, hidden, CUBE_DIM as usize) {
        let value = memory[keys + count * hidden + column];
        streams[start + column] = fma(value_weight, value, streams[start + column]);
    }
}

#[cube]
fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}
