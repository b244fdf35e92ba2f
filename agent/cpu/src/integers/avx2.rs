//! Kernels for 256-bit registers, with and without AVX-VNNI.
//!
//! A register holds half of a panel's outputs. Both halves are computed together, so that each activation is loaded
//! once and the weights are read in order. Four rows then fill half of the registers with accumulators.

use std::arch::asm;
use std::arch::x86_64::*;

use super::{Q8ActivationBlock, Q16ActivationBlock, four_bytes, rows};
use crate::isa::{
    F32Lanes, INT8_PANEL_BLOCK_BYTES, LANES, QUANT_BLOCK_SIZE, SYMMETRIC_INT4_PANEL_BLOCK_BYTES,
};

/// How far ahead weights are prefetched. They must arrive while a few rows are multiplied by those before them, even
/// from a busy server's memory, and then still be in L1.
const PREFETCH_DISTANCE_BYTES: usize = 8 << 10;

/// Accumulates integer dot products. This is assembly, because the compiler would first compute all products of a block
/// and keep them on the stack. Each method needs the processor to have its instructions.
pub trait IntegerDotProduct {
    /// Whether `bytes` keeps two sums of 16 bits for each output, instead of one of 32.
    const HAS_I16_ACCUMULATORS: bool = false;
    /// Four unsigned bytes of `weights` times four signed ones of `acts`, for each output.
    unsafe fn bytes(sum: &mut __m256i, weights: __m256i, acts: __m256i);
    /// Two signed words times two others, for each output.
    unsafe fn words(sum: &mut __m256i, weights: __m256i, acts: __m256i);
}

pub struct MaddDotProduct;
pub struct VnniDotProduct;

macro_rules! method {
    ($name:ident, $code:literal $(, $scratch:ident)?) => {
        #[inline]
        #[target_feature(enable = "avx2")]
        unsafe fn $name(sum: &mut __m256i, weights: __m256i, acts: __m256i) {
            // SAFETY: uses only registers; the caller knows that the instructions exist.
            unsafe {
                asm!(
                    $code,
                    s = inout(ymm_reg) *sum,
                    w = in(ymm_reg) weights,
                    a = in(ymm_reg) acts,
                    $($scratch = out(ymm_reg) _,)?
                    options(pure, nomem, nostack, preserves_flags),
                )
            }
        }
    };
}

impl IntegerDotProduct for MaddDotProduct {
    // A pair is at most 2 * 15 * 127, so the eight of a block fit into 16 bits.
    const HAS_I16_ACCUMULATORS: bool = true;
    method!(bytes, "vpmaddubsw {t}, {w}, {a}; vpaddw {s}, {s}, {t}", t);
    method!(words, "vpmaddwd {t}, {w}, {a}; vpaddd {s}, {s}, {t}", t);
}

// Without `{vex}`, these would be the instructions of AVX-512.
impl IntegerDotProduct for VnniDotProduct {
    method!(bytes, "{{vex}} vpdpbusd {s}, {w}, {a}");
    method!(words, "{{vex}} vpdpwssd {s}, {w}, {a}");
}

/// # Safety
/// The processor has AVX2, FMA, F16C and the instructions of `D`.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub unsafe fn int4<D: IntegerDotProduct, const M: usize, const G: usize, const BYTES: usize>(
    panels: [&[[u8; BYTES]]; G],
    acts: &[Q8ActivationBlock],
) -> [[F32Lanes; M]; G] {
    let rows = rows::<_, M>(acts, panels[0].len());
    let mut sums = [[[_mm256_setzero_ps(); 2]; M]; G];
    for index in 0..panels[0].len() {
        for (panel, sums) in panels.iter().zip(&mut sums) {
            let block = &panel[index];
            prefetch(block);
            let mut int_sums = [[_mm256_setzero_si256(); 2]; M];
            for j in 0..4 {
                let mut packed = load(&block[j * 64..]);
                for quad in [j, j + 4] {
                    let w = [
                        _mm256_and_si256(packed[0], _mm256_set1_epi8(15)),
                        _mm256_and_si256(packed[1], _mm256_set1_epi8(15)),
                    ];
                    for (int_sums, row) in int_sums.iter_mut().zip(rows) {
                        let act = _mm256_set1_epi32(four_bytes(&row[index].values, quad));
                        // SAFETY: by this function's condition.
                        unsafe {
                            D::bytes(&mut int_sums[0], w[0], act);
                            D::bytes(&mut int_sums[1], w[1], act);
                        }
                    }
                    packed = [
                        _mm256_srli_epi16(packed[0], 4),
                        _mm256_srli_epi16(packed[1], 4),
                    ];
                }
            }

            for half in 0..2 {
                let (scale, minimum) = scale_and_minimum(block, half);
                for m in 0..M {
                    let act = &rows[m][index];
                    let mut int_sums = int_sums[m][half];
                    if D::HAS_I16_ACCUMULATORS {
                        int_sums = _mm256_madd_epi16(int_sums, _mm256_set1_epi16(1));
                    }
                    let sum = add_scaled(sums[m][half], int_sums, scale, act.scale);
                    sums[m][half] = _mm256_fmadd_ps(minimum, _mm256_set1_ps(act.sum), sum);
                }
            }
        }
    }
    sums.map(|sums| sums.map(lanes))
}

