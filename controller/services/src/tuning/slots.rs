//! The slots in which a site runs tuning jobs. If there are more jobs, they run round-robin: one that has saved a
//! checkpoint goes to the end of the queue.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::sync::{Semaphore, SemaphorePermit};

/// How many jobs run at once. Each holds its examples in memory.
pub const MAX_CONCURRENT_TUNING_JOBS: usize = 2;

/// The leader's slots. `runner` lets only one job of each tenant wait for them.
pub struct TuningJobSlots {
    free: Semaphore,
    job_count: AtomicUsize,
}

impl Default for TuningJobSlots {
    fn default() -> Self {
        Self {
            free: Semaphore::new(MAX_CONCURRENT_TUNING_JOBS),
            job_count: AtomicUsize::new(0),
        }
    }
}

impl TuningJobSlots {
    /// Notes how many jobs run or wait.
    pub fn set_job_count(&self, jobs: usize) {
        self.job_count.store(jobs, Relaxed);
    }

    /// Whether a job waits for a slot.
    pub fn has_waiting_job(&self) -> bool {
        self.job_count.load(Relaxed) > MAX_CONCURRENT_TUNING_JOBS
            && self.free.available_permits() == 0
    }

    /// Waits for a slot, in the order of arrival. Cancellation-safe.
    pub async fn acquire(&self) -> SemaphorePermit<'_> {
        self.free.acquire().await.expect("it is never closed")
    }
}
