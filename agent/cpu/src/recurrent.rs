//! Gated DeltaNet: the gated delta rule, with the causal convolution before it and the gated norm after it.
//!
//! Tokens pass through a head's state one by one, in prefill too, so a row has the same bits wherever a chunk begins.
//! The chunked form of the rule would round differently, and could save little: this is about 4 operations for each
//! element of the state, a small share of a layer's matmuls.

use std::array::from_fn;
use std::ops::Range;

use izar_formats::model::config::GatedDeltaNetSpec;

use super::isa::{Isa, LANES, dispatch};
use super::memory::{recycle_buffer, take_buffer};
use super::pool::{self, DisjointSlice};
use super::rows::{dot_lanes, exp, horizontal_sum, rms_norm_row, swiglu_row};

/// The epsilon of the L2 norm of queries and keys. No configuration states it.
pub const L2_NORM_EPSILON: f32 = 1e-6;

/// A head's state is `[value_dim / DELTA_NET_STATE_TILE_COLUMNS, key_dim, DELTA_NET_STATE_TILE_COLUMNS]`. Columns do not depend on each
/// other, so one such tile processes all tokens while it is in L1.
const DELTA_NET_STATE_TILE_COLUMNS: usize = GatedDeltaNetSpec::STATE_COLUMN_ALIGNMENT;

/// The sizes of one rank's shard of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct DeltaNetShape {
    pub sizes: GatedDeltaNetSpec,
    /// The number of value heads.
    pub heads: usize,
    /// The index of the first of them in the whole layer.
    pub first_head: usize,
}

/// The weights between a layer's projections.
#[derive(Debug, Clone)]
pub struct DeltaNetWeights {
    /// The convolution's weights, `[taps, channels]`, for the oldest token first.
    pub conv_weights: Vec<f32>,
    /// Both `[heads]`. A state decays by `exp(rate * softplus(dt + bias))`; rates are negative.
    pub decay_rates: Vec<f32>,
    pub dt_biases: Vec<f32>,
    /// `[value_dim]`.
    pub norm: Vec<f32>,
    pub epsilon: f32,
}

/// What a layer has projected from the rows of a step.
#[derive(Debug, Clone, Copy)]
pub struct DeltaNetProjections<T> {
    /// `[rows, channels]`: queries, keys, values.
    pub qkv: T,
    /// `[rows, heads * value_dim]`.
    pub gates: T,
    /// `[rows, 2, heads]`: the logits of beta (how strongly a token writes), then the time steps dt of the decay.
    pub beta_dt: T,
}

/// The state slots that one sequence reads and writes in a step. No other sequence uses them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecurrentStateSlots {
    pub rows: Range<usize>,
    /// `None` at the beginning of a sequence. It may be the same as `write_slot`.
    pub read_slot: Option<u32>,
    pub write_slot: u32,
    /// Rows after which the state is also copied to a slot, in ascending order.
    pub checkpoints: Vec<(usize, u32)>,
}

/// One call of [`gated_delta_rule`].
struct DeltaNetKernel<'a> {
    shape: DeltaNetShape,
    weights: &'a DeltaNetWeights,
    input: DeltaNetProjections<&'a [f32]>,
}

impl DeltaNetShape {
    pub fn channels(&self) -> usize {
        self.sizes.conv_dim(self.heads)
    }

    /// The elements in a state slot: the last inputs of the convolution, then each head's state.
    pub fn slot_len(&self) -> usize {
        self.sizes.state_elements(self.heads)
    }

    /// The elements of the convolution state, which is the first part of a slot.
    pub fn conv_state_len(&self) -> usize {
        (self.sizes.conv_kernel_size - 1) * self.channels()
    }

    /// The head whose queries and keys a value head uses.
    pub fn key_head(&self, head: usize) -> usize {
        if self.sizes.is_tiled {
            (self.first_head + head) % self.sizes.key_heads
        } else {
            head / (self.heads / self.sizes.key_heads)
        }
    }
}

impl<T> DeltaNetProjections<T> {
    pub fn map<U>(self, change: impl Fn(T) -> U) -> DeltaNetProjections<U> {
        DeltaNetProjections {
            qkv: change(self.qkv),
            gates: change(self.gates),
            beta_dt: change(self.beta_dt),
        }
    }
}

impl RecurrentStateSlots {
    /// The slots that are written, each with the last row that it has seen.
    pub fn writes(&self) -> impl Iterator<Item = (usize, u32)> {
        let last = (self.rows.end - 1, self.write_slot);
        self.checkpoints.iter().copied().chain([last])
    }
}

