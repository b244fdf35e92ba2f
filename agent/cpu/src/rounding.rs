//! What all kernels need to round blocks of numbers to integers.

/// Fills up at most `N` numbers with zeros. Nearly always none are missing, and a copy of a known
/// length needs no call.
#[inline(always)]
pub(super) fn padded<const N: usize>(x: &[f32]) -> [f32; N] {
    if let Some(whole) = x.first_chunk() {
        return *whole;
    }
    let mut all = [0.0; N];
    all[..x.len()].copy_from_slice(x);
    all
}

/// Rounds a number of at most 22 bits to the nearest integer, ties to even. Vectorizes with every
/// instruction set.
#[inline(always)]
pub(super) fn round(x: f32) -> i32 {
    /// Adding this rounds to an integer, because no bits are left for fractions.
    const SHIFT: f32 = 12_582_912.0;
    let shifted = (x + SHIFT).to_bits().cast_signed();
    shifted.wrapping_sub(SHIFT.to_bits().cast_signed())
}
