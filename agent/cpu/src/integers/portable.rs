//! The matmuls of one row in plain Rust. They define what every other kernel must compute.

use super::{Q8ActivationBlock, Q16ActivationBlock};
use crate::isa::{
    F32Lanes, INT8_PANEL_BLOCK_BYTES, LANES, QUANT_BLOCK_SIZE, SYMMETRIC_INT4_PANEL_BLOCK_BYTES,
    f16_at, weight_index,
};

#[inline(never)]
pub fn int4<const BYTES: usize>(weights: &[[u8; BYTES]], acts: &[Q8ActivationBlock]) -> F32Lanes {
    let mut out = [0.0; LANES];
    for (block, act) in weights.iter().zip(acts) {
        for (lane, out) in out.iter_mut().enumerate() {
            let mut sum = 0_i32;
            for k in 0..QUANT_BLOCK_SIZE / 2 {
                let byte = block[weight_index(k, lane)];
                sum += i32::from(byte & 15) * i32::from(act.values[k]);
                sum += i32::from(byte >> 4) * i32::from(act.values[k + QUANT_BLOCK_SIZE / 2]);
            }
            let scale = f16_at(block, LANES * QUANT_BLOCK_SIZE / 2 + 2 * lane);
            let minimum = match BYTES {
                SYMMETRIC_INT4_PANEL_BLOCK_BYTES => -8.0 * scale,
                _ => f16_at(block, SYMMETRIC_INT4_PANEL_BLOCK_BYTES + 2 * lane),
            };
            *out = (sum as f32).mul_add(scale * act.scale, *out);
            *out = minimum.mul_add(act.sum, *out);
        }
    }
    out
}

#[inline(never)]
pub fn int8(weights: &[[u8; INT8_PANEL_BLOCK_BYTES]], acts: &[Q16ActivationBlock]) -> F32Lanes {
    let mut out = [0.0; LANES];
    for (block, act) in weights.iter().zip(acts) {
        for (lane, out) in out.iter_mut().enumerate() {
            let product = |k| {
                i32::from(block[weight_index(k, lane)].cast_signed())
                    * i32::from(act.values[k % 2][k / 2])
            };
            let sum: i32 = (0..QUANT_BLOCK_SIZE).map(product).sum();
            *out = (sum as f32).mul_add(
                f16_at(block, LANES * QUANT_BLOCK_SIZE + 2 * lane) * act.scale,
                *out,
            );
        }
    }
    out
}