/// Advances the states in `slots`, `[slots, shape.slot_len()]`, and returns `[rows, heads * value_dim]`. `sequences`
/// cover the rows in order.
pub fn gated_delta_rule(
    isa: Isa,
    shape: DeltaNetShape,
    weights: &DeltaNetWeights,
    input: DeltaNetProjections<&[f32]>,
    sequences: &[RecurrentStateSlots],
    slots: &mut [f32],
) -> Vec<f32> {
    let kernel = DeltaNetKernel {
        shape,
        weights,
        input,
    };
    let mut convolved = take_buffer(input.qkv.len());
    pool::for_each_chunk(&mut convolved, shape.channels(), |row, out| {
        let sequence = &sequences[sequences.partition_point(|sequence| sequence.rows.end <= row)];
        dispatch!(isa, _simd => kernel.convolve(sequence, slots, row, out));
    });
    sequences
        .iter()
        .for_each(|sequence| kernel.store_conv_states(sequence, slots));

    let mut out = take_buffer(input.gates.len());
    let slots = DisjointSlice::new(slots);
    let parts = DisjointSlice::new(&mut out);
    pool::run(sequences.len() * shape.heads, &|task| {
        let sequence = &sequences[task / shape.heads];
        let head = task % shape.heads;
        dispatch!(isa, _simd => kernel.compute_head(sequence, head, &convolved, slots, parts));
    });
    recycle_buffer(convolved);
    out
}

/// Multiplies `x`, `[rows, heads, head_dim]`, by sigmoids. See `Ops::gate_heads` for the logits.
pub fn gate_heads(isa: Isa, x: &mut [f32], projected: &[f32], rows: usize, head_dim: usize) {
    let stride = projected.len() / rows;
    pool::for_each_chunk(x, x.len() / rows, |row, x| {
        let pairs = projected[row * stride..].chunks_exact(2 * head_dim);
        dispatch!(isa, _simd => for (head, pair) in x.chunks_exact_mut(head_dim).zip(pairs) {
            for (x, logit) in head.iter_mut().zip(&pair[head_dim..]) {
                *x *= sigmoid(*logit);
            }
        });
    });
}

impl DeltaNetKernel<'_> {
    /// The input of the convolution `back` tokens before a row, unless the sequence begins later.
    #[inline(always)]
    fn conv_input<'a>(
        &'a self,
        sequence: &RecurrentStateSlots,
        slots: &'a [f32],
        row: usize,
        back: usize,
    ) -> Option<&'a [f32]> {
        let shape = self.shape;
        let channels = self.shape.channels();
        let from = match (sequence.rows.start + back).saturating_sub(row) {
            0 => &self.input.qkv[(row - back) * channels..],
            before => {
                &slots[sequence.read_slot? as usize * shape.slot_len() + shape.conv_state_len()
                    - before * channels..]
            }
        };
        Some(&from[..channels])
    }

    /// Computes a row's queries, keys and values. Queries and keys are L2-normalized.
    #[inline(always)]
    fn convolve(&self, sequence: &RecurrentStateSlots, slots: &[f32], row: usize, out: &mut [f32]) {
        let GatedDeltaNetSpec {
            key_heads,
            key_dim,
            conv_kernel_size,
            ..
        } = self.shape.sizes;
        out.fill(0.0);
        for (tap, weights) in self
            .weights
            .conv_weights
            .chunks_exact(out.len())
            .enumerate()
        {
            let input = self.conv_input(sequence, slots, row, conv_kernel_size - 1 - tap);
            for ((sum, weight), x) in out.iter_mut().zip(weights).zip(input.unwrap_or_default()) {
                *sum = weight.mul_add(*x, *sum);
            }
        }
        for x in out.iter_mut() {
            *x *= sigmoid(*x);
        }
        for head in out.chunks_exact_mut(key_dim).take(2 * key_heads) {
            let mut squares = [0.0; LANES];
            dot_lanes(head, head, &mut squares);
            let scale = 1.0 / (horizontal_sum(&squares) + L2_NORM_EPSILON).sqrt();
            for x in head {
                *x *= scale;
            }
        }
    }

    /// Stores the inputs that the convolution needs for the next tokens.
    fn store_conv_states(&self, sequence: &RecurrentStateSlots, slots: &mut [f32]) {
        let mut conv_state = take_buffer(self.shape.conv_state_len());
        for (row, slot) in sequence.writes() {
            for (back, to) in conv_state
                .rchunks_exact_mut(self.shape.channels())
                .enumerate()
            {
                match self.conv_input(sequence, slots, row, back) {
                    Some(input) => to.copy_from_slice(input),
                    None => to.fill(0.0),
                }
            }
            slots[slot as usize * self.shape.slot_len()..][..conv_state.len()]
                .copy_from_slice(&conv_state);
        }
        recycle_buffer(conv_state);
    }

    /// Computes one value head of one sequence.
    #[inline(always)]
    fn compute_head(
        &self,
        sequence: &RecurrentStateSlots,
        head: usize,
        convolved: &[f32],
        slots: DisjointSlice<'_, f32>,
        out: DisjointSlice<'_, f32>,
    ) {
        let Self {
            shape,
            weights,
            input,
        } = self;
        let GatedDeltaNetSpec {
            key_heads,
            key_dim,
            value_dim,
            ..
        } = shape.sizes;
        let tiles = value_dim.div_ceil(DELTA_NET_STATE_TILE_COLUMNS);
        let query = shape.key_head(head) * key_dim;
        let key = query + key_heads * key_dim;
        let scale = 1.0 / (key_dim as f32).sqrt();
        let out_offset = |row: usize| (row * shape.heads + head) * value_dim;
        let beta_decay: Vec<_> = sequence
            .rows
            .clone()
            .map(|row| self.beta_and_decay(row, head))
            .collect();

        for (tile, column) in (0..value_dim)
            .step_by(DELTA_NET_STATE_TILE_COLUMNS)
            .enumerate()
        {
            let size = key_dim * DELTA_NET_STATE_TILE_COLUMNS;
            let start = shape.conv_state_len() + (head * tiles + tile) * size;
            // SAFETY: only this task uses this head of the sequence's slots, and takes each slot once.
            let tile_in = |slot: u32| unsafe {
                slots.slice_mut(slot as usize * shape.slot_len() + start, size)
            };
            let state = tile_in(sequence.write_slot);
            match sequence.read_slot {
                Some(from) if from == sequence.write_slot => {}
                Some(from) => state.copy_from_slice(tile_in(from)),
                None => state.fill(0.0),
            }
            let width = DELTA_NET_STATE_TILE_COLUMNS.min(value_dim - column);
            let value = 2 * key_heads * key_dim + head * value_dim + column;
            for (row, beta_decay) in sequence.rows.clone().zip(&beta_decay) {
                let qkv = &convolved[row * shape.channels()..];
                let mut values = [0.0; DELTA_NET_STATE_TILE_COLUMNS];
                values[..width].copy_from_slice(&qkv[value..][..width]);
                let read = delta_rule_step(
                    state.as_chunks_mut().0,
                    &qkv[query..],
                    &qkv[key..],
                    &values,
                    *beta_decay,
                );
                // SAFETY: only this task writes this head of this row.
                let out = unsafe { out.slice_mut(out_offset(row) + column, width) };
                for (out, read) in out.iter_mut().zip(&read) {
                    *out = read * scale;
                }
                if let Some((_, slot)) =
                    sequence.checkpoints.iter().find(|(after, _)| *after == row)
                {
                    tile_in(*slot).copy_from_slice(state);
                }
            }
        }

        let mut normed = vec![0.0; value_dim];
        for row in sequence.rows.clone() {
            // SAFETY: as above.
            let out = unsafe { out.slice_mut(out_offset(row), value_dim) };
            rms_norm_row(out, &weights.norm, weights.epsilon, &mut normed);
            swiglu_row(&input.gates[out_offset(row)..], &normed, out);
        }
    }

    /// Returns beta (how strongly a token writes to a head's state), and the factor by which the state decays first.
    fn beta_and_decay(&self, row: usize, head: usize) -> [f32; 2] {
        let heads = self.shape.heads;
        let weights = self.weights;
        let beta_dt = &self.input.beta_dt[2 * row * heads..];
        let dt = softplus(beta_dt[heads + head] + weights.dt_biases[head]);
        [sigmoid(beta_dt[head]), exp(weights.decay_rates[head] * dt)]
    }
}

