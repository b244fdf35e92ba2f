//! The cache of the LoRA adapters that a worker serves, within a budget of memory. Pure: the time is an argument.
//!
//! An adapter counts from its first part until its last sequence has ended. If a new one does not fit, the response to
//! its first part waits. Adapters are admitted in order: those that must be evicted for the next take no new jobs, and
//! are dropped when their running ones end. Unused adapters expire soon, so an adapter that was deleted does not stay
//! here.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::id::{Hash, ItemId};
use izar_common::tune::FineTuningWorkerResponse;
use izar_models::adapter::{LoadedLora, LoraBaseModel, LoraLoader};

use super::run_store::{ADAPTER_AND_RUN_IDLE_TIMEOUT, AdapterUploadPart};
use crate::JobEventList;

/// How long an adapter waits for memory: enough for most running answers to end.
const ADAPTER_ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The most adapters that wait. Each holds its first part.
const MAX_WAITING_ADAPTERS: usize = 64;

/// How often the adapters are checked while one waits.
const ADAPTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an incomplete adapter keeps its memory without a new part, if another needs it.
const PARTIAL_ADAPTER_EVICTION_GRACE: Duration = Duration::from_secs(10);

/// How long a new adapter is never evicted, so that the jobs that it was sent for can arrive.
const MIN_ADAPTER_RESIDENCY: Duration = Duration::from_secs(2);

/// Host memory that adapters leave free, for steps and for converting a matrix.
const ADAPTER_HOST_MEMORY_MARGIN_BYTES: usize = 128 << 20;

/// The adapters of one worker. All sizes are those of one process or GPU.
pub struct AdapterCache {
    budget_bytes: usize,
    /// The budget, or less if the host is short of memory.
    usable_bytes: usize,
    rank_count: usize,
    entries: HashMap<ItemId, AdapterCacheEntry>,
    waiting: VecDeque<AdapterAwaitingMemory>,
    last_poll: Option<Instant>,
}

struct AdapterCacheEntry {
    weights: AdapterWeightsState,
    bytes: usize,
    last_used: Instant,
    protected_until: Instant,
}

enum AdapterWeightsState {
    Receiving(Box<LoraLoader>),
    Ready(LoadedLora),
}

/// An adapter that waits for memory.
struct AdapterAwaitingMemory {
    name: ItemId,
    loader: Box<LoraLoader>,
    first_part: Vec<u8>,
    jobs: Vec<WaitingAdapterUploadJob>,
}

/// A job that has sent the first part of an adapter, and waits for the response.
struct WaitingAdapterUploadJob {
    id: u64,
    deadline: Instant,
}

impl AdapterCache {
    pub fn new(budget_bytes: usize, rank_count: usize) -> Self {
        Self {
            budget_bytes,
            usable_bytes: budget_bytes,
            rank_count,
            entries: HashMap::new(),
            waiting: VecDeque::new(),
            last_poll: None,
        }
    }

    /// Limits the adapters to the host's free memory. The host holds the shards of all processes and GPUs.
    pub fn set_free_memory(&mut self, free_bytes: usize) {
        let ready = self.entries.values().filter(|entry| entry.lora().is_some());
        let used_bytes: usize = ready.map(|entry| entry.bytes * self.rank_count).sum();
        let capacity_bytes =
            (used_bytes + free_bytes).saturating_sub(ADAPTER_HOST_MEMORY_MARGIN_BYTES);
        self.usable_bytes = self.budget_bytes.min(capacity_bytes / self.rank_count);
    }

    /// Stores a part of an adapter. Returns the response, or `None` if [`AdapterCache::poll`] will. Several controllers
    /// may send the same parts at the same time.
    pub fn put_part(
        &mut self,
        now: Instant,
        base: &LoraBaseModel,
        job_id: u64,
        name: ItemId,
        part: AdapterUploadPart,
    ) -> Result<Option<FineTuningWorkerResponse>, String> {
        if part.offset > 0 || self.stays_cached(now, name) {
            return self
                .append_part(now, base.fingerprint, name, part.offset, &part.bytes)
                .map(Some);
        }
        let job = WaitingAdapterUploadJob {
            id: job_id,
            deadline: now + ADAPTER_ADMISSION_TIMEOUT,
        };
        if let Some(waiter) = self.waiting.iter_mut().find(|waiter| waiter.name == name) {
            waiter.jobs.push(job);
            return Ok(None);
        }
        let loader = Box::new(LoraLoader::new(
            base,
            self.rank_count,
            &part.bytes,
            part.total,
        )?);
        if loader.max_shard_bytes() > self.budget_bytes {
            return Err(format!(
                "the adapter needs {} MiB on each card or process, but their budget for adapters is {} MiB; use \
                 a lower rank, or a larger --split",
                loader.max_shard_bytes().div_ceil(1 << 20),
                self.budget_bytes >> 20
            ));
        }
        self.waiting.push_back(AdapterAwaitingMemory {
            name,
            loader,
            first_part: part.bytes,
            jobs: vec![job],
        });
        Ok(None)
    }

    /// Returns the adapter for a new job, unless it is missing or is about to be evicted.
    pub fn get(&mut self, now: Instant, name: ItemId) -> Option<LoadedLora> {
        let is_staying = self.stays_cached(now, name);
        let entry = self.entries.get_mut(&name).filter(|_| is_staying)?;
        let lora = entry.lora()?.clone();
        entry.last_used = now;
        Some(lora)
    }

    pub fn cancel(&mut self, job_id: u64) {
        self.waiting.retain_mut(|waiter| {
            waiter.jobs.retain(|job| job.id != job_id);
            !waiter.jobs.is_empty()
        });
    }

