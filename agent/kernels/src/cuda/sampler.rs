//! Draws tokens on the card, so that a step returns four bytes for each answer instead of its logits.
//!
//! The rules and their order are those of `engine::sampler`. A cube takes one row, and sorts nothing. It
//! reads the row once for the largest logit, once for the weights, at most twice each for top-k and
//! top-p, and a little more than once for the token. Sums of floats have a fixed order, so a draw is the
//! same in any batch.

mod limits;
#[cfg(all(test, feature = "wgpu-tests"))]
mod tests;

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_common::chat::Token;

use super::card::{Buffer, Card, LOWEST, NONE, grid};
use super::nvidia::{claim_registers, converge};
use super::radix::plane_part;
use super::rows::{WIDE, cube_max, cube_sum, share};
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
                self.lanes,
            );
        }
        let tokens = self.read(&tokens).into_iter();
        tokens
            .map(|token| (token != NONE).then_some(token))
            .collect()
    }

    /// Waits for some rows of a tensor, and copies only those.
    pub fn read_rows(&self, x: Tensor<2>, rows: &[usize]) -> Vec<f32> {
        let bytes = 4 * rows.len() * x.dims()[1];
        let selected = Buffer::of(self.select(x, rows)).part(0, bytes);
        let words = self.read(&selected).into_iter();
        words.map(f32::from_bits).collect()
    }
}

