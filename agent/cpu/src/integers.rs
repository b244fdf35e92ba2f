//! Matmuls of int4 and int8 weights with activations that are quantized in blocks of [`QUANT_BLOCK_SIZE`].
//!
//! int4 weights use 8-bit activations, or two 8-bit terms that count as two rows. int8 weights use 16-bit activations,
//! or 8-bit ones with a quantization of their own (`subscaled`).
//!
//! The sum of a block is an exact integer. Then, block by block and each fused, `y += sum * (scale of
//! weights * scale of activations)`, and for int4 `y += minimum * sum of activations`. So every
//! instruction set gives the same bits as `portable`.

#[cfg(target_arch = "x86_64")]
pub(super) mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
pub(super) mod subscaled;
#[cfg(target_arch = "x86_64")]
pub(super) mod tiles;

use super::isa::{F32Lanes, INT8_PANEL_BLOCK_BYTES, Isa, LANES, QUANT_BLOCK_SIZE, dispatch};
use super::pool::{self, DisjointSlice};
use super::rounding::{round, zero_padded};

/// The largest 16-bit activation that is `256 high + low` with two signed bytes, as NEON needs it.
const MAX_Q16_ACTIVATION: f32 = 32_639.0;

/// A quantized block of 8-bit activations.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Q8ActivationBlock {
    /// From -127 to 127.
    pub(super) values: [i8; QUANT_BLOCK_SIZE],
    pub(super) scale: f32,
    /// The scale times the sum of the values.
    sum: f32,
    /// The same for each half of them.
    half_sums: [f32; 2],
}

/// A quantized block of 16-bit activations.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Q16ActivationBlock {
    /// Those of the even inputs, then those of the odd ones.
    values: [[i16; QUANT_BLOCK_SIZE / 2]; 2],
    scale: f32,
}

/// Quantizes `x`, `[rows, inputs]`, to `[rows, terms, blocks]`. Each further term quantizes the error that the earlier
/// ones leave.
pub fn quantize_q8(isa: Isa, x: &[f32], inputs: usize, terms: usize) -> Vec<Q8ActivationBlock> {
    let blocks = inputs.div_ceil(QUANT_BLOCK_SIZE);
    quantize_rows(x, inputs, terms * blocks, |x, out| {
        dispatch!(isa, _simd => for (block, x) in x.chunks(QUANT_BLOCK_SIZE).enumerate() {
            let mut residual = zero_padded(x);
            for term in 0..terms {
                out[term * blocks + block] = Q8ActivationBlock::quantize(&mut residual);
            }
        })
    })
}

/// Quantizes `x`, `[rows, inputs]`, to `[rows, blocks]`.
pub fn quantize_q16(isa: Isa, x: &[f32], inputs: usize) -> Vec<Q16ActivationBlock> {
    quantize_rows(x, inputs, inputs.div_ceil(QUANT_BLOCK_SIZE), |x, out| {
        dispatch!(isa, _simd => for (out, x) in out.iter_mut().zip(x.chunks(QUANT_BLOCK_SIZE)) {
            *out = Q16ActivationBlock::quantize(&zero_padded(x));
        })
    })
}

