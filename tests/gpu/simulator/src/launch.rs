//! Runs a kernel: block after block, or cluster after cluster, and in each every warp until it must wait.
//!
//! The warps of every other block run backwards. The first and the last block run in both orders, and
//! must store the same bytes. Lanes that have branched apart take turns, earliest instruction first,
//! and merge when they reach the same one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Result;
use crate::counters::Counters;
use crate::instructions::{Action, Barrier};
use crate::kernel::Kernel;
use crate::memory::{Block, BlockMemory, Global, inverted};
use crate::settings::SETTINGS;
use crate::warp::{LANES, Mask, Slot, Warp, each};

#[derive(Clone)]
pub struct Launch {
    pub kernel: Arc<Kernel>,
    pub grid: [u32; 3],
    pub block: [u32; 3],
    /// The consecutive blocks that run together.
    pub cluster: usize,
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

struct RunningWarp<'a> {
    warp: &'a mut Warp,
    /// Of its block in the cluster.
    rank: usize,
    paths: Vec<Path>,
    barrier: Option<Barrier>,
}

/// Why a warp lets the others run.
enum Pause {
    At(Barrier),
    /// It tries its instruction again later.
    Blocked,
}

impl Launch {
    /// `warps` only saves allocating their registers for each launch.
    pub fn run(&self, global: &mut Global, warps: &mut Vec<Warp>) -> Result<Counters> {
        let kernel = &*self.kernel;
        let count = self.threads().div_ceil(LANES);
        warps.resize_with((self.cluster * count).max(warps.len()), Warp::default);
        let warps = &mut warps[..self.cluster * count];
        warps
            .iter_mut()
            .enumerate()
            .for_each(|(index, warp)| self.prepare(index % count, warp));
        let mut block = Block {
            global,
            own: BlockMemory::default(),
            cluster: vec![BlockMemory::default(); self.cluster],
            rank: 0,
            completed_phases: 0,
            local_bytes: kernel.local_bytes,
            parameters: inverted(&self.parameters),
            counters: Counters::default(),
            is_reversed: false,
            is_corrupt: SETTINGS.corrupts(&kernel.name),
            journal: None,
        };
        let blocks: usize = self.grid.iter().map(|size| *size as usize).product();
        for number in (0..blocks).step_by(self.cluster) {
            let place = coordinates(number, self.grid);
            block.is_reversed = number / self.cluster % 2 == 1;
            let result = if (number == 0 || number + self.cluster == blocks) && !kernel.has_atomics
            {
                self.run_both_ways(place, warps, &mut block)
            } else {
                self.run_cluster(place, warps, &mut block)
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
            self.run_cluster(place, warps, block)?;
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

    /// `first` is the place of its first block.
    fn run_cluster(&self, first: [u32; 3], warps: &mut [Warp], block: &mut Block<'_>) -> Result {
        let count = warps.len() / self.cluster;
        let mut running = Vec::new();
        for (rank, warps) in warps.chunks_mut(count).enumerate() {
            block.enter(rank);
            block.own.reset(
                self.kernel.static_shared_bytes + self.shared_bytes,
                count * LANES * self.kernel.local_bytes,
            );
            let place = [first[0] + rank as u32, first[1], first[2]];
            for warp in warps {
                (0..3).for_each(|axis| warp.slots[6 + axis].0.fill(place[axis]));
                warp.copies.clear();
                let lanes = Mask::MAX >> (LANES - LANES.min(self.threads() - warp.index * LANES));
                let mut paths = Vec::new();
                join(&mut paths, 0, lanes, false);
                running.push(RunningWarp {
                    warp,
                    rank,
                    paths,
                    barrier: None,
                });
            }
        }
        if block.is_reversed {
            running.reverse();
        }
        while !running.is_empty() {
            let before = (running.len(), block.completed_phases);
            for index in 0..running.len() {
                let one = &mut running[index];
                let rank = one.rank;
                block.enter(rank);
                if one.barrier.is_none()
                    && let Some(Pause::At(barrier)) =
                        self.run_to_pause(one.warp, &mut one.paths, block)?
                {
                    one.barrier = Some(barrier);
                }
                if running
                    .iter()
                    .all(|one| one.rank != rank || one.paths.is_empty())
                {
                    // The other blocks can no longer read it.
                    block.own.shared.clear();
                }
            }
            running.retain(|one| !one.paths.is_empty());
            if !open_barriers(&mut running) && before == (running.len(), block.completed_phases) {
                let at = &self.kernel.steps[running[0].paths[0].at].text;
                return Err(format!("all warps wait for ever, the first near `{at}`"));
            }
        }
        Ok(())
    }

    /// Returns `None` when the warp has no paths left.
    fn run_to_pause(
        &self,
        warp: &mut Warp,
        paths: &mut Vec<Path>,
        block: &mut Block<'_>,
    ) -> Result<Option<Pause>> {
        while let Some(next) = paths.iter().position(|path| !path.is_waiting) {
            let path = paths.remove(next);
            if let Some(pause) = self.advance(warp, path, paths, block)? {
                return Ok(Some(pause));
            }
        }
        match paths.first() {
            Some(Path { at, lanes, .. }) => Err(format!(
                "only the lanes {lanes:#010x} reach `{}`",
                self.kernel.steps[*at].text
            )),
            None => Ok(None),
        }
    }

    /// Runs a path until it branches, waits or meets another.
    fn advance(
        &self,
        warp: &mut Warp,
        path: Path,
        others: &mut Vec<Path>,
        block: &mut Block<'_>,
    ) -> Result<Option<Pause>> {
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
                Action::Wait(has_ended) => {
                    if !has_ended(warp, block).map_err(failed)? {
                        join(others, at - 1, lanes, false);
                        return Ok(Some(Pause::Blocked));
                    }
                }
                Action::Barrier(barrier) if elsewhere == 0 => {
                    join(others, at, lanes, false);
                    return Ok(Some(Pause::At(*barrier)));
                }
                &Action::NamedBarrier(id, threads) if elsewhere == 0 => {
                    join(others, at, lanes, false);
                    let id = warp.get(id)[0];
                    return Ok(Some(Pause::At(Barrier::Named { id, threads })));
                }
                Action::Together(..) | Action::Barrier(_) | Action::NamedBarrier(..) => {
                    join(others, at - 1, lanes, true);
                    return Ok(None);
                }
                Action::Branch(target) => {
                    join(others, *target, active, false);
                    join(others, at, lanes & !active, false);
                    return Ok(None);
                }
                Action::Exit => {
                    // Nobody waits for lanes that have ended.
                    others.iter_mut().for_each(|other| other.is_waiting = false);
                    join(others, at, lanes & !active, false);
                    return Ok(None);
                }
            }
        }
        join(others, at, lanes, false);
        Ok(None)
    }
}

/// Lets the warps go on whose barrier has all that it waits for. Returns whether there were any.
fn open_barriers(running: &mut [RunningWarp<'_>]) -> bool {
    let mut has_opened = false;
    for index in 0..running.len() {
        let RunningWarp {
            rank,
            barrier: Some(barrier),
            ..
        } = running[index]
        else {
            continue;
        };
        let is_near = |one: &RunningWarp<'_>| barrier == Barrier::Cluster || one.rank == rank;
        let has_arrived = |one: &RunningWarp<'_>| is_near(one) && one.barrier == Some(barrier);
        let expected = match barrier {
            Barrier::Named { threads, .. } => threads / LANES,
            _ => running.iter().filter(|one| is_near(one)).count(),
        };
        if running.iter().filter(|one| has_arrived(one)).count() == expected {
            running
                .iter_mut()
                .filter(|one| has_arrived(one))
                .for_each(|one| one.barrier = None);
            has_opened = true;
        }
    }
    has_opened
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