    /// Drops the adapters that were not used for long. Returns whether there were any.
    pub fn expire(&mut self, now: Instant) -> bool {
        let count_before = self.entries.len();
        self.entries.retain(|_, entry| {
            if now >= entry.last_used + ADAPTER_AND_RUN_IDLE_TIMEOUT && entry.is_pinned(now) {
                entry.last_used = now;
            }
            now < entry.last_used + ADAPTER_AND_RUN_IDLE_TIMEOUT
        });
        self.entries.len() < count_before
    }

    /// Evicts adapters for those that wait, and returns the responses that are due.
    pub fn poll(&mut self, now: Instant, base: &LoraBaseModel) -> JobEventList {
        self.last_poll = Some(now);
        let mut events = self.fail_hopeless_waiters(now);
        while !self.waiting.is_empty() {
            let victims = self.eviction_victims(now);
            if victims.iter().any(|name| self.entries[name].is_pinned(now)) {
                break;
            }
            self.entries.retain(|name, _| !victims.contains(name));

            let next = self.waiting.pop_front().expect("one is waiting");
            self.entries.entry(next.name).or_insert(AdapterCacheEntry {
                bytes: next.loader.max_shard_bytes(),
                weights: AdapterWeightsState::Receiving(next.loader),
                last_used: now,
                protected_until: now,
            });
            let event =
                match self.append_part(now, base.fingerprint, next.name, 0, &next.first_part) {
                    Ok(response) => JobEvent::Tuned(response),
                    Err(reason) => JobEvent::Refused { reason },
                };
            events.extend(next.jobs.iter().map(|job| (job.id, event.clone())));
        }
        events
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// When to call [`AdapterCache::expire`] and [`AdapterCache::poll`] at the latest.
    pub fn next_poll_at(&self) -> Option<Instant> {
        if self.has_waiting() {
            self.last_poll.map(|polled| polled + ADAPTER_POLL_INTERVAL)
        } else {
            self.entries
                .values()
                .map(|entry| entry.last_used + ADAPTER_AND_RUN_IDLE_TIMEOUT)
                .min()
        }
    }

    /// Adds a part to an adapter that has been admitted.
    fn append_part(
        &mut self,
        now: Instant,
        fingerprint: Hash,
        name: ItemId,
        offset: usize,
        bytes: &[u8],
    ) -> Result<FineTuningWorkerResponse, String> {
        let Some(entry) = self.entries.get_mut(&name) else {
            return Ok(FineTuningWorkerResponse::Missing);
        };
        if let AdapterWeightsState::Receiving(loader) = &mut entry.weights {
            let Some(overlap) = loader.received_bytes().checked_sub(offset) else {
                return Ok(FineTuningWorkerResponse::Missing);
            };
            entry.last_used = now;
            match loader.push(bytes.get(overlap..).unwrap_or_default()) {
                Ok(None) => entry.protected_until = now + PARTIAL_ADAPTER_EVICTION_GRACE,
                Ok(Some(lora)) => {
                    entry.weights = AdapterWeightsState::Ready(lora);
                    entry.protected_until = now + MIN_ADAPTER_RESIDENCY;
                }
                Err(reason) => {
                    self.entries.remove(&name);
                    return Err(reason);
                }
            }
        }
        let base = entry.lora().map(|_| fingerprint);
        Ok(FineTuningWorkerResponse::Stored { base })
    }

    /// Fails the jobs that cannot wait any longer. Another worker may have enough memory.
    fn fail_hopeless_waiters(&mut self, now: Instant) -> JobEventList {
        let mut events = JobEventList::new();
        for (position, waiter) in self.waiting.iter_mut().enumerate() {
            let bytes = waiter.loader.max_shard_bytes();
            waiter.jobs.retain(|job| {
                let reason = if bytes > self.usable_bytes {
                    let mib = (bytes * self.rank_count).div_ceil(1 << 20);
                    format!("the agent does not have {mib} MiB of free memory for the adapter")
                } else if position >= MAX_WAITING_ADAPTERS || now >= job.deadline {
                    "other adapters are using all of the worker's memory for adapters".to_owned()
                } else {
                    return true;
                };
                events.push((
                    job.id,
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

    fn stays_cached(&self, now: Instant, name: ItemId) -> bool {
        let stays = |entry: &AdapterCacheEntry| {
            now < entry.protected_until || !self.eviction_victims(now).contains(&name)
        };
        self.entries.get(&name).is_some_and(stays)
    }

    /// The adapters that must be evicted for the next waiting one: idle ones first, then by their last use.
    fn eviction_victims(&self, now: Instant) -> Vec<ItemId> {
        let next = self.waiting.front();
        let Some(next) = next.filter(|next| !self.entries.contains_key(&next.name)) else {
            return Vec::new();
        };
        let mut entries = Vec::from_iter(&self.entries);
        // The keys are read once, because other threads drop sequences' adapters too.
        entries.sort_by_cached_key(|(name, entry)| (entry.is_pinned(now), entry.last_used, **name));
        let mut bytes: usize = entries.iter().map(|(_, entry)| entry.bytes).sum();
        let mut victims = Vec::new();
        for (name, entry) in entries {
            if bytes + next.loader.max_shard_bytes() > self.usable_bytes {
                bytes -= entry.bytes;
                victims.push(*name);
            }
        }
        victims
    }
}

impl AdapterCacheEntry {
    fn lora(&self) -> Option<&LoadedLora> {
        match &self.weights {
            AdapterWeightsState::Ready(lora) => Some(lora),
            AdapterWeightsState::Receiving(_) => None,
        }
    }

    fn is_pinned(&self, now: Instant) -> bool {
        now < self.protected_until || self.lora().is_some_and(LoadedLora::has_clones)
    }
}

#[cfg(test)]
mod tests;
