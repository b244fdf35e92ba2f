//! What draws and the indexer share to select without sorting (Alabi et al. 2012, "Fast k-selection
//! algorithms for graphics processing units").
//!
//! A cube of [`WIDE`] planes searches for the *border*: the bits of the last number that it keeps. Each
//! pass over the numbers counts them in bins by their next digit, and so decides that digit of the border.
//! The bits that are still undecided are *open*. Each thread owns one bin, the first thread the highest.
//! Bins hold integers, so the order of the atomic sums does not matter.

use cubecl::prelude::*;

use super::nvidia::converge;
use super::rows::{WIDE, cube_max, share};

/// Numbers that a thread loads before it uses any. One cube is too small to hide the wait for each.
pub const LOADS: usize = 4;

/// How many bits stay open after the next digit.
#[cube]
pub fn after_digit(open: u32, #[comptime] lanes: usize) -> u32 {
    let digit = comptime!((WIDE * lanes).ilog2());
    select(open > digit, open - digit, 0u32)
}

/// Whether a number agrees with the border in all decided bits. At least one bit must be open.
#[cube]
pub fn is_undecided(bits: u32, border: u32, open: u32) -> bool {
    ((bits ^ border) >> 1u32) >> (open - 1u32) == 0u32
}

#[cube]
pub fn bin_of(thread: u32) -> u32 {
    CUBE_DIM - 1u32 - thread
}

/// Returns the thread with whose amount the sum reaches `wanted`, and the sum before it. If it never
/// does, that is the last thread with any amount. All threads must call it.
#[cube]
pub fn crossing(
    amount: f32,
    wanted: f32,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> (u32, f32) {
    let before = sum_before(amount, shared, lanes);
    let is_needed = amount > 0.0 && before < wanted;
    let last = cube_max(
        select(is_needed, f32::cast_from(UNIT_POS), 0.0),
        shared,
        lanes,
    );
    let thread = last as u32;
    (thread, of_thread(before, thread, shared))
}

/// Returns the value that one thread has. All threads must call it.
#[cube]
pub fn of_thread(value: f32, thread: u32, shared: &mut [f32]) -> f32 {
    sync_cube();
    if UNIT_POS == thread {
        shared[0] = value;
    }
    sync_cube();
    shared[0]
}

/// Sums the values of all earlier threads, in a fixed order.
#[cube]
fn sum_before(value: f32, shared: &mut [f32], #[comptime] lanes: usize) -> f32 {
    converge();
    let in_plane = plane_exclusive_sum(value);
    share(plane_sum(value), shared, lanes);
    planes_before(&*shared, lanes) + in_plane
}

/// Sums what the earlier planes have [shared](share).
#[cube]
pub fn planes_before(shared: &[f32], #[comptime] lanes: usize) -> f32 {
    let mut sum = 0.0f32;
    #[unroll]
    for plane in 0..WIDE {
        sum += select(plane < UNIT_POS as usize / lanes, shared[plane], 0.0);
    }
    sum
}

/// Divides `length` numbers among the planes. Long parts begin at multiples of 32 bytes.
#[cube]
pub fn plane_part(length: usize) -> usize {
    let part = length.div_ceil(WIDE);
    select(part > 8usize, part.div_ceil(8usize) * 8usize, part)
}
