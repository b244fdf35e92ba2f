//! Keeps tenants apart in llama.cpp, which has no salt for its prefix cache. Each of its slots remembers the
//! last prompt. So Izar chooses the slot, and allows reuse only if that prompt was the same tenant's.

use std::cmp::Reverse;
use std::sync::{Mutex, MutexGuard};

use izar_common::chat::{TokenId, WorkerJob};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The slots of one llama.cpp server.
pub struct LlamaSlotPool {
    /// The least recently used slot comes first.
    free: Mutex<Vec<LlamaSlot>>,
    permits: Semaphore,
}

#[derive(Default)]
struct LlamaSlot {
    id: u32,
    /// `None` if it is not certain whose prompt the slot holds.
    salt: Option<[u8; 16]>,
    prompt: Vec<TokenId>,
}

/// A slot while a job has it.
pub struct LlamaSlotLease<'a> {
    pub may_reuse_prompt: bool,
    slot: LlamaSlot,
    pool: &'a LlamaSlotPool,
    _permit: SemaphorePermit<'a>,
}

impl LlamaSlotPool {
    pub fn new(count: u32) -> Self {
        Self {
            free: Mutex::new(
                (0..count)
                    .map(|id| LlamaSlot {
                        id,
                        ..LlamaSlot::default()
                    })
                    .collect(),
            ),
            permits: Semaphore::new(count as usize),
        }
    }

    /// Waits for a slot, and takes the one that saves the most work.
    pub async fn lease(&self, job: &WorkerJob) -> LlamaSlotLease<'_> {
        let permit = self.permits.acquire().await.expect("it is never closed");
        let shared_prefix_len = |slot: &LlamaSlot| {
            if slot.salt == Some(job.cache_salt) {
                std::iter::zip(&slot.prompt, &job.prompt)
                    .take_while(|(a, b)| a == b)
                    .count()
            } else {
                0
            }
        };
        let mut free = self.lock_free_slots();
        let best = (0..free.len()).min_by_key(|at| Reverse(shared_prefix_len(&free[*at])));
        let mut slot = free.remove(best.expect("each permit has a slot"));
        slot.prompt.clone_from(&job.prompt);
        LlamaSlotLease {
            may_reuse_prompt: slot.salt.take() == Some(job.cache_salt),
            slot,
            pool: self,
            _permit: permit,
        }
    }

    fn lock_free_slots(&self) -> MutexGuard<'_, Vec<LlamaSlot>> {
        self.free.lock().expect("no panic while the slots are held")
    }
}

impl LlamaSlotLease<'_> {
    pub fn slot_id(&self) -> u32 {
        self.slot.id
    }

    /// Records whose prompt the slot holds. Call it once a token shows that the job's prompt has replaced the last one.
    pub fn confirm_tenant(&mut self, job: &WorkerJob) {
        self.slot.salt = Some(job.cache_salt);
    }
}

impl Drop for LlamaSlotLease<'_> {
    fn drop(&mut self) {
        self.pool
            .lock_free_slots()
            .push(std::mem::take(&mut self.slot));
    }
}