/// Returns the words of all draws, followed by their masks and edits. A mask leaves out the tokens that
/// have an edit, so that the kernel meets each logit only once.
fn encode(draws: &[Draw], vocabulary: usize) -> Vec<u32> {
    let mut words = vec![0; DRAW * draws.len()];
    for (index, draw) in draws.iter().enumerate() {
        let mask = words.len();
        let has_mask = draw.mask.is_some() || !draw.edits.is_empty();
        if has_mask {
            words.extend(draw.mask.iter().flatten());
            let missing = if draw.mask.is_some() { 0 } else { u32::MAX };
            words.resize(mask + vocabulary.div_ceil(32), missing);
        }
        let edits = words.len() as u32;
        for edit in &draw.edits {
            let token = edit.token as usize;
            let (word, bit) = (mask + token / 32, 1 << (token % 32));
            if token < vocabulary && words[word] & bit != 0 {
                words[word] &= !bit;
                words.push(edit.token);
                words.extend([edit.bias, edit.repetition, edit.penalty].map(f32::to_bits));
            }
        }
        let own = [
            draw.row as u32,
            if has_mask { mask as u32 } else { NONE },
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

/// `work` first holds the edited logits, then their weights.
#[cube(launch_unchecked)]
fn draw(
    logits: &[f32],
    orders: &[u32],
    work: &mut [f32],
    tokens: &mut [u32],
    vocabulary: usize,
    #[comptime] lanes: usize,
) {
    claim_registers();
    let mut shared = Shared::<[f32]>::new_slice(WIDE);
    let bins = Shared::<[Atomic<u32>]>::new_slice(comptime!(limits::WORDS * WIDE * lanes));
    limits::clear(&bins);

    let order = DRAW * CUBE_POS;
    let (best, best_token) = edit(logits, orders, work, vocabulary);
    let largest = cube_max(best, &mut shared, lanes);
    let first = cube_max(
        select(best == largest, -(best_token as f32), LOWEST),
        &mut shared,
        lanes,
    );
    let mut token = select(largest > LOWEST, (-first) as u32, NONE);

    let temperature = f32::reinterpret(orders[order + 4]);
    if temperature > 0.0 && largest > LOWEST && largest < -LOWEST {
        let top_k = orders[order + 5];
        let min_p = f32::reinterpret(orders[order + 6]);
        let top_p = f32::reinterpret(orders[order + 7]);
        let is_limited = top_k > 0 || top_p < 1.0;
        let sum = limits::weigh(
            work,
            &bins,
            vocabulary,
            largest,
            temperature,
            min_p,
            is_limited,
            lanes,
        );
        let total = cube_sum(sum, &mut shared, lanes);
        let (border, ties, kept) = limits::limit(
            &*work,
            &bins,
            vocabulary,
            total,
            top_k,
            top_p,
            &mut shared,
            lanes,
        );
        let point = kept * f32::reinterpret(orders[order + 8]);
        token = token_at(&*work, vocabulary, border, ties, point, &mut shared, lanes) as u32;
    }
    if UNIT_POS == 0 {
        tokens[CUBE_POS] = token;
    }
}

/// Copies a row of logits, and applies its mask and its edits. Returns the thread's largest logit, and
/// the lowest token that has it.
#[cube]
fn edit(logits: &[f32], orders: &[u32], work: &mut [f32], vocabulary: usize) -> (f32, usize) {
    let (own, step) = (UNIT_POS as usize, CUBE_DIM as usize);
    let (order, start) = (DRAW * CUBE_POS, CUBE_POS * vocabulary);
    let (row, mask) = (orders[order] as usize * vocabulary, orders[order + 1]);
    let mut best = LOWEST.runtime();
    let mut best_token = 0usize;
    for token in range_stepped(own, vocabulary, step) {
        let logit = logits[row + token];
        let mut is_allowed = logit > LOWEST;
        if mask != NONE {
            let word = orders[mask as usize + token / 32];
            is_allowed = is_allowed && (word >> (token % 32) as u32) & 1 == 1;
        }
        work[start + token] = select(is_allowed, logit, LOWEST);
        if is_allowed && logit > best {
            best = logit;
            best_token = token;
        }
    }
    sync_storage();

    let edits = orders[order + 2] as usize;
    for at in range_stepped(edits + EDIT * own, orders[order + 3] as usize, EDIT * step) {
        let token = orders[at] as usize;
        let logit = logits[row + token];
        if logit > LOWEST {
            let biased = logit + f32::reinterpret(orders[at + 1]);
            let repetition = f32::reinterpret(orders[at + 2]);
            let repeated = select(biased > 0.0, biased / repetition, biased * repetition);
            let edited = repeated - f32::reinterpret(orders[at + 3]);
            work[start + token] = edited;
            if edited > best || (edited == best && token < best_token) {
                best = edited;
                best_token = token;
            }
        }
    }
    sync_storage();
    (best, best_token)
}

/// Returns the kept token in whose weight a point of the cumulative distribution lies, or else the last
/// one. Each plane sums a part of the row, and the search goes on in the part with the point.
#[cube]
fn token_at(
    work: &[f32],
    vocabulary: usize,
    border: u32,
    ties: f32,
    point: f32,
    sums: &mut [f32],
    #[comptime] lanes: usize,
) -> usize {
    let mut counts = Shared::<[f32]>::new_slice(WIDE);
    let (plane, lane) = (UNIT_POS as usize / lanes, UNIT_POS as usize % lanes);
    let mut begin = 0usize;
    let mut end = vocabulary;
    let mut left = point;
    let mut ties_left = ties;
    while end - begin > 1usize {
        let length = plane_part(end - begin);
        let first = begin + plane * length;
        let mut above = 0.0f32;
        let mut tied = 0.0f32;
        for token in range_stepped(first + lane, (first + length).min(end), lanes) {
            let weight = work[CUBE_POS * vocabulary + token];
            above += select(u32::reinterpret(weight) > border, weight, 0.0);
            tied += f32::cast_from(u32::reinterpret(weight) == border);
        }
        converge();
        let (plane_above, plane_tied) = (plane_sum(above), plane_sum(tied));
        share(plane_above, sums, lanes);
        share(plane_tied, &mut counts, lanes);

        let mut chosen = 0usize;
        let mut beyond = left;
        let mut spare_ties = ties_left;
        for part in 0..WIDE {
            let kept_ties = counts[part].min(spare_ties);
            let weight = sums[part] + kept_ties * f32::reinterpret(border);
            if weight > 0.0 && beyond >= 0.0 {
                chosen = part;
                left = beyond;
                ties_left = spare_ties;
            }
            beyond -= weight;
            spare_ties -= kept_ties;
        }
        begin += chosen * length;
        end = end.min(begin + length);
    }
    begin
}
