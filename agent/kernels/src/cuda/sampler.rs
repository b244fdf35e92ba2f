//! Draws tokens on the card, so that a step returns four bytes for each answer instead of its logits.
//!
//! The rules and their order are those of `engine::sampler`. A cube takes one row. It sorts nothing:
//! every limit, and the token itself, is found bit by bit with sums over the row. The sums have a
//! fixed order, so a draw does not depend on the other rows.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_common::chat::Token;

use super::card::{Buffer, Card, LOWEST, NONE, grid};
use super::nvidia::claim_registers;
use super::rows::{WIDE, cube_max, cube_sum};
use crate::{Draw, ledger};

/// Words that describe a draw, and an edit.
const DRAW: usize = 9;
const EDIT: usize = 4;

impl Card {
    /// Draws from `logits`, `[rows, vocabulary]`, and waits for the tokens. A draw has none if no
    /// allowed logit is a number.
    pub fn draw(&self, logits: Tensor<2>, draws: &[Draw]) -> Vec<Option<Token>> {
        let vocabulary = logits.dims()[1];
        let orders = self.words(encode(draws, vocabulary));
        let (work, tokens) = (
            self.empty(draws.len() * vocabulary),
            self.empty(draws.len()),
        );
        ledger::moved(work.bytes + orders.bytes, work.bytes);
        // SAFETY: `encode` leaves out tokens beyond the vocabulary, and gives each mask its length.
        unsafe {
            draw::launch_unchecked(
                &self.client,
                grid(draws.len(), 1, 1),
                CubeDim::new_1d((WIDE * self.lanes) as u32),
                Buffer::of(logits).arg(),
                orders.arg(),
                work.arg(),
                tokens.arg(),
                vocabulary,
                vocabulary.next_power_of_two().ilog2() as usize,
                self.lanes,
            );
        }
        let tokens = self.read(&tokens).into_iter();
        tokens
            .map(|token| (token != NONE).then_some(token))
            .collect()
    }
}

/// Returns the words of all draws, followed by their masks and edits.
fn encode(draws: &[Draw], vocabulary: usize) -> Vec<u32> {
    let mut words = vec![0; DRAW * draws.len()];
    for (index, draw) in draws.iter().enumerate() {
        let mask = draw.mask.as_ref().map_or(NONE, |mask| {
            let start = words.len();
            words.extend(mask);
            words.resize(start + vocabulary.div_ceil(32), 0);
            start as u32
        });
        let edits = words.len() as u32;
        for edit in draw
            .edits
            .iter()
            .filter(|edit| (edit.token as usize) < vocabulary)
        {
            words.push(edit.token);
            words.extend([edit.bias, edit.repetition, edit.penalty].map(f32::to_bits));
        }
        let own = [
            draw.row as u32,
            mask,
            edits,
            words.len() as u32,
            draw.temperature.to_bits(),
            draw.top_k,
            draw.min_p.to_bits(),
            draw.top_p.to_bits(),
            draw.at.to_bits(),
        ];
        words[DRAW * index..][..DRAW].copy_from_slice(&own);
    }
    words
}

/// `work` first holds the edited logits, then their weights. After the edits, each thread touches
/// only its own tokens. `bits` are enough for any token.
#[cube(launch_unchecked)]
fn draw(
    logits: &[f32],
    orders: &[u32],
    work: &mut [f32],
    tokens: &mut [u32],
    vocabulary: usize,
    bits: usize,
    #[comptime] lanes: usize,
) {
    claim_registers();
    let mut shared = Shared::<[f32]>::new_slice(WIDE);
    let (own, step) = (UNIT_POS as usize, CUBE_DIM as usize);
    let (order, start) = (DRAW * CUBE_POS, CUBE_POS * vocabulary);
    edit(logits, orders, work, vocabulary);

    let mut best = LOWEST.runtime();
    let mut best_token = 0usize;
    for token in range_stepped(own, vocabulary, step) {
        if work[start + token] > best {
            best = work[start + token];
            best_token = token;
        }
    }
    let largest = cube_max(best, &mut shared, lanes);
    let first = cube_max(
        select(best == largest, -(best_token as f32), LOWEST),
        &mut shared,
        lanes,
    );
    let mut token = select(largest > LOWEST, (-first) as u32, NONE);

    let temperature = f32::reinterpret(orders[order + 4]);
    if temperature > 0.0 && largest > LOWEST && largest < -LOWEST {
        let min_p = f32::reinterpret(orders[order + 6]);
        for token in range_stepped(own, vocabulary, step) {
            let weight = ((work[start + token] - largest) / temperature).exp();
            work[start + token] =
                select(work[start + token] > LOWEST && weight >= min_p, weight, 0.0);
        }
        if orders[order + 5] > 0 {
            keep(
                work,
                vocabulary,
                bits,
                orders[order + 5] as f32,
                true,
                &mut shared,
                lanes,
            );
        }
        let top_p = f32::reinterpret(orders[order + 7]);
        if top_p < 1.0 {
            let total = sum_before(&*work, vocabulary, vocabulary, &mut shared, lanes);
            keep(
                work,
                vocabulary,
                bits,
                (total * top_p).max(1.0),
                false,
                &mut shared,
                lanes,
            );
        }

        // The token is the first with which the sum reaches the point.
        let total = sum_before(&*work, vocabulary, vocabulary, &mut shared, lanes);
        let point = (total * f32::reinterpret(orders[order + 8])).max(1e-30);
        let mut before = 0usize;
        for bit in 0..bits {
            let tried = before | (1usize << (bits - 1 - bit));
            let sum = sum_before(&*work, vocabulary, tried, &mut shared, lanes);
            before = select(sum < point, tried, before);
        }
        token = before as u32;
    }
    if UNIT_POS == 0 {
        tokens[CUBE_POS] = token;
    }
}

