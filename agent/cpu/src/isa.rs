//! Instruction sets: finds out which ones this processor supports, and wraps the few instructions
//! that the compiler does not use by itself.
//!
//! A kernel is written once, with arrays of [`LANES`] numbers and the [`Simd`] trait, and
//! [`dispatch!`] compiles it for each instruction set. All sets give the same results to the last
//! bit. Integer sums are exact. Sums of floats keep their order and always use fused multiply-adds,
//! which are emulated if the instruction is missing.

use half::f16;

use super::int16::{self, Int16ActivationsView};
use super::memory::CacheAlignedF32Lanes;

/// The lanes of a SIMD vector, and the number of outputs in a panel of packed weights.
pub const LANES: usize = 16;

/// A SIMD vector in memory. Depending on the instruction set, it needs one register or several.
pub type F32Lanes = [f32; LANES];

/// How many inputs share a scale in quantized weights and activations.
pub const QUANT_BLOCK_SIZE: usize = 32;

/// The size of a quantized block in a panel of int4 weights: nibbles, scales, minima.
pub const INT4_PANEL_BLOCK_BYTES: usize = LANES * QUANT_BLOCK_SIZE / 2 + 2 * LANES * 2;

/// The size without minima, if each is -8 times its scale.
pub const SYMMETRIC_INT4_PANEL_BLOCK_BYTES: usize = LANES * QUANT_BLOCK_SIZE / 2 + LANES * 2;

/// The size of a quantized block in a panel of int8 weights: values, scales.
pub const INT8_PANEL_BLOCK_BYTES: usize = LANES * QUANT_BLOCK_SIZE + LANES * 2;

/// Returns the index in a block of the weight for input `k` and output `lane`.
pub(super) fn weight_index(k: usize, lane: usize) -> usize {
    k / 4 * 4 * LANES + lane * 4 + k % 4
}

pub(super) fn f16_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32_const()
}

/// An instruction set that kernels are compiled for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isa {
    /// AVX-512 with VNNI: one instruction multiplies and adds 64 bytes.
    Avx512,
    /// AVX2 with the same instruction for 32 bytes.
    AvxVnni,
    /// AVX-512 without VNNI (Skylake).
    Avx512Bw,
    Avx2,
    /// ARM NEON with 8-bit matrix multiplication (Neoverse V1 and later, such as Grace).
    NeonI8mm,
    /// ARM NEON with dot products (Neoverse N1, Raspberry Pi 5).
    NeonDot,
    /// Plain Rust, for any processor.
    Portable,
}

impl Isa {
    pub const ALL: [Self; 7] = [
        Self::Avx512,
        Self::AvxVnni,
        Self::Avx512Bw,
        Self::Avx2,
        Self::NeonI8mm,
        Self::NeonDot,
        Self::Portable,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Avx512 => "avx512",
            Self::Avx512Bw => "avx512-bw",
            Self::Avx2 => "avx2",
            Self::AvxVnni => "avx-vnni",
            Self::NeonI8mm => "neon-i8mm",
            Self::NeonDot => "neon-dot",
            Self::Portable => "portable",
        }
    }

    /// Returns whether this processor supports it.
    pub fn is_available(self) -> bool {
        match self {
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => is_x86_feature_detected!("avx512vnni") && Self::Avx512Bw.is_available(),
            #[cfg(target_arch = "x86_64")]
            Self::Avx512Bw => {
                is_x86_feature_detected!("avx512f")
                    && is_x86_feature_detected!("avx512bw")
                    && is_x86_feature_detected!("avx512dq")
                    && is_x86_feature_detected!("avx512vl")
                    && Self::Avx2.is_available()
            }
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => {
                is_x86_feature_detected!("avx2")
                    && is_x86_feature_detected!("fma")
                    && is_x86_feature_detected!("f16c")
                    && is_x86_feature_detected!("popcnt")
            }
            #[cfg(target_arch = "x86_64")]
            Self::AvxVnni => is_x86_feature_detected!("avxvnni") && Self::Avx2.is_available(),
            #[cfg(target_arch = "aarch64")]
            Self::NeonI8mm => {
                std::arch::is_aarch64_feature_detected!("i8mm") && Self::NeonDot.is_available()
            }
            #[cfg(target_arch = "aarch64")]
            Self::NeonDot => std::arch::is_aarch64_feature_detected!("dotprod"),
            other => other == Self::Portable,
        }
    }

    /// Returns the fastest one that this processor supports.
    pub fn best() -> Self {
        Self::ALL
            .into_iter()
            .find(|isa| isa.is_available())
            .expect("the portable one is always there")
    }
}

