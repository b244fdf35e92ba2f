//! Turns logits into unnormalized probabilities (*weights*), and finds the tokens that top-k and top-p keep.
//!
//! Both keep the heaviest tokens, so they search in the same order, and share the first histogram.
//! Weights have the order of their bits. A bin has a count and the exact sum of its members' open bits,
//! in two words. Its members share their exponent, so that gives their weight.

use cubecl::prelude::*;

use crate::cuda::gpu::MIN_LOGIT;
use crate::cuda::radix::{
    MEMORY_LOADS_IN_FLIGHT, bin_of_thread, block_broadcast, find_crossing, matches_prefix,
    open_bits_after_digit,
};
use crate::cuda::rows::block_reduce_sum;

/// The words of a histogram bin: a count, and a sum in two words.
pub const HISTOGRAM_BIN_WORDS: usize = 3;

/// The largest weight is 1, whose f32 encoding has this many significant bits.
const RADIX_SELECT_PROBABILITY_KEY_BITS: u32 = 30;

/// Empties the thread's bin.
#[cube]
pub fn clear_bin(bins: &[Atomic<u32>]) {
    #[unroll]
    for word in 0..HISTOGRAM_BIN_WORDS {
        bins[word * CUBE_DIM as usize + UNIT_POS as usize].store(0u32);
    }
}

/// Turns the block's row of logits into weights, and returns the sum of the thread's own. If the row `is_truncated` by
/// top-k or top-p, it also fills the first histogram.
#[cube]
pub fn logits_to_weights(
    work: &mut [f32],
    bins: &[Atomic<u32>],
    vocab_size: usize,
    largest: f32,
    temperature: f32,
    min_p: f32,
    is_truncated: bool,
    #[comptime] warp_size: usize,
) -> f32 {
    let (start, step) = (CUBE_POS * vocab_size, CUBE_DIM as usize);
    let mut sum = 0.0f32;
    for first in range_stepped(UNIT_POS as usize, vocab_size, MEMORY_LOADS_IN_FLIGHT * step) {
        let mut logits = Array::<f32>::new(MEMORY_LOADS_IN_FLIGHT);
        #[unroll]
        for load in 0..MEMORY_LOADS_IN_FLIGHT {
            logits[load] = MIN_LOGIT;
            if first + load * step < vocab_size {
                logits[load] = work[start + first + load * step];
            }
        }
        #[unroll]
        for load in 0..MEMORY_LOADS_IN_FLIGHT {
            let exact = ((logits[load] - largest) / temperature).exp();
            let weight = select(logits[load] > MIN_LOGIT && exact >= min_p, exact, 0.0);
            if first + load * step < vocab_size {
                work[start + first + load * step] = weight;
            }
            if is_truncated {
                add_to_histogram(
                    bins,
                    weight,
                    0u32,
                    RADIX_SELECT_PROBABILITY_KEY_BITS.runtime(),
                    warp_size,
                );
            }
            sum += weight;
        }
    }
    sync_storage();
    sum
}

/// Applies top-k and top-p after [`logits_to_weights`], whose weights have the sum `total`. Returns the threshold, how
/// many tokens on it are kept (lowest ids first), and the weight of all that are kept.
#[cube]
pub fn apply(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocab_size: usize,
    total: f32,
    top_k: u32,
    top_p: f32,
    shared: &mut [f32],
    #[comptime] warp_size: usize,
) -> (u32, f32, f32) {
    let (count, mass) = take_bin(
        bins,
        0u32,
        RADIX_SELECT_PROBABILITY_KEY_BITS.runtime(),
        warp_size,
    );
    let mut threshold = 0u32;
    let mut ties = 0.0f32;
    let mut kept_weight = total;
    for round in 0..2u32 {
        let is_top_k = round == 0u32;
        if (is_top_k && top_k > 0u32) || (!is_top_k && top_p < 1.0) {
            let target = select(
                is_top_k,
                f32::cast_from(top_k),
                (kept_weight * top_p).max(1.0),
            );
            let (round_threshold, round_ties, round_weight) = find_threshold(
                work, bins, vocab_size, count, mass, target, is_top_k, shared, warp_size,
            );
            // Rounding must not let top-p keep a token that top-k has dropped.
            if round_threshold > threshold || (round_threshold == threshold && round_ties < ties) {
                threshold = round_threshold;
                ties = round_ties;
                kept_weight = round_weight;
            }
        }
    }
    (threshold, ties, kept_weight)
}