/// Passes one token through some columns of a state, and returns what its query reads from them.
#[inline(always)]
fn delta_rule_step(
    state: &mut [[f32; DELTA_NET_STATE_TILE_COLUMNS]],
    query: &[f32],
    key: &[f32],
    values: &[f32; DELTA_NET_STATE_TILE_COLUMNS],
    [beta, decay]: [f32; 2],
) -> [f32; DELTA_NET_STATE_TILE_COLUMNS] {
    let mut recalled = [0.0; DELTA_NET_STATE_TILE_COLUMNS];
    for (row, key) in state.iter().zip(key) {
        for (sum, x) in recalled.iter_mut().zip(row) {
            *sum = x.mul_add(*key, *sum);
        }
    }
    let delta: [f32; DELTA_NET_STATE_TILE_COLUMNS] =
        from_fn(|i| beta * (values[i] - decay * recalled[i]));
    let mut read = [0.0; DELTA_NET_STATE_TILE_COLUMNS];
    for ((row, &key), &query) in state.iter_mut().zip(key).zip(query) {
        for i in 0..DELTA_NET_STATE_TILE_COLUMNS {
            row[i] = delta[i].mul_add(key, decay * row[i]);
            read[i] = row[i].mul_add(query, read[i]);
        }
    }
    read
}

#[inline(always)]
fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + exp(-x))
}

/// `ln(1 + e^x)`, by the series of `2 artanh(e / (2 + e))` with `e = exp(-|x|)`. Unlike the system's
/// logarithm, it has the same bits on every server.
fn softplus(x: f32) -> f32 {
    let small = exp(-x.abs());
    let ratio = small / (2.0 + small);
    let term = |sum: f32, index: u8| sum * ratio * ratio + 2.0 / f32::from(2 * index + 1);
    x.max(0.0) + ratio * (0..8).rev().fold(0.0, term)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn softplus_is_accurate_also_where_it_is_tiny() {
        for x in (-300..300).map(|tenths| tenths as f32 / 10.0) {
            let exact = f64::from(x).exp().ln_1p();
            assert!((f64::from(softplus(x)) / exact - 1.0).abs() < 1e-6, "{x}");
        }
    }
}
