//! The kernels of [`crate::recurrent`]: the convolution, the delta rule and the gated norm.
//!
//! The first two are launched for every row, but only the first row of a sequence works. Its threads
//! load their part of the state into registers, take the tokens one by one, and store it again. So a
//! launch depends only on the number of rows, a state can change in place, and a row has the same
//! bits wherever a chunk begins. A slot is `[taps - 1, channels]`, then `[heads, value_dim, key_dim]`.

use burn::tensor::{Bytes, Tensor};
use cubecl::prelude::*;

use super::cache::Cache;
use super::card::{Buffer, Card, NONE, PLANES, grid};
use super::gates::sigmoid;
use super::nvidia::converge;
use super::rows::norm_scale;
use super::step::{GRAPH_ROWS, bucket};
use crate::cpu::recurrent::{LENGTH_EPSILON, Projected, Route, Shape, Weights};
use crate::{CacheFormat, ledger};

/// The words of a row in [`Routes`]. The first row of a sequence has the number of its rows, and the
/// slots that it reads and writes. Any row may have a slot for a checkpoint.
const COUNT: usize = 0;
const FROM: usize = 1;
const TO: usize = 2;
const SAVE: usize = 3;
const WORDS: usize = 4;

/// The most columns of a state for one plane, which share the work on the query and the key.
const COLUMNS: usize = 4;

/// The rule of one layer, with its slots.
#[derive(Debug)]
pub struct Recurrence {
    variant: Variant,
    taps: Buffer,
    /// `[heads, 2]`: the rate and the bias.
    decays: Buffer,
    /// `[heads]`: where each head's query begins in a row.
    queries: Buffer,
    norm: Buffer,
    epsilon: f32,
    slots: Cache,
}

/// The routes of a step, `[rows, WORDS]`.
#[derive(Debug)]
pub struct Routes {
    card: Card,
    table: Buffer,
    /// The table of all steps that are small enough for a graph, which remembers its address.
    recorded: Buffer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Variant {
    heads: usize,
    key_dim: usize,
    value_dim: usize,
    taps: usize,
    /// The numbers in a row's keys, in the whole row, and in a slot.
    keys: usize,
    channels: usize,
    slot: usize,
    lanes: usize,
    /// A plane's columns of a state, and a thread's numbers in each of them.
    columns: usize,
    depth: usize,
}

impl Routes {
    pub fn new(card: &Card) -> Self {
        let recorded = card.lasting(4 * WORDS * GRAPH_ROWS);
        Self {
            card: card.clone(),
            table: recorded.clone(),
            recorded,
        }
    }

    /// A row without a route is a sequence of its own, without slots.
    pub fn set(&mut self, routes: &[Route], rows: usize) {
        let mut table = vec![[1, NONE, NONE, NONE]; bucket(rows)];
        for Route {
            rows,
            from,
            to,
            saves,
        } in routes
        {
            table[rows.clone()].fill([0, from.unwrap_or(NONE), *to, NONE]);
            table[rows.start][COUNT] = rows.len() as u32;
            for (row, slot) in saves {
                table[*row][SAVE] = *slot;
            }
        }
        self.table = match table.len() {
            ..=GRAPH_ROWS => self.recorded.clone(),
            rows => self.card.empty(WORDS * rows),
        };
        let words = Bytes::from_elems(table.into_flattened());
        self.card.client.write(&self.table.handle, words);
    }
}

impl Recurrence {
    pub fn new(card: &Card, shape: Shape, weights: &Weights, slots: usize) -> Self {
        let Shape { sizes, heads, .. } = shape;
        let decay = |head: usize| [weights.rates[head], weights.biases[head]];
        let decays: Vec<_> = (0..heads).flat_map(decay).collect();
        let query = |head| (shape.key_head(head) * sizes.key_dim) as u32;
        let queries: Vec<_> = (0..heads).map(query).collect();
        Self {
            variant: Variant {
                heads,
                key_dim: sizes.key_dim,
                value_dim: sizes.value_dim,
                taps: sizes.taps,
                keys: sizes.key_heads * sizes.key_dim,
                channels: shape.channels(),
                slot: shape.slot(),
                lanes: card.lanes,
                columns: COLUMNS.min(1 << sizes.value_dim.trailing_zeros()),
                depth: sizes.key_dim.div_ceil(card.lanes),
            },
            taps: card.upload(f32::as_bytes(&weights.taps)),
            decays: card.upload(f32::as_bytes(&decays)),
            queries: card.upload(u32::as_bytes(&queries)),
            norm: card.upload(f32::as_bytes(&weights.norm)),
            epsilon: weights.epsilon,
            slots: Cache::new(card, CacheFormat::F32, slots, 1, shape.slot()),
        }
    }

