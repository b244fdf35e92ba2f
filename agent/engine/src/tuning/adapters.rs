//! The adapters that a worker serves, within a budget of memory. Pure: the time is an argument.
//!
//! An adapter counts from its first part until its last sequence has ended. If a new one has no room, the
//! reply to its first part waits. Adapters get their turns in order: those that must make room for the next
//! take no new jobs, and are dropped when their running ones end. What is not used is soon forgotten, so an
//! adapter that was deleted does not stay here.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::id::{Hash, ItemId};
use izar_common::tune::Reply;
use izar_models::adapter::{Base, Loading, Lora};

use super::shelf::{KEPT, Part};
use crate::Events;

/// How long an adapter waits for room: enough for most running answers to end.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// The most adapters that wait. Each holds its first part.
const WAITING_LIMIT: usize = 64;

/// How often the adapters are checked while one waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an incomplete adapter keeps its room without a new part, if another needs it.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new adapter keeps its room in any case, so that the jobs that it was sent for can arrive.
const SHORTEST_TURN: Duration = Duration::from_secs(2);

/// Host memory that adapters leave free, for steps and for converting a matrix.
const HOST_MARGIN_BYTES: usize = 128 << 20;

/// The adapters of one worker. All sizes are those of one process or card.
pub struct Cache {
    budget_bytes: usize,
    /// The budget, or less if the host is short of memory.
    usable_bytes: usize,
    split: usize,
    held: HashMap<ItemId, Entry>,
    waiting: VecDeque<Waiter>,
    polled: Option<Instant>,
}

struct Entry {
    weights: Weights,
    bytes: usize,
    used: Instant,
    protected_until: Instant,
}

enum Weights {
    Arriving(Box<Loading>),
    Ready(Lora),
}

struct Waiter {
    name: ItemId,
    loading: Box<Loading>,
    first_part: Vec<u8>,
    /// The orders that wait for their reply, each with its deadline.
    jobs: Vec<(u64, Instant)>,
}

impl Cache {
    pub fn new(budget_bytes: usize, split: usize) -> Self {
        Self {
            budget_bytes,
            usable_bytes: budget_bytes,
            split,
            held: HashMap::new(),
            waiting: VecDeque::new(),
            polled: None,
        }
    }

    /// Limits the adapters to what the host has room for. It holds the shares of all processes and cards.
    pub fn set_free_memory(&mut self, free_bytes: usize) {
        let ready = self.held.values().filter(|entry| entry.lora().is_some());
        let taken: usize = ready.map(|entry| entry.bytes * self.split).sum();
        let room = (taken + free_bytes).saturating_sub(HOST_MARGIN_BYTES);
        self.usable_bytes = self.budget_bytes.min(room / self.split);
    }

    /// Takes a part from the order `number`. Returns the reply, or `None` if [`Cache::poll`] will. Several
    /// controllers may send the same parts at the same time.
    pub fn put(
        &mut self,
        now: Instant,
        base: &Base,
        number: u64,
        name: ItemId,
        part: Part,
    ) -> Result<Option<Reply>, String> {
        if part.offset > 0 || self.is_staying(now, name) {
            return self
                .add(now, base.fingerprint, name, part.offset, &part.bytes)
                .map(Some);
        }
        let job = (number, now + WAIT_LIMIT);
        if let Some(waiter) = self.waiting.iter_mut().find(|waiter| waiter.name == name) {
            waiter.jobs.push(job);
            return Ok(None);
        }
        let loading = Box::new(Loading::new(base, self.split, &part.bytes, part.total)?);
        if loading.share_bytes() > self.budget_bytes {
            return Err(format!(
                "the adapter needs {} MiB on each card or process, but their budget for adapters is {} MiB; use \
                 a lower rank, or a larger --split",
                loading.share_bytes().div_ceil(1 << 20),
                self.budget_bytes >> 20
            ));
        }
        self.waiting.push_back(Waiter {
            name,
            loading,
            first_part: part.bytes,
            jobs: vec![job],
        });
        Ok(None)
    }

    /// Returns the adapter for a new job, unless it is missing or must make room.
    pub fn get(&mut self, now: Instant, name: ItemId) -> Option<Lora> {
        let is_staying = self.is_staying(now, name);
        let entry = self.held.get_mut(&name).filter(|_| is_staying)?;
        let lora = entry.lora()?.clone();
        entry.used = now;
        Some(lora)
    }

    pub fn cancel(&mut self, number: u64) {
        self.waiting.retain_mut(|waiter| {
            waiter.jobs.retain(|(other, _)| *other != number);
            !waiter.jobs.is_empty()
        });
    }

    /// Forgets the adapters that were not used for long. Returns whether there were any.
    pub fn expire(&mut self, now: Instant) -> bool {
        let before = self.held.len();
        self.held.retain(|_, entry| {
            if now >= entry.used + KEPT && entry.is_needed(now) {
                entry.used = now;
            }
            now < entry.used + KEPT
        });
        self.held.len() < before
    }

