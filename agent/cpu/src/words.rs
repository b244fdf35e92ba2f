//! Products of 16-bit integers: nearly as exact as f32, and faster on every processor.
//!
//! Weights and activations are integers up to [`LARGEST`], with a scale for each [`BLOCK`] inputs.
//! For a text of 128 tokens, all-MiniLM-L6-v2 then gives vectors whose cosine to those of f32 is
//! above 0.9999.
//!
//! AVX2 multiplies 16-bit integers no faster than floats on some processors, but adds them for free.
//! So a kernel adds each weight to the neighbour of its own activation, and gets two products from
//! one multiplication: `(a0 + w1) (a1 + w0) = a0 w0 + a1 w1 + a0 a1 + w0 w1`. The last two terms
//! depend on one side only and are known before. Integer sums are exact, modulo 2^32.
//!
//! A group of weights consists of quads, `[quads, 2, LANES, 2]`: of four inputs, 1 and 3 for each
//! output, then 0 and 2. After them come an f32 scale for each block and output, and the negated sum
//! of the products of neighbours (i32). Source: Winograd 1968, "A New Algorithm for Inner Product".

use super::isa::{Isa, LANES, Lanes, dispatch};
use super::pool::{self, Parts};
use super::rounding::round;

/// How many inputs share a scale.
const BLOCK: usize = 384;

/// The largest value: the sum of a block's products fits into 32 bits.
const LARGEST: f32 = 2364.0;

/// The size of a quad, four inputs, in a group of weights.
const QUAD_BYTES: usize = LANES * 4 * 2;

/// The number of quads for some inputs. It is even, because a kernel computes two at once.
fn quads(inputs: usize) -> usize {
    inputs.div_ceil(8) * 2
}

/// The size of a group of weights.
pub fn group_bytes(inputs: usize) -> usize {
    quads(inputs) * QUAD_BYTES + inputs.div_ceil(BLOCK) * LANES * 8
}

/// Where the weight of an input and an output is in a group.
fn position(input: usize, lane: usize) -> usize {
    let half = (input + 1) % 2 * QUAD_BYTES / 2;
    input / 4 * QUAD_BYTES + half + lane * 4 + input % 4 / 2 * 2
}

/// Writes the weights of an output to its lane in a group.
pub fn put(group: &mut [u8], lane: usize, row: &[f32]) {
    let blocks = row.len().div_ceil(BLOCK);
    let scales = quads(row.len()) * QUAD_BYTES;
    for (block, weights) in row.chunks(BLOCK).enumerate() {
        let (scale, inverse) = scale(largest(weights));
        // Of the even and of the odd inputs.
        let mut values = [[0_i16; BLOCK / 2]; 2];
        for (i, weight) in weights.iter().enumerate() {
            let value = round(weight * inverse) as i16;
            values[i % 2][i / 2] = value;
            let at = position(block * BLOCK + i, lane);
            group[at..at + 2].copy_from_slice(&value.to_le_bytes());
        }
        let at = scales + (block * LANES + lane) * 4;
        group[at..at + 4].copy_from_slice(&scale.to_le_bytes());
        let at = at + blocks * LANES * 4;
        group[at..at + 4].copy_from_slice(&neighbours(&values[0], &values[1]).to_le_bytes());
    }
}

/// Unpacks the weights of one output.
pub fn row(group: &[u8], lane: usize, out: &mut [f32]) {
    let scales = quads(out.len()) * QUAD_BYTES;
    for (block, out) in out.chunks_mut(BLOCK).enumerate() {
        let scale = f32_at(group, scales + (block * LANES + lane) * 4);
        for (i, out) in out.iter_mut().enumerate() {
            *out = f32::from(i16_at(group, position(block * BLOCK + i, lane))) * scale;
        }
    }
}

#[inline(always)]
fn i16_at(bytes: &[u8], at: usize) -> i16 {
    i16::from_le_bytes([bytes[at], bytes[at + 1]])
}

