//! Kernels for ARM with dot products (`sdot`), and with `I8MM` also with 8-bit matrix multiplication (`smmla`). Stable
//! Rust has no intrinsics for either.
//!
//! A register holds a quarter of a panel's outputs. Both instructions multiply bytes, so a 16-bit activation counts as
//! two rows: its high bytes and its low ones. `tests/arm/run` tests this file on any machine.

use std::arch::aarch64::*;
use std::arch::asm;

use super::{Q8ActivationBlock, Q16ActivationBlock, rows};
use crate::isa::arm::{lanes, widen_four};
use crate::isa::{
    F32Lanes, INT8_PANEL_BLOCK_BYTES, LANES, QUANT_BLOCK_SIZE, SYMMETRIC_INT4_PANEL_BLOCK_BYTES,
};

/// The weights of a block for four outputs: four inputs in each register.
type NeonFourOutputWeights = [int8x16_t; QUANT_BLOCK_SIZE / 4];
/// A block of activations.
type Row = [int8x16_t; 2];

/// # Safety
/// The processor has dot products. With `I8MM` it has those instructions too, and `M` is even.
#[target_feature(enable = "neon,dotprod")]
pub unsafe fn int4<const I8MM: bool, const M: usize, const BYTES: usize>(
    weights: &[[u8; BYTES]],
    acts: &[Q8ActivationBlock],
) -> [F32Lanes; M] {
    let rows = rows::<_, M>(acts, weights.len());
    let mut sums = [[vdupq_n_f32(0.0); 4]; M];
    for (index, block) in weights.iter().enumerate() {
        let values = rows.map(|row| [load(&row[index].values), load(&row[index].values[16..])]);
        for quarter in 0..4 {
            let mut w = [vdupq_n_s8(0); 8];
            for j in 0..4 {
                let both = load(&block[j * 64 + quarter * 16..]);
                w[j] = vandq_s8(both, vdupq_n_s8(15));
                w[j + 4] = vreinterpretq_s8_u8(vshrq_n_u8(vreinterpretq_u8_s8(both), 4));
            }
            let scale = widen_four(&block[LANES * QUANT_BLOCK_SIZE / 2 + quarter * 8..]);
            let minimum = match BYTES {
                SYMMETRIC_INT4_PANEL_BLOCK_BYTES => vmulq_n_f32(scale, -8.0),
                _ => widen_four(&block[SYMMETRIC_INT4_PANEL_BLOCK_BYTES + quarter * 8..]),
            };
            // SAFETY: by this function's condition.
            let exact = unsafe { products::<I8MM, M>(&w, values) };
            for m in 0..M {
                let act = &rows[m][index];
                let sum = vfmaq_f32(
                    sums[m][quarter],
                    vcvtq_f32_s32(exact[m]),
                    vmulq_n_f32(scale, act.scale),
                );
                sums[m][quarter] = vfmaq_n_f32(sum, minimum, act.sum);
            }
        }
    }
    sums.map(lanes)
}

/// # Safety
/// The processor has dot products. With `I8MM` it has those instructions too.
#[target_feature(enable = "neon,dotprod")]
pub unsafe fn int8<const I8MM: bool, const M: usize>(
    weights: &[[u8; INT8_PANEL_BLOCK_BYTES]],
    acts: &[Q16ActivationBlock],
) -> [F32Lanes; M] {
    let rows = rows::<_, M>(acts, weights.len());
    let mut sums = [[vdupq_n_f32(0.0); 4]; M];
    for (index, block) in weights.iter().enumerate() {
        let mut values = [[[vdupq_n_s8(0); 2]; 2]; M];
        for m in 0..M {
            values[m] = split(&rows[m][index]);
        }
        for quarter in 0..4 {
            let mut w = [vdupq_n_s8(0); 8];
            for (j, w) in w.iter_mut().enumerate() {
                *w = load(&block[j * 64 + quarter * 16..]);
            }
            let scale = widen_four(&block[LANES * QUANT_BLOCK_SIZE + quarter * 8..]);
            for m in 0..M {
                // SAFETY: by this function's condition.
                let [high, low] = unsafe { products::<I8MM, 2>(&w, values[m]) };
                let exact = vcvtq_f32_s32(vmlaq_n_s32(low, high, 256));
                sums[m][quarter] = vfmaq_f32(
                    sums[m][quarter],
                    exact,
                    vmulq_n_f32(scale, rows[m][index].scale),
                );
            }
        }
    }
    sums.map(lanes)
}

