//! Hopper's TMA: copies of a box of bytes, in three dimensions, into a swizzled tile of shared memory.

use super::access::Address;
use super::{Action, Operands, barriers, compute, unknown};
use crate::Result;
use crate::memory::{PARAMETERS, inverted};
use crate::warp::Copying;

/// What `cuTensorMapEncodeTiled` writes. The innermost dimension comes first.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct TensorMap {
    pub address: u64,
    pub sizes: [u64; 3],
    pub strides: [u64; 2],
    /// A box is as wide as its swizzle, and lies in one plane of the second dimension.
    pub box_bytes: u64,
    pub box_rows: u64,
}

impl TensorMap {
    fn decode(bytes: &[u8]) -> Self {
        let word = |index: usize| u64::from_ne_bytes(bytes.as_chunks().0[index]);
        Self {
            address: word(0),
            sizes: [1, 2, 3].map(word),
            strides: [4, 5].map(word),
            box_bytes: word(6),
            box_rows: word(7),
        }
    }
}

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match words[3..] {
        ["prefetch", "tensor", "3d", "L2", "global"] => compute(|_, _| Ok(())),
        [
            "tensor",
            "3d",
            "shared::cluster",
            "global",
            "mbarrier::complete_tx::bytes",
            "L2::cache_hint",
        ] => copy_box(operands),
        _ => unknown(),
    }
}

/// Until its barrier opens, the target holds NaN.
fn copy_box(operands: &mut Operands<'_, '_>) -> Result<Action> {
    let to = Address::of(operands, 0, &[])?;
    // The parser takes the map and its coordinates for two operands.
    let map = operands
        .names
        .operand(operands.text(1)?.trim_start_matches('['))?;
    let coordinates = operands.text(2)?.trim_matches(['{', '}', ']']).split(',');
    let coordinates: Vec<_> = coordinates
        .map(|name| operands.names.operand(name.trim()))
        .collect::<Result<_>>()?;
    let barrier = Address::of(operands, 3, &[])?;
    compute(move |warp, block| {
        if warp.active.count_ones() != 1 {
            return Err("several lanes copy a box".into());
        }
        let lane = warp.active.trailing_zeros() as usize;
        let start = warp.get::<u64>(map)[lane].wrapping_sub(PARAMETERS) as usize;
        let encoded = block
            .parameters
            .get(start..start.saturating_add(size_of::<TensorMap>()));
        let encoded = inverted(
            encoded
                .filter(|_| start.is_multiple_of(64))
                .ok_or("a tensor map is no aligned parameter")?,
        );
        let map = TensorMap::decode(&encoded);
        let [byte, plane, first_row] =
            [0, 1, 2].map(|axis| u64::from(warp.get::<u32>(coordinates[axis])[lane]));
        let (to, bytes) = (to.get(warp)[lane], map.box_rows * map.box_bytes);
        let target = block.own.shared.get_mut(to as usize..(to + bytes) as usize);
        let target =
            target.filter(|_| to.is_multiple_of(8 * map.box_bytes) && byte.is_multiple_of(16));
        target
            .ok_or("a box is misaligned, or lies beyond shared memory")?
            .fill(0);

        let mut copies = Vec::new();
        for place in (0..bytes).step_by(16) {
            let (row, column) = (
                first_row + place / map.box_bytes,
                byte + place % map.box_bytes,
            );
            let size = map.sizes[0].saturating_sub(column).min(16) as usize;
            let mut unit = [!0; 16];
            if size > 0 && plane < map.sizes[1] && row < map.sizes[2] {
                let from = map.address + row * map.strides[1] + plane * map.strides[0] + column;
                unit[..size].copy_from_slice(block.global.range(from, size)?);
                block
                    .counters
                    .load_sectors(column.is_multiple_of(32).into());
            }
            let plain = to + place;
            let offset = (plain ^ (plain >> 7 & (map.box_bytes / 16 - 1)) << 4) as usize;
            copies.push(Copying {
                lane,
                group: 0,
                offset,
                bytes: unit,
                size: 16,
            });
        }
        barriers::update(barrier, warp, block, |_, barrier| {
            barrier.missing_bytes -= bytes as i64;
            barrier.copies.extend(copies);
            Ok(())
        })
    })
}
