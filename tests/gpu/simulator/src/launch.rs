//! Runs a kernel: block after block, and in a block each warp from one barrier to the next.
//!
//! The warps of every other block run backwards. The first and the last block run in both orders, and
//! must store the same bytes. Lanes that have branched apart take turns, earliest instruction first,
//! and merge when they reach the same one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Result;
use crate::counters::Counters;
use crate::instructions::Action;
use crate::kernel::Kernel;
use crate::memory::{Block, Global, inverted};
use crate::settings::SETTINGS;
use crate::warp::{LANES, Mask, Slot, Warp, each};

#[derive(Clone)]
pub struct Launch {
    pub kernel: Arc<Kernel>,
    pub grid: [u32; 3],
    pub block: [u32; 3],
    pub shared_bytes: usize,
    pub parameters: Vec<u8>,
}

/// Lanes of a warp that are at the same instruction.
#[derive(Clone, Copy)]
struct Path {
    at: usize,
    lanes: Mask,
    is_waiting: bool,
}

impl Launch {
    /// `warps` only saves allocating their registers for each launch.
    pub fn run(&self, global: &mut Global, warps: &mut Vec<Warp>) -> Result<Counters> {
        let kernel = &*self.kernel;
        let count = self.threads().div_ceil(LANES);
        warps.resize_with(count.max(warps.len()), Warp::default);
        let warps = &mut warps[..count];
        warps
            .iter_mut()
            .enumerate()
            .for_each(|(index, warp)| self.prepare(index, warp));
        let mut block = Block {
            global,
            shared: vec![0; kernel.static_shared_bytes + self.shared_bytes],
            local: vec![0; count * LANES * kernel.local_bytes],
            local_bytes: kernel.local_bytes,
            parameters: inverted(&self.parameters),
            counters: Counters::default(),
            is_reversed: false,
            is_corrupt: SETTINGS.corrupts(&kernel.name),
            journal: None,
        };
        let blocks: usize = self.grid.iter().map(|size| *size as usize).product();
        for number in 0..blocks {
            let place = coordinates(number, self.grid);
            block.is_reversed = number % 2 == 1;
            let result = if (number == 0 || number == blocks - 1) && !kernel.has_atomics {
                self.run_both_ways(place, warps, &mut block)
            } else {
                self.run_block(place, warps, &mut block)
            };
            result.map_err(|error| format!("{}, block {place:?}: {error}", kernel.name))?;
        }
        Ok(block.counters)
    }

    pub fn threads(&self) -> usize {
        self.block.iter().map(|size| *size as usize).product()
    }

    /// Sets the constants, and the registers of [`crate::kernel::SPECIAL`] that all blocks share.
    fn prepare(&self, index: usize, warp: &mut Warp) {
        warp.index = index;
        warp.active = Mask::MAX;
        warp.slots.resize(
            self.kernel.slots.max(warp.slots.len()),
            Slot([u32::MAX; LANES]),
        );
        for (bits, register) in &self.kernel.constants {
            warp.set(*register, |_| *bits);
        }
        for axis in 0..3 {
            warp.slots[axis].0 = each(|lane| coordinates(index * LANES + lane, self.block)[axis]);
            warp.slots[3 + axis].0.fill(self.block[axis]);
            warp.slots[9 + axis].0.fill(self.grid[axis]);
        }
        warp.slots[12].0 = each(|lane| lane as u32);
    }

    fn run_both_ways(&self, place: [u32; 3], warps: &mut [Warp], block: &mut Block<'_>) -> Result {
        let counters = block.counters;
        let mut results = Vec::new();
        for is_reversed in [true, false] {
            block.is_reversed = is_reversed;
            block.counters = counters;
            block.journal = Some(Vec::new());
            self.run_block(place, warps, block)?;
            let journal = block.journal.take().unwrap_or_default();
            let stored = journal
                .iter()
                .map(|(address, old)| Ok((*address, block.global.read(*address, old.len())?)));
            results.push(stored.collect::<Result<BTreeMap<_, _>>>()?);
            if is_reversed {
                journal
                    .iter()
                    .rev()
                    .try_for_each(|(address, old)| block.global.write(*address, old))?;
            }
        }
        if results[0] == results[1] {
            Ok(())
        } else {
            Err(
                "the result depends on the order of the warps or on the layout of wmma fragments"
                    .into(),
            )
        }
    }