    /// Makes room for the adapters that wait, and returns the replies that are due.
    pub fn poll(&mut self, now: Instant, base: &Base) -> Events {
        self.polled = Some(now);
        let mut events = self.give_up(now);
        while !self.waiting.is_empty() {
            let leaving = self.leaving(now);
            if leaving.iter().any(|name| self.held[name].is_needed(now)) {
                break;
            }
            self.held.retain(|name, _| !leaving.contains(name));

            let next = self.waiting.pop_front().expect("one is waiting");
            self.held.entry(next.name).or_insert(Entry {
                bytes: next.loading.share_bytes(),
                weights: Weights::Arriving(next.loading),
                used: now,
                protected_until: now,
            });
            let event = match self.add(now, base.fingerprint, next.name, 0, &next.first_part) {
                Ok(reply) => JobEvent::Tuned(reply),
                Err(reason) => JobEvent::Refused { reason },
            };
            events.extend(next.jobs.iter().map(|(number, _)| (*number, event.clone())));
        }
        events
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// When to call [`Cache::expire`] and [`Cache::poll`] at the latest.
    pub fn due(&self) -> Option<Instant> {
        match self.has_waiting() {
            true => self.polled.map(|polled| polled + POLL_INTERVAL),
            false => self.held.values().map(|entry| entry.used + KEPT).min(),
        }
    }

    /// Adds a part to an adapter that has its room.
    fn add(
        &mut self,
        now: Instant,
        fingerprint: Hash,
        name: ItemId,
        offset: usize,
        bytes: &[u8],
    ) -> Result<Reply, String> {
        let Some(entry) = self.held.get_mut(&name) else {
            return Ok(Reply::Missing);
        };
        if let Weights::Arriving(loading) = &mut entry.weights {
            let Some(known) = loading.received().checked_sub(offset) else {
                return Ok(Reply::Missing);
            };
            entry.used = now;
            match loading.push(bytes.get(known..).unwrap_or_default()) {
                Ok(None) => entry.protected_until = now + PART_TIMEOUT,
                Ok(Some(lora)) => {
                    entry.weights = Weights::Ready(lora);
                    entry.protected_until = now + SHORTEST_TURN;
                }
                Err(reason) => {
                    self.held.remove(&name);
                    return Err(reason);
                }
            }
        }
        let base = entry.lora().map(|_| fingerprint);
        Ok(Reply::Stored { base })
    }

    /// Fails the orders that cannot wait any longer. Another worker may have room.
    fn give_up(&mut self, now: Instant) -> Events {
        let mut events = Events::new();
        for (place, waiter) in self.waiting.iter_mut().enumerate() {
            let bytes = waiter.loading.share_bytes();
            waiter.jobs.retain(|(number, deadline)| {
                let reason = if bytes > self.usable_bytes {
                    let mib = (bytes * self.split).div_ceil(1 << 20);
                    format!("the agent does not have {mib} MiB of free memory for the adapter")
                } else if place >= WAITING_LIMIT || now >= *deadline {
                    "other adapters are using all of the worker's memory for adapters".to_owned()
                } else {
                    return true;
                };
                events.push((
                    *number,
                    JobEvent::Failed {
                        reason,
                        retryable: true,
                    },
                ));
                false
            });
        }
        self.waiting.retain(|waiter| !waiter.jobs.is_empty());
        events
    }

    fn is_staying(&self, now: Instant, name: ItemId) -> bool {
        let stays =
            |entry: &Entry| now < entry.protected_until || !self.leaving(now).contains(&name);
        self.held.get(&name).is_some_and(stays)
    }

    /// The adapters that must make room for the next: idle ones first, then by their last use.
    fn leaving(&self, now: Instant) -> Vec<ItemId> {
        let next = self.waiting.front();
        let Some(next) = next.filter(|next| !self.held.contains_key(&next.name)) else {
            return Vec::new();
        };
        let mut entries = Vec::from_iter(&self.held);
        // The keys are read once, because other threads drop sequences' adapters too.
        entries.sort_by_cached_key(|(name, entry)| (entry.is_needed(now), entry.used, **name));
        let mut bytes: usize = entries.iter().map(|(_, entry)| entry.bytes).sum();
        let mut leaving = Vec::new();
        for (name, entry) in entries {
            if bytes + next.loading.share_bytes() > self.usable_bytes {
                bytes -= entry.bytes;
                leaving.push(*name);
            }
        }
        leaving
    }
}

impl Entry {
    fn lora(&self) -> Option<&Lora> {
        match &self.weights {
            Weights::Ready(lora) => Some(lora),
            Weights::Arriving(_) => None,
        }
    }

    fn is_needed(&self, now: Instant) -> bool {
        now < self.protected_until || self.lora().is_some_and(Lora::has_clones)
    }
}

#[cfg(test)]
mod tests;
