//! The product of one row in plain Rust. It defines what every other kernel must compute.

use super::Layout;
use crate::integers::Narrow;
use crate::isa::{BLOCK, LANES, Lanes};

#[inline(never)]
pub fn multiply(layout: &Layout, group: &[u8], acts: &[Narrow]) -> Lanes {
    let run = layout.scheme.run.unwrap_or(BLOCK);
    let mut out = [0.0; LANES];
    for (span, header, blocks) in layout.parts(group) {
        for (block, act) in blocks
            .chunks_exact(layout.block_bytes())
            .zip(&acts[span.start / BLOCK..])
        {
            for (lane, out) in out.iter_mut().enumerate() {
                let product = |k| i32::from(layout.code(block, lane, k)) * i32::from(act.values[k]);
                for first in (0..BLOCK).step_by(run) {
                    let sum: i32 = (first..first + run).map(product).sum();
                    let [scale, offset] =
                        layout.of_run(layout.line(header, lane), block, lane, first);
                    *out = (sum as f32).mul_add(scale * act.scale, *out);
                    *out = offset.mul_add(act.sum_of(run, first / run), *out);
                }
            }
        }
    }
    out
}