/// Compiles an expression for an instruction set, which it can use as `$simd`, and runs it.
///
/// Functions that it calls must be `#[inline(always)]`. Otherwise they are compiled without the
/// instruction set. AVX-VNNI and the extensions of NEON only matter to `integers`; here they count as
/// AVX2 and as plain Rust, for which the compiler uses NEON by itself.
macro_rules! dispatch {
    ($isa:expr, $simd:ident => $run:expr) => {{
        let isa: $crate::isa::Isa = $isa;
        assert!(
            isa.is_available(),
            "the processor has the instructions of its kernels"
        );
        match isa {
            #[cfg(target_arch = "x86_64")]
            $crate::isa::Isa::Avx512 | $crate::isa::Isa::Avx512Bw => {
                let $simd = $crate::isa::x86::Avx512Simd {
                    has_vnni: isa == $crate::isa::Isa::Avx512,
                };
                // SAFETY: the check above shows that the processor supports these instructions.
                unsafe {
                    $crate::isa::x86::with_avx512(
                        #[inline(always)]
                        || $run,
                    )
                }
            }
            #[cfg(target_arch = "x86_64")]
            $crate::isa::Isa::Avx2 | $crate::isa::Isa::AvxVnni => {
                let $simd = $crate::isa::x86::Avx2Simd;
                // SAFETY: as above.
                unsafe {
                    $crate::isa::x86::with_avx2(
                        #[inline(always)]
                        || $run,
                    )
                }
            }
            _ => {
                let $simd = $crate::isa::PortableSimd;
                $run
            }
        }
    }};
}
pub(crate) use dispatch;

/// The operations that differ between instruction sets.
pub trait Simd: Copy {
    /// How many rows of activations a matmul computes at once.
    const MATMUL_TILE_ROWS: usize;

    /// How many accumulator vectors fit into registers, besides those for other values.
    const ACCUMULATOR_VECTORS: usize;

    /// [`LANES`] numbers in registers.
    type RegisterVector: Copy;

    fn load(self, x: &F32Lanes) -> Self::RegisterVector;
    fn store(self, x: Self::RegisterVector, to: &mut F32Lanes);
    fn splat(self, x: f32) -> Self::RegisterVector;
    fn add(self, a: Self::RegisterVector, b: Self::RegisterVector) -> Self::RegisterVector;
    /// `a * b + c`, rounded once.
    fn mul_add(
        self,
        a: Self::RegisterVector,
        b: Self::RegisterVector,
        c: Self::RegisterVector,
    ) -> Self::RegisterVector;
    fn widen(self, x: &[f16; LANES]) -> Self::RegisterVector;
    /// Prefetches the cache line at `x` into L1. The pointer need not be valid.
    fn prefetch_l1<T>(self, x: *const T);
    /// Rounds to nearest, ties to even.
    fn narrow(self, x: &F32Lanes) -> [f16; LANES];

    /// Returns a mask with a bit for each lane that is at least `threshold`.
    #[inline(always)]
    fn mask_at_least(self, x: &F32Lanes, threshold: f32) -> u16 {
        (0..LANES).fold(0, |mask, i| mask | u16::from(x[i] >= threshold) << i)
    }

    /// Writes the lanes of a `mask` to the first ones of `to`. The others may change too.
    #[inline(always)]
    fn compress(self, x: &F32Lanes, mut mask: u16, to: &mut F32Lanes) {
        for to in &mut to[..mask.count_ones() as usize] {
            *to = x[mask.trailing_zeros() as usize];
            mask &= mask - 1;
        }
    }

    /// Repeats two numbers.
    #[inline(always)]
    fn splat_pair(self, x: &[f32; 2]) -> Self::RegisterVector {
        self.load(&std::array::from_fn(|i| x[i % 2]))
    }

