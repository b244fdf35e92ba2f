//! Hopper's `wgmma`, for tiles with the swizzle of 128 bytes.
//!
//! Each warp computes its own 16 rows at once, as `mma` would. So this checks descriptors and layouts, but not whether a
//! kernel waits for its results.

use std::array::from_fn;

use super::matrix::{Factor, multiply_fragments, whole_warp};
use super::{Action, Operands, compute, unknown};
use crate::Result;
use crate::warp::{Lanes, each};

/// A tile in shared memory.
struct Descriptor {
    start: usize,
    /// The bytes from one panel of 128 bytes to the next, and from eight rows to the next eight.
    panel_bytes: usize,
    eight_rows_bytes: usize,
}

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match words[1..] {
        ["fence" | "commit_group" | "wait_group", "sync", "aligned"] => compute(|_, _| Ok(())),
        ["mma_async", "sync", "aligned", shape, "f32", a, b]
            if a == b && shape.ends_with("k16") =>
        {
            multiply(operands, Factor::of(a)?)
        }
        _ => unknown(),
    }
}

fn multiply(operands: &mut Operands<'_, '_>, factor: Factor) -> Result<Action> {
    let sums = operands.list(0)?;
    let a = operands.list(1)?;
    let b = operands.one(2)?;
    let flags = (3..operands.texts.len()).map(|index| operands.constant(index));
    let (accumulates, transposes_b) = match (a.len(), &flags.collect::<Result<Vec<_>>>()?[..]) {
        (4, &[accumulates, 1, 1, transposes]) | (1, &[accumulates, 1, 1, 0, transposes]) => {
            (accumulates == 1, transposes == 1)
        }
        _ => return unknown(),
    };
    whole_warp(operands, move |warp, block| {
        let descriptor = |register| Descriptor::parse(warp.get::<u64>(register)[0]);
        let b = descriptor(b)?;
        let a: [Lanes<u32>; 4] = match a[..] {
            [a] => {
                let a = descriptor(a)?;
                let first_row = warp.index % 4 * 16;
                a.check(&block.own.shared, 64, false)?;
                from_fn(|i| {
                    a.core_matrix(&block.own.shared, first_row + i % 2 * 8, i / 2 * 8, false)
                })
            }
            _ => from_fn(|index| warp.get(a[index])),
        };
        b.check(&block.own.shared, 2 * sums.len(), transposes_b)?;
        for (tile, registers) in sums.chunks(4).enumerate() {
            let b =
                from_fn(|half| b.core_matrix(&block.own.shared, 8 * tile, 8 * half, transposes_b));
            let old = from_fn(|index| {
                if accumulates {
                    warp.get(registers[index])
                } else {
                    each(|_| 0.0)
                }
            });
            for (register, new) in registers
                .iter()
                .zip(multiply_fragments(factor, &a, &b, old))
            {
                warp.set(*register, |lane| new[lane]);
            }
        }
        block.counters.tensor += 16 * 16 * 2 * sums.len() as u64;
        Ok(())
    })
}

impl Descriptor {
    fn parse(bits: u64) -> Result<Self> {
        let field = |shift: u32| (bits >> shift & 0x3fff) as usize * 16;
        if bits >> 49 != 1 << 13 {
            return Err("only the swizzle of 128 bytes is simulated".into());
        }
        Ok(Self {
            start: field(0),
            panel_bytes: field(16),
            eight_rows_bytes: field(32),
        })
    }

    fn check(&self, shared: &[u8], rows: usize, is_transposed: bool) -> Result {
        if self.address(rows - 1, 15, is_transposed) | 127 < shared.len() {
            Ok(())
        } else {
            Err("a tile lies beyond the shared memory".into())
        }
    }

    /// The fragment of eight rows by eight numbers along K. Memory is stored inverted.
    fn core_matrix(&self, shared: &[u8], row: usize, k: usize, is_transposed: bool) -> Lanes<u32> {
        each(|lane| {
            let [low, high] = [0, 1].map(|half| {
                let at = self.address(row + lane / 4, k + lane % 4 * 2 + half, is_transposed);
                u32::from(!u16::from_le_bytes([shared[at], shared[at + 1]]))
            });
            low | high << 16
        })
    }

    fn address(&self, row: usize, k: usize, is_transposed: bool) -> usize {
        let (line, column) = if is_transposed { (k, row) } else { (row, k) };
        let line_start = line / 8 * self.eight_rows_bytes + line % 8 * 128;
        let plain = self.start + line_start + column / 64 * self.panel_bytes + column % 64 * 2;
        plain ^ (plain >> 7 & 7) << 4
    }
}