/// The high and the low bytes of activations, both signed, in the order of their inputs.
#[inline]
#[target_feature(enable = "neon")]
fn split(act: &Q16ActivationBlock) -> [Row; 2] {
    let [mut high, mut low] = [[vdupq_n_s8(0); 2]; 2];
    // A low byte of 128 or more counts as negative, so its high byte must be one more.
    let carried = |x| vreinterpretq_s8_s16(vaddq_s16(vreinterpretq_s16_s8(x), vdupq_n_s16(128)));
    for half in 0..2 {
        let even = load(&act.values[0][half * 8..]);
        let odd = load(&act.values[1][half * 8..]);
        high[half] = vtrn2q_s8(carried(even), carried(odd));
        low[half] = vtrn1q_s8(even, odd);
    }
    [high, low]
}

/// The sums of a block for four outputs and each row.
///
/// # Safety
/// As for [`int4`].
#[inline]
#[target_feature(enable = "neon,dotprod")]
unsafe fn products<const I8MM: bool, const M: usize>(
    w: &NeonFourOutputWeights,
    rows: [Row; M],
) -> [int32x4_t; M] {
    let mut sums = [vdupq_n_s32(0); M];
    if I8MM {
        for (sums, rows) in sums.as_chunks_mut().0.iter_mut().zip(rows.as_chunks().0) {
            // SAFETY: by this function's condition.
            *sums = unsafe { matrices(w, rows) };
        }
        return sums;
    }
    for (sum, row) in sums.iter_mut().zip(rows) {
        for (w, acts) in w.as_chunks::<4>().0.iter().zip(row) {
            // SAFETY: uses only registers, and the processor has the instruction.
            unsafe {
                asm!(
                    "sdot {s:v}.4s, {0:v}.16b, {a:v}.4b[0]",
                    "sdot {s:v}.4s, {1:v}.16b, {a:v}.4b[1]",
                    "sdot {s:v}.4s, {2:v}.16b, {a:v}.4b[2]",
                    "sdot {s:v}.4s, {3:v}.16b, {a:v}.4b[3]",
                    in(vreg) w[0], in(vreg) w[1], in(vreg) w[2], in(vreg) w[3],
                    s = inout(vreg) *sum,
                    a = in(vreg) acts,
                    options(pure, nomem, nostack, preserves_flags),
                );
            }
        }
    }
    sums
}

/// Two rows at once: each instruction multiplies eight inputs of two outputs by those of both rows.
///
/// # Safety
/// The processor has I8MM.
#[inline]
#[target_feature(enable = "neon")]
unsafe fn matrices(w: &NeonFourOutputWeights, [first, second]: &[Row; 2]) -> [int32x4_t; 2] {
    let mut left = vdupq_n_s32(0);
    let mut right = vdupq_n_s32(0);
    for eight in 0..4 {
        let a = vreinterpretq_s64_s8(first[eight / 2]);
        let b = vreinterpretq_s64_s8(second[eight / 2]);
        let acts = if eight % 2 == 0 {
            vzip1q_s64(a, b)
        } else {
            vzip2q_s64(a, b)
        };
        let a = vreinterpretq_s32_s8(w[2 * eight]);
        let b = vreinterpretq_s32_s8(w[2 * eight + 1]);
        // SAFETY: uses only registers, and the processor has the instruction.
        unsafe {
            asm!(
                ".arch_extension i8mm",
                "smmla {0:v}.4s, {2:v}.16b, {4:v}.16b",
                "smmla {1:v}.4s, {3:v}.16b, {4:v}.16b",
                inout(vreg) left,
                inout(vreg) right,
                in(vreg) vzip1q_s32(a, b),
                in(vreg) vzip2q_s32(a, b),
                in(vreg) acts,
                options(pure, nomem, nostack, preserves_flags),
            );
        }
    }
    [vuzp1q_s32(left, right), vuzp2q_s32(left, right)]
}

/// The first 16 bytes of some integers.
#[inline(always)]
fn load<T: Into<i16>>(values: &[T]) -> int8x16_t {
    // SAFETY: reads the 16 bytes of the slice.
    unsafe { vld1q_s8(values[..16 / size_of::<T>()].as_ptr().cast()) }
}