    pub fn copy(&mut self, moves: &[(u32, u32)]) {
        self.slots.copy(moves);
    }

    pub fn forward(&self, input: Projected<Tensor<2>>, routes: &Routes) -> Tensor<2> {
        let (card, variant) = (self.slots.card(), self.variant);
        let [rows, width] = input.gates.dims();
        let input = input.map(Buffer::of);
        let [mixed, read, out] =
            [variant.channels, width, width].map(|width| card.empty(rows * width));
        // Small steps count as decoding, with a state for each row, and large ones as one prompt.
        let states = if rows <= GRAPH_ROWS { rows } else { 1 };
        let written = 4 * states * variant.slot + mixed.bytes + 2 * out.bytes;
        ledger::moved(written + mixed.bytes, written);

        convolve::launch(
            &card.client,
            card.numbers(rows, variant.channels),
            card.cube(),
            input.qkv.arg(),
            self.taps.arg(),
            routes.table.arg(),
            self.slots.arg(),
            mixed.arg(),
            variant,
        );
        delta_rule::launch(
            &card.client,
            grid((width / variant.columns).div_ceil(PLANES), rows, 1),
            card.cube(),
            mixed.arg(),
            input.controls.arg(),
            self.decays.arg(),
            self.queries.arg(),
            routes.table.arg(),
            self.slots.arg(),
            read.arg(),
            variant,
        );
        gated_norm::launch(
            &card.client,
            grid(variant.heads, rows, 1),
            card.cube(),
            read.arg(),
            input.gates.arg(),
            self.norm.arg(),
            out.arg(),
            variant.value_dim,
            self.epsilon,
            card.lanes,
        );
        card.wrap(out, [rows, width])
    }
}

/// A thread takes one channel.
#[cube(launch)]
fn convolve(
    qkv: &[f32],
    taps: &[f32],
    routes: &[u32],
    slots: &mut [f32],
    mixed: &mut [f32],
    #[comptime] v: Variant,
) {
    let (first, channel) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    let count = routes[WORDS * first + COUNT] as usize;
    if channel >= v.channels || count == 0 {
        terminate!();
    }
    let from = routes[WORDS * first + FROM];
    let newest = comptime!(v.taps - 1);
    let mut window = Array::<f32>::new(v.taps);
    #[unroll]
    for tap in 0..newest {
        window[tap] = 0.0f32;
        if from != NONE {
            window[tap] = slots[from as usize * v.slot + tap * v.channels + channel];
        }
    }
    for row in first..first + count {
        window[newest] = qkv[row * v.channels + channel];
        let mut sum = 0.0f32;
        #[unroll]
        for tap in 0..v.taps {
            sum = fma(taps[tap * v.channels + channel], window[tap], sum);
        }
        mixed[row * v.channels + channel] = sum * sigmoid(sum);
        #[unroll]
        for tap in 0..newest {
            window[tap] = window[tap + 1];
        }
        store_window(&window, slots, routes[WORDS * row + SAVE], v);
    }
    store_window(&window, slots, routes[WORDS * first + TO], v);
}

#[cube]
fn store_window(window: &Array<f32>, slots: &mut [f32], slot: u32, #[comptime] v: Variant) {
    if slot != NONE {
        #[unroll]
        for tap in 0..comptime!(v.taps - 1) {
            slots[slot as usize * v.slot + tap * v.channels + ABSOLUTE_POS_X as usize] =
                window[tap];
        }
    }
}

/// A plane takes a few columns of one head's state, and its threads share the rows.
#[cube(launch)]
fn delta_rule(
    mixed: &[f32],
    controls: &[f32],
    decays: &[f32],
    queries: &[u32],
    routes: &[u32],
    slots: &mut [f32],
    read: &mut [f32],
    #[comptime] v: Variant,
) {
    let first = CUBE_POS_Y as usize;
    let count = routes[WORDS * first + COUNT] as usize;
    // The plane's first column among those of all heads.
    let output = ABSOLUTE_POS_X as usize / v.lanes * v.columns;
    let head = output / v.value_dim;
    if head >= v.heads || count == 0 {
        terminate!();
    }
    let lane = UNIT_POS as usize % v.lanes;
    let start = output * v.key_dim + comptime!((v.taps - 1) * v.channels);
    let from = routes[WORDS * first + FROM];
    let mut state = Array::<f32>::new(comptime!(v.columns * v.depth));
    #[unroll]
    for index in 0..comptime!(v.columns * v.depth) {
        let channel = lane + index % v.depth * v.lanes;
        state[index] = 0.0f32;
        if from != NONE && channel < v.key_dim {
            state[index] =
                slots[from as usize * v.slot + start + index / v.depth * v.key_dim + channel];
        }
    }

    let mut query = Array::<f32>::new(v.depth);
    let mut key = Array::<f32>::new(v.depth);
    for row in first..first + count {
        let own = row * v.channels;
        load_unit(mixed, own + queries[head] as usize, &mut query, v);
        load_unit(mixed, own + queries[head] as usize + v.keys, &mut key, v);
        let strength = sigmoid(controls[2 * row * v.heads + head]);
        let step = controls[(2 * row + 1) * v.heads + head] + decays[2 * head + 1];
        let decay = (decays[2 * head] * (step.max(0.0f32) + (-step.abs()).exp().log1p())).exp();
        #[unroll]
        for column in 0..v.columns {
            let mut recalled = 0.0f32;
            #[unroll]
            for index in 0..v.depth {
                recalled = fma(state[column * v.depth + index], key[index], recalled);
            }
            let value = mixed[own + 2 * v.keys + output + column];
            converge();
            let change = strength * fma(-decay, plane_sum(recalled), value);
            let mut sum = 0.0f32;
            #[unroll]
            for index in 0..v.depth {
                let next = fma(change, key[index], decay * state[column * v.depth + index]);
                state[column * v.depth + index] = next;
                sum = fma(next, query[index], sum);
            }
            sum = plane_sum(sum) * comptime!(1.0 / (v.key_dim as f32).sqrt());
            if lane == 0 {
                read[row * v.heads * v.value_dim + output + column] = sum;
            }
        }
        store_state(&state, slots, routes[WORDS * row + SAVE], start, v);
    }
    store_state(&state, slots, routes[WORDS * first + TO], start, v);
}

/// Loads a thread's part of a query or a key, scaled to a length of 1. A whole plane must call it.
#[cube]
fn load_unit(mixed: &[f32], start: usize, part: &mut Array<f32>, #[comptime] v: Variant) {
    let mut squares = 0.0f32;
    #[unroll]
    for index in 0..v.depth {
        let channel = UNIT_POS as usize % v.lanes + index * v.lanes;
        part[index] = 0.0f32;
        if channel < v.key_dim {
            part[index] = mixed[start + channel];
        }
        squares = fma(part[index], part[index], squares);
    }
    converge();
    let scale = 1.0f32 / (plane_sum(squares) + LENGTH_EPSILON).sqrt();
    #[unroll]
    for index in 0..v.depth {
        part[index] *= scale;
    }
}

#[cube]
fn store_state(
    state: &Array<f32>,
    slots: &mut [f32],
    slot: u32,
    start: usize,
    #[comptime] v: Variant,
) {
    if slot != NONE {
        #[unroll]
        for index in 0..comptime!(v.columns * v.depth) {
            let channel = UNIT_POS as usize % v.lanes + index % v.depth * v.lanes;
            if channel < v.key_dim {
                slots[slot as usize * v.slot + start + index / v.depth * v.key_dim + channel] =
                    state[index];
            }
        }
    }
}

/// A cube takes one head of one row.
#[cube(launch)]
fn gated_norm(
    read: &[f32],
    gates: &[f32],
    gain: &[f32],
    out: &mut [f32],
    dim: usize,
    epsilon: f32,
    #[comptime] lanes: usize,
) {
    let start = (CUBE_POS_Y * CUBE_COUNT_X + CUBE_POS_X) as usize * dim;
    let scale = norm_scale(read, start, dim, 0.0f32, epsilon, lanes);
    for column in range_stepped(UNIT_POS as usize, dim, CUBE_DIM as usize) {
        let gate = gates[start + column];
        out[start + column] = read[start + column] * scale * gain[column] * gate * sigmoid(gate);
    }
}
