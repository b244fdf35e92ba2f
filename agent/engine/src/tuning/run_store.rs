//! The training runs that a worker has in memory. Unused ones expire soon.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use izar_common::id::ItemId;
use izar_common::tune::{FineTuningWorkerResponse, MAX_ADAPTER_BYTES, MAX_ADAPTER_PART_BYTES};
use izar_models::adapter::LoraBaseModel;
use izar_models::training::LoraTrainingState;

/// How long a run or an adapter is kept after its last use.
pub const ADAPTER_AND_RUN_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Beyond this many bytes, the least recently used run is evicted.
const MAX_TRAINING_RUN_STORE_BYTES: usize = 2 * MAX_ADAPTER_BYTES;

#[derive(Default)]
pub struct TrainingRunStore(HashMap<ItemId, TrainingRunEntry>);

/// A part of an adapter or a checkpoint. See [`izar_common::tune::FineTuningWorkerRequest::Put`].
pub struct AdapterUploadPart {
    pub offset: usize,
    pub total: usize,
    pub bytes: Vec<u8>,
}

struct TrainingRunEntry {
    state: StoredTrainingRunContent,
    bytes: usize,
    last_used: Instant,
}

enum StoredTrainingRunContent {
    Receiving(Vec<u8>),
    Ready(Box<LoraTrainingState>),
}

impl TrainingRunStore {
    /// Adds a part of a checkpoint. Several controllers may send the same parts at the same time.
    pub fn put_checkpoint_part(
        &mut self,
        now: Instant,
        base: &LoraBaseModel,
        name: ItemId,
        part: AdapterUploadPart,
    ) -> Result<FineTuningWorkerResponse, String> {
        let mut bytes = match self.0.get_mut(&name).map(|entry| &mut entry.state) {
            Some(StoredTrainingRunContent::Receiving(bytes)) => std::mem::take(bytes),
            Some(_) => {
                return Ok(FineTuningWorkerResponse::Stored {
                    base: Some(base.fingerprint),
                });
            }
            None => Vec::new(),
        };
        self.0.remove(&name);
        if part.offset > bytes.len() || part.total > MAX_ADAPTER_BYTES {
            return Ok(FineTuningWorkerResponse::Missing);
        }
        if part.offset == bytes.len() {
            bytes.extend(part.bytes);
        }

        let is_complete = bytes.len() >= part.total;
        let state = if is_complete {
            StoredTrainingRunContent::Ready(
                LoraTrainingState::from_checkpoint(base, &bytes)?.into(),
            )
        } else {
            StoredTrainingRunContent::Receiving(bytes)
        };
        self.0.insert(
            name,
            TrainingRunEntry {
                state,
                bytes: part.total,
                last_used: now,
            },
        );
        Ok(FineTuningWorkerResponse::Stored {
            base: is_complete.then_some(base.fingerprint),
        })
    }

    /// Reads a part of a run's checkpoint.
    pub fn read_checkpoint_part(
        &mut self,
        now: Instant,
        name: ItemId,
        offset: usize,
    ) -> FineTuningWorkerResponse {
        let Some(StoredTrainingRunContent::Ready(run)) = self.touch(now, name) else {
            return FineTuningWorkerResponse::Missing;
        };
        let part = run.checkpoint_range(offset..offset + MAX_ADAPTER_PART_BYTES);
        FineTuningWorkerResponse::Part {
            total: part.total_len as u32,
            bytes: part.bytes,
        }
    }

    pub fn take_run(&mut self, name: ItemId) -> Option<LoraTrainingState> {
        match self.0.remove(&name)?.state {
            StoredTrainingRunContent::Ready(run) => Some(*run),
            _ => None,
        }
    }

    pub fn return_run(&mut self, now: Instant, name: ItemId, run: LoraTrainingState) {
        let bytes = 12 * run.adapter.weights().count();
        let state = StoredTrainingRunContent::Ready(run.into());
        self.0.insert(
            name,
            TrainingRunEntry {
                state,
                bytes,
                last_used: now,
            },
        );
    }

    /// Evicts the runs that have expired, or that exceed the memory limit.
    pub fn evict(&mut self, now: Instant) {
        self.0
            .retain(|_, entry| now < entry.last_used + ADAPTER_AND_RUN_IDLE_TIMEOUT);
        while self.0.values().map(|entry| entry.bytes).sum::<usize>() > MAX_TRAINING_RUN_STORE_BYTES
        {
            let oldest = self.0.iter().min_by_key(|(_, entry)| entry.last_used);
            let oldest = *oldest.expect("something takes the bytes").0;
            self.0.remove(&oldest);
        }
    }

    /// When to call [`TrainingRunStore::evict`] at the latest.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.0
            .values()
            .map(|entry| entry.last_used + ADAPTER_AND_RUN_IDLE_TIMEOUT)
            .min()
    }

    fn touch(&mut self, now: Instant, name: ItemId) -> Option<&mut StoredTrainingRunContent> {
        let entry = self.0.get_mut(&name)?;
        entry.last_used = now;
        Some(&mut entry.state)
    }
}
