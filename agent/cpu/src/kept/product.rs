//! The product of kept integers and 8-bit activations, written once for all vector instructions.
//!
//! It computes as `integers` does for int4, run by run. Codes of 8 bits are multiplied as two nibbles,
//! because AVX2 would saturate and NEON would take them for signed.

use super::{LINE, Layout, places};
use crate::integers::{Narrow, four_bytes, rows};
use crate::isa::{BLOCK, LANES, Lanes};

/// 32 bits for each output, in one register or several: four codes, an integer or a float.
///
/// # Safety
/// All methods need a processor that has the instructions of the type.
pub trait Kernel: Copy {
    /// Whether `dot` keeps two sums of 16 bits for each output, instead of one of 32.
    const PAIRS: bool;

    /// Calls [`product`] with the instructions enabled.
    unsafe fn enter<const M: usize, const BITS: usize, const RUN: usize>(
        layout: &Layout,
        group: &[u8],
        acts: &[Narrow],
    ) -> [Lanes; M];

    unsafe fn splat(bits: u32) -> Self;
    /// Widens the first [`LANES`] bytes, which are signed.
    unsafe fn widen(bytes: &[u8]) -> Self;
    unsafe fn and(self, other: Self) -> Self;
    unsafe fn add(self, other: Self) -> Self;
    /// Shifts to the left, or to the right if `by` is negative.
    unsafe fn shift(self, by: i32) -> Self;
    /// Adds the products of four codes below 128 and four signed activations.
    unsafe fn dot(self, codes: Self, acts: Self) -> Self;
    /// Turns the sums of `dot` into one integer.
    unsafe fn total(self) -> Self;
    unsafe fn float(self) -> Self;
    unsafe fn times(self, other: Self) -> Self;
    /// `self * factor + sum`, rounded once.
    unsafe fn fused(self, factor: Self, sum: Self) -> Self;

    /// Multiplies the first `M` rows of activations by a group.
    #[inline(always)]
    unsafe fn multiply<const M: usize>(
        layout: &Layout,
        group: &[u8],
        acts: &[Narrow],
    ) -> [Lanes; M] {
        let kernel = match (
            layout.scheme.code.bits(),
            layout.scheme.run.unwrap_or(BLOCK),
        ) {
            (4, 16) => Self::enter::<M, 4, 16>,
            (4, 32) => Self::enter::<M, 4, 32>,
            (5, 32) => Self::enter::<M, 5, 32>,
            (6, 16) => Self::enter::<M, 6, 16>,
            (8, 32) => Self::enter::<M, 8, 32>,
            other => unreachable!("no format has the bits and runs {other:?}"),
        };
        // SAFETY: by the trait's condition.
        unsafe { kernel(layout, group, acts) }
    }
}

/// # Safety
/// The processor has the instructions of `K`.
#[inline(always)]
pub unsafe fn product<K: Kernel, const M: usize, const BITS: usize, const RUN: usize>(
    layout: &Layout,
    group: &[u8],
    acts: &[Narrow],
) -> [Lanes; M] {
    let rows = rows::<_, M>(acts, layout.columns().div_ceil(BLOCK));
    let block_bytes = layout.block_bytes();
    // SAFETY: by this function's condition. `load` asserts that `K` has the size of `Lanes`.
    unsafe {
        let mut sums = [K::splat(0); M];
        for (span, header, mut blocks) in layout.parts(group) {
            prefetch(header, 2);
            let line = line::<K>(layout, header);
            for index in span.start / BLOCK..span.end.div_ceil(BLOCK) {
                let block;
                (block, blocks) = blocks.split_at(block_bytes);
                prefetch(block, BITS + 1);
                let mut acts = [&acts[index]; M];
                for m in 1..M {
                    acts[m] = &rows[m][index];
                }
                add_run::<K, M, BITS, RUN>(&mut sums, layout, line, block, acts, 0);
                if RUN < BLOCK {
                    add_run::<K, M, BITS, RUN>(&mut sums, layout, line, block, acts, 1);
                }
            }
        }
        std::mem::transmute_copy(&sums)
    }
}

/// The scales and the offsets in a header.
#[inline(always)]
unsafe fn line<K: Kernel>(layout: &Layout, header: &[u8]) -> [K; 2] {
    let first = load::<K>(header);
    if !layout.is_short() {
        return [first, load(&header[LINE..])];
    }
    // SAFETY: by the condition of `product`.
    unsafe {
        let scale = first.and(K::splat(!255));
        let zero = first.and(K::splat(255)).float();
        // Adding the highest bit changes the sign.
        [scale, zero.add(K::splat(1 << 31)).times(scale)]
    }
}

