//! Radix select, with which the sampler and the indexer find their top k without sorting (Alabi et al. 2012, "Fast
//! k-selection algorithms for graphics processing units").
//!
//! A thread block of [`WARPS_PER_WIDE_BLOCK`] warps searches for the *threshold*: the bits of the last number that it
//! keeps. Each pass over the numbers builds a histogram of their next digit, and so decides that digit of the
//! threshold. The bits that are still undecided are *open*. Each thread owns one bin, the first thread the highest.
//! Bins hold integers, so the order of the atomic adds does not matter.

use cubecl::prelude::*;

use super::nvidia::converge;
use super::rows::{WARPS_PER_WIDE_BLOCK, block_reduce_max, share_warp_value};

/// The numbers that a thread loads before it uses any. One thread block is too small to hide the latency of each load.
pub const MEMORY_LOADS_IN_FLIGHT: usize = 4;

/// How many bits stay open after the next digit.
#[cube]
pub fn open_bits_after_digit(open_bits: u32, #[comptime] warp_size: usize) -> u32 {
    let digit_bits = comptime!((WARPS_PER_WIDE_BLOCK * warp_size).ilog2());
    select(open_bits > digit_bits, open_bits - digit_bits, 0u32)
}

/// Whether a number agrees with the threshold in all decided bits. At least one bit must be open.
#[cube]
pub fn matches_prefix(bits: u32, threshold: u32, open_bits: u32) -> bool {
    ((bits ^ threshold) >> 1u32) >> (open_bits - 1u32) == 0u32
}

#[cube]
pub fn bin_of_thread(thread: u32) -> u32 {
    CUBE_DIM - 1u32 - thread
}

/// Returns the thread at whose `amount` the prefix sum reaches `target`, and the sum before it. If it never does, that
/// is the last thread with any amount. All threads must call it.
#[cube]
pub fn find_crossing(
    amount: f32,
    target: f32,
    shared: &mut [f32],
    #[comptime] warp_size: usize,
) -> (u32, f32) {
    let before = block_exclusive_sum(amount, shared, warp_size);
    let is_needed = amount > 0.0 && before < target;
    let last = block_reduce_max(
        select(is_needed, f32::cast_from(UNIT_POS), 0.0),
        shared,
        warp_size,
    );
    let thread = last as u32;
    (thread, block_broadcast(before, thread, shared))
}

/// Broadcasts one thread's value to the block. All threads must call it.
#[cube]
pub fn block_broadcast(value: f32, thread: u32, shared: &mut [f32]) -> f32 {
    sync_cube();
    if UNIT_POS == thread {
        shared[0] = value;
    }
    sync_cube();
    shared[0]
}

/// Sums the values of all earlier threads, in a fixed order.
#[cube]
fn block_exclusive_sum(value: f32, shared: &mut [f32], #[comptime] warp_size: usize) -> f32 {
    converge();
    let in_warp = plane_exclusive_sum(value);
    share_warp_value(plane_sum(value), shared, warp_size);
    sum_earlier_warps(&*shared, warp_size) + in_warp
}

/// Sums what the earlier warps have [shared](share_warp_value).
#[cube]
pub fn sum_earlier_warps(shared: &[f32], #[comptime] warp_size: usize) -> f32 {
    let mut sum = 0.0f32;
    #[unroll]
    for warp in 0..WARPS_PER_WIDE_BLOCK {
        sum += select(warp < UNIT_POS as usize / warp_size, shared[warp], 0.0);
    }
    sum
}

/// The length of each warp's part of `length` numbers. Long parts begin at multiples of 32 bytes.
#[cube]
pub fn warp_part_len(length: usize) -> usize {
    let part = length.div_ceil(WARPS_PER_WIDE_BLOCK);
    select(part > 8usize, part.div_ceil(8usize) * 8usize, part)
}
