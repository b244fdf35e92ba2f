//! The gated delta rule, with the convolution before it and the gated norm after it.
//!
//! Tokens pass through a head's state one by one, in prompts too, so a row has the same bits wherever
//! a chunk begins. The chunked form of the rule would round differently, and could save little: this
//! is about 4 operations for each number of the state, a small share of a layer's products.

use std::array::from_fn;
use std::ops::Range;

use izar_formats::model::config::Recurrent;

use super::isa::{Isa, LANES, dispatch};
use super::memory::{room, spare};
use super::pool::{self, Parts};
use super::rows::{dot_lanes, exp, gated, norm, total};

/// Added to the squared length of queries and keys. No configuration states it.
pub const LENGTH_EPSILON: f32 = 1e-6;

/// A head's state is `[value_dim / COLUMNS, key_dim, COLUMNS]`. Columns do not depend on each other, so
/// one such tile takes all tokens while it is in the first-level cache.
const COLUMNS: usize = Recurrent::COLUMNS;

/// The sizes of one process's part of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Shape {
    pub sizes: Recurrent,
    /// The number of value heads.
    pub heads: usize,
    /// The index of the first of them in the whole layer.
    pub first_head: usize,
}

/// The weights between a layer's projections.
#[derive(Debug, Clone)]
pub struct Weights {
    /// `[taps, channels]`, for the oldest token first.
    pub taps: Vec<f32>,
    /// Both `[heads]`. A state decays by `exp(rate * softplus(step + bias))`; rates are negative.
    pub rates: Vec<f32>,
    pub biases: Vec<f32>,
    /// `[value_dim]`.
    pub norm: Vec<f32>,
    pub epsilon: f32,
}

/// What a layer has projected from the rows of a step.
#[derive(Debug, Clone, Copy)]
pub struct Projected<T> {
    /// `[rows, channels]`: queries, keys, values.
    pub qkv: T,
    /// `[rows, heads * value_dim]`.
    pub gates: T,
    /// `[rows, 2, heads]`: the logits of how strongly a token writes, then the steps of decay.
    pub controls: T,
}

/// The slots that one sequence reads and writes in a step. No other sequence uses them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub rows: Range<usize>,
    /// `None` at the beginning of a sequence. It may be the same as `to`.
    pub from: Option<u32>,
    pub to: u32,
    /// Rows after which the state is also copied to a slot, in ascending order.
    pub saves: Vec<(usize, u32)>,
}

/// One call of [`recur`].
struct Call<'a> {
    shape: Shape,
    weights: &'a Weights,
    input: Projected<&'a [f32]>,
}

impl Shape {
    pub fn channels(&self) -> usize {
        self.sizes.channels(self.heads)
    }

    /// The numbers in a slot: the last inputs of the convolution, then each head's state.
    pub fn slot(&self) -> usize {
        self.sizes.state_values(self.heads)
    }

    /// The numbers in the first part of a slot.
    pub fn tail(&self) -> usize {
        (self.sizes.taps - 1) * self.channels()
    }

    /// The head whose queries and keys a value head uses.
    pub fn key_head(&self, head: usize) -> usize {
        match self.sizes.is_tiled {
            true => (self.first_head + head) % self.sizes.key_heads,
            false => head / (self.heads / self.sizes.key_heads),
        }
    }
}

impl<T> Projected<T> {
    pub fn map<U>(self, change: impl Fn(T) -> U) -> Projected<U> {
        Projected {
            qkv: change(self.qkv),
            gates: change(self.gates),
            controls: change(self.controls),
        }
    }
}

impl Route {
    /// The slots that are written, each with the last row that it has seen.
    pub fn writes(&self) -> impl Iterator<Item = (usize, u32)> {
        let last = (self.rows.end - 1, self.to);
        self.saves.iter().copied().chain([last])
    }
}

/// Advances the states in `slots`, `[slots, shape.slot()]`, and returns `[rows, heads * value_dim]`.
/// `routes` cover the rows in order.
pub fn recur(
    isa: Isa,
    shape: Shape,
    weights: &Weights,
    input: Projected<&[f32]>,
    routes: &[Route],
    slots: &mut [f32],
) -> Vec<f32> {
    let call = Call {
        shape,
        weights,
        input,
    };
    let mut mixed = room(input.qkv.len());
    pool::chunks(&mut mixed, shape.channels(), |row, out| {
        let route = &routes[routes.partition_point(|route| route.rows.end <= row)];
        dispatch!(isa, _simd => call.convolve(route, slots, row, out));
    });
    routes
        .iter()
        .for_each(|route| call.keep_tails(route, slots));

    let mut out = room(input.gates.len());
    let (slots, parts) = (Parts::new(slots), Parts::new(&mut out));
    pool::run(routes.len() * shape.heads, &|task| {
        let (route, head) = (&routes[task / shape.heads], task % shape.heads);
        dispatch!(isa, _simd => call.head(route, head, &mixed, slots, parts));
    });
    spare(mixed);
    out
}

/// Multiplies `x`, `[rows, heads, dim]`, by sigmoids. See `Ops::gate_heads` for the logits.
pub fn gate_heads(isa: Isa, x: &mut [f32], projected: &[f32], rows: usize, dim: usize) {
    let stride = projected.len() / rows;
    pool::chunks(x, x.len() / rows, |row, x| {
        let pairs = projected[row * stride..].chunks_exact(2 * dim);
        dispatch!(isa, _simd => for (head, pair) in x.chunks_exact_mut(dim).zip(pairs) {
            for (x, logit) in head.iter_mut().zip(&pair[dim..]) {
                *x *= sigmoid(*logit);
            }
        });
    });
}