    /// The sums of neighbouring lanes: those of the first vector, then those of the second.
    #[inline(always)]
    fn pairwise_add(self, x: &[CacheAlignedF32Lanes; 2]) -> Self::RegisterVector {
        let number = |at: usize| x[at / LANES].0[at % LANES];
        self.load(&std::array::from_fn(|i| number(2 * i) + number(2 * i + 1)))
    }

    /// The larger magnitude in each lane, where `largest` has no sign. NaN counts as the largest.
    #[inline(always)]
    fn max_magnitude(
        self,
        largest: Self::RegisterVector,
        x: Self::RegisterVector,
    ) -> Self::RegisterVector {
        zip_bits(self, largest, x, |largest, x| largest.max(x & i32::MAX))
    }

    /// Joins the low 16 bits of each lane of two vectors. The lanes of the result are pairs of words, not floats.
    #[inline(always)]
    fn pair_words(
        self,
        low: Self::RegisterVector,
        high: Self::RegisterVector,
    ) -> Self::RegisterVector {
        zip_bits(self, low, high, |low, high| low & 0xffff | high << 16)
    }

    /// Subtracts the dot product of two pairs of words from the 32-bit integer in each lane of `sums`.
    #[inline(always)]
    fn sub_word_products(
        self,
        sums: Self::RegisterVector,
        a: Self::RegisterVector,
        b: Self::RegisterVector,
    ) -> Self::RegisterVector {
        let products = zip_bits(self, a, b, |a, b| {
            ((a << 16 >> 16) * (b << 16 >> 16)).wrapping_add((a >> 16) * (b >> 16))
        });
        zip_bits(self, sums, products, i32::wrapping_sub)
    }

    /// Moves each odd lane to the even one before it, and leaves zeros behind.
    #[inline(always)]
    fn odd_lanes(self, x: Self::RegisterVector) -> Self::RegisterVector {
        let mut lanes = [0.0; LANES];
        self.store(x, &mut lanes);
        self.load(&std::array::from_fn(|i| {
            if i % 2 == 0 { lanes[i + 1] } else { 0.0 }
        }))
    }

    /// Like [`Simd::prefetch_l1`], but only into L2.
    #[inline(always)]
    fn prefetch_l2<T>(self, x: *const T) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: a hint, which cannot fault.
        unsafe {
            std::arch::x86_64::_mm_prefetch(x.cast(), std::arch::x86_64::_MM_HINT_T1);
        }
        #[cfg(not(target_arch = "x86_64"))]
        self.prefetch_l1(x);
    }

    /// Multiplies `M` rows of activations, starting at `row`, by a panel of int16 weights.
    ///
    /// For each block, in order: `y += integer * (scale of weights * scale of activations)`, fused.
    fn matmul_int16<const M: usize>(
        self,
        weights: &[u8],
        acts: &Int16ActivationsView<'_>,
        row: usize,
    ) -> [F32Lanes; M];

    /// [`Simd::matmul_int16`] for two panels. With enough registers, each activation is loaded once for both.
    #[inline(always)]
    fn matmul_int16_pair<const M: usize>(
        self,
        [a, b]: [&[u8]; 2],
        acts: &Int16ActivationsView<'_>,
        row: usize,
    ) -> [[F32Lanes; M]; 2] {
        [
            self.matmul_int16(a, acts, row),
            self.matmul_int16(b, acts, row),
        ]
    }
}

/// Combines two vectors lane by lane, as 32-bit integers.
#[inline(always)]
fn zip_bits<S: Simd>(
    simd: S,
    a: S::RegisterVector,
    b: S::RegisterVector,
    combine: impl Fn(i32, i32) -> i32,
) -> S::RegisterVector {
    let [mut out, mut other] = [[0.0; LANES]; 2];
    simd.store(a, &mut out);
    simd.store(b, &mut other);
    for (a, b) in out.iter_mut().zip(other) {
        let bits = combine(a.to_bits().cast_signed(), b.to_bits().cast_signed());
        *a = f32::from_bits(bits.cast_unsigned());
    }
    simd.load(&out)
}

/// Kernels in plain Rust.
#[derive(Debug, Clone, Copy)]
pub struct PortableSimd;

impl Simd for PortableSimd {
    const MATMUL_TILE_ROWS: usize = 4;

    // On x86-64, `mul_add` is a call, so no accumulators stay in registers.
    const ACCUMULATOR_VECTORS: usize = if cfg!(target_arch = "x86_64") { 1 } else { 4 };

