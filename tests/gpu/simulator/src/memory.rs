//! A card's memory, and a block's view of it. Every access is checked for bounds and alignment.
//!
//! An address is the number of a region, followed by 40 bits. All bytes are stored inverted. So pages
//! that the host has never touched cost nothing, and read as NaN in every floating-point format.

use std::collections::BTreeMap;

use memmap2::{MmapMut, MmapOptions};

use crate::Result;
use crate::counters::Counters;
use crate::instructions::MemoryBarrier;
use crate::settings::SETTINGS;
use crate::warp::{LANES, Lanes, Mask, Warp, has};

const OFFSET_BITS: u32 = 40;
const OFFSET: u64 = (1 << OFFSET_BITS) - 1;

/// The generic addresses at which the other spaces begin.
pub const SHARED: u64 = 1 << OFFSET_BITS;
pub const LOCAL: u64 = 2 << OFFSET_BITS;
pub const PARAMETERS: u64 = 3 << OFFSET_BITS;

/// The allocations of one card, by their addresses.
#[derive(Default)]
pub struct Global(BTreeMap<u64, MmapMut>);

/// All that the warps of a block share.
pub struct Block<'a> {
    pub global: &'a mut Global,
    pub own: BlockMemory,
    /// That of the cluster's other blocks, by their ranks.
    pub cluster: Vec<BlockMemory>,
    pub rank: usize,
    /// How often any `mbarrier` has opened.
    pub completed_phases: u64,
    pub local_bytes: usize,
    pub parameters: Vec<u8>,
    pub counters: Counters,
    /// Whether the warps run backwards, and fragments have their second layout.
    pub is_reversed: bool,
    /// Whether the numbers that it stores in global memory are wrong.
    pub is_corrupt: bool,
    /// If set, collects the address and the former content of each global store.
    pub journal: Option<Vec<(u64, Vec<u8>)>>,
}

#[derive(Clone, Default)]
pub struct BlockMemory {
    pub shared: Vec<u8>,
    /// `local_bytes` for each thread.
    pub local: Vec<u8>,
    /// By their offsets in shared memory.
    pub barriers: BTreeMap<u32, MemoryBarrier>,
}

impl BlockMemory {
    pub fn reset(&mut self, shared_bytes: usize, local_bytes: usize) {
        for (memory, bytes) in [
            (&mut self.shared, shared_bytes),
            (&mut self.local, local_bytes),
        ] {
            memory.clear();
            memory.resize(bytes, 0);
        }
        self.barriers.clear();
    }
}

impl Global {
    /// `number` is unique in the process, so that stale and foreign addresses are never valid.
    pub fn allocate(&mut self, number: u64, bytes: usize) -> Option<u64> {
        let address = PARAMETERS + ((number + 1) << OFFSET_BITS);
        let pages = MmapOptions::new()
            .len(bytes)
            .no_reserve_swap()
            .map_anon()
            .ok()?;
        self.0.insert(address, pages);
        Some(address)
    }

    pub fn size(&self, address: u64) -> Option<usize> {
        self.0.get(&address).map(|pages| pages.len())
    }

    pub fn free(&mut self, address: u64) {
        self.0.remove(&address);
    }

    /// In a dry run, all memory is zero.
    pub fn read(&mut self, address: u64, bytes: usize) -> Result<Vec<u8>> {
        let stored = self.range(address, bytes)?;
        Ok(if SETTINGS.is_dry {
            vec![0; bytes]
        } else {
            inverted(stored)
        })
    }

    pub fn write(&mut self, address: u64, bytes: &[u8]) -> Result {
        let stored = self.range(address, bytes.len())?;
        if SETTINGS.is_dry {
            return Ok(());
        }
        stored
            .iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = !from);
        Ok(())
    }

    /// The stored bytes, which are inverted.
    pub fn range(&mut self, address: u64, bytes: usize) -> Result<&mut [u8]> {
        let region = self.region(address & !OFFSET)?;
        let start = (address & OFFSET) as usize;
        let size = region.len();
        region
            .get_mut(start..start + bytes)
            .ok_or_else(|| beyond(address, bytes, size))
    }

    fn region(&mut self, base: u64) -> Result<&mut [u8]> {
        match self.0.get_mut(&base) {
            Some(pages) => Ok(pages),
            None => Err(format!("this card has no memory at {base:#x}")),
        }
    }
}