#[inline(always)]
fn f32_at(bytes: &[u8], at: usize) -> f32 {
    f32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// The largest magnitude. The bits of magnitudes have the same order as the numbers, and NaN comes
/// last.
#[inline(always)]
fn largest(x: &[f32]) -> f32 {
    // With a maximum for each lane, the compiler would use gathers (`tests/upstream/lane_maxima_gather.sh`).
    let mut largest = 0;
    for x in x {
        largest = x.abs().to_bits().max(largest);
    }
    f32::from_bits(largest)
}

/// The scale of a block, and the factor that makes integers of its numbers. A block with an infinite
/// value or NaN gives NaN.
#[inline(always)]
fn scale(largest: f32) -> (f32, f32) {
    match largest {
        0.0 => (0.0, 0.0),
        _ if largest.is_finite() => (largest / LARGEST, LARGEST / largest),
        _ => (f32::NAN, 0.0),
    }
}

/// The negated sum of the products of neighbours, modulo 2^32.
#[inline(always)]
fn neighbours(even: &[i16], odd: &[i16]) -> i32 {
    let products = even.iter().zip(odd);
    products.fold(0_i32, |sum, (a, b)| {
        sum.wrapping_sub(i32::from(*a) * i32::from(*b))
    })
}

/// Rounded activations, `[rows, quads, 4]`. Of the inputs 0, 1, 2, 3, the order is 0, 2, 1, 3.
pub struct Rounded {
    values: Vec<i16>,
    scales: Vec<f32>,
    neighbours: Vec<i32>,
    quads: usize,
    blocks: usize,
}

/// A view of [`Rounded`].
#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
pub struct Words<'a> {
    values: &'a [i16],
    /// `[rows, blocks]`.
    scales: &'a [f32],
    /// For each block, the negated sum of the products of neighbours, `[rows, blocks]`.
    neighbours: &'a [i32],
    quads: usize,
    blocks: usize,
}

impl Rounded {
    /// Rounds activations, `[rows, inputs]`.
    pub fn new(isa: Isa, x: &[f32], inputs: usize) -> Self {
        let (rows, quads, blocks) = (x.len() / inputs, quads(inputs), inputs.div_ceil(BLOCK));
        let mut values = vec![0; rows * quads * 4];
        let (mut scales, mut neighbours) = (vec![0.0; rows * blocks], vec![0; rows * blocks]);
        let parts = (
            Parts::new(&mut values),
            Parts::new(&mut scales),
            Parts::new(&mut neighbours),
        );
        pool::split(rows, 16_384_usize.div_ceil(inputs), |from, to| {
            for row in from..to {
                // SAFETY: rows do not overlap, and one task rounds each.
                let (values, scales, neighbours) = unsafe {
                    (
                        parts.0.part(row * quads * 4, quads * 4),
                        parts.1.part(row * blocks, blocks),
                        parts.2.part(row * blocks, blocks),
                    )
                };
                let x = &x[row * inputs..][..inputs];
                dispatch!(isa, _simd => round_row(x, values, scales, neighbours));
            }
        });
        Self {
            values,
            scales,
            neighbours,
            quads,
            blocks,
        }
    }

    pub fn words(&self) -> Words<'_> {
        Words {
            values: &self.values,
            scales: &self.scales,
            neighbours: &self.neighbours,
            quads: self.quads,
            blocks: self.blocks,
        }
    }
}

#[inline(always)]
fn round_row(x: &[f32], values: &mut [i16], scales: &mut [f32], sums: &mut [i32]) {
    let blocks = x.chunks(BLOCK).zip(values.chunks_mut(BLOCK));
    for (block, (x, values)) in blocks.enumerate() {
        let (scale, inverse) = scale(largest(x));
        let mut even = [0_i16; BLOCK / 2];
        let mut odd = [0_i16; BLOCK / 2];
        let (pairs, last) = x.as_chunks::<2>();
        for ((even, odd), [a, b]) in even.iter_mut().zip(&mut odd).zip(pairs) {
            (*even, *odd) = (round(a * inverse) as i16, round(b * inverse) as i16);
        }
        if let [last] = last {
            even[pairs.len()] = round(last * inverse) as i16;
        }
        let (quads, _) = values.as_chunks_mut::<4>();
        let halves = even.as_chunks::<2>().0.iter().zip(odd.as_chunks::<2>().0);
        for (quad, ([a, c], [b, d])) in quads.iter_mut().zip(halves) {
            *quad = [*a, *c, *b, *d];
        }
        (scales[block], sums[block]) = (scale, neighbours(&even, &odd));
    }
}

