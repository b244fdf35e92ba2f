//! The products of one row in plain Rust. They define what every other kernel must compute.

use super::{Narrow, Wide};
use crate::isa::{BLOCK, INT8_BYTES, LANES, Lanes, SYMMETRIC_BYTES, half_at, position};

#[inline(never)]
pub fn int4<const BYTES: usize>(weights: &[[u8; BYTES]], acts: &[Narrow]) -> Lanes {
    let mut out = [0.0; LANES];
    for (block, act) in weights.iter().zip(acts) {
        for (lane, out) in out.iter_mut().enumerate() {
            let mut sum = 0_i32;
            for k in 0..BLOCK / 2 {
                let byte = block[position(k, lane)];
                sum += i32::from(byte & 15) * i32::from(act.values[k]);
                sum += i32::from(byte >> 4) * i32::from(act.values[k + BLOCK / 2]);
            }
            let scale = half_at(block, LANES * BLOCK / 2 + 2 * lane);
            let minimum = match BYTES {
                SYMMETRIC_BYTES => -8.0 * scale,
                _ => half_at(block, SYMMETRIC_BYTES + 2 * lane),
            };
            *out = (sum as f32).mul_add(scale * act.scale, *out);
            *out = minimum.mul_add(act.sum, *out);
        }
    }
    out
}

#[inline(never)]
pub fn int8(weights: &[[u8; INT8_BYTES]], acts: &[Wide]) -> Lanes {
    let mut out = [0.0; LANES];
    for (block, act) in weights.iter().zip(acts) {
        for (lane, out) in out.iter_mut().enumerate() {
            let product = |k| {
                i32::from(block[position(k, lane)].cast_signed())
                    * i32::from(act.values[k % 2][k / 2])
            };
            let sum: i32 = (0..BLOCK).map(product).sum();
            *out = (sum as f32).mul_add(half_at(block, LANES * BLOCK + 2 * lane) * act.scale, *out);
        }
    }
    out
}