/// Copies a row of logits, and applies its mask and its edits.
#[cube]
fn edit(logits: &[f32], orders: &[u32], work: &mut [f32], vocabulary: usize) {
    let (own, step) = (UNIT_POS as usize, CUBE_DIM as usize);
    let (order, start) = (DRAW * CUBE_POS, CUBE_POS * vocabulary);
    let mask = orders[order + 1];
    for token in range_stepped(own, vocabulary, step) {
        let logit = logits[orders[order] as usize * vocabulary + token];
        let mut is_allowed = logit > LOWEST;
        if mask != NONE {
            let word = orders[mask as usize + token / 32];
            is_allowed = is_allowed && (word >> (token % 32) as u32) & 1 == 1;
        }
        work[start + token] = select(is_allowed, logit, LOWEST);
    }
    sync_storage();
    let edits = orders[order + 2] as usize;
    for at in range_stepped(edits + EDIT * own, orders[order + 3] as usize, EDIT * step) {
        let token = start + orders[at] as usize;
        if work[token] > LOWEST {
            let logit = work[token] + f32::reinterpret(orders[at + 1]);
            let repetition = f32::reinterpret(orders[at + 2]);
            let repeated = select(logit > 0.0, logit / repetition, logit * repetition);
            work[token] = repeated - f32::reinterpret(orders[at + 3]);
        }
    }
    sync_storage();
}

/// Keeps the fewest tokens, heaviest first and lowest among equals, whose number or weight reaches
/// `wanted`. The others get the weight 0.
#[cube]
fn keep(
    work: &mut [f32],
    vocabulary: usize,
    bits: usize,
    wanted: f32,
    #[comptime] is_count: bool,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) {
    // Weights have the order of their bits, and those of 1 are below 2^30.
    let mut border = 0u32;
    for bit in 0..30u32 {
        let tried = border | (0x2000_0000u32 >> bit);
        let kept = measure(
            &*work, vocabulary, tried, vocabulary, is_count, shared, lanes,
        );
        border = select(kept >= wanted, tried, border);
    }
    // Usually one token lies on the border, and none of the bits needs a search.
    let on_border = measure(&*work, vocabulary, border, vocabulary, true, shared, lanes)
        - measure(&*work, vocabulary, border, 0usize, true, shared, lanes);
    let has_ties = on_border > 1.0 && border > 0;
    let mut last = select(has_ties, 0usize, vocabulary);
    for bit in 0..select(has_ties, bits, 0usize) {
        let tried = last | (1usize << (bits - 1 - bit));
        let kept = measure(&*work, vocabulary, border, tried, is_count, shared, lanes);
        last = select(kept < wanted, tried, last);
    }
    let start = CUBE_POS * vocabulary;
    for token in range_stepped(UNIT_POS as usize, vocabulary, CUBE_DIM as usize) {
        if !is_kept(work[start + token], token, border, last + 1) {
            work[start + token] = 0.0;
        }
    }
}

/// The number or the weight of the tokens that [`is_kept`] accepts.
#[cube]
fn measure(
    work: &[f32],
    vocabulary: usize,
    border: u32,
    end: usize,
    #[comptime] is_count: bool,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> f32 {
    let mut sum = 0.0f32;
    for token in range_stepped(UNIT_POS as usize, vocabulary, CUBE_DIM as usize) {
        let weight = work[CUBE_POS * vocabulary + token];
        let is_kept = is_kept(weight, token, border, end);
        sum += if is_count {
            f32::cast_from(is_kept)
        } else {
            select(is_kept, weight, 0.0)
        };
    }
    cube_sum(sum, shared, lanes)
}

/// Whether a weight is above the border, or on it and belongs to a token before `end`.
#[cube]
fn is_kept(weight: f32, token: usize, border: u32, end: usize) -> bool {
    let bits = u32::reinterpret(weight);
    bits > border || (bits == border && token < end)
}

/// The weight of the tokens before `end`.
#[cube]
fn sum_before(
    work: &[f32],
    vocabulary: usize,
    end: usize,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> f32 {
    let mut sum = 0.0f32;
    for token in range_stepped(UNIT_POS as usize, end.min(vocabulary), CUBE_DIM as usize) {
        sum += work[CUBE_POS * vocabulary + token];
    }
    cube_sum(sum, shared, lanes)
}
