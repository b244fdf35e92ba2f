//! Matmuls in 16-bit integers: nearly as exact as f32, and faster on every processor.
//!
//! Weights and activations are integers up to [`MAX_INT16_QUANT_VALUE`], with a scale for each
//! [`INT16_QUANT_BLOCK_SIZE`] inputs. For a text of 128 tokens, all-MiniLM-L6-v2 then gives embeddings whose cosine to
//! those of f32 is above 0.9999.
//!
//! AVX2 multiplies 16-bit integers no faster than floats on some processors, but adds them for free.
//! So a kernel adds each weight to the neighbour of its own activation, and gets two products from
//! one multiplication: `(a0 + w1) (a1 + w0) = a0 w0 + a1 w1 + a0 a1 + w0 w1`. The last two terms
//! depend on one side only and are known before. Integer sums are exact, modulo 2^32.
//!
//! A panel of weights consists of quads, `[quads, 2, LANES, 2]`: of four inputs, 1 and 3 for each output, then 0 and 2.
//! After them come an f32 scale for each block and output, and the Winograd correction: the negated sum of the products
//! of neighbours (i32). Source: Winograd 1968, "A New Algorithm for Inner Product".

use super::isa::{F32Lanes, Isa, LANES, dispatch};
use super::pool::{self, DisjointSlice};
use super::rounding::round;

/// How many inputs share a scale.
pub const INT16_QUANT_BLOCK_SIZE: usize = 384;

/// The largest magnitude for which the sum of a block's products fits into 32 bits.
pub const MAX_INT16_QUANT_VALUE: f32 = 2364.0;

/// The size of a quad, four inputs, in a panel of weights.
const INT16_PANEL_QUAD_BYTES: usize = LANES * 4 * 2;

/// The number of quads for some inputs. It is even, because a kernel computes two at once.
fn quad_count(inputs: usize) -> usize {
    inputs.div_ceil(8) * 2
}

/// The size of a panel of weights.
pub fn panel_bytes(inputs: usize) -> usize {
    quad_count(inputs) * INT16_PANEL_QUAD_BYTES
        + inputs.div_ceil(INT16_QUANT_BLOCK_SIZE) * LANES * 8
}

/// The byte offset in a panel of the weight for an input and an output.
fn weight_offset(input: usize, lane: usize) -> usize {
    let half = (input + 1) % 2 * INT16_PANEL_QUAD_BYTES / 2;
    input / 4 * INT16_PANEL_QUAD_BYTES + half + lane * 4 + input % 4 / 2 * 2
}

/// Quantizes the weights of an output, and writes them to its lane in a panel.
pub fn pack_row(panel: &mut [u8], lane: usize, row: &[f32]) {
    let blocks = row.len().div_ceil(INT16_QUANT_BLOCK_SIZE);
    let scales = quad_count(row.len()) * INT16_PANEL_QUAD_BYTES;
    for (block, weights) in row.chunks(INT16_QUANT_BLOCK_SIZE).enumerate() {
        let (scale, inverse) = block_scale(max_abs(weights));
        // Of the even and of the odd inputs.
        let mut values = [[0_i16; INT16_QUANT_BLOCK_SIZE / 2]; 2];
        for (i, weight) in weights.iter().enumerate() {
            let value = round(weight * inverse) as i16;
            values[i % 2][i / 2] = value;
            let at = weight_offset(block * INT16_QUANT_BLOCK_SIZE + i, lane);
            panel[at..at + 2].copy_from_slice(&value.to_le_bytes());
        }
        let at = scales + (block * LANES + lane) * 4;
        panel[at..at + 4].copy_from_slice(&scale.to_le_bytes());
        let at = at + blocks * LANES * 4;
        panel[at..at + 4]
            .copy_from_slice(&winograd_correction(&values[0], &values[1]).to_le_bytes());
    }
}

