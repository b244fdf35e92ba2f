//! The matmul of one row in plain Rust. It defines what every other kernel must compute.

use super::PrequantizedLayout;
use crate::integers::Q8ActivationBlock;
use crate::isa::{F32Lanes, LANES, QUANT_BLOCK_SIZE};

#[inline(never)]
pub fn multiply(layout: &PrequantizedLayout, panel: &[u8], acts: &[Q8ActivationBlock]) -> F32Lanes {
    let run = layout.scheme.sub_block_size.unwrap_or(QUANT_BLOCK_SIZE);
    let mut out = [0.0; LANES];
    for span in layout.iter_spans(panel) {
        for (block, act) in span
            .blocks
            .chunks_exact(layout.block_bytes())
            .zip(&acts[span.columns.start / QUANT_BLOCK_SIZE..])
        {
            for (lane, out) in out.iter_mut().enumerate() {
                let product = |k| i32::from(layout.code(block, lane, k)) * i32::from(act.values[k]);
                for first in (0..QUANT_BLOCK_SIZE).step_by(run) {
                    let sum: i32 = (first..first + run).map(product).sum();
                    let [scale, offset] = layout.run_factors(
                        layout.header_factors(span.header, lane),
                        block,
                        lane,
                        first,
                    );
                    *out = (sum as f32).mul_add(scale * act.scale, *out);
                    *out = offset.mul_add(act.run_sum(run, first / run), *out);
                }
            }
        }
    }
    out
}