/// Finds the fewest tokens, heaviest first, whose number or weight reaches `target`. It starts from the thread's bin of
/// the first histogram, and returns the same as [`apply`].
#[cube]
fn find_threshold(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocab_size: usize,
    first_count: f32,
    first_mass: f32,
    target: f32,
    is_top_k: bool,
    shared: &mut [f32],
    #[comptime] warp_size: usize,
) -> (u32, f32, f32) {
    let mut count = first_count;
    let mut mass = first_mass;
    let mut remaining = target;
    let mut open_bits = RADIX_SELECT_PROBABILITY_KEY_BITS.runtime();
    let mut threshold = 0u32;
    let mut ties = 0.0f32;
    let mut kept_weight = 0.0f32;
    while open_bits > 0u32 {
        let (thread, before) =
            find_crossing(select(is_top_k, count, mass), remaining, shared, warp_size);
        open_bits = open_bits_after_digit(open_bits, warp_size);
        threshold += bin_of_thread(thread) << open_bits;
        remaining -= before;
        kept_weight += block_reduce_sum(select(UNIT_POS < thread, mass, 0.0), shared, warp_size);

        let members = block_broadcast(count, thread, shared);
        let weight = block_broadcast(mass, thread, shared);
        if members <= 1.0 || remaining >= select(is_top_k, members, weight) {
            // The whole bin is kept, so the other digits do not matter.
            ties = members;
            kept_weight += weight;
            open_bits = 0u32;
        } else if open_bits == 0u32 {
            let tie_weight = f32::reinterpret(threshold);
            ties = select(is_top_k, remaining, (remaining / tie_weight).ceil()).min(members);
            kept_weight += ties * tie_weight;
        } else {
            histogram_row(work, bins, vocab_size, threshold, open_bits, warp_size);
            let (next_count, next_mass) = take_bin(bins, threshold, open_bits, warp_size);
            count = next_count;
            mass = next_mass;
        }
    }
    (threshold, ties, kept_weight)
}

#[cube]
fn histogram_row(
    work: &[f32],
    bins: &[Atomic<u32>],
    vocab_size: usize,
    threshold: u32,
    open_bits: u32,
    #[comptime] warp_size: usize,
) {
    let (start, step) = (CUBE_POS * vocab_size, CUBE_DIM as usize);
    for first in range_stepped(UNIT_POS as usize, vocab_size, MEMORY_LOADS_IN_FLIGHT * step) {
        let mut weights = Array::<f32>::new(MEMORY_LOADS_IN_FLIGHT);
        #[unroll]
        for load in 0..MEMORY_LOADS_IN_FLIGHT {
            weights[load] = 0.0;
            if first + load * step < vocab_size {
                weights[load] = work[start + first + load * step];
            }
        }
        #[unroll]
        for load in 0..MEMORY_LOADS_IN_FLIGHT {
            add_to_histogram(bins, weights[load], threshold, open_bits, warp_size);
        }
    }
}

/// Adds a weight to its bin, if it matches the threshold's prefix and is not 0.
#[cube]
fn add_to_histogram(
    bins: &[Atomic<u32>],
    weight: f32,
    threshold: u32,
    open_bits: u32,
    #[comptime] warp_size: usize,
) {
    let bits = u32::reinterpret(weight);
    if bits > 0u32 && matches_prefix(bits, threshold, open_bits) {
        let (shift, step) = (
            open_bits_after_digit(open_bits, warp_size),
            CUBE_DIM as usize,
        );
        let bin = ((bits - threshold) >> shift) as usize;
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
fn take_bin(
    bins: &[Atomic<u32>],
    threshold: u32,
    open_bits: u32,
    #[comptime] warp_size: usize,
) -> (f32, f32) {
    sync_cube();
    let (bin, step) = (bin_of_thread(UNIT_POS), CUBE_DIM as usize);
    let count = f32::cast_from(bins[bin as usize].exchange(0u32));
    let low = f32::cast_from(bins[step + bin as usize].exchange(0u32));
    let high = f32::cast_from(bins[2 * step + bin as usize].exchange(0u32));

    let bin_start = threshold + (bin << open_bits_after_digit(open_bits, warp_size));
    let base = f32::reinterpret(bin_start);
    let last_bit = f32::reinterpret(bin_start + 1u32) - base;
    let rest = high * 4_294_967_296.0 + low;
    (count, count * base + rest * last_bit)
}
