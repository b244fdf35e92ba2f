//! Kernels for AVX-512, with and without VNNI. A register holds all outputs of a panel, and there are enough registers
//! to unpack a block once for all rows.

use std::arch::x86_64::*;

use super::avx2::prefetch;
use super::{Q8ActivationBlock, Q16ActivationBlock, four_bytes, rows};
use crate::isa::x86::add_pairs;
use crate::isa::{
    F32Lanes, INT8_PANEL_BLOCK_BYTES, LANES, QUANT_BLOCK_SIZE, SYMMETRIC_INT4_PANEL_BLOCK_BYTES,
};

#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
pub fn int4_vnni<const M: usize, const G: usize, const BYTES: usize>(
    panels: [&[[u8; BYTES]]; G],
    acts: &[Q8ActivationBlock],
) -> [[F32Lanes; M]; G] {
    // SAFETY: this function needs the same instructions.
    unsafe { int4::<M, G, BYTES, true>(panels, acts) }
}

#[target_feature(enable = "avx512f,avx512bw")]
pub fn int4_plain<const M: usize, const G: usize, const BYTES: usize>(
    panels: [&[[u8; BYTES]]; G],
    acts: &[Q8ActivationBlock],
) -> [[F32Lanes; M]; G] {
    // SAFETY: as above.
    unsafe { int4::<M, G, BYTES, false>(panels, acts) }
}

/// # Safety
/// The processor has AVX-512BW, and VNNI if it is asked for.
#[inline(always)]
unsafe fn int4<const M: usize, const G: usize, const BYTES: usize, const VNNI: bool>(
    panels: [&[[u8; BYTES]]; G],
    acts: &[Q8ActivationBlock],
) -> [[F32Lanes; M]; G] {
    // SAFETY: by this function's condition.
    unsafe {
        let rows = rows::<_, M>(acts, panels[0].len());
        let low = _mm512_set1_epi8(15);
        let mut sums = [[_mm512_setzero_ps(); M]; G];
        for index in 0..panels[0].len() {
            for (panel, sums) in panels.iter().zip(&mut sums) {
                let block = &panel[index];
                prefetch(block);
                let mut w = [_mm512_setzero_si512(); 8];
                for j in 0..4 {
                    let packed = load(&block[j * 64..]);
                    w[j] = _mm512_and_si512(packed, low);
                    w[j + 4] = _mm512_and_si512(_mm512_srli_epi16(packed, 4), low);
                }
                let scale = widen(&block[LANES * QUANT_BLOCK_SIZE / 2..]);
                let minimum = match BYTES {
                    SYMMETRIC_INT4_PANEL_BLOCK_BYTES => _mm512_mul_ps(scale, _mm512_set1_ps(-8.0)),
                    _ => widen(&block[SYMMETRIC_INT4_PANEL_BLOCK_BYTES..]),
                };
                for m in 0..M {
                    // Two sums, so that one instruction need not wait for the other.
                    let act = &rows[m][index];
                    let mut int_sums = [_mm512_setzero_si512(); 2];
                    for (j, w) in w.iter().enumerate() {
                        let sum = int_sums[j / 4];
                        let act = _mm512_set1_epi32(four_bytes(&act.values, j));
                        int_sums[j / 4] = if VNNI {
                            _mm512_dpbusd_epi32(sum, *w, act)
                        } else {
                            _mm512_add_epi16(sum, _mm512_maddubs_epi16(*w, act))
                        };
                    }
                    if !VNNI {
                        // A pair is at most 2 * 15 * 127, so the eight of a block fit into 16 bits.
                        let pairs = _mm512_add_epi16(int_sums[0], int_sums[1]);
                        int_sums = [
                            _mm512_madd_epi16(pairs, _mm512_set1_epi16(1)),
                            _mm512_setzero_si512(),
                        ];
                    }
                    let sum = add_scaled(sums[m], int_sums, scale, act.scale);
                    sums[m] = _mm512_fmadd_ps(minimum, _mm512_set1_ps(act.sum), sum);
                }
            }
        }
        sums.map(|sums| sums.map(lanes))
    }
}

/// # Safety
/// The processor has AVX-512BW, and VNNI if it is asked for.
#[target_feature(enable = "avx512f,avx512bw")]
pub unsafe fn int8<const M: usize, const VNNI: bool>(
    weights: &[[u8; INT8_PANEL_BLOCK_BYTES]],
    acts: &[Q16ActivationBlock],
) -> [F32Lanes; M] {
    let rows = rows::<_, M>(acts, weights.len());
    let mut sums = [_mm512_setzero_ps(); M];
    for (index, block) in weights.iter().enumerate() {
        prefetch(block);
        // The weights of even inputs and of odd ones.
        let mut w = [[_mm512_setzero_si512(); 2]; QUANT_BLOCK_SIZE / 4];
        for (quad, w) in w.iter_mut().enumerate() {
            let packed = load(&block[quad * 64..]);
            *w = [
                _mm512_srai_epi16(_mm512_slli_epi16(packed, 8), 8),
                _mm512_srai_epi16(packed, 8),
            ];
        }
        let scale = widen(&block[LANES * QUANT_BLOCK_SIZE..]);
        for m in 0..M {
            let act = &rows[m][index];
            let mut int_sums = [_mm512_setzero_si512(); 2];
            for (quad, w) in w.iter().enumerate() {
                for parity in 0..2 {
                    let pair = _mm512_set1_epi32(four_bytes(&act.values[parity], quad));
                    int_sums[parity] = if VNNI {
                        // SAFETY: by this function's condition.
                        unsafe { add_pairs(int_sums[parity], w[parity], pair) }
                    } else {
                        _mm512_add_epi32(int_sums[parity], _mm512_madd_epi16(w[parity], pair))
                    };
                }
            }
            sums[m] = add_scaled(sums[m], int_sums, scale, act.scale);
        }
    }
    sums.map(lanes)
}

#[inline(always)]
fn load(bytes: &[u8]) -> __m512i {
    // SAFETY: reads the 64 bytes of the slice.
    unsafe { bytes[..64].as_ptr().cast::<__m512i>().read_unaligned() }
}

/// Converts sixteen f16 values to f32.
#[target_feature(enable = "avx512f")]
fn widen(bytes: &[u8]) -> __m512 {
    // SAFETY: reads the 32 bytes of the slice.
    _mm512_cvtph_ps(unsafe { _mm256_loadu_si256(bytes[..32].as_ptr().cast()) })
}

#[target_feature(enable = "avx512f")]
fn add_scaled(sum: __m512, [a, b]: [__m512i; 2], scale: __m512, act_scale: f32) -> __m512 {
    _mm512_fmadd_ps(
        _mm512_cvtepi32_ps(_mm512_add_epi32(a, b)),
        _mm512_mul_ps(scale, _mm512_set1_ps(act_scale)),
        sum,
    )
}

#[inline(always)]
fn lanes(vector: __m512) -> F32Lanes {
    // SAFETY: both are 16 floats.
    unsafe { std::mem::transmute(vector) }
}
