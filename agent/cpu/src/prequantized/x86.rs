//! The instructions of AVX2 and AVX-512 for `matmul`, each with and without VNNI.

use std::arch::asm;
use std::arch::x86_64::*;

use super::matmul::kernel;
use crate::integers::avx2::{IntegerDotProduct, MaddDotProduct, VnniDotProduct};

#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Avx2QuantVector<const VNNI: bool>([__m256i; 2]);

#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Avx512QuantVector<const VNNI: bool>(__m512i);

/// Applies an instruction to both registers.
macro_rules! both {
    ($op:ident($($x:expr),*)) => {
        Self([$op($($x.0[0]),*), $op($($x.0[1]),*)])
    };
    (floats $op:ident($($x:expr),*)) => {
        Self([
            _mm256_castps_si256($op($(_mm256_castsi256_ps($x.0[0])),*)),
            _mm256_castps_si256($op($(_mm256_castsi256_ps($x.0[1])),*)),
        ])
    };
}

/// Applies an instruction for floats to the one register.
macro_rules! floats {
    ($op:ident($($x:expr),*)) => {
        Self(_mm512_castps_si512($op($(_mm512_castsi512_ps($x.0)),*)))
    };
}

kernel! {
    Avx2QuantVector<VNNI>, features: "avx2,fma", pairs: !VNNI;

    fn splat(bits: u32) {
        Self([_mm256_set1_epi32(bits.cast_signed()); 2])
    }
    fn widen(bytes: &[u8]) {
        Self([
            _mm256_cvtepi8_epi32(_mm_loadl_epi64(bytes[..8].as_ptr().cast())),
            _mm256_cvtepi8_epi32(_mm_loadl_epi64(bytes[8..16].as_ptr().cast())),
        ])
    }
    fn and(self, other: Self) {
        both!(_mm256_and_si256(self, other))
    }
    fn add(self, other: Self) {
        both!(_mm256_add_epi32(self, other))
    }
    fn shift(self, by: i32) {
        match by {
            0.. => both!(_mm256_sllv_epi32(self, Self::splat(by.unsigned_abs()))),
            _ => both!(_mm256_srlv_epi32(self, Self::splat(by.unsigned_abs()))),
        }
    }
    fn dot(self, codes: Self, acts: Self) {
        let mut sums = self.0;
        for (half, sum) in sums.iter_mut().enumerate() {
            if VNNI {
                VnniDotProduct::bytes(sum, codes.0[half], acts.0[half]);
            } else {
                MaddDotProduct::bytes(sum, codes.0[half], acts.0[half]);
            }
        }
        Self(sums)
    }
    fn total(self) {
        if VNNI { self } else { both!(_mm256_madd_epi16(self, Self::splat(0x0001_0001))) }
    }
    fn float(self) {
        Self([
            _mm256_castps_si256(_mm256_cvtepi32_ps(self.0[0])),
            _mm256_castps_si256(_mm256_cvtepi32_ps(self.0[1])),
        ])
    }
    fn times(self, other: Self) {
        both!(floats _mm256_mul_ps(self, other))
    }
    fn fused(self, factor: Self, sum: Self) {
        both!(floats _mm256_fmadd_ps(self, factor, sum))
    }
}

kernel! {
    Avx512QuantVector<VNNI>, features: "avx512f,avx512bw", pairs: !VNNI;

    fn splat(bits: u32) {
        Self(_mm512_set1_epi32(bits.cast_signed()))
    }
    fn widen(bytes: &[u8]) {
        Self(_mm512_cvtepi8_epi32(_mm_loadu_si128(bytes[..16].as_ptr().cast())))
    }
    fn and(self, other: Self) {
        Self(_mm512_and_si512(self.0, other.0))
    }
    fn add(self, other: Self) {
        Self(_mm512_add_epi32(self.0, other.0))
    }
    fn shift(self, by: i32) {
        match by {
            0.. => Self(_mm512_sllv_epi32(self.0, _mm512_set1_epi32(by))),
            _ => Self(_mm512_srlv_epi32(self.0, _mm512_set1_epi32(-by))),
        }
    }
    fn dot(self, codes: Self, acts: Self) {
        if VNNI {
            Self(add_quads(self.0, codes.0, acts.0))
        } else {
            Self(_mm512_add_epi16(self.0, _mm512_maddubs_epi16(codes.0, acts.0)))
        }
    }
    fn total(self) {
        if VNNI { self } else { Self(_mm512_madd_epi16(self.0, _mm512_set1_epi16(1))) }
    }
    fn float(self) {
        Self(_mm512_castps_si512(_mm512_cvtepi32_ps(self.0)))
    }
    fn times(self, other: Self) {
        floats!(_mm512_mul_ps(self, other))
    }
    fn fused(self, factor: Self, sum: Self) {
        floats!(_mm512_fmadd_ps(self, factor, sum))
    }
}

/// In assembly, so that its callers need not be compiled for VNNI.
///
/// # Safety
/// The processor has AVX-512 with VNNI.
#[inline]
#[target_feature(enable = "avx512f")]
unsafe fn add_quads(mut sum: __m512i, codes: __m512i, acts: __m512i) -> __m512i {
    // SAFETY: uses only registers, and the processor has the instruction.
    unsafe {
        asm!(
            "vpdpbusd {}, {}, {}",
            inout(zmm_reg) sum,
            in(zmm_reg) codes,
            in(zmm_reg) acts,
            options(pure, nomem, nostack, preserves_flags),
        );
    }
    sum
}
