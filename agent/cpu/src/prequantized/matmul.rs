//! The matmul of prequantized integer weights and 8-bit activations, written once for all instruction sets.
//!
//! It computes as `integers` does for int4, run by run. Codes of 8 bits are multiplied as two nibbles,
//! because AVX2 would saturate and NEON would take them for signed.

use super::{PREQUANTIZED_PANEL_VECTOR_BYTES, PanelQuantGroup, PrequantizedLayout, quad_offsets};
use crate::integers::{Q8ActivationBlock, four_bytes, rows};
use crate::isa::{F32Lanes, LANES, QUANT_BLOCK_SIZE};

/// 32 bits for each output, in one register or several: four codes, an integer or a float.
///
/// # Safety
/// All methods need a processor that has the instructions of the type.
pub trait QuantSimdVector: Copy {
    /// Whether `dot` keeps two sums of 16 bits for each output, instead of one of 32.
    const HAS_I16_ACCUMULATORS: bool;

    /// Calls [`matmul_panel`] with the instructions enabled.
    unsafe fn enter<const M: usize, const BITS: usize, const RUN: usize>(
        layout: &PrequantizedLayout,
        panel: &[u8],
        acts: &[Q8ActivationBlock],
    ) -> [F32Lanes; M];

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

    /// Multiplies the first `M` rows of activations by a panel.
    #[inline(always)]
    unsafe fn multiply<const M: usize>(
        layout: &PrequantizedLayout,
        panel: &[u8],
        acts: &[Q8ActivationBlock],
    ) -> [F32Lanes; M] {
        let kernel = match (
            layout.scheme.code.bits(),
            layout.scheme.sub_block_size.unwrap_or(QUANT_BLOCK_SIZE),
        ) {
            (4, 16) => Self::enter::<M, 4, 16>,
            (4, 32) => Self::enter::<M, 4, 32>,
            (5, 32) => Self::enter::<M, 5, 32>,
            (6, 16) => Self::enter::<M, 6, 16>,
            (8, 32) => Self::enter::<M, 8, 32>,
            other => unreachable!("no format has the bits and runs {other:?}"),
        };
        // SAFETY: by the trait's condition.
        unsafe { kernel(layout, panel, acts) }
    }
}

/// # Safety
/// The processor has the instructions of `K`.
#[inline(always)]
pub unsafe fn matmul_panel<
    K: QuantSimdVector,
    const M: usize,
    const BITS: usize,
    const RUN: usize,
>(
    layout: &PrequantizedLayout,
    panel: &[u8],
    acts: &[Q8ActivationBlock],
) -> [F32Lanes; M] {
    let rows = rows::<_, M>(acts, layout.columns().div_ceil(QUANT_BLOCK_SIZE));
    let block_bytes = layout.block_bytes();
    // SAFETY: by this function's condition. `load` asserts that `K` has the size of `F32Lanes`.
    unsafe {
        let mut sums = [K::splat(0); M];
        for PanelQuantGroup {
            columns,
            header,
            mut blocks,
        } in layout.iter_spans(panel)
        {
            prefetch(header, 2);
            let factors = header_factors::<K>(layout, header);
            for index in columns.start / QUANT_BLOCK_SIZE..columns.end.div_ceil(QUANT_BLOCK_SIZE) {
                let block;
                (block, blocks) = blocks.split_at(block_bytes);
                prefetch(block, BITS + 1);
                let mut acts = [&acts[index]; M];
                for m in 1..M {
                    acts[m] = &rows[m][index];
                }
                add_run::<K, M, BITS, RUN>(&mut sums, layout, factors, block, acts, 0);
                if RUN < QUANT_BLOCK_SIZE {
                    add_run::<K, M, BITS, RUN>(&mut sums, layout, factors, block, acts, 1);
                }
            }
        }
        std::mem::transmute_copy(&sums)
    }
}

/// The scales and the offsets in a header.
#[inline(always)]
unsafe fn header_factors<K: QuantSimdVector>(layout: &PrequantizedLayout, header: &[u8]) -> [K; 2] {
    let first = load::<K>(header);
    if !layout.has_short_header() {
        return [first, load(&header[PREQUANTIZED_PANEL_VECTOR_BYTES..])];
    }
    // SAFETY: by the condition of `matmul_panel`.
    unsafe {
        let scale = first.and(K::splat(!255));
        let zero = first.and(K::splat(255)).float();
        // Adding the highest bit changes the sign.
        [scale, zero.add(K::splat(1 << 31)).times(scale)]
    }
}

