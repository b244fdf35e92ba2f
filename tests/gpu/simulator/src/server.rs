//! The cards of a server, and their streams.
//!
//! A stream runs only when the host waits for it, or for work that waits for it. So work that lacks a
//! wait runs before its input exists, and reads NaN or old numbers. A collective runs when the streams of
//! all its cards have reached it.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use crate::Result;
use crate::accounts::{Account, Totals};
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
    pub events: Vec<Event>,
    pub kernels: Vec<Arc<Kernel>>,
    /// Each node with its stream.
    pub graphs: Vec<Vec<(usize, Node)>>,
    pub groups: Vec<Group>,
    /// Pinned host memory, by its address.
    pub pinned: BTreeMap<usize, memmap2::MmapMut>,
    pub allocations: u64,
    pub totals: Totals,
    pub warps: Vec<Warp>,
}

#[derive(Default)]
pub struct Card {
    pub memory: Global,
    pub account: Account,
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
    /// The graph that gets its work.
    pub recording: Option<usize>,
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
    Collective(Part),
}

#[derive(Clone, Copy)]
pub enum Event {
    Unset,
    At(Position),
    Recorded { graph: usize, node: usize },
}

#[derive(Clone)]
pub enum Node {
    Launch(Launch),
    Collective(Part),
    /// An event, and a wait for the one with this index.
    Mark,
    Wait(usize),
}

/// Cards that NCCL connects.
#[derive(Default)]
pub struct Group {
    pub joined: usize,
    /// For each rank, its part of the collectives that have not run, and the position before it.
    pub parts: Vec<VecDeque<(Position, Part)>>,
}

/// Bytes that a card sends to a rank, or receives from it.
#[derive(Clone, Copy)]
pub struct Message {
    pub peer: usize,
    pub address: u64,
    pub bytes: usize,
}

/// A card's part in a collective.
#[derive(Clone, Default)]
pub struct Part {
    pub group: usize,
    pub rank: usize,
    pub sends: Vec<Message>,
    pub receives: Vec<Message>,
    /// Whether a graph has launched it.
    pub is_replayed: bool,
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

    /// Runs a stream up to a position. Returns false if a collective on the way cannot run yet.
    pub fn run(&mut self, until: Position) -> bool {
        let card = self.streams[until.stream].card;
        while self.streams[until.stream].done < until.done {
            match self.streams[until.stream].queue[0] {
                _ if self.cards[card].has_failed => return true,
                Work::Wait(other) => {
                    let has_run = self.run(other);
                    if !has_run {
                        return false;
                    }
                }
                Work::Collective(Part { group, .. }) => {
                    if !self.run_collective(group) {
                        return false;
                    }
                    continue;
                }
                _ => {}
            }
            let result = match self.take(until.stream) {
                Work::Launch(launch) => self.launch(card, &launch),
                Work::Memory(transfer) => transfer(&mut self.cards[card].memory),
                Work::Wait(_) | Work::Collective(_) => Ok(()),
            };
            result.unwrap_or_else(|error| self.fail(card, &error));
        }
        true
    }

    /// Notes a call that may wait for any card while it holds the driver's lock. If a card is waiting
    /// in a collective that another has yet to launch, a real server can hang here.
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

    fn launch(&mut self, card: usize, launch: &Launch) -> Result {
        if SETTINGS.is_dry {
            return Ok(());
        }
        let counters = launch.run(&mut self.cards[card].memory, &mut self.warps)?;
        let name = &launch.kernel.name;
        let loaded = counters.loaded;
        SETTINGS.record(
            "launches",
            format_args!("{card} {name} {counters} {loaded}"),
        );
        Ok(())
    }

    /// Runs the next collective of a group, if all of its cards can reach it.
    fn run_collective(&mut self, group: usize) -> bool {
        let parts = self.groups[group]
            .parts
            .iter()
            .map(|own| own.front().cloned());
        let Some((starts, parts)) = parts.collect::<Option<(Vec<_>, Vec<_>)>>() else {
            return false;
        };
        let cards: Vec<_> = starts
            .iter()
            .map(|start| self.streams[start.stream].card)
            .collect();
        if exists(&SETTINGS.hang)
            || parts[0].is_replayed && exists(&SETTINGS.hang_graphs)
            || !starts.iter().all(|start| self.run(*start))
            || cards.iter().any(|card| self.cards[*card].has_failed)
        {
            return false;
        }
        for (rank, start) in starts.iter().enumerate() {
            self.groups[group].parts[rank].pop_front();
            self.take(start.stream);
        }
        if let Err(error) = self.deliver(&cards, &parts) {
            cards.iter().for_each(|card| self.fail(*card, &error));
        }
        true
    }

    fn deliver(&mut self, cards: &[usize], parts: &[Part]) -> Result {
        let count = |list: fn(&Part) -> usize| parts.iter().map(list).sum::<usize>();
        if count(|part| part.sends.len()) != count(|part| part.receives.len()) {
            return Err("the cards send and receive different numbers of messages".into());
        }
        let mut arrivals = Vec::new();
        for part in parts {
            for receive in &part.receives {
                let mut sends = parts[receive.peer].sends.iter();
                let send = sends
                    .find(|send| (send.peer, send.bytes) == (part.rank, receive.bytes))
                    .ok_or("no card sends a message of the size that another receives")?;
                if SETTINGS.is_dry {
                    continue;
                }
                let sender = &mut self.cards[cards[receive.peer]];
                let mut bytes = sender.memory.read(send.address, send.bytes)?;
                if receive.peer == 0 && SETTINGS.corrupts("sums") {
                    bytes.fill(0);
                }
                arrivals.push((cards[part.rank], receive.address, bytes));
            }
        }
        let mut arrivals = arrivals.into_iter();
        arrivals.try_for_each(|(card, to, bytes)| self.cards[card].memory.write(to, &bytes))
    }
}

fn exists(file: &Option<PathBuf>) -> bool {
    file.as_ref().is_some_and(|file| file.exists())
}