#[inline(always)]
unsafe fn add_run<K: Kernel, const M: usize, const BITS: usize, const RUN: usize>(
    sums: &mut [K; M],
    layout: &Layout,
    [mut scale, mut offset]: [K; 2],
    block: &[u8],
    acts: [&Narrow; M],
    run: usize,
) {
    // SAFETY: by the condition of `product`.
    unsafe {
        let codes = &block[..BITS * LINE];
        let mut exact = exact_sums::<K, M, BITS, RUN>(codes, acts, run);
        if BITS == 8 {
            let high = exact_sums::<K, M, BITS, RUN>(&codes[4 * LINE..], acts, run);
            for m in 0..M {
                exact[m] = exact[m].add(high[m].shift(4));
            }
        }
        if layout.scheme.run.is_some() {
            let [of_scale, of_offset] = layout.multipliers(BITS, run);
            scale = scale.times(K::widen(&block[of_scale..][..LANES]).float());
            offset = offset.times(K::widen(&block[of_offset..][..LANES]).float());
        }
        for m in 0..M {
            let scale = scale.times(K::splat(acts[m].scale.to_bits()));
            let sum = exact[m].float().fused(scale, sums[m]);
            sums[m] = offset.fused(K::splat(acts[m].sum_of(RUN, run).to_bits()), sum);
        }
    }
}

/// The sums of a run. Of 8 bits, it takes the first nibbles in `codes`.
#[inline(always)]
unsafe fn exact_sums<K: Kernel, const M: usize, const BITS: usize, const RUN: usize>(
    codes: &[u8],
    acts: [&Narrow; M],
    run: usize,
) -> [K; M] {
    // Eight pairs of nibbles times activations fit into 16 bits, and half as many with each further bit.
    let extra_bits = BITS % 4;
    let batch = (RUN / 4).min(if K::PAIRS { 8 >> extra_bits } else { 8 });
    // SAFETY: by the condition of `product`.
    unsafe {
        let mut totals = [K::splat(0); M];
        let mut partial = totals;
        // The compiler does not unroll a loop of this size, and shifts must be constants to be fast.
        macro_rules! quads {
            ($($count:literal)*) => {$(if const { $count <= RUN / 4 } {
                let quad = run * RUN / 4 + $count - 1;
                let [(low, low_shift), (high, high_shift)] = places(BITS, quad);
                let mut weights = load::<K>(&codes[low..]).shift(-(low_shift as i32)).and(K::splat(0x0f0f_0f0f));
                if extra_bits > 0 {
                    let mask = K::splat(((1 << extra_bits) - 1) * 0x1010_1010);
                    weights = weights.add(load::<K>(&codes[high..]).shift(4 - high_shift as i32).and(mask));
                }
                for m in 0..M {
                    let four = K::splat(four_bytes(&acts[m].values, quad).cast_unsigned());
                    partial[m] = partial[m].dot(weights, four);
                    if usize::is_multiple_of($count, batch) {
                        totals[m] = totals[m].add(partial[m].total());
                        partial[m] = K::splat(0);
                    }
                }
            })*};
        }
        quads!(1 2 3 4 5 6 7 8);
        totals
    }
}

#[inline(always)]
fn load<K: Kernel>(bytes: &[u8]) -> K {
    const { assert!(size_of::<K>() == LINE) };
    // SAFETY: reads the bytes of the slice into registers, for which any bits are valid.
    unsafe { bytes[..LINE].as_ptr().cast::<K>().read_unaligned() }
}

#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
fn prefetch(bytes: &[u8], lines: usize) {
    #[cfg(target_arch = "x86_64")]
    crate::integers::avx2::prefetch_lines(bytes, lines);
}

/// Implements [`Kernel`]. Every method is inlined into `enter`, which enables the `features`.
macro_rules! kernel {
    (
        $type:ident $(<$flag:ident>)?, features: $features:literal, pairs: $pairs:expr;
        $(fn $name:ident $arguments:tt $body:block)*
    ) => {
        impl $(<const $flag: bool>)? $crate::kept::product::Kernel for $type $(<$flag>)? {
            const PAIRS: bool = $pairs;

            #[inline(never)]
            #[target_feature(enable = $features)]
            unsafe fn enter<const M: usize, const BITS: usize, const RUN: usize>(
                layout: &$crate::kept::Layout,
                group: &[u8],
                acts: &[$crate::integers::Narrow],
            ) -> [$crate::isa::Lanes; M] {
                // SAFETY: by the trait's condition.
                unsafe { $crate::kept::product::product::<Self, M, BITS, RUN>(layout, group, acts) }
            }

            $(
                #[inline(always)]
                #[allow(unused_unsafe)]
                unsafe fn $name $arguments -> Self {
                    // SAFETY: by the trait's condition. Only `widen` reads memory, within a slice.
                    unsafe { $body }
                }
            )*
        }
    };
}
pub(super) use kernel;