/// # Safety
/// The processor has AVX2, FMA, F16C and the instructions of `D`.
#[inline(never)]
#[target_feature(enable = "avx2,fma,f16c")]
pub unsafe fn int8<D: IntegerDotProduct, const M: usize>(
    weights: &[[u8; INT8_PANEL_BLOCK_BYTES]],
    acts: &[Q16ActivationBlock],
) -> [F32Lanes; M] {
    let rows = rows::<_, M>(acts, weights.len());
    let mut sums = [[_mm256_setzero_ps(); 2]; M];
    for (index, block) in weights.iter().enumerate() {
        prefetch(block);
        let mut int_sums = [[_mm256_setzero_si256(); 2]; M];
        for quad in 0..QUANT_BLOCK_SIZE / 4 {
            // The high byte of each word belongs to an odd input, the low one to an even one.
            let mut packed = load(&block[quad * 64..]);
            for parity in [1, 0] {
                let w = [
                    _mm256_srai_epi16(packed[0], 8),
                    _mm256_srai_epi16(packed[1], 8),
                ];
                for (int_sums, row) in int_sums.iter_mut().zip(rows) {
                    let act = _mm256_set1_epi32(four_bytes(&row[index].values[parity], quad));
                    // SAFETY: by this function's condition.
                    unsafe {
                        D::words(&mut int_sums[0], w[0], act);
                        D::words(&mut int_sums[1], w[1], act);
                    }
                }
                packed = [
                    _mm256_slli_epi16(packed[0], 8),
                    _mm256_slli_epi16(packed[1], 8),
                ];
            }
        }

        for half in 0..2 {
            let scale = widen(&block[LANES * QUANT_BLOCK_SIZE + half * LANES..]);
            for m in 0..M {
                sums[m][half] = add_scaled(
                    sums[m][half],
                    int_sums[m][half],
                    scale,
                    rows[m][index].scale,
                );
            }
        }
    }
    sums.map(lanes)
}

/// The scales and minima of an int4 block, for one half of its outputs.
#[inline]
#[target_feature(enable = "f16c")]
pub fn scale_and_minimum<const BYTES: usize>(block: &[u8; BYTES], half: usize) -> (__m256, __m256) {
    let scale = widen(&block[LANES * QUANT_BLOCK_SIZE / 2 + half * LANES..]);
    let minimum = match BYTES {
        SYMMETRIC_INT4_PANEL_BLOCK_BYTES => _mm256_mul_ps(scale, _mm256_set1_ps(-8.0)),
        _ => widen(&block[SYMMETRIC_INT4_PANEL_BLOCK_BYTES + half * LANES..]),
    };
    (scale, minimum)
}

/// Prefetches the weights a few blocks ahead. The hardware prefetcher does not look that far.
#[inline(always)]
pub fn prefetch<const BYTES: usize>(block: &[u8; BYTES]) {
    prefetch_lines(block, BYTES.div_ceil(64));
}