/// Multiplies `M` rows of activations, starting at `row`, by `G` panels of int4 weights in blocks of `BYTES` bytes. On
/// x86-64, the panels are read side by side.
///
/// # Safety
/// The processor has the instruction set.
#[inline(always)]
pub unsafe fn int4<const M: usize, const G: usize, const BYTES: usize>(
    isa: Isa,
    panels: [&[u8]; G],
    acts: &[Q8ActivationBlock],
    row: usize,
) -> [[F32Lanes; M]; G] {
    let panels = panels.map(|panel| panel.as_chunks::<BYTES>().0);
    let blocks = panels[0].len();
    let acts = &acts[row * blocks..];
    // SAFETY: by this function's condition.
    unsafe {
        match isa {
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => avx512::int4_vnni(panels, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512Bw => avx512::int4_plain(panels, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::AvxVnni if M <= 4 => avx2::int4::<avx2::VnniDotProduct, M, G, BYTES>(panels, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 if M <= 4 => avx2::int4::<avx2::MaddDotProduct, M, G, BYTES>(panels, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm if M.is_multiple_of(2) => {
                panels.map(|panel| neon::int4::<true, M, BYTES>(panel, acts))
            }
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm | Isa::NeonDot => {
                panels.map(|panel| neon::int4::<false, M, BYTES>(panel, acts))
            }
            _ => panels
                .map(|panel| std::array::from_fn(|m| portable::int4(panel, &acts[m * blocks..]))),
        }
    }
}

/// Like [`int4`], for one panel of int8 weights.
///
/// # Safety
/// The processor has the instruction set.
#[inline(always)]
pub unsafe fn int8<const M: usize>(
    isa: Isa,
    weights: &[u8],
    acts: &[Q16ActivationBlock],
    row: usize,
) -> [F32Lanes; M] {
    let weights = weights.as_chunks::<INT8_PANEL_BLOCK_BYTES>().0;
    let acts = &acts[row * weights.len()..];
    // SAFETY: by this function's condition.
    unsafe {
        match isa {
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => avx512::int8::<M, true>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512Bw => avx512::int8::<M, false>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::AvxVnni if M <= 4 => avx2::int8::<avx2::VnniDotProduct, M>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 if M <= 4 => avx2::int8::<avx2::MaddDotProduct, M>(weights, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm => neon::int8::<true, M>(weights, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonDot => neon::int8::<false, M>(weights, acts),
            _ => std::array::from_fn(|m| portable::int8(weights, &acts[m * weights.len()..])),
        }
    }
}

impl Q8ActivationBlock {
    /// The scaled sum of one of the runs with this `length`: a block, or half of it.
    #[inline(always)]
    pub(super) fn run_sum(&self, length: usize, run: usize) -> f32 {
        if length == QUANT_BLOCK_SIZE {
            self.sum
        } else {
            self.half_sums[run]
        }
    }

    /// Quantizes a block, and leaves the quantization errors in `residual`.
    #[inline(always)]
    fn quantize(residual: &mut [f32; QUANT_BLOCK_SIZE]) -> Self {
        let (scale, inverse) = block_scale(residual, 127.0);
        let mut values = [0; QUANT_BLOCK_SIZE];
        let mut sum = 0_i32;
        for (value, x) in values.iter_mut().zip(residual) {
            let rounded = round(*x * inverse);
            sum = sum.wrapping_add(rounded);
            *value = rounded as i8;
            *x = (-scale).mul_add(rounded as f32, *x);
        }
        let first: i32 = values[..QUANT_BLOCK_SIZE / 2]
            .iter()
            .map(|value| i32::from(*value))
            .sum();
        Self {
            values,
            scale,
            sum: scale * sum as f32,
            half_sums: [scale * first as f32, scale * sum.wrapping_sub(first) as f32],
        }
    }
}

impl Q16ActivationBlock {
    #[inline(always)]
    fn quantize(x: &[f32; QUANT_BLOCK_SIZE]) -> Self {
        let (scale, inverse) = block_scale(x, MAX_Q16_ACTIVATION);
        let mut values = [[0; QUANT_BLOCK_SIZE / 2]; 2];
        for (i, [even, odd]) in x.as_chunks().0.iter().enumerate() {
            values[0][i] = round(even * inverse) as i16;
            values[1][i] = round(odd * inverse) as i16;
        }
        Self { values, scale }
    }
}

/// The scale of a block, and the factor that turns its largest magnitude into `limit`. A block with an
/// infinite value or NaN gets the scale NaN.
#[inline(always)]
fn block_scale(x: &[f32; QUANT_BLOCK_SIZE], limit: f32) -> (f32, f32) {
    // The bits of magnitudes have the same order as the numbers, and NaN comes last.
    let mut largest = [0_u32; LANES];
    for (i, largest) in largest.iter_mut().enumerate() {
        *largest = x[i].abs().to_bits().max(x[i + LANES].abs().to_bits());
    }
    match f32::from_bits(largest.into_iter().fold(0, u32::max)) {
        // The factor would overflow.
        ..1e-30 => (0.0, 0.0),
        largest if largest.is_finite() => (largest / limit, limit / largest),
        _ => (f32::NAN, 0.0),
    }
}

/// Calls `quantize_row` to fill `blocks_per_row` blocks for every row of `x`, on all threads.
fn quantize_rows<T: Copy + Default + Send + Sync>(
    x: &[f32],
    inputs: usize,
    blocks_per_row: usize,
    quantize_row: impl Fn(&[f32], &mut [T]) + Sync,
) -> Vec<T> {
    let rows = x.len() / inputs;
    let mut out = Vec::new();
    super::memory::parallel_resize(&mut out, rows * blocks_per_row, T::default());
    let parts = DisjointSlice::new(&mut out);
    pool::for_each_range(rows, 8192_usize.div_ceil(inputs), |from, to| {
        for row in from..to {
            // SAFETY: rows do not overlap, and one task quantizes each.
            quantize_row(&x[row * inputs..][..inputs], unsafe {
                parts.slice_mut(row * blocks_per_row, blocks_per_row)
            });
        }
    });
    out
}

/// The first `M` rows of activations.
#[inline(always)]
pub(super) fn rows<T, const M: usize>(acts: &[T], blocks: usize) -> [&[T]; M] {
    let mut rows = [&acts[..blocks]; M];
    for (m, row) in rows.iter_mut().enumerate() {
        *row = &acts[m * blocks..][..blocks];
    }
    rows
}

/// The bytes `4 * at` to `4 * at + 3` of some integers.
#[inline(always)]
pub(super) fn four_bytes<T: Into<i16>>(values: &[T], at: usize) -> i32 {
    assert!(at < size_of_val(values) / 4, "the bytes are in the block");
    // SAFETY: in bounds by the check, and integers have no padding.
    unsafe { values.as_ptr().cast::<i32>().add(at).read_unaligned() }
}