impl Words<'_> {
    /// The quads of a block.
    #[inline(always)]
    fn quads_of(&self, block: usize) -> std::ops::Range<usize> {
        const EACH: usize = BLOCK / 4;
        block * EACH..self.quads.min((block + 1) * EACH)
    }

    /// Checks the sizes that the kernels rely on: `M` rows, starting at `row`, and a group of weights
    /// for their quads.
    #[inline(always)]
    #[cfg(target_arch = "x86_64")]
    fn check<const M: usize>(&self, weights: &[u8], row: usize) {
        let (quads, blocks) = (self.quads, self.blocks);
        assert!(
            quads.is_multiple_of(2) && blocks == quads.div_ceil(BLOCK / 4),
            "blocks cover the quads, which come in twos"
        );
        assert!(
            weights.len() >= quads * QUAD_BYTES + blocks * LANES * 8,
            "weights hold the quads"
        );
        assert!(
            self.values.len() >= (row + M) * quads * 4
                && self.scales.len() >= (row + M) * blocks
                && self.neighbours.len() >= (row + M) * blocks,
            "activations hold the rows"
        );
    }
}

/// The kernel in plain Rust, for [`super::isa::Simd::int16`].
#[inline(always)]
pub fn portable<const M: usize>(weights: &[u8], words: &Words<'_>, row: usize) -> [Lanes; M] {
    let number = |at: usize| i32::from(i16_at(weights, at));
    let mut out = [[0.0; LANES]; M];
    for block in 0..words.blocks {
        let quads = words.quads_of(block);
        let at = words.quads * QUAD_BYTES + block * LANES * 4;
        let scale = |lane: usize| f32_at(weights, at + lane * 4);
        for (m, out) in out.iter_mut().enumerate() {
            let act_scale = words.scales[(row + m) * words.blocks + block];
            for (lane, out) in out.iter_mut().enumerate() {
                let mut sum = 0_i32;
                for quad in quads.clone() {
                    let first = ((row + m) * words.quads + quad) * 4;
                    let [a0, a2, a1, a3] =
                        std::array::from_fn(|i| i32::from(words.values[first + i]));
                    let odd = quad * QUAD_BYTES + lane * 4;
                    let even = odd + QUAD_BYTES / 2;
                    sum += a0 * number(even) + a2 * number(even + 2);
                    sum += a1 * number(odd) + a3 * number(odd + 2);
                }
                *out = (sum as f32).mul_add(scale(lane) * act_scale, *out);
            }
        }
    }
    out
}

#[cfg(target_arch = "x86_64")]
pub mod x86 {
    //! Kernels with the instructions of x86-64 processors.

    use std::arch::x86_64::*;

    use super::*;
    use crate::isa::x86::add_pairs;