/// The same for a number of cache lines.
#[inline(always)]
pub fn prefetch_lines(block: &[u8], lines: usize) {
    for line in 0..lines {
        // SAFETY: a hint, which cannot fault, wherever it points.
        unsafe {
            _mm_prefetch(
                block
                    .as_ptr()
                    .wrapping_add(PREFETCH_DISTANCE_BYTES + 64 * line)
                    .cast(),
                _MM_HINT_T0,
            )
        }
    }
}

#[inline(always)]
pub fn load(bytes: &[u8]) -> [__m256i; 2] {
    // SAFETY: reads the 64 bytes of the slice.
    unsafe { bytes[..64].as_ptr().cast::<[__m256i; 2]>().read_unaligned() }
}

/// Converts eight f16 values to f32.
#[target_feature(enable = "f16c")]
pub fn widen(bytes: &[u8]) -> __m256 {
    // SAFETY: reads the 16 bytes of the slice.
    _mm256_cvtph_ps(unsafe { _mm_loadu_si128(bytes[..16].as_ptr().cast()) })
}

#[target_feature(enable = "fma")]
pub fn add_scaled(sum: __m256, int_sums: __m256i, scale: __m256, act_scale: f32) -> __m256 {
    _mm256_fmadd_ps(
        _mm256_cvtepi32_ps(int_sums),
        _mm256_mul_ps(scale, _mm256_set1_ps(act_scale)),
        sum,
    )
}

#[inline(always)]
pub fn lanes(halves: [__m256; 2]) -> F32Lanes {
    // SAFETY: both are 16 floats.
    unsafe { std::mem::transmute(halves) }
}

#[cfg(test)]
mod tests {
    use std::mem::transmute_copy;

    use super::*;
    use crate::integers::{portable, quantize_q8, quantize_q16};
    use crate::isa::{INT4_PANEL_BLOCK_BYTES, Isa};
    use crate::pack::{PackedWeightFormat, PackedWeights};
    use crate::tests::numbers;

    /// VPDPBUSD and VPDPWSSD as Intel's manual defines them (volume 2C), for processors without them.
    struct Model;

    fn add_products<W: Into<i32>, A: Into<i32>, const N: usize>(
        sum: &mut __m256i,
        weights: __m256i,
        acts: __m256i,
    ) {
        // SAFETY: each is 32 bytes of integers.
        unsafe {
            let weights: [W; N] = transmute_copy(&weights);
            let acts: [A; N] = transmute_copy(&acts);
            let mut sums: [i32; 8] = transmute_copy(sum);
            for (i, (weight, act)) in weights.into_iter().zip(acts).enumerate() {
                sums[i * 8 / N] += weight.into() * act.into();
            }
            *sum = transmute_copy(&sums);
        }
    }

    impl IntegerDotProduct for Model {
        unsafe fn bytes(sum: &mut __m256i, weights: __m256i, acts: __m256i) {
            add_products::<u8, i8, 32>(sum, weights, acts);
        }

        unsafe fn words(sum: &mut __m256i, weights: __m256i, acts: __m256i) {
            add_products::<i16, i16, 16>(sum, weights, acts);
        }
    }

    #[test]
    fn a_model_of_avx_vnni_gives_the_portable_bits() {
        assert!(Isa::Avx2.is_available(), "this test needs AVX2");
        let inputs = 3 * QUANT_BLOCK_SIZE;
        let x = numbers(2 * 3 * QUANT_BLOCK_SIZE, 1);
        let [four, eight] = [PackedWeightFormat::Int4, PackedWeightFormat::Int8].map(|format| {
            PackedWeights::from_rows(format, &numbers(LANES * inputs, 2), LANES, inputs)
        });
        let four = four.panel(0).as_chunks().0;
        let eight = eight.panel(0).as_chunks().0;
        let narrow = quantize_q8(Isa::Avx2, &x, inputs, 1);
        let wide = quantize_q16(Isa::Avx2, &x, inputs);
        // SAFETY: the processor has AVX2, and the model needs nothing else.
        unsafe {
            assert_eq!(
                int4::<Model, 2, 1, INT4_PANEL_BLOCK_BYTES>([four], &narrow)[0],
                [0, 3].map(|at| portable::int4(four, &narrow[at..]))
            );
            assert_eq!(
                int8::<Model, 2>(eight, &wide),
                [0, 3].map(|at| portable::int8(eight, &wide[at..]))
            );
        }
    }
}
