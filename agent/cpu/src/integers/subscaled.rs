//! Quantizes activations to 8 bits for int8 weights, so that AVX2 can add their products in 16 bits.
//!
//! AVX2 multiplies 32 bytes at once, but adds neighbouring products with saturation, and needs a second multiplication
//! to widen their sums. That would cost as much as 16-bit activations. So a *set* of eight inputs gets a sub-scale that
//! is just coarse enough that nothing overflows, whatever the weights are:
//!
//! - two neighbours add up to at most 128, because they meet weights that are shifted to 0..=255;
//! - the magnitudes add up to at most 255, so the eight products fit into 16 bits.
//!
//! The multiplication that widens a set's sum also applies that sub-scale, an integer factor. So an outlier coarsens
//! only seven other inputs. A value times its factor is a 16-bit activation, which is how all other instruction sets
//! compute the same bits.

use super::{Q16ActivationBlock, block_scale};
use crate::isa::{Isa, QUANT_BLOCK_SIZE, dispatch};
use crate::rounding::{round, zero_padded};

/// What the largest activation of a block becomes. Rounding adds up to half a factor, or 510, and the
/// result must be a valid [`Q16ActivationBlock`].
const MAX_SCALED_ACTIVATION: f32 = 32_000.0;

/// The limits for a set before rounding, which adds up to 1/2 for each input.
const MAX_ACTIVATION_PAIR_SUM: f32 = 127.0;
const MAX_SUBSCALE_SET_ACTIVATION_SUM: f32 = 251.0;

/// A quantized block of 8-bit activations with a sub-scale for each set. Each half has two sets: the first two inputs
/// of every four, and the last two.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
pub struct SubscaledQ8Block {
    pub(super) values: [i8; QUANT_BLOCK_SIZE],
    /// For each half and set, -128 times the sum of its values, which undoes the shift of the weights.
    pub(super) shift_corrections: [[i16; 2]; 2],
    pub(super) factors: [[i16; 2]; 2],
    pub(super) scale: f32,
}

/// Quantizes `x`, `[rows, inputs]`, with sub-scales, and returns the same values as 16-bit activations,
/// `[rows, blocks]`.
pub fn quantize_as_q16(isa: Isa, x: &[f32], inputs: usize) -> Vec<Q16ActivationBlock> {
    super::quantize_rows(x, inputs, inputs.div_ceil(QUANT_BLOCK_SIZE), |x, out| {
        dispatch!(isa, _simd => for (out, x) in out.iter_mut().zip(x.chunks(QUANT_BLOCK_SIZE)) {
            *out = SubscaledQ8Block::quantize(&zero_padded(x)).as_q16();
        })
    })
}

impl SubscaledQ8Block {
    #[inline(always)]
    pub(super) fn quantize(x: &[f32; QUANT_BLOCK_SIZE]) -> Self {
        let (scale, inverse) = block_scale(x, MAX_SCALED_ACTIVATION);
        // Four vectors, each with four inputs of both halves. A set is then two neighbouring lanes.
        let mut quads = [[0.0; 8]; 4];
        let mut sums = [0.0; 8];
        let mut peaks = [0.0; 8];
        for (quad, y) in quads.iter_mut().enumerate() {
            for i in 0..8 {
                y[i] = x[i / 4 * 16 + quad * 4 + i % 4] * inverse;
            }
            for i in 0..8 {
                sums[i] += y[i].abs();
                peaks[i] = fast_max(peaks[i], fast_max(y[i].abs(), (y[i] + y[i ^ 1]).abs()));
            }
        }

        let mut factors = [0.0; 8];
        let mut inverses = [0.0; 8];
        for i in 0..8 {
            let for_pairs = fast_max(peaks[i], peaks[i ^ 1]) * (1.0 / MAX_ACTIVATION_PAIR_SUM);
            let for_set = (sums[i] + sums[i ^ 1]) * (1.0 / MAX_SUBSCALE_SET_ACTIVATION_SUM);
            factors[i] = fast_max(fast_max(for_pairs, for_set).ceil(), 1.0);
            inverses[i] = 1.0 / factors[i];
        }

        let mut values = [0; QUANT_BLOCK_SIZE];
        let mut totals = [0_i32; 8];
        for (quad, y) in quads.iter().enumerate() {
            for i in 0..8 {
                let value = round(y[i] * inverses[i]);
                totals[i] = totals[i].wrapping_add(value);
                values[i / 4 * 16 + quad * 4 + i % 4] = value as i8;
            }
        }
        // Otherwise the compiler adds the totals lane by lane.
        let totals = std::hint::black_box(totals);
        let mut out = Self {
            values,
            scale,
            ..Self::default()
        };
        for set in 0..4 {
            let total = totals[2 * set].wrapping_add(totals[2 * set + 1]);
            out.shift_corrections[set / 2][set % 2] = total.wrapping_mul(-128) as i16;
            out.factors[set / 2][set % 2] = round(factors[2 * set]) as i16;
        }
        out
    }

    #[inline(always)]
    fn as_q16(&self) -> Q16ActivationBlock {
        let mut values = [[0; QUANT_BLOCK_SIZE / 2]; 2];
        for (k, value) in self.values.iter().enumerate() {
            values[k % 2][k / 2] = i16::from(*value).wrapping_mul(self.factors[k / 16][k / 2 % 2]);
        }
        Q16ActivationBlock {
            values,
            scale: self.scale,
        }
    }
}

/// One instruction, unlike `f32::max`. A block with NaN has the scale NaN anyway.
#[inline(always)]
fn fast_max(a: f32, b: f32) -> f32 {
    if a > b { a } else { b }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::integers::MAX_Q16_ACTIVATION;

    /// Equal magnitudes reach the limits, and different ones the smallest factors.
    fn activation() -> impl Strategy<Value = f32> {
        prop_oneof![
            Just(1.0),
            Just(-1.0),
            Just(0.0),
            -1.0..1.0_f32,
            -1e-4..1e-4_f32
        ]
    }

    proptest! {
        #[test]
        fn no_set_can_overflow_and_errors_are_half_a_step(
            x in prop::array::uniform32(activation()),
            size in prop::sample::select(vec![1e-20_f32, 1.0, 3e38]),
        ) {
            let x = x.map(|x| x * size);
            let bytes = SubscaledQ8Block::quantize(&x);
            let wide = SubscaledQ8Block::quantize(&x).as_q16();
            let mut magnitudes = [[0; 2]; 2];
            for k in 0..QUANT_BLOCK_SIZE {
                let [own, neighbour] = [k, k ^ 1].map(|k| i32::from(bytes.values[k]));
                prop_assert!(own.abs() <= 127 && (own + neighbour).abs() <= 128);
                magnitudes[k / 16][k / 2 % 2] += own.abs();

                let value = f32::from(wide.values[k % 2][k / 2]);
                let step = f32::from(bytes.factors[k / 16][k / 2 % 2]) * bytes.scale;
                prop_assert!(value.abs() <= MAX_Q16_ACTIVATION);
                prop_assert!((value * bytes.scale - x[k]).abs() <= 0.501 * step);
            }
            prop_assert!(magnitudes.as_flattened().iter().all(|sum| *sum <= 255));
        }
    }
}