impl Call<'_> {
    /// The input of the convolution `back` tokens before a row, unless the sequence begins later.
    #[inline(always)]
    fn earlier<'a>(
        &'a self,
        route: &Route,
        slots: &'a [f32],
        row: usize,
        back: usize,
    ) -> Option<&'a [f32]> {
        let (shape, channels) = (self.shape, self.shape.channels());
        let from = match (route.rows.start + back).saturating_sub(row) {
            0 => &self.input.qkv[(row - back) * channels..],
            before => {
                &slots[route.from? as usize * shape.slot() + shape.tail() - before * channels..]
            }
        };
        Some(&from[..channels])
    }

    /// Computes a row's queries, keys and values. Queries and keys get a length of 1.
    #[inline(always)]
    fn convolve(&self, route: &Route, slots: &[f32], row: usize, out: &mut [f32]) {
        let Recurrent {
            key_heads,
            key_dim,
            taps,
            ..
        } = self.shape.sizes;
        out.fill(0.0);
        for (tap, weights) in self.weights.taps.chunks_exact(out.len()).enumerate() {
            let input = self.earlier(route, slots, row, taps - 1 - tap);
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
            let scale = 1.0 / (total(&squares) + LENGTH_EPSILON).sqrt();
            for x in head {
                *x *= scale;
            }
        }
    }

    /// Stores the inputs that the convolution needs for the next tokens.
    fn keep_tails(&self, route: &Route, slots: &mut [f32]) {
        let mut tail = room(self.shape.tail());
        for (row, slot) in route.writes() {
            for (back, to) in tail.rchunks_exact_mut(self.shape.channels()).enumerate() {
                match self.earlier(route, slots, row, back) {
                    Some(input) => to.copy_from_slice(input),
                    None => to.fill(0.0),
                }
            }
            slots[slot as usize * self.shape.slot()..][..tail.len()].copy_from_slice(&tail);
        }
        spare(tail);
    }

    /// Computes one value head of one sequence.
    #[inline(always)]
    fn head(
        &self,
        route: &Route,
        head: usize,
        mixed: &[f32],
        slots: Parts<'_, f32>,
        out: Parts<'_, f32>,
    ) {
        let Self {
            shape,
            weights,
            input,
        } = self;
        let Recurrent {
            key_heads,
            key_dim,
            value_dim,
            ..
        } = shape.sizes;
        let tiles = value_dim.div_ceil(COLUMNS);
        let query = shape.key_head(head) * key_dim;
        let key = query + key_heads * key_dim;
        let scale = 1.0 / (key_dim as f32).sqrt();
        let place = |row: usize| (row * shape.heads + head) * value_dim;
        let controls: Vec<_> = route
            .rows
            .clone()
            .map(|row| self.controls(row, head))
            .collect();

        for (tile, column) in (0..value_dim).step_by(COLUMNS).enumerate() {
            let size = key_dim * COLUMNS;
            let start = shape.tail() + (head * tiles + tile) * size;
            // SAFETY: only this task uses this head of the route's slots, and takes each slot once.
            let tile_in =
                |slot: u32| unsafe { slots.part(slot as usize * shape.slot() + start, size) };
            let state = tile_in(route.to);
            match route.from {
                Some(from) if from == route.to => {}
                Some(from) => state.copy_from_slice(tile_in(from)),
                None => state.fill(0.0),
            }
            let width = COLUMNS.min(value_dim - column);
            let value = 2 * key_heads * key_dim + head * value_dim + column;
            for (row, controls) in route.rows.clone().zip(&controls) {
                let own = &mixed[row * shape.channels()..];
                let mut values = [0.0; COLUMNS];
                values[..width].copy_from_slice(&own[value..][..width]);
                let read = advance(
                    state.as_chunks_mut().0,
                    &own[query..],
                    &own[key..],
                    &values,
                    *controls,
                );
                // SAFETY: only this task writes this head of this row.
                let out = unsafe { out.part(place(row) + column, width) };
                for (out, read) in out.iter_mut().zip(&read) {
                    *out = read * scale;
                }
                if let Some((_, slot)) = route.saves.iter().find(|(after, _)| *after == row) {
                    tile_in(*slot).copy_from_slice(state);
                }
            }
        }

        let mut normed = vec![0.0; value_dim];
        for row in route.rows.clone() {
            // SAFETY: as above.
            let out = unsafe { out.part(place(row), value_dim) };
            norm(out, &weights.norm, weights.epsilon, &mut normed);
            gated(&input.gates[place(row)..], &normed, out);
        }
    }

    /// How strongly a token writes to a head's state, and the factor by which that decays first.
    fn controls(&self, row: usize, head: usize) -> [f32; 2] {
        let (heads, weights) = (self.shape.heads, self.weights);
        let controls = &self.input.controls[2 * row * heads..];
        let step = softplus(controls[heads + head] + weights.biases[head]);
        [sigmoid(controls[head]), exp(weights.rates[head] * step)]
    }
}

/// Passes one token through some columns of a state, and returns what its query reads from them.
#[inline(always)]
fn advance(
    state: &mut [[f32; COLUMNS]],
    query: &[f32],
    key: &[f32],
    values: &[f32; COLUMNS],
    [strength, decay]: [f32; 2],
) -> [f32; COLUMNS] {
    let mut recalled = [0.0; COLUMNS];
    for (row, key) in state.iter().zip(key) {
        for (sum, x) in recalled.iter_mut().zip(row) {
            *sum = x.mul_add(*key, *sum);
        }
    }
    let change: [f32; COLUMNS] = from_fn(|i| strength * (values[i] - decay * recalled[i]));
    let mut read = [0.0; COLUMNS];
    for ((row, &key), &query) in state.iter_mut().zip(key).zip(query) {
        for i in 0..COLUMNS {
            row[i] = change[i].mul_add(key, decay * row[i]);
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