    /// The kernel with AVX2 instructions.
    ///
    /// # Safety
    /// The processor has them.
    #[inline(always)]
    pub unsafe fn avx2<const M: usize>(
        weights: &[u8],
        words: &Words<'_>,
        row: usize,
    ) -> [Lanes; M] {
        words.check::<M>(weights, row);
        let mut out = [[0.0; LANES]; M];
        // SAFETY: the processor has the instructions by this function's condition; by the check,
        // every load lies in `weights` or in a row of `words`.
        unsafe {
            let mut sums = [[_mm256_setzero_ps(); 2]; M];
            for block in 0..words.blocks {
                let quads = words.quads_of(block);
                let scales = weights
                    .as_ptr()
                    .add(words.quads * QUAD_BYTES + block * LANES * 4);
                let neighbours = scales.add(words.blocks * LANES * 4);
                let of = |m: usize| (row + m) * words.blocks + block;
                let mut exact: [[__m256i; 2]; M] = std::array::from_fn(|m| {
                    let own = _mm256_set1_epi32(*words.neighbours.as_ptr().add(of(m)));
                    [0, 1].map(|half| {
                        let theirs = neighbours.add(half * 32).cast();
                        _mm256_add_epi32(own, _mm256_loadu_si256(theirs))
                    })
                });
                let first = weights.as_ptr().add(quads.start * QUAD_BYTES);
                let rows: [*const i16; M] = std::array::from_fn(|m| {
                    let at = ((row + m) * words.quads + quads.start) * 4;
                    words.values.as_ptr().add(at)
                });
                if let Ok(exact) = <&mut [[__m256i; 2]; 4]>::try_from(&mut exact[..]) {
                    let rows = std::array::from_fn(|m| rows[m]);
                    pairs_of_four(first, rows, quads.len(), exact);
                } else {
                    for quad in 0..quads.len() {
                        let w = first.add(quad * QUAD_BYTES);
                        let w: [__m256i; 4] =
                            std::array::from_fn(|i| _mm256_loadu_si256(w.add(i * 32).cast()));
                        for (exact, row) in exact.iter_mut().zip(rows) {
                            let row = row.add(quad * 4).cast::<i32>();
                            let a = _mm256_set1_epi32(row.read_unaligned());
                            let b = _mm256_set1_epi32(row.add(1).read_unaligned());
                            for half in 0..2 {
                                let pairs = _mm256_madd_epi16(
                                    _mm256_add_epi16(a, w[half]),
                                    _mm256_add_epi16(b, w[half + 2]),
                                );
                                exact[half] = _mm256_add_epi32(exact[half], pairs);
                            }
                        }
                    }
                }
                for (m, (sums, exact)) in sums.iter_mut().zip(exact).enumerate() {
                    let act_scale = _mm256_set1_ps(*words.scales.as_ptr().add(of(m)));
                    for half in 0..2 {
                        let scale = _mm256_loadu_ps(scales.add(half * 32).cast());
                        sums[half] = _mm256_fmadd_ps(
                            _mm256_cvtepi32_ps(exact[half]),
                            _mm256_mul_ps(scale, act_scale),
                            sums[half],
                        );
                    }
                }
            }
            for (out, sums) in out.iter_mut().zip(sums) {
                _mm256_storeu_ps(out.as_mut_ptr(), sums[0]);
                _mm256_storeu_ps(out.as_mut_ptr().add(8), sums[1]);
            }
        }
        out
    }

    /// Adds the products of four rows and a group of weights to `sums`, for an even number of quads.
    ///
    /// This is in assembly because the compiler keeps the weights in registers, which costs a tenth
    /// of the speed (Zen 1).
    ///
    /// # Safety
    /// The processor has AVX2. `weights` points to `quads` quads of a group, and each of `rows`
    /// to `quads` quads of activations.
    #[target_feature(enable = "avx2")]
    unsafe fn pairs_of_four(
        weights: *const u8,
        rows: [*const i16; 4],
        quads: usize,
        sums: &mut [[__m256i; 2]; 4],
    ) {
        // Offsets count up to 0, so that the addition also tests for the end.
        let ends = rows.map(|row| row.wrapping_add(quads * 4));
        let [[s0, s1], [s2, s3], [s4, s5], [s6, s7]] = sums;
        macro_rules! row {
            ($row:literal, $one:literal, $two:literal, $quad:literal, $w:literal) => {
                concat!(
                    "vpbroadcastd {a}, dword ptr [{r",
                    $row,
                    "} + {at} + ",
                    $quad,
                    "]\n",
                    "vpbroadcastd {b}, dword ptr [{r",
                    $row,
                    "} + {at} + ",
                    $quad,
                    " + 4]\n",
                    "vpaddw {t}, {a}, ymmword ptr [{w} + ",
                    $w,
                    "]\n",
                    "vpaddw {u}, {b}, ymmword ptr [{w} + ",
                    $w,
                    " + 64]\n",
                    "vpaddw {v}, {a}, ymmword ptr [{w} + ",
                    $w,
                    " + 32]\n",
                    "vpaddw {x}, {b}, ymmword ptr [{w} + ",
                    $w,
                    " + 96]\n",
                    "vpmaddwd {t}, {t}, {u}\n",
                    "vpmaddwd {v}, {v}, {x}\n",
                    "vpaddd {s",
                    $one,
                    "}, {s",
                    $one,
                    "}, {t}\n",
                    "vpaddd {s",
                    $two,
                    "}, {s",
                    $two,
                    "}, {v}\n",
                )
            };
        }
        // SAFETY: reads `quads` quads of the weights and of each row, which the caller guarantees.
        unsafe {
            std::arch::asm!(
                "2:",
                row!("0", "0", "1", "0", "0"),
                row!("1", "2", "3", "0", "0"),
                row!("2", "4", "5", "0", "0"),
                row!("3", "6", "7", "0", "0"),
                row!("0", "0", "1", "8", "128"),
                row!("1", "2", "3", "8", "128"),
                row!("2", "4", "5", "8", "128"),
                row!("3", "6", "7", "8", "128"),
                "add {w}, 256",
                "add {at}, 16",
                "jnz 2b",
                w = inout(reg) weights => _,
                at = inout(reg) -8 * quads.cast_signed() => _,
                r0 = in(reg) ends[0],
                r1 = in(reg) ends[1],
                r2 = in(reg) ends[2],
                r3 = in(reg) ends[3],
                s0 = inout(ymm_reg) *s0,
                s1 = inout(ymm_reg) *s1,
                s2 = inout(ymm_reg) *s2,
                s3 = inout(ymm_reg) *s3,
                s4 = inout(ymm_reg) *s4,
                s5 = inout(ymm_reg) *s5,
                s6 = inout(ymm_reg) *s6,
                s7 = inout(ymm_reg) *s7,
                a = out(ymm_reg) _,
                b = out(ymm_reg) _,
                t = out(ymm_reg) _,
                u = out(ymm_reg) _,
                v = out(ymm_reg) _,
                x = out(ymm_reg) _,
                options(readonly, nostack),
            );
        }
    }

