//! The residual streams (hyper-connections) of one token, `[streams, hidden]`. `izar_models::v4` describes them.

use izar_formats::model::config::HyperConnectionSpec;

use super::{add_scaled, inverse_rms, sigmoid, softmax};

/// The minimum magnitude under the square root of a memory's gate.
pub const ENGRAM_GATE_SQRT_EPSILON: f32 = 1e-6;

/// How an attention or MLP block reads, writes and mixes the residual streams.
#[derive(Clone, Default)]
pub struct HyperConnectionWeights {
    /// `[streams]`: how much of each stream a block reads.
    read: Vec<f32>,
    /// `[streams]`: how much of its result each stream gets.
    write: Vec<f32>,
    /// `[from, to]`: the matrix that mixes the streams.
    mix: Vec<f32>,
}

impl HyperConnectionWeights {
    /// `logits` are in the order of the fields. Those for reading may be the only ones.
    pub fn new(logits: &[f32], shape: &HyperConnectionSpec) -> Self {
        let (read, rest) = logits.split_at(shape.streams);
        let mut weights = Self {
            read: read
                .iter()
                .map(|x| sigmoid(*x) + shape.stream_epsilon)
                .collect(),
            ..Self::default()
        };
        if let Some((write, carry)) = rest.split_at_checked(shape.streams) {
            weights.write = write.iter().map(|x| 2.0 * sigmoid(*x)).collect();
            weights.mix = sinkhorn(carry, shape);
        }
        weights
    }

    /// Reads the first stream alone.
    pub fn first_stream_only() -> Self {
        Self {
            read: vec![1.0],
            ..Self::default()
        }
    }

    /// Writes what the block reads to `x`, `[hidden]`.
    pub fn read_streams(&self, streams: &[f32], x: &mut [f32]) {
        x.fill(0.0);
        for (weight, stream) in self.read.iter().zip(streams.chunks_exact(x.len())) {
            add_scaled(x, *weight, stream);
        }
    }

    /// Mixes the streams, and adds the block's `result`, `[hidden]`.
    pub fn write_streams(&self, streams: &mut [f32], result: &[f32]) {
        let old = streams.to_vec();
        for (to, new) in streams.chunks_exact_mut(result.len()).enumerate() {
            new.fill(0.0);
            add_scaled(new, self.write[to], result);
            for (from, old) in old.chunks_exact(result.len()).enumerate() {
                add_scaled(new, self.mix[from * self.write.len() + to], old);
            }
        }
    }
}

/// Adds a value to each stream, weighted by how well the stream matches its key. `memory` has a key for each stream,
/// then the value. `gate`, `[streams, hidden]`, weighs the channels of the match.
pub fn add_memory(streams: &mut [f32], memory: &[f32], gate: &[f32], epsilon: f32) {
    let (keys, value) = memory.split_at(gate.len());
    let hidden = value.len();
    let pairs = streams.chunks_exact_mut(hidden).zip(keys.chunks(hidden));
    for ((stream, key), gate) in pairs.zip(gate.chunks(hidden)) {
        let product: f32 = (0..hidden).map(|i| stream[i] * gate[i] * key[i]).sum();
        let score = product * inverse_rms(stream, epsilon) * inverse_rms(key, epsilon)
            / (hidden as f32).sqrt();
        let value_weight = sigmoid(
            score
                .abs()
                .max(ENGRAM_GATE_SQRT_EPSILON)
                .sqrt()
                .copysign(score),
        );
        add_scaled(stream, value_weight, value);
    }
}

/// Turns logits into a matrix whose rows and columns add up to about 1.
fn sinkhorn(logits: &[f32], shape: &HyperConnectionSpec) -> Vec<f32> {
    let size = shape.streams;
    let epsilon = shape.stream_epsilon;
    let mut matrix: Vec<f32> = logits
        .chunks_exact(size)
        .flat_map(softmax)
        .map(|x| x + epsilon)
        .collect();
    // Columns first, then rows and columns in turn.
    for (along, across) in [(size, 1), (1, size)]
        .into_iter()
        .cycle()
        .take(2 * shape.sinkhorn_rounds - 1)
    {
        for line in 0..size {
            let cells = (0..size).map(|i| line * across + i * along);
            let sum = cells.clone().map(|cell| matrix[cell]).sum::<f32>() + epsilon;
            cells.for_each(|cell| matrix[cell] /= sum);
        }
    }
    matrix
}