/// Unpacks the weights of one output.
pub fn unpack_row(panel: &[u8], lane: usize, out: &mut [f32]) {
    let scales = quad_count(out.len()) * INT16_PANEL_QUAD_BYTES;
    for (block, out) in out.chunks_mut(INT16_QUANT_BLOCK_SIZE).enumerate() {
        let scale = f32_at(panel, scales + (block * LANES + lane) * 4);
        for (i, out) in out.iter_mut().enumerate() {
            *out = f32::from(i16_at(
                panel,
                weight_offset(block * INT16_QUANT_BLOCK_SIZE + i, lane),
            )) * scale;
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
fn max_abs(x: &[f32]) -> f32 {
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
fn block_scale(max_abs: f32) -> (f32, f32) {
    match max_abs {
        0.0 => (0.0, 0.0),
        _ if max_abs.is_finite() => (
            max_abs / MAX_INT16_QUANT_VALUE,
            MAX_INT16_QUANT_VALUE / max_abs,
        ),
        _ => (f32::NAN, 0.0),
    }
}

/// The negated sum of the products of neighbours, modulo 2^32.
#[inline(always)]
fn winograd_correction(even: &[i16], odd: &[i16]) -> i32 {
    let products = even.iter().zip(odd);
    products.fold(0_i32, |sum, (a, b)| {
        sum.wrapping_sub(i32::from(*a) * i32::from(*b))
    })
}

/// Quantized activations, `[rows, quads, 4]`. Of the inputs 0, 1, 2, 3, the order is 0, 2, 1, 3.
pub struct Int16Activations {
    values: Vec<i16>,
    scales: Vec<f32>,
    corrections: Vec<i32>,
    quads: usize,
    blocks: usize,
}

/// A view of [`Int16Activations`].
#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
pub struct Int16ActivationsView<'a> {
    values: &'a [i16],
    /// `[rows, blocks]`.
    scales: &'a [f32],
    /// For each block, the negated sum of the products of neighbours, `[rows, blocks]`.
    corrections: &'a [i32],
    quads: usize,
    blocks: usize,
}

impl Int16Activations {
    /// Quantizes activations, `[rows, inputs]`.
    pub fn new(isa: Isa, x: &[f32], inputs: usize) -> Self {
        let rows = x.len() / inputs;
        let quads = quad_count(inputs);
        let blocks = inputs.div_ceil(INT16_QUANT_BLOCK_SIZE);
        let mut values = vec![0; rows * quads * 4];
        let mut scales = vec![0.0; rows * blocks];
        let mut corrections = vec![0; rows * blocks];
        let parts = (
            DisjointSlice::new(&mut values),
            DisjointSlice::new(&mut scales),
            DisjointSlice::new(&mut corrections),
        );
        pool::for_each_range(rows, 16_384_usize.div_ceil(inputs), |from, to| {
            for row in from..to {
                // SAFETY: rows do not overlap, and one task quantizes each.
                let (values, scales, corrections) = unsafe {
                    (
                        parts.0.slice_mut(row * quads * 4, quads * 4),
                        parts.1.slice_mut(row * blocks, blocks),
                        parts.2.slice_mut(row * blocks, blocks),
                    )
                };
                let x = &x[row * inputs..][..inputs];
                dispatch!(isa, _simd => quantize_row(x, values, scales, corrections));
            }
        });
        Self {
            values,
            scales,
            corrections,
            quads,
            blocks,
        }
    }

    pub fn view(&self) -> Int16ActivationsView<'_> {
        Int16ActivationsView {
            values: &self.values,
            scales: &self.scales,
            corrections: &self.corrections,
            quads: self.quads,
            blocks: self.blocks,
        }
    }
}

#[inline(always)]
fn quantize_row(x: &[f32], values: &mut [i16], scales: &mut [f32], corrections: &mut [i32]) {
    let blocks = x
        .chunks(INT16_QUANT_BLOCK_SIZE)
        .zip(values.chunks_mut(INT16_QUANT_BLOCK_SIZE));
    for (block, (x, values)) in blocks.enumerate() {
        let (scale, inverse) = block_scale(max_abs(x));
        let mut even = [0_i16; INT16_QUANT_BLOCK_SIZE / 2];
        let mut odd = [0_i16; INT16_QUANT_BLOCK_SIZE / 2];
        let (pairs, last) = x.as_chunks::<2>();
        for ((even, odd), [a, b]) in even.iter_mut().zip(&mut odd).zip(pairs) {
            *even = round(a * inverse) as i16;
            *odd = round(b * inverse) as i16;
        }
        if let [last] = last {
            even[pairs.len()] = round(last * inverse) as i16;
        }
        let (quads, _) = values.as_chunks_mut::<4>();
        let halves = even.as_chunks::<2>().0.iter().zip(odd.as_chunks::<2>().0);
        for (quad, ([a, c], [b, d])) in quads.iter_mut().zip(halves) {
            *quad = [*a, *c, *b, *d];
        }
        scales[block] = scale;
        corrections[block] = winograd_correction(&even, &odd);
    }
}

impl<'a> Int16ActivationsView<'a> {
    /// A view of rows that the caller has quantized, each with so many `inputs`.
    #[inline(always)]
    pub fn new(
        values: &'a [i16],
        scales: &'a [f32],
        corrections: &'a [i32],
        inputs: usize,
    ) -> Self {
        Self {
            values,
            scales,
            corrections,
            quads: quad_count(inputs),
            blocks: inputs.div_ceil(INT16_QUANT_BLOCK_SIZE),
        }
    }

    /// The quads of a block.
    #[inline(always)]
    fn quads_of(&self, block: usize) -> std::ops::Range<usize> {
        const QUADS_PER_BLOCK: usize = INT16_QUANT_BLOCK_SIZE / 4;
        block * QUADS_PER_BLOCK..self.quads.min((block + 1) * QUADS_PER_BLOCK)
    }

    /// Checks the sizes that the kernels rely on: `M` rows, starting at `row`, and a panel of weights for their quads.
    #[inline(always)]
    #[cfg(target_arch = "x86_64")]
    fn assert_sizes<const M: usize>(&self, weights: &[u8], row: usize) {
        let quads = self.quads;
        let blocks = self.blocks;
        assert!(
            quads.is_multiple_of(2) && blocks == quads.div_ceil(INT16_QUANT_BLOCK_SIZE / 4),
            "blocks cover the quads, which come in twos"
        );
        assert!(
            weights.len() >= quads * INT16_PANEL_QUAD_BYTES + blocks * LANES * 8,
            "weights hold the quads"
        );
        assert!(
            self.values.len() >= (row + M) * quads * 4
                && self.scales.len() >= (row + M) * blocks
                && self.corrections.len() >= (row + M) * blocks,
            "activations hold the rows"
        );
    }
}

/// The kernel in plain Rust, for [`super::isa::Simd::matmul_int16`].
#[inline(always)]
pub fn portable<const M: usize>(
    weights: &[u8],
    acts: &Int16ActivationsView<'_>,
    row: usize,
) -> [F32Lanes; M] {
    let number = |at: usize| i32::from(i16_at(weights, at));
    let mut out = [[0.0; LANES]; M];
    for block in 0..acts.blocks {
        let quads = acts.quads_of(block);
        let at = acts.quads * INT16_PANEL_QUAD_BYTES + block * LANES * 4;
        let scale = |lane: usize| f32_at(weights, at + lane * 4);
        for (m, out) in out.iter_mut().enumerate() {
            let act_scale = acts.scales[(row + m) * acts.blocks + block];
            for (lane, out) in out.iter_mut().enumerate() {
                let mut sum = 0_i32;
                for quad in quads.clone() {
                    let first = ((row + m) * acts.quads + quad) * 4;
                    let [a0, a2, a1, a3] =
                        std::array::from_fn(|i| i32::from(acts.values[first + i]));
                    let odd = quad * INT16_PANEL_QUAD_BYTES + lane * 4;
                    let even = odd + INT16_PANEL_QUAD_BYTES / 2;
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
    #[inline(never)]
    #[target_feature(enable = "avx2,fma")]
    pub unsafe fn avx2<const M: usize>(
        weights: &[u8],
        acts: &Int16ActivationsView<'_>,
        row: usize,
    ) -> [F32Lanes; M] {
        acts.assert_sizes::<M>(weights, row);
        let mut out = [[0.0; LANES]; M];
        // SAFETY: the processor has the instructions by this function's condition; by `assert_sizes`, every load lies
        // in `weights` or in a row of `acts`.
        unsafe {
            let mut sums = [[_mm256_setzero_ps(); 2]; M];
            for block in 0..acts.blocks {
                let quads = acts.quads_of(block);
                let scales = weights
                    .as_ptr()
                    .add(acts.quads * INT16_PANEL_QUAD_BYTES + block * LANES * 4);
                let corrections = scales.add(acts.blocks * LANES * 4);
                let block_index = |m: usize| (row + m) * acts.blocks + block;
                let mut int_sums: [[__m256i; 2]; M] = std::array::from_fn(|m| {
                    let act_correction =
                        _mm256_set1_epi32(*acts.corrections.as_ptr().add(block_index(m)));
                    [0, 1].map(|half| {
                        let weight_corrections = corrections.add(half * 32).cast();
                        _mm256_add_epi32(act_correction, _mm256_loadu_si256(weight_corrections))
                    })
                });
                let first = weights.as_ptr().add(quads.start * INT16_PANEL_QUAD_BYTES);
                let rows: [*const i16; M] = std::array::from_fn(|m| {
                    let at = ((row + m) * acts.quads + quads.start) * 4;
                    acts.values.as_ptr().add(at)
                });
                if let Ok(int_sums) = <&mut [[__m256i; 2]; 4]>::try_from(&mut int_sums[..]) {
                    let rows = std::array::from_fn(|m| rows[m]);
                    accumulate_four_rows(first, rows, quads.len(), int_sums);
                } else {
                    for quad in 0..quads.len() {
                        let w = first.add(quad * INT16_PANEL_QUAD_BYTES);
                        let w: [__m256i; 4] =
                            std::array::from_fn(|i| _mm256_loadu_si256(w.add(i * 32).cast()));
                        for (int_sums, row) in int_sums.iter_mut().zip(rows) {
                            let row = row.add(quad * 4).cast::<i32>();
                            let a = _mm256_set1_epi32(row.read_unaligned());
                            let b = _mm256_set1_epi32(row.add(1).read_unaligned());
                            for half in 0..2 {
                                let pairs = _mm256_madd_epi16(
                                    _mm256_add_epi16(a, w[half]),
                                    _mm256_add_epi16(b, w[half + 2]),
                                );
                                int_sums[half] = _mm256_add_epi32(int_sums[half], pairs);
                            }
                        }
                    }
                }
                for (m, (sums, int_sums)) in sums.iter_mut().zip(int_sums).enumerate() {
                    let act_scale = _mm256_set1_ps(*acts.scales.as_ptr().add(block_index(m)));
                    for half in 0..2 {
                        let scale = _mm256_loadu_ps(scales.add(half * 32).cast());
                        sums[half] = _mm256_fmadd_ps(
                            _mm256_cvtepi32_ps(int_sums[half]),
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

    /// Adds the matmul of four rows and a panel of weights to `sums`, for an even number of quads.
    ///
    /// This is in assembly because the compiler keeps the weights in registers, which costs a tenth
    /// of the speed (Zen 1).
    ///
    /// # Safety
    /// The processor has AVX2. `weights` points to `quads` quads of a panel, and each of `rows` to `quads` quads of
    /// activations.
    #[target_feature(enable = "avx2")]
    unsafe fn accumulate_four_rows(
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

    /// The kernel with AVX-512 instructions, for `N` panels of weights.
    ///
    /// # Safety
    /// The processor has them, and VNNI if it is asked for.
    #[inline(always)]
    pub unsafe fn avx512<const M: usize, const N: usize, const VNNI: bool>(
        weights: [&[u8]; N],
        acts: &Int16ActivationsView<'_>,
        row: usize,
    ) -> [[F32Lanes; M]; N] {
        for weights in weights {
            acts.assert_sizes::<M>(weights, row);
        }
        let mut out = [[[0.0; LANES]; M]; N];
        // SAFETY: the processor has the instructions by this function's condition; by `assert_sizes`, every load lies
        // in `weights` or in a row of `acts`.
        unsafe {
            for block in 0..acts.blocks {
                let scales = acts.quads * INT16_PANEL_QUAD_BYTES + block * LANES * 4;
                let corrections = scales + acts.blocks * LANES * 4;
                let block_index = |m: usize| (row + m) * acts.blocks + block;
                let mut int_sums = [[_mm512_setzero_si512(); M]; N];
                if !VNNI {
                    for n in 0..N {
                        let weight_corrections =
                            _mm512_loadu_si512(weights[n].as_ptr().add(corrections).cast());
                        for (m, int_sums) in int_sums[n].iter_mut().enumerate() {
                            let act_correction =
                                _mm512_set1_epi32(*acts.corrections.as_ptr().add(block_index(m)));
                            *int_sums = _mm512_add_epi32(act_correction, weight_corrections);
                        }
                    }
                }
                for quad in acts.quads_of(block) {
                    for m in 0..M {
                        let at = ((row + m) * acts.quads + quad) * 4;
                        let row = acts.values.as_ptr().add(at).cast::<i32>();
                        let a = _mm512_set1_epi32(row.read_unaligned());
                        let b = _mm512_set1_epi32(row.add(1).read_unaligned());
                        for (int_sums, weights) in int_sums.iter_mut().zip(weights) {
                            let w = weights.as_ptr().add(quad * INT16_PANEL_QUAD_BYTES);
                            let odd = _mm512_loadu_si512(w.cast());
                            let even = _mm512_loadu_si512(w.add(64).cast());
                            int_sums[m] = if VNNI {
                                // One instruction multiplies and adds, so pairs would save nothing.
                                add_pairs(add_pairs(int_sums[m], a, even), b, odd)
                            } else {
                                let a = _mm512_add_epi16(a, odd);
                                let b = _mm512_add_epi16(b, even);
                                _mm512_add_epi32(int_sums[m], _mm512_madd_epi16(a, b))
                            };
                        }
                    }
                }
                for n in 0..N {
                    let scale = _mm512_loadu_ps(weights[n].as_ptr().add(scales).cast());
                    for (m, out) in out[n].iter_mut().enumerate() {
                        let act_scale = _mm512_set1_ps(*acts.scales.as_ptr().add(block_index(m)));
                        let sum = _mm512_fmadd_ps(
                            _mm512_cvtepi32_ps(int_sums[n][m]),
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