    /// The kernel with AVX-512 instructions, for `N` groups of weights.
    ///
    /// # Safety
    /// The processor has them, and VNNI if it is asked for.
    #[inline(always)]
    pub unsafe fn avx512<const M: usize, const N: usize, const VNNI: bool>(
        weights: [&[u8]; N],
        words: &Words<'_>,
        row: usize,
    ) -> [[Lanes; M]; N] {
        for weights in weights {
            words.check::<M>(weights, row);
        }
        let mut out = [[[0.0; LANES]; M]; N];
        // SAFETY: the processor has the instructions by this function's condition; by the check,
        // every load lies in `weights` or in a row of `words`.
        unsafe {
            for block in 0..words.blocks {
                let scales = words.quads * QUAD_BYTES + block * LANES * 4;
                let neighbours = scales + words.blocks * LANES * 4;
                let of = |m: usize| (row + m) * words.blocks + block;
                let mut exact = [[_mm512_setzero_si512(); M]; N];
                if !VNNI {
                    for n in 0..N {
                        let theirs = _mm512_loadu_si512(weights[n].as_ptr().add(neighbours).cast());
                        for (m, exact) in exact[n].iter_mut().enumerate() {
                            let own = _mm512_set1_epi32(*words.neighbours.as_ptr().add(of(m)));
                            *exact = _mm512_add_epi32(own, theirs);
                        }
                    }
                }
                for quad in words.quads_of(block) {
                    for m in 0..M {
                        let at = ((row + m) * words.quads + quad) * 4;
                        let row = words.values.as_ptr().add(at).cast::<i32>();
                        let a = _mm512_set1_epi32(row.read_unaligned());
                        let b = _mm512_set1_epi32(row.add(1).read_unaligned());
                        for (exact, weights) in exact.iter_mut().zip(weights) {
                            let w = weights.as_ptr().add(quad * QUAD_BYTES);
                            let odd = _mm512_loadu_si512(w.cast());
                            let even = _mm512_loadu_si512(w.add(64).cast());
                            exact[m] = if VNNI {
                                // One instruction multiplies and adds, so pairs would save nothing.
                                add_pairs(add_pairs(exact[m], a, even), b, odd)
                            } else {
                                let (a, b) = (_mm512_add_epi16(a, odd), _mm512_add_epi16(b, even));
                                _mm512_add_epi32(exact[m], _mm512_madd_epi16(a, b))
                            };
                        }
                    }
                }
                for n in 0..N {
                    let scale = _mm512_loadu_ps(weights[n].as_ptr().add(scales).cast());
                    for (m, out) in out[n].iter_mut().enumerate() {
                        let act_scale = _mm512_set1_ps(*words.scales.as_ptr().add(of(m)));
                        let sum = _mm512_fmadd_ps(
                            _mm512_cvtepi32_ps(exact[n][m]),
                            _mm512_mul_ps(scale, act_scale),
                            _mm512_loadu_ps(out.as_ptr()),
                        );
                        _mm512_storeu_ps(out.as_mut_ptr(), sum);
                    }
                }
            }
        }
        out
    }
}
