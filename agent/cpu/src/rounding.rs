//! What all kernels need to quantize blocks: zero padding, and rounding to integers.

/// Adding this rounds to an integer, because no bits are left for fractions. The sum's low bits are that integer.
pub(super) const ROUNDING_MAGIC: f32 = 12_582_912.0;

/// Pads at most `N` numbers with zeros. Nearly always none are missing, and a copy of a known length needs no call.
#[inline(always)]
pub(super) fn zero_padded<const N: usize>(x: &[f32]) -> [f32; N] {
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
    let shifted = (x + ROUNDING_MAGIC).to_bits().cast_signed();
    shifted.wrapping_sub(ROUNDING_MAGIC.to_bits().cast_signed())
}