#[inline(always)]
unsafe fn add_run<K: QuantSimdVector, const M: usize, const BITS: usize, const RUN: usize>(
    sums: &mut [K; M],
    layout: &PrequantizedLayout,
    [mut scale, mut offset]: [K; 2],
    block: &[u8],
    acts: [&Q8ActivationBlock; M],
    run: usize,
) {
    // SAFETY: by the condition of `matmul_panel`.
    unsafe {
        let codes = &block[..BITS * PREQUANTIZED_PANEL_VECTOR_BYTES];
        let mut int_sums = integer_sums::<K, M, BITS, RUN>(codes, acts, run);
        if BITS == 8 {
            let high = integer_sums::<K, M, BITS, RUN>(
                &codes[4 * PREQUANTIZED_PANEL_VECTOR_BYTES..],
                acts,
                run,
            );
            for m in 0..M {
                int_sums[m] = int_sums[m].add(high[m].shift(4));
            }
        }
        if layout.scheme.sub_block_size.is_some() {
            let [scale_at, offset_at] = layout.multiplier_offsets(BITS, run);
            scale = scale.times(K::widen(&block[scale_at..][..LANES]).float());
            offset = offset.times(K::widen(&block[offset_at..][..LANES]).float());
        }
        for m in 0..M {
            let scale = scale.times(K::splat(acts[m].scale.to_bits()));
            let sum = int_sums[m].float().fused(scale, sums[m]);
            sums[m] = offset.fused(K::splat(acts[m].run_sum(RUN, run).to_bits()), sum);
        }
    }
}

/// The integer dot products of a run. For 8-bit codes, it reads only the first nibbles in `codes`.
#[inline(always)]
unsafe fn integer_sums<K: QuantSimdVector, const M: usize, const BITS: usize, const RUN: usize>(
    codes: &[u8],
    acts: [&Q8ActivationBlock; M],
    run: usize,
) -> [K; M] {
    // Eight pairs of nibbles times activations fit into 16 bits, and half as many with each further bit.
    let extra_bits = BITS % 4;
    let batch = (RUN / 4).min(if K::HAS_I16_ACCUMULATORS {
        8 >> extra_bits
    } else {
        8
    });
    // SAFETY: by the condition of `matmul_panel`.
    unsafe {
        let mut totals = [K::splat(0); M];
        let mut partial = totals;
        // The compiler does not unroll a loop of this size, and shifts must be constants to be fast.
        macro_rules! quads {
            ($($count:literal)*) => {$(if const { $count <= RUN / 4 } {
                let quad = run * RUN / 4 + $count - 1;
                let [low, high] = quad_offsets(BITS, quad);
                let mut weights = load::<K>(&codes[low.offset..]).shift(-(low.shift as i32)).and(K::splat(0x0f0f_0f0f));
                if extra_bits > 0 {
                    let mask = K::splat(((1 << extra_bits) - 1) * 0x1010_1010);
                    weights = weights.add(load::<K>(&codes[high.offset..]).shift(4 - high.shift as i32).and(mask));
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
fn load<K: QuantSimdVector>(bytes: &[u8]) -> K {
    const { assert!(size_of::<K>() == PREQUANTIZED_PANEL_VECTOR_BYTES) };
    // SAFETY: reads the bytes of the slice into registers, for which any bits are valid.
    unsafe {
        bytes[..PREQUANTIZED_PANEL_VECTOR_BYTES]
            .as_ptr()
            .cast::<K>()
            .read_unaligned()
    }
}

#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
fn prefetch(bytes: &[u8], lines: usize) {
    #[cfg(target_arch = "x86_64")]
    crate::integers::avx2::prefetch_lines(bytes, lines);
}

/// Implements [`QuantSimdVector`]. Every method is inlined into `enter`, which enables the `features`.
macro_rules! kernel {
    (
        $type:ident $(<$flag:ident>)?, features: $features:literal, pairs: $pairs:expr;
        $(fn $name:ident $arguments:tt $body:block)*
    ) => {
        impl $(<const $flag: bool>)? $crate::prequantized::matmul::QuantSimdVector for $type $(<$flag>)? {
            const HAS_I16_ACCUMULATORS: bool = $pairs;

            #[inline(never)]
            #[target_feature(enable = $features)]
            unsafe fn enter<const M: usize, const BITS: usize, const RUN: usize>(
                layout: &$crate::prequantized::PrequantizedLayout,
                group: &[u8],
                acts: &[$crate::integers::Q8ActivationBlock],
            ) -> [$crate::isa::F32Lanes; M] {
                // SAFETY: by the trait's condition.
                unsafe { $crate::prequantized::matmul::matmul_panel::<Self, M, BITS, RUN>(layout, group, acts) }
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
