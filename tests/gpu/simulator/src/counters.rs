//! What a launch costs on a card, counted for each instruction of each warp.

use crate::warp::{LANES, Lanes, Mask, has, lanes};

/// Global memory moves in sectors of this many bytes.
const SECTOR: u64 = 32;

/// Shared memory serves this many bytes at once, four from each of its banks.
const BANKS_BYTES: usize = 128;

#[derive(Debug, Default, Clone, Copy)]
pub struct Counters {
    /// Multiply-adds on tensor cores, and fused ones outside of them.
    pub tensor: u64,
    pub scalar: u64,
    /// Sectors that warps ask for, before any cache.
    sectors: u64,
    /// Those of them that are loaded.
    pub loaded: u64,
    /// Passes over shared memory without conflicts, and those that conflicts add.
    shared: u64,
    conflicts: u64,
}

impl Counters {
    pub fn load_sectors(&mut self, count: u64) {
        self.sectors += count;
        self.loaded += count;
    }

    /// Accesses are aligned and have at most 16 bytes, so each lies in one sector.
    pub fn global(&mut self, addresses: &Lanes<u64>, active: Mask, is_store: bool) {
        let mut all = *addresses;
        let mut count = LANES;
        if active != Mask::MAX {
            count = lanes(active)
                .zip(&mut all)
                .map(|(lane, to)| *to = addresses[lane])
                .count();
        }
        let used = &mut all[..count];
        if !used.is_sorted() {
            used.sort_unstable();
        }
        let sectors = used.chunk_by(|a, b| a ^ b < SECTOR).count() as u64;
        self.sectors += sectors;
        self.loaded += if is_store { 0 } else { sectors };
    }

    /// Wide accesses take a pass for each half or quarter of the warp. In a pass, different words of
    /// one bank conflict, while the same word is broadcast.
    #[inline(always)]
    pub fn shared(&mut self, addresses: &Lanes<u64>, active: Mask, bytes: usize) {
        let unit = bytes.max(4);
        let width = BANKS_BYTES / unit;
        for first in (0..LANES).step_by(width) {
            let banks = addresses[first..first + width]
                .iter()
                .fold(0_u32, |banks, address| {
                    banks | 1 << (*address as usize / unit % width)
                });
            if active == Mask::MAX && banks.count_ones() as usize == width {
                self.shared += 1;
                continue;
            }
            let mut counts = [0_u8; LANES];
            let mut words = [u32::MAX; LANES];
            for lane in (first..first + width).filter(|lane| has(active, *lane)) {
                let word = addresses[lane] as u32 / unit as u32;
                let count = &mut counts[word as usize % width];
                *count += u8::from(*count == 0 || !words.contains(&word));
                words[lane] = word;
            }
            let passes = u64::from(counts.into_iter().fold(0, u8::max));
            self.shared += passes.min(1);
            self.conflicts += passes.saturating_sub(1);
        }
    }
}

impl std::fmt::Display for Counters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            tensor,
            scalar,
            sectors,
            shared,
            conflicts,
            ..
        } = self;
        write!(f, "{tensor} {scalar} {sectors} {shared} {conflicts}")
    }
}
