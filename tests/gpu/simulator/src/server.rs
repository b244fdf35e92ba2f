//! The cards of a server, and their streams.
//!
//! A stream runs only when the host waits for it, or for work that waits for it. So work that lacks a
//! wait runs before its input exists, and reads NaN or old numbers. A sum runs when the streams of
//! all its cards have reached it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::Result;
use crate::cache::{Cache, Traffic};
use crate::kernel::Kernel;
use crate::launch::Launch;
use crate::memory::Global;
use crate::settings::SETTINGS;
use crate::warp::Warp;

#[derive(Default)]
pub struct Server {
    pub cards: Vec<Card>,
    /// Handles are indexes into these.
    pub streams: Vec<Stream>,
    pub events: Vec<Option<Position>>,
    pub kernels: Vec<Arc<Kernel>>,
    pub graphs: Vec<Vec<Launch>>,
    pub groups: Vec<Group>,
    /// Pinned host memory, by its address.
    pub pinned: BTreeMap<usize, memmap2::MmapMut>,
    pub allocations: u64,
    pub warps: Vec<Warp>,
    /// The step that `FAKE_COUNT` names, and the first card's cache since it began.
    pub counted: (String, Cache),
}

#[derive(Default)]
pub struct Card {
    pub memory: Global,
    pub used_bytes: usize,
    pub launches: u64,
    /// A fault stays for the life of the process.
    pub has_failed: bool,
}

#[derive(Default)]
pub struct Stream {
    pub card: usize,
    pub queue: VecDeque<Work>,
    /// How much work it has done.
    pub done: usize,
    pub recording: Option<Vec<Launch>>,
}

/// The point at which a stream has done this much work.
#[derive(Clone, Copy)]
pub struct Position {
    pub stream: usize,
    done: usize,
}

pub type Transfer = Box<dyn FnOnce(&mut Global) -> Result + Send>;

pub enum Work {
    Launch(Launch),
    Memory(Transfer),
    Wait(Position),
    /// The next sum of this group.
    Sum(usize),
}

/// Cards that NCCL connects.
#[derive(Default)]
pub struct Group {
    pub joined: usize,
    /// For each rank, its part of the sums that have not run.
    pub parts: Vec<VecDeque<Part>>,
}

#[derive(Clone, Copy)]
pub struct Part {
    pub before: Position,
    pub from: u64,
    pub to: u64,
    pub numbers: usize,
}

impl Server {
    /// The position after all work that a stream has got.
    pub fn end(&self, stream: usize) -> Position {
        let Stream { done, queue, .. } = &self.streams[stream];
        Position {
            stream,
            done: done + queue.len(),
        }
    }

    /// Runs a stream up to a position. Returns false if a sum on the way cannot run yet.
    pub fn run(&mut self, until: Position) -> bool {
        let card = self.streams[until.stream].card;
        while self.streams[until.stream].done < until.done {
            match self.streams[until.stream].queue[0] {
                _ if self.cards[card].has_failed => return true,
                Work::Wait(other) => match self.run(other) {
                    true => {}
                    false => return false,
                },
                Work::Sum(group) => match self.sum(group) {
                    true => continue,
                    false => return false,
                },
                _ => {}
            }
            let result = match self.take(until.stream) {
                Work::Launch(launch) => self.launch(card, &launch),
                Work::Memory(transfer) => transfer(&mut self.cards[card].memory),
                Work::Wait(_) | Work::Sum(_) => Ok(()),
            };
            result.unwrap_or_else(|error| self.fail(card, &error));
        }
        true
    }

    /// Notes a call that may wait for any card while it holds the driver's lock. If a card is waiting
    /// in a sum that another has yet to launch, a real server can hang here.
    pub fn block(&mut self, call: &str) {
        let is_uneven = |group: &Group| {
            group
                .parts
                .iter()
                .any(|own| own.len() != group.parts[0].len())
        };
        if self.groups.iter().any(is_uneven) && !self.cards.iter().any(|card| card.has_failed) {
            let error = format!("{call} can deadlock, because only some cards have launched a sum");
            (0..self.cards.len()).for_each(|card| self.fail(card, &error));
        }
    }

    pub fn fail(&mut self, card: usize, error: &str) {
        if !std::mem::replace(&mut self.cards[card].has_failed, true) {
            eprintln!("simulated card {card}: {error}");
        }
    }

    fn take(&mut self, stream: usize) -> Work {
        self.streams[stream].done += 1;
        self.streams[stream]
            .queue
            .pop_front()
            .expect("the stream has work")
    }

    fn count(&mut self, step: String, launch: &Launch) -> Result {
        if self.counted.0 != step {
            self.counted = (step, Cache::default());
        }
        let (step, cache) = &mut self.counted;
        let counters = launch.count(&mut self.cards[0].memory, &mut self.warps, cache)?;
        let Traffic { moved, needed } = std::mem::take(&mut cache.traffic);
        let (name, useful, blocks) = (&launch.kernel.name, counters.useful, counters.blocks);
        SETTINGS.record(
            "counts",
            format_args!("{step} {name} {counters} {useful} {moved} {needed} {blocks}"),
        );
        Ok(())
    }

    fn launch(&mut self, card: usize, launch: &Launch) -> Result {
        match SETTINGS
            .count
            .as_ref()
            .and_then(|file| std::fs::read_to_string(file).ok())
        {
            Some(step) if step.is_empty() || card > 0 => return Ok(()),
            Some(step) => return self.count(step, launch),
            None => {}
        }
        let counters = launch.run(&mut self.cards[card].memory, &mut self.warps)?;
        SETTINGS.record(
            "launches",
            format_args!("{card} {} {counters}", launch.kernel.name),
        );
        Ok(())
    }

    /// Runs the next sum of a group, if all of its cards can reach it.
    fn sum(&mut self, group: usize) -> bool {
        let parts = self.groups[group]
            .parts
            .iter()
            .map(|own| own.front().copied());
        let Some(parts) = parts.collect::<Option<Vec<_>>>() else {
            return false;
        };
        let cards: Vec<_> = parts
            .iter()
            .map(|part| self.streams[part.before.stream].card)
            .collect();
        if SETTINGS.hang.as_ref().is_some_and(|file| file.exists())
            || !parts.iter().all(|part| self.run(part.before))
            || cards.iter().any(|card| self.cards[*card].has_failed)
        {
            return false;
        }
        for (rank, part) in parts.iter().enumerate() {
            self.groups[group].parts[rank].pop_front();
            self.take(part.before.stream);
        }
        if let Err(error) = self.add(&cards, &parts) {
            cards.iter().for_each(|card| self.fail(*card, &error));
        }
        true
    }

    fn add(&mut self, cards: &[usize], parts: &[Part]) -> Result {
        let mut sums = vec![0.0; parts[0].numbers];
        for (card, part) in cards
            .iter()
            .zip(parts)
            .skip(SETTINGS.corrupts("sums").into())
        {
            if part.numbers != sums.len() {
                return Err("the cards sum tensors of different sizes".into());
            }
            let terms = self.cards[*card].memory.read(part.from, 4 * part.numbers)?;
            sums.iter_mut()
                .zip(terms.as_chunks().0)
                .for_each(|(sum, term)| *sum += f32::from_le_bytes(*term));
        }
        let bytes: Vec<_> = sums.into_iter().flat_map(f32::to_le_bytes).collect();
        cards
            .iter()
            .zip(parts)
            .try_for_each(|(card, part)| self.cards[*card].memory.write(part.to, &bytes))
    }
}
