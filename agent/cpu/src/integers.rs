//! Products of int4 and int8 weights with activations that are rounded in blocks of [`BLOCK`].
//!
//! int4 weights meet 8-bit activations, or two terms of 8 bits that count as two rows. int8 weights
//! meet 16-bit activations, or 8-bit ones that are rounded in a way of their own (`bytes`).
//!
//! The sum of a block is an exact integer. Then, block by block and each fused, `y += sum * (scale of
//! weights * scale of activations)`, and for int4 `y += minimum * sum of activations`. So every
//! instruction set gives the same bits as `portable`.

#[cfg(target_arch = "x86_64")]
pub(super) mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
pub(super) mod bytes;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
#[cfg(target_arch = "x86_64")]
pub(super) mod tiles;

use super::isa::{BLOCK, INT8_BYTES, Isa, LANES, Lanes, dispatch};
use super::pool::{self, Parts};
use super::rounding::{padded, round};

/// The largest 16-bit activation that is `256 high + low` with two signed bytes, as NEON needs it.
const WIDE_LIMIT: f32 = 32_639.0;

/// A block of 8-bit activations.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Narrow {
    /// From -127 to 127.
    pub(super) values: [i8; BLOCK],
    pub(super) scale: f32,
    /// The scale times the sum of the values.
    sum: f32,
    /// The same for each half of them.
    half_sums: [f32; 2],
}

/// A block of 16-bit activations.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Wide {
    /// Those of the even inputs, then those of the odd ones.
    values: [[i16; BLOCK / 2]; 2],
    scale: f32,
}

/// Rounds `x`, `[rows, inputs]`, to `[rows, terms, blocks]`. Each further term rounds the error that the
/// earlier ones leave.
pub fn narrow(isa: Isa, x: &[f32], inputs: usize, terms: usize) -> Vec<Narrow> {
    let blocks = inputs.div_ceil(BLOCK);
    each_row(x, inputs, terms * blocks, |x, out| {
        dispatch!(isa, _simd => for (block, x) in x.chunks(BLOCK).enumerate() {
            let mut rest = padded(x);
            for term in 0..terms {
                out[term * blocks + block] = Narrow::take(&mut rest);
            }
        })
    })
}

/// Rounds `x`, `[rows, inputs]`, to `[rows, blocks]`.
pub fn wide(isa: Isa, x: &[f32], inputs: usize) -> Vec<Wide> {
    each_row(x, inputs, inputs.div_ceil(BLOCK), |x, out| {
        dispatch!(isa, _simd => for (out, x) in out.iter_mut().zip(x.chunks(BLOCK)) {
            *out = Wide::of(&padded(x));
        })
    })
}

/// Multiplies `M` rows of activations, starting at `row`, by `G` groups of int4 weights in blocks of
/// `BYTES` bytes. On x86-64, the groups are read side by side.
///
/// # Safety
/// The processor has the instruction set.
#[inline(always)]
pub unsafe fn int4<const M: usize, const G: usize, const BYTES: usize>(
    isa: Isa,
    groups: [&[u8]; G],
    acts: &[Narrow],
    row: usize,
) -> [[Lanes; M]; G] {
    let groups = groups.map(|group| group.as_chunks::<BYTES>().0);
    let blocks = groups[0].len();
    let acts = &acts[row * blocks..];
    // SAFETY: by this function's condition.
    unsafe {
        match isa {
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => avx512::int4_vnni(groups, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512Bw => avx512::int4_plain(groups, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::AvxVnni if M <= 4 => avx2::int4::<avx2::Vnni, M, G, BYTES>(groups, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 if M <= 4 => avx2::int4::<avx2::Plain, M, G, BYTES>(groups, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm if M.is_multiple_of(2) => {
                groups.map(|group| neon::int4::<true, M, BYTES>(group, acts))
            }
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm | Isa::NeonDot => {
                groups.map(|group| neon::int4::<false, M, BYTES>(group, acts))
            }
            _ => groups
                .map(|group| std::array::from_fn(|m| portable::int4(group, &acts[m * blocks..]))),
        }
    }
}

/// Like [`int4`], for one group of int8 weights.
///
/// # Safety
/// The processor has the instruction set.
#[inline(always)]
pub unsafe fn int8<const M: usize>(
    isa: Isa,
    weights: &[u8],
    acts: &[Wide],
    row: usize,
) -> [Lanes; M] {
    let weights = weights.as_chunks::<INT8_BYTES>().0;
    let acts = &acts[row * weights.len()..];
    // SAFETY: by this function's condition.
    unsafe {
        match isa {
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => avx512::int8::<M, true>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512Bw => avx512::int8::<M, false>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::AvxVnni if M <= 4 => avx2::int8::<avx2::Vnni, M>(weights, acts),
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 if M <= 4 => avx2::int8::<avx2::Plain, M>(weights, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonI8mm => neon::int8::<true, M>(weights, acts),
            #[cfg(target_arch = "aarch64")]
            Isa::NeonDot => neon::int8::<false, M>(weights, acts),
            _ => std::array::from_fn(|m| portable::int8(weights, &acts[m * weights.len()..])),
        }
    }
}

impl Narrow {
    /// The scaled sum of one of the runs with this `length`: a block, or half of it.
    #[inline(always)]
    pub(super) fn sum_of(&self, length: usize, run: usize) -> f32 {
        if length == BLOCK {
            self.sum
        } else {
            self.half_sums[run]
        }
    }

    /// Rounds a block, and leaves the errors in it.
    #[inline(always)]
    fn take(rest: &mut [f32; BLOCK]) -> Self {
        let (scale, inverse) = scale(rest, 127.0);
        let (mut values, mut sum) = ([0; BLOCK], 0_i32);
        for (value, x) in values.iter_mut().zip(rest) {
            let rounded = round(*x * inverse);
            sum = sum.wrapping_add(rounded);
            *value = rounded as i8;
            *x = (-scale).mul_add(rounded as f32, *x);
        }
        let first: i32 = values[..BLOCK / 2]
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

impl Wide {
    #[inline(always)]
    fn of(x: &[f32; BLOCK]) -> Self {
        let (scale, inverse) = scale(x, WIDE_LIMIT);
        let mut values = [[0; BLOCK / 2]; 2];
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
fn scale(x: &[f32; BLOCK], limit: f32) -> (f32, f32) {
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

/// Lets `one` fill `each` blocks for every row of `x`, on all threads.
fn each_row<T: Copy + Default + Send + Sync>(
    x: &[f32],
    inputs: usize,
    each: usize,
    one: impl Fn(&[f32], &mut [T]) + Sync,
) -> Vec<T> {
    let rows = x.len() / inputs;
    let mut out = Vec::new();
    super::memory::resize(&mut out, rows * each, T::default());
    let parts = Parts::new(&mut out);
    pool::split(rows, 8192_usize.div_ceil(inputs), |from, to| {
        for row in from..to {
            // SAFETY: rows do not overlap, and one task rounds each.
            one(&x[row * inputs..][..inputs], unsafe {
                parts.part(row * each, each)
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
