//! The instructions of NEON with dot products, for `matmul`.

use std::arch::aarch64::*;
use std::arch::asm;
use std::array::from_fn;

use super::matmul::kernel;

#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct NeonQuantVector([int32x4_t; 4]);

/// Applies an instruction for floats to each register.
macro_rules! floats {
    ($op:ident($($x:expr),*)) => {
        Self(from_fn(|i| vreinterpretq_s32_f32($op($(vreinterpretq_f32_s32($x.0[i])),*))))
    };
}

kernel! {
    NeonQuantVector, features: "neon,dotprod", pairs: false;

    fn splat(bits: u32) {
        Self([vdupq_n_s32(bits.cast_signed()); 4])
    }
    fn widen(bytes: &[u8]) {
        let [a, b] = [0, 8].map(|at| vmovl_s8(vld1_s8(bytes[at..][..8].as_ptr().cast())));
        let quarters = [vget_low_s16(a), vget_high_s16(a), vget_low_s16(b), vget_high_s16(b)];
        Self(from_fn(|i| vmovl_s16(quarters[i])))
    }
    fn and(self, other: Self) {
        Self(from_fn(|i| vandq_s32(self.0[i], other.0[i])))
    }
    fn add(self, other: Self) {
        Self(from_fn(|i| vaddq_s32(self.0[i], other.0[i])))
    }
    fn shift(self, by: i32) {
        let shift = |x| vshlq_u32(vreinterpretq_u32_s32(x), vdupq_n_s32(by));
        Self(from_fn(|i| vreinterpretq_s32_u32(shift(self.0[i]))))
    }
    fn dot(self, codes: Self, acts: Self) {
        let mut sums = self.0;
        for (i, sum) in sums.iter_mut().enumerate() {
            asm!(
                ".arch_extension dotprod",
                "sdot {:v}.4s, {:v}.16b, {:v}.16b",
                inout(vreg) *sum,
                in(vreg) codes.0[i],
                in(vreg) acts.0[i],
                options(pure, nomem, nostack, preserves_flags),
            );
        }
        Self(sums)
    }
    fn total(self) {
        self
    }
    fn float(self) {
        Self(from_fn(|i| vreinterpretq_s32_f32(vcvtq_f32_s32(self.0[i]))))
    }
    fn times(self, other: Self) {
        floats!(vmulq_f32(self, other))
    }
    fn fused(self, factor: Self, sum: Self) {
        floats!(vfmaq_f32(sum, self, factor))
    }
}
