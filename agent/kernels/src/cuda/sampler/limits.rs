//! Weighs the tokens of a draw, and finds those that top-k and top-p keep.
//!
//! Both keep the heaviest tokens, so they search in the same order, and share the first histogram.
//! Weights have the order of their bits. A bin has a count and the exact sum of its members' open bits,
//! in two words. Its members share their exponent, so that gives their weight.

use cubecl::prelude::*;

use crate::cuda::card::LOWEST;
use crate::cuda::radix::{LOADS, after_digit, bin_of, crossing, is_undecided, of_thread};
use crate::cuda::rows::cube_sum;

/// The words of a bin.
pub const WORDS: usize = 3;

/// The largest weight is 1, which has this many bits.
const BITS: u32 = 30;

/// Empties the thread's bin.
#[cube]
pub fn clear(bins: &[Atomic<u32>]) {
    #[unroll]
    for word in 0..WORDS {
        bins[word * CUBE_DIM as usize + UNIT_POS as usize].store(0u32);
    }
}

/// Turns the cube's row of logits into weights, and returns the sum of the thread's own. If the draw
/// `is_limited`, it also fills the first histogram.
#[cube]
pub fn weigh(
    work: &mut [f32],
    bins: &[Atomic<u32>],
    vocabulary: usize,
    largest: f32,
    temperature: f32,
    min_p: f32,
    is_limited: bool,
    #[comptime] lanes: usize,
) -> f32 {
    let (start, step) = (CUBE_POS * vocabulary, CUBE_DIM as usize);
    let mut sum = 0.0f32;
    for first in range_stepped(UNIT_POS as usize, vocabulary, LOADS * step) {
        let mut logits = Array::<f32>::new(LOADS);
        #[unroll]
        for load in 0..LOADS {
            logits[load] = LOWEST;
            if first + load * step < vocabulary {
                logits[load] = work[start + first + load * step];
            }
        }
        #[unroll]
        for load in 0..LOADS {
            let exact = ((logits[load] - largest) / temperature).exp();
            let weight = select(logits[load] > LOWEST && exact >= min_p, exact, 0.0);
            if first + load * step < vocabulary {
                work[start + first + load * step] = weight;
            }
            if is_limited {
                tally(bins, weight, 0u32, BITS.runtime(), lanes);
            }
            sum += weight;
        }
    }
    sync_storage();
    sum
}

/// Applies top-k and top-p after [`weigh`], whose weights have the sum `total`. Returns the border, how
/// many tokens on it are kept, lowest first, and the weight of all that are kept.
#[cube]
pub fn limit(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocabulary: usize,
    total: f32,
    top_k: u32,
    top_p: f32,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> (u32, f32, f32) {
    let (count, mass) = take_bin(bins, 0u32, BITS.runtime(), lanes);
    let mut border = 0u32;
    let mut ties = 0.0f32;
    let mut kept = total;
    for round in 0..2u32 {
        let is_count = round == 0u32;
        if (is_count && top_k > 0u32) || (!is_count && top_p < 1.0) {
            let wanted = select(is_count, f32::cast_from(top_k), (kept * top_p).max(1.0));
            let (own_border, own_ties, own_kept) = search(
                work, bins, vocabulary, count, mass, wanted, is_count, shared, lanes,
            );
            // Rounding must not let top-p keep a token that top-k has dropped.
            if own_border > border || (own_border == border && own_ties < ties) {
                border = own_border;
                ties = own_ties;
                kept = own_kept;
            }
        }
    }
    (border, ties, kept)
}

/// Finds the fewest tokens, heaviest first, whose number or weight reaches `wanted`. It starts from the
/// thread's bin of the first histogram, and returns the same as [`limit`].
#[cube]
fn search(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocabulary: usize,
    first_count: f32,
    first_mass: f32,
    wanted: f32,
    is_count: bool,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> (u32, f32, f32) {
    let mut count = first_count;
    let mut mass = first_mass;
    let mut left = wanted;
    let mut open = BITS.runtime();
    let mut border = 0u32;
    let mut ties = 0.0f32;
    let mut kept = 0.0f32;
    while open > 0u32 {
        let (thread, before) = crossing(select(is_count, count, mass), left, shared, lanes);
        open = after_digit(open, lanes);
        border += bin_of(thread) << open;
        left -= before;
        kept += cube_sum(select(UNIT_POS < thread, mass, 0.0), shared, lanes);

        let members = of_thread(count, thread, shared);
        let weight = of_thread(mass, thread, shared);
        if members <= 1.0 || left >= select(is_count, members, weight) {
            // The whole bin is kept, so the other digits do not matter.
            ties = members;
            kept += weight;
            open = 0u32;
        } else if open == 0u32 {
            let each = f32::reinterpret(border);
            ties = select(is_count, left, (left / each).ceil()).min(members);
            kept += ties * each;
        } else {
            tally_row(work, bins, vocabulary, border, open, lanes);
            let (next_count, next_mass) = take_bin(bins, border, open, lanes);
            count = next_count;
            mass = next_mass;
        }
    }
    (border, ties, kept)
}

#[cube]
fn tally_row(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocabulary: usize,
    border: u32,
    open: u32,
    #[comptime] lanes: usize,
) {
    let (start, step) = (CUBE_POS * vocabulary, CUBE_DIM as usize);
    for first in range_stepped(UNIT_POS as usize, vocabulary, LOADS * step) {
        let mut weights = Array::<f32>::new(LOADS);
        #[unroll]
        for load in 0..LOADS {
            weights[load] = 0.0;
            if first + load * step < vocabulary {
                weights[load] = work[start + first + load * step];
            }
        }
        #[unroll]
        for load in 0..LOADS {
            tally(bins, weights[load], border, open, lanes);
        }
    }
}

/// Adds a weight to its bin, if it is undecided and not 0.
#[cube]
fn tally(bins: &[Atomic<u32>], weight: f32, border: u32, open: u32, #[comptime] lanes: usize) {
    let bits = u32::reinterpret(weight);
    if bits > 0u32 && is_undecided(bits, border, open) {
        let (shift, step) = (after_digit(open, lanes), CUBE_DIM as usize);
        let bin = ((bits - border) >> shift) as usize;
        let rest = bits - ((bits >> shift) << shift);
        bins[bin].fetch_add(1u32);
        let earlier = bins[step + bin].fetch_add(rest);
        if earlier > 0xffff_ffffu32 - rest {
            bins[2 * step + bin].fetch_add(1u32);
        }
    }
}

/// Waits for the histogram, and empties the thread's bin. Returns its count and its weight.
#[cube]
fn take_bin(bins: &[Atomic<u32>], border: u32, open: u32, #[comptime] lanes: usize) -> (f32, f32) {
    sync_cube();
    let (bin, step) = (bin_of(UNIT_POS), CUBE_DIM as usize);
    let count = f32::cast_from(bins[bin as usize].exchange(0u32));
    let low = f32::cast_from(bins[step + bin as usize].exchange(0u32));
    let high = f32::cast_from(bins[2 * step + bin as usize].exchange(0u32));

    let least = border + (bin << after_digit(open, lanes));
    let base = f32::reinterpret(least);
    let last_bit = f32::reinterpret(least + 1u32) - base;
    let rest = high * 4_294_967_296.0 + low;
    (count, count * base + rest * last_bit)
}