impl Block<'_> {
    /// Turns to another block of the cluster.
    pub fn enter(&mut self, rank: usize) {
        std::mem::swap(&mut self.own, &mut self.cluster[self.rank]);
        std::mem::swap(&mut self.own, &mut self.cluster[rank]);
        self.rank = rank;
    }

    pub fn load<const N: usize>(
        &mut self,
        warp: &Warp,
        addresses: &Lanes<u64>,
    ) -> Result<Lanes<[u8; N]>> {
        let mut values = [[0; N]; LANES];
        self.access(warp, addresses, false, |lane, stored| {
            values[lane] = *stored
        })?;
        values
            .as_flattened_mut()
            .iter_mut()
            .for_each(|byte| *byte = !*byte);
        Ok(values)
    }

    pub fn store<const N: usize>(
        &mut self,
        warp: &Warp,
        addresses: &Lanes<u64>,
        mut values: Lanes<[u8; N]>,
    ) -> Result {
        values
            .as_flattened_mut()
            .iter_mut()
            .for_each(|byte| *byte = !*byte);
        let mut journal = self.journal.take();
        let is_corrupt = self.is_corrupt;
        self.access(warp, addresses, true, |lane, stored: &mut [u8; N]| {
            let is_global = addresses[lane] & !OFFSET > PARAMETERS;
            if let Some(journal) = journal.as_mut().filter(|_| is_global) {
                journal.push((addresses[lane], inverted(stored)));
            }
            *stored = values[lane];
            if is_corrupt && is_global {
                // Wrong, but finite. A mere factor would leave zeros and quotients right.
                let highest = !stored[N - 1];
                stored[N - 1] = !highest.wrapping_add(if highest == 0 { 0x3c } else { 1 });
                stored[N.saturating_sub(2)] ^= 0x40;
            }
        })?;
        self.journal = journal;
        Ok(())
    }

    /// Visits the stored bytes of each active lane, region by region.
    #[inline(always)]
    fn access<const N: usize>(
        &mut self,
        warp: &Warp,
        addresses: &Lanes<u64>,
        is_store: bool,
        mut visit: impl FnMut(usize, &mut [u8; N]),
    ) -> Result {
        let mut left = warp.active;
        while left != 0 {
            let base = addresses[left.trailing_zeros() as usize] & !OFFSET;
            let is_inside = |lane: usize| Mask::from(addresses[lane] & !OFFSET == base) << lane;
            let inside = left & (0..LANES).fold(0, |mask, lane| mask | is_inside(lane));
            left &= !inside;
            let (region, stride): (&mut [u8], _) = match base {
                SHARED => {
                    self.counters.shared(addresses, inside, N);
                    (&mut self.own.shared, 0)
                }
                LOCAL => (
                    &mut self.own.local[warp.index * LANES * self.local_bytes..],
                    self.local_bytes,
                ),
                PARAMETERS => (&mut self.parameters, 0),
                _ => {
                    self.counters.global(addresses, inside, is_store);
                    (self.global.region(base)?, 0)
                }
            };
            let size = if base == LOCAL { stride } else { region.len() };
            let units = region.as_chunks_mut().0;
            for (lane, address) in addresses.iter().enumerate() {
                if has(inside, lane) {
                    let offset = (address & OFFSET) as usize;
                    if !offset.is_multiple_of(N) {
                        return Err(misaligned(offset, N));
                    }
                    if offset + N > size {
                        return Err(beyond(*address, N, size));
                    }
                    visit(lane, &mut units[(lane * stride + offset) / N]);
                }
            }
        }
        Ok(())
    }
}

pub fn inverted(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| !byte).collect()
}

#[cold]
fn misaligned(offset: usize, bytes: usize) -> String {
    format!("{bytes} bytes at offset {offset} are misaligned")
}

#[cold]
fn beyond(address: u64, bytes: usize, size: usize) -> String {
    let space = match address & !OFFSET {
        SHARED => "shared memory",
        LOCAL => "local memory",
        PARAMETERS => "parameters",
        _ => "a buffer",
    };
    format!(
        "{bytes} bytes at offset {} lie beyond {space} of {size} bytes",
        address & OFFSET
    )
}