    fn run_block(&self, place: [u32; 3], warps: &mut [Warp], block: &mut Block<'_>) -> Result {
        block.shared.fill(0);
        block.local.fill(0);
        let mut running = Vec::new();
        for warp in warps {
            (0..3).for_each(|axis| warp.slots[6 + axis].0.fill(place[axis]));
            warp.copies.clear();
            let lanes = Mask::MAX >> (LANES - LANES.min(self.threads() - warp.index * LANES));
            running.push((
                warp,
                vec![Path {
                    at: 0,
                    lanes,
                    is_waiting: false,
                }],
            ));
        }
        if block.is_reversed {
            running.reverse();
        }
        while !running.is_empty() {
            for (warp, paths) in &mut running {
                self.run_to_barrier(warp, paths, block)?;
            }
            running.retain(|(_, paths)| !paths.is_empty());
        }
        Ok(())
    }

    /// Returns when the warp has passed a barrier of the block, or has no paths left.
    fn run_to_barrier(
        &self,
        warp: &mut Warp,
        paths: &mut Vec<Path>,
        block: &mut Block<'_>,
    ) -> Result {
        while let Some(next) = paths.iter().position(|path| !path.is_waiting) {
            let path = paths.remove(next);
            if self.advance(warp, path, paths, block)? {
                return Ok(());
            }
        }
        match paths.first() {
            Some(Path { at, lanes, .. }) => Err(format!(
                "only the lanes {lanes:#010x} reach `{}`",
                self.kernel.steps[*at].text
            )),
            None => Ok(()),
        }
    }

    /// Runs a path until it branches, waits or meets another. Returns whether it passed a barrier.
    fn advance(
        &self,
        warp: &mut Warp,
        path: Path,
        others: &mut Vec<Path>,
        block: &mut Block<'_>,
    ) -> Result<bool> {
        let Path { mut at, lanes, .. } = path;
        let meeting = others
            .iter()
            .map(|other| other.at)
            .find(|other| *other > at);
        let elsewhere = others.iter().fold(0, |all, other| all | other.lanes);
        while Some(at) != meeting {
            let step = self
                .kernel
                .steps
                .get(at)
                .ok_or("the kernel lacks its `ret`")?;
            let active = match step.guard {
                None => lanes,
                Some((predicate, false)) => lanes & warp.mask(predicate),
                Some((predicate, true)) => lanes & !warp.mask(predicate),
            };
            at += 1;
            warp.active = active;
            let failed = |error| format!("{error}, in `{}`", step.text);
            match &step.action {
                _ if active == 0 => {}
                Action::Compute(run) => run(warp, block).map_err(failed)?,
                Action::Together(members, run)
                    if warp.get::<u32>(*members)[active.trailing_zeros() as usize] & elsewhere
                        == 0 =>
                {
                    run(warp, block).map_err(failed)?
                }
                Action::Barrier if elsewhere == 0 => {
                    join(others, at, lanes, false);
                    return Ok(true);
                }
                Action::Together(..) | Action::Barrier => {
                    join(others, at - 1, lanes, true);
                    return Ok(false);
                }
                Action::Branch(target) => {
                    join(others, *target, active, false);
                    join(others, at, lanes & !active, false);
                    return Ok(false);
                }
                Action::Exit => {
                    // Nobody waits for lanes that have ended.
                    others.iter_mut().for_each(|other| other.is_waiting = false);
                    join(others, at, lanes & !active, false);
                    return Ok(false);
                }
            }
        }
        join(others, at, lanes, false);
        Ok(false)
    }
}

/// Adds lanes to the paths, which stay in the order of their instructions.
fn join(paths: &mut Vec<Path>, at: usize, lanes: Mask, is_waiting: bool) {
    match paths.binary_search_by_key(&at, |path| path.at) {
        _ if lanes == 0 => {}
        Ok(same) => {
            paths[same] = Path {
                at,
                lanes: paths[same].lanes | lanes,
                is_waiting,
            }
        }
        Err(place) => paths.insert(
            place,
            Path {
                at,
                lanes,
                is_waiting,
            },
        ),
    }
}

fn coordinates(number: usize, sizes: [u32; 3]) -> [u32; 3] {
    let [x, y, _] = sizes.map(|size| size as usize);
    [number % x, number / x % y, number / x / y].map(|coordinate| coordinate as u32)
}
