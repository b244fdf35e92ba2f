//! Keeps tenants apart in llama.cpp, which has no salt for its prefix cache. Each of its slots remembers the
//! last prompt. So Izar chooses the slot, and allows reuse only if that prompt was the same tenant's.

use std::cmp::Reverse;
use std::sync::{Mutex, MutexGuard};

use izar_common::chat::{Job, Token};
use tokio::sync::{Semaphore, SemaphorePermit};

pub struct Slots {
    /// The longest unused comes first.
    free: Mutex<Vec<Slot>>,
    places: Semaphore,
}

#[derive(Default)]
struct Slot {
    number: u32,
    /// `None` if it is not certain whose prompt the slot holds.
    salt: Option<[u8; 16]>,
    prompt: Vec<Token>,
}

/// A slot while a job has it.
pub struct Lease<'a> {
    pub may_reuse: bool,
    slot: Slot,
    slots: &'a Slots,
    _place: SemaphorePermit<'a>,
}

impl Slots {
    pub fn new(count: u32) -> Self {
        Self {
            free: Mutex::new(
                (0..count)
                    .map(|number| Slot {
                        number,
                        ..Slot::default()
                    })
                    .collect(),
            ),
            places: Semaphore::new(count as usize),
        }
    }

    /// Waits for a slot, and takes the one that saves the most work.
    pub async fn lease(&self, job: &Job) -> Lease<'_> {
        let place = self.places.acquire().await.expect("it is never closed");
        let shared = |slot: &Slot| match slot.salt == Some(job.cache_salt) {
            true => std::iter::zip(&slot.prompt, &job.prompt)
                .take_while(|(a, b)| a == b)
                .count(),
            false => 0,
        };
        let mut free = self.free();
        let best = (0..free.len()).min_by_key(|at| Reverse(shared(&free[*at])));
        let mut slot = free.remove(best.expect("each place has a slot"));
        slot.prompt.clone_from(&job.prompt);
        Lease {
            may_reuse: slot.salt.take() == Some(job.cache_salt),
            slot,
            slots: self,
            _place: place,
        }
    }

    fn free(&self) -> MutexGuard<'_, Vec<Slot>> {
        self.free.lock().expect("no panic while the slots are held")
    }
}

impl Lease<'_> {
    pub fn number(&self) -> u32 {
        self.slot.number
    }

    /// Call it once a token shows that the job's prompt has replaced the last one.
    pub fn fill(&mut self, job: &Job) {
        self.slot.salt = Some(job.cache_salt);
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.slots.free().push(std::mem::take(&mut self.slot));
    }
}