    type RegisterVector = F32Lanes;

    #[inline(always)]
    fn load(self, x: &F32Lanes) -> F32Lanes {
        *x
    }
    #[inline(always)]
    fn store(self, x: F32Lanes, to: &mut F32Lanes) {
        *to = x;
    }
    #[inline(always)]
    fn splat(self, x: f32) -> F32Lanes {
        [x; LANES]
    }
    #[inline(always)]
    fn add(self, a: F32Lanes, b: F32Lanes) -> F32Lanes {
        std::array::from_fn(|i| a[i] + b[i])
    }
    // On x86-64 without AVX2, these two are long sequences of calls and branches. Inlining them
    // into every kernel would make up half of all kernel code.
    #[cfg_attr(target_arch = "x86_64", inline(never))]
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn mul_add(self, a: F32Lanes, b: F32Lanes, c: F32Lanes) -> F32Lanes {
        std::array::from_fn(|i| a[i].mul_add(b[i], c[i]))
    }
    #[cfg_attr(target_arch = "x86_64", inline(never))]
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn widen(self, x: &[f16; LANES]) -> F32Lanes {
        #[cfg(target_arch = "aarch64")]
        return arm::widen(x);
        #[cfg(not(target_arch = "aarch64"))]
        x.map(f16::to_f32_const)
    }
    #[inline(always)]
    fn prefetch_l1<T>(self, _x: *const T) {}
    #[inline(always)]
    fn narrow(self, x: &F32Lanes) -> [f16; LANES] {
        x.map(f16::from_f32_const)
    }

    #[inline(always)]
    fn matmul_int16<const M: usize>(
        self,
        weights: &[u8],
        acts: &Int16ActivationsView<'_>,
        row: usize,
    ) -> [F32Lanes; M] {
        int16::portable(weights, acts, row)
    }
}

#[cfg(target_arch = "x86_64")]
pub mod x86 {
    //! Kernels with the instructions of x86-64 processors.

    use std::arch::asm;
    use std::arch::x86_64::*;

    use super::*;

    /// Runs a closure that is inlined and compiled with AVX-512 instructions.
    ///
    /// # Safety
    /// The processor has them.
    #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c,popcnt")]
    pub fn with_avx512<R>(run: impl FnOnce() -> R) -> R {
        run()
    }

    /// Runs a closure that is inlined and compiled with AVX2 instructions.
    ///
    /// # Safety
    /// The processor has them.
    #[target_feature(enable = "avx2,fma,f16c,popcnt")]
    pub fn with_avx2<R>(run: impl FnOnce() -> R) -> R {
        run()
    }

    /// Adds the products of two pairs of words to each sum. The compiler would turn the intrinsic for this into
    /// two instructions (`tests/upstream/vpdpwssd_is_split.sh`).
    ///
    /// # Safety
    /// The processor has VNNI.
    #[inline]
    #[target_feature(enable = "avx512f")]
    pub unsafe fn add_pairs(mut sums: __m512i, a: __m512i, b: __m512i) -> __m512i {
        // SAFETY: uses only registers, and the processor has the instruction.
        unsafe {
            asm!(
                "vpdpwssd {}, {}, {}",
                inout(zmm_reg) sums,
                in(zmm_reg) a,
                in(zmm_reg) b,
                options(pure, nomem, nostack, preserves_flags),
            );
        }
        sums
    }

    /// Exists only inside [`with_avx2`].
    #[derive(Debug, Clone, Copy)]
    pub struct Avx2Simd;

    /// Exists only inside [`with_avx512`].
    #[derive(Debug, Clone, Copy)]
    pub struct Avx512Simd {
        pub has_vnni: bool,
    }

    /// # Safety
    /// The processor has F16C.
    #[inline(always)]
    unsafe fn narrow(x: &F32Lanes) -> [f16; LANES] {
        // SAFETY: reads 64 bytes of `x`, writes 32 bytes of `out`.
        unsafe {
            let mut out = [f16::ZERO; LANES];
            let half = |at| {
                _mm256_cvtps_ph(
                    _mm256_loadu_ps(x.as_ptr().add(at)),
                    _MM_FROUND_TO_NEAREST_INT,
                )
            };
            _mm_storeu_si128(out.as_mut_ptr().cast(), half(0));
            _mm_storeu_si128(out.as_mut_ptr().add(8).cast(), half(8));
            out
        }
    }

    #[inline(always)]
    fn prefetch_l1<T>(x: *const T) {
        // SAFETY: a hint, which cannot fault.
        unsafe { _mm_prefetch(x.cast(), _MM_HINT_T0) }
    }

    /// Evaluates an expression for both halves of some AVX2 vectors, which it sees as integers.
    macro_rules! on_halves {
        ($($x:ident),+ => $run:expr) => {
            [
                { $(let $x = _mm256_castps_si256($x[0]);)+ _mm256_castsi256_ps($run) },
                { $(let $x = _mm256_castps_si256($x[1]);)+ _mm256_castsi256_ps($run) },
            ]
        };
    }

    /// The same for AVX-512 vectors.
    macro_rules! on_integers {
        ($($x:ident),+ => $run:expr) => {{
            $(let $x = _mm512_castps_si512($x);)+
            _mm512_castsi512_ps($run)
        }};
    }

    impl Simd for Avx2Simd {
        const MATMUL_TILE_ROWS: usize = 4;

        const ACCUMULATOR_VECTORS: usize = 6;

        type RegisterVector = [__m256; 2];

        #[inline(always)]
        fn mask_at_least(self, x: &F32Lanes, threshold: f32) -> u16 {
            let [low, high] = self.load(x);
            // SAFETY: the processor has the instructions where there is an `Avx2`.
            unsafe {
                let threshold = _mm256_set1_ps(threshold);
                let low = _mm256_movemask_ps(_mm256_cmp_ps(low, threshold, _CMP_GE_OQ));
                let high = _mm256_movemask_ps(_mm256_cmp_ps(high, threshold, _CMP_GE_OQ));
                (low | high << 8) as u16
            }
        }
        #[inline(always)]
        fn splat_pair(self, x: &[f32; 2]) -> [__m256; 2] {
            // SAFETY: as above; reads the 8 bytes of `x`.
            unsafe {
                [_mm256_castpd_ps(_mm256_set1_pd(x.as_ptr().cast::<f64>().read_unaligned())); 2]
            }
        }
        #[inline(always)]
        fn pairwise_add(self, x: &[CacheAlignedF32Lanes; 2]) -> [__m256; 2] {
            let mut out = self.splat(0.0);
            for (out, x) in out.iter_mut().zip(x) {
                let [low, high] = self.load(&x.0);
                // SAFETY: as above.
                *out = unsafe {
                    let sums = _mm256_castps_pd(_mm256_hadd_ps(low, high));
                    _mm256_castpd_ps(_mm256_permute4x64_pd(sums, 0b11_01_10_00))
                };
            }
            out
        }
        #[inline(always)]
        fn max_magnitude(self, largest: [__m256; 2], x: [__m256; 2]) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe {
                on_halves!(largest, x => _mm256_max_epi32(largest, _mm256_and_si256(x, _mm256_set1_epi32(i32::MAX))))
            }
        }
        #[inline(always)]
        fn pair_words(self, low: [__m256; 2], high: [__m256; 2]) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe {
                on_halves!(low, high => _mm256_blend_epi16(low, _mm256_slli_epi32(high, 16), 0xaa))
            }
        }
        #[inline(always)]
        fn sub_word_products(
            self,
            sums: [__m256; 2],
            a: [__m256; 2],
            b: [__m256; 2],
        ) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe { on_halves!(sums, a, b => _mm256_sub_epi32(sums, _mm256_madd_epi16(a, b))) }
        }
        #[inline(always)]
        fn odd_lanes(self, x: [__m256; 2]) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe { on_halves!(x => _mm256_srli_epi64(x, 32)) }
        }
        #[inline(always)]
        fn load(self, x: &F32Lanes) -> [__m256; 2] {
            // SAFETY: the processor has the instructions where there is an `Avx2`; reads 64 bytes
            // of `x`.
            unsafe {
                [
                    _mm256_loadu_ps(x.as_ptr()),
                    _mm256_loadu_ps(x.as_ptr().add(8)),
                ]
            }
        }
        #[inline(always)]
        fn store(self, x: [__m256; 2], to: &mut F32Lanes) {
            // SAFETY: as above; writes 64 bytes of `to`.
            unsafe {
                _mm256_storeu_ps(to.as_mut_ptr(), x[0]);
                _mm256_storeu_ps(to.as_mut_ptr().add(8), x[1]);
            }
        }
        #[inline(always)]
        fn splat(self, x: f32) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe { [_mm256_set1_ps(x); 2] }
        }
        #[inline(always)]
        fn add(self, a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe { [_mm256_add_ps(a[0], b[0]), _mm256_add_ps(a[1], b[1])] }
        }
        #[inline(always)]
        fn mul_add(self, a: [__m256; 2], b: [__m256; 2], c: [__m256; 2]) -> [__m256; 2] {
            // SAFETY: as above.
            unsafe {
                [
                    _mm256_fmadd_ps(a[0], b[0], c[0]),
                    _mm256_fmadd_ps(a[1], b[1], c[1]),
                ]
            }
        }
        #[inline(always)]
        fn widen(self, x: &[f16; LANES]) -> [__m256; 2] {
            // SAFETY: as above; reads 32 bytes of `x`.
            unsafe {
                let half = |at| _mm256_cvtph_ps(_mm_loadu_si128(x.as_ptr().add(at).cast()));
                [half(0), half(8)]
            }
        }
        #[inline(always)]
        fn prefetch_l1<T>(self, x: *const T) {
            prefetch_l1(x);
        }
        #[inline(always)]
        fn narrow(self, x: &F32Lanes) -> [f16; LANES] {
            // SAFETY: as above.
            unsafe { narrow(x) }
        }

        #[inline(always)]
        fn matmul_int16<const M: usize>(
            self,
            weights: &[u8],
            acts: &Int16ActivationsView<'_>,
            row: usize,
        ) -> [F32Lanes; M] {
            // SAFETY: the processor has the instructions where there is an `Avx2`.
            unsafe { int16::x86::avx2(weights, acts, row) }
        }
    }

    impl Simd for Avx512Simd {
        const MATMUL_TILE_ROWS: usize = 8;

        const ACCUMULATOR_VECTORS: usize = 16;

        type RegisterVector = __m512;

        #[inline(always)]
        fn mask_at_least(self, x: &F32Lanes, threshold: f32) -> u16 {
            // SAFETY: the processor has the instructions where there is an `Avx512`.
            unsafe { _mm512_cmp_ps_mask(self.load(x), self.splat(threshold), _CMP_GE_OQ) }
        }
        #[inline(always)]
        fn compress(self, x: &F32Lanes, mask: u16, to: &mut F32Lanes) {
            // SAFETY: as above.
            self.store(unsafe { _mm512_maskz_compress_ps(mask, self.load(x)) }, to);
        }
        #[inline(always)]
        fn splat_pair(self, x: &[f32; 2]) -> __m512 {
            // SAFETY: as above; reads the 8 bytes of `x`.
            unsafe { _mm512_castpd_ps(_mm512_set1_pd(x.as_ptr().cast::<f64>().read_unaligned())) }
        }
        #[inline(always)]
        fn pairwise_add(self, x: &[CacheAlignedF32Lanes; 2]) -> __m512 {
            let a = self.load(&x[0].0);
            let b = self.load(&x[1].0);
            // SAFETY: as above.
            unsafe {
                let even =
                    _mm512_setr_epi32(0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
                let odd = _mm512_add_epi32(even, _mm512_set1_epi32(1));
                _mm512_add_ps(
                    _mm512_permutex2var_ps(a, even, b),
                    _mm512_permutex2var_ps(a, odd, b),
                )
            }
        }
        #[inline(always)]
        fn max_magnitude(self, largest: __m512, x: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe {
                on_integers!(largest, x => _mm512_max_epi32(largest, _mm512_and_si512(x, _mm512_set1_epi32(i32::MAX))))
            }
        }
        #[inline(always)]
        fn pair_words(self, low: __m512, high: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe {
                on_integers!(low, high => _mm512_mask_blend_epi16(0xaaaa_aaaa, low, _mm512_slli_epi32(high, 16)))
            }
        }
        #[inline(always)]
        fn sub_word_products(self, sums: __m512, a: __m512, b: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe { on_integers!(sums, a, b => _mm512_sub_epi32(sums, _mm512_madd_epi16(a, b))) }
        }
        #[inline(always)]
        fn odd_lanes(self, x: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe { on_integers!(x => _mm512_srli_epi64(x, 32)) }
        }
        #[inline(always)]
        fn load(self, x: &F32Lanes) -> __m512 {
            // SAFETY: the processor has the instructions where there is an `Avx512`; reads 64 bytes
            // of `x`.
            unsafe { _mm512_loadu_ps(x.as_ptr()) }
        }
        #[inline(always)]
        fn store(self, x: __m512, to: &mut F32Lanes) {
            // SAFETY: as above; writes 64 bytes of `to`.
            unsafe { _mm512_storeu_ps(to.as_mut_ptr(), x) }
        }
        #[inline(always)]
        fn splat(self, x: f32) -> __m512 {
            // SAFETY: as above.
            unsafe { _mm512_set1_ps(x) }
        }
        #[inline(always)]
        fn add(self, a: __m512, b: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe { _mm512_add_ps(a, b) }
        }
        #[inline(always)]
        fn mul_add(self, a: __m512, b: __m512, c: __m512) -> __m512 {
            // SAFETY: as above.
            unsafe { _mm512_fmadd_ps(a, b, c) }
        }
        #[inline(always)]
        fn widen(self, x: &[f16; LANES]) -> __m512 {
            // SAFETY: as above; reads 32 bytes of `x`.
            unsafe { _mm512_cvtph_ps(_mm256_loadu_si256(x.as_ptr().cast())) }
        }
        #[inline(always)]
        fn prefetch_l1<T>(self, x: *const T) {
            prefetch_l1(x);
        }
        #[inline(always)]
        fn narrow(self, x: &F32Lanes) -> [f16; LANES] {
            // SAFETY: as above.
            unsafe { narrow(x) }
        }

        #[inline(always)]
        fn matmul_int16<const M: usize>(
            self,
            weights: &[u8],
            acts: &Int16ActivationsView<'_>,
            row: usize,
        ) -> [F32Lanes; M] {
            self.matmul_int16_panels([weights], acts, row)[0]
        }

        #[inline(always)]
        fn matmul_int16_pair<const M: usize>(
            self,
            weights: [&[u8]; 2],
            acts: &Int16ActivationsView<'_>,
            row: usize,
        ) -> [[F32Lanes; M]; 2] {
            self.matmul_int16_panels(weights, acts, row)
        }
    }

    impl Avx512Simd {
        #[inline(always)]
        fn matmul_int16_panels<const M: usize, const N: usize>(
            self,
            weights: [&[u8]; N],
            acts: &Int16ActivationsView<'_>,
            row: usize,
        ) -> [[F32Lanes; M]; N] {
            // SAFETY: the processor has the instructions where there is an `Avx512`, and VNNI if it
            // says so.
            unsafe {
                if self.has_vnni {
                    int16::x86::avx512::<M, N, true>(weights, acts, row)
                } else {
                    int16::x86::avx512::<M, N, false>(weights, acts, row)
                }
            }
        }
    }
}

#[cfg(target_arch = "aarch64")]
pub mod arm {
    //! Instructions that every 64-bit ARM processor has.

    use std::arch::aarch64::*;
    use std::arch::asm;

    use super::*;

    /// Converts to f32, with an instruction that every 64-bit ARM processor has.
    #[inline(always)]
    pub fn widen(x: &[f16; LANES]) -> F32Lanes {
        let bytes = x.map(f16::to_le_bytes);
        lanes([0, 4, 8, 12].map(|at| widen_four(bytes[at..].as_flattened())))
    }

    /// Converts four f16 values to f32.
    #[inline(always)]
    pub fn widen_four(bytes: &[u8]) -> float32x4_t {
        let wide;
        // SAFETY: reads the 8 bytes of the slice, and otherwise uses only registers.
        unsafe {
            asm!(
                "fcvtl {0:v}.4s, {1:v}.4h",
                lateout(vreg) wide,
                in(vreg) vld1_u8(bytes[..8].as_ptr()),
                options(pure, nomem, nostack),
            );
        }
        wide
    }

    #[inline(always)]
    pub fn lanes(quarters: [float32x4_t; 4]) -> F32Lanes {
        // SAFETY: both are 16 floats.
        unsafe { std::mem::transmute(quarters) }
    }
}
