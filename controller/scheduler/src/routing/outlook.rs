//! Whether a worker has a batch slot and KV cache for one more job. Pure.

use izar_common::health::WorkerReport;
use izar_common::prefix::PREFIX_BLOCK_TOKENS;

use crate::fleet::AgentView;

/// Number of jobs that are sent beyond the slots of a batch, so that a worker can start the next one right after
/// another ends, without waiting for the controller. It is small, because more urgent requests cannot overtake jobs
/// there.
pub fn prefetch_jobs(max_batch: u32) -> u32 {
    (max_batch / 8).max(1)
}

/// How soon a worker could start a job. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartOutlook {
    /// It has a batch slot and KV cache for it.
    AtOnce,
    /// The job would be among the few that wait for the next free slot, or it would wait for cache.
    Soon,
    /// The job should have stayed in the queue.
    Overfull,
}

pub fn start_outlook(
    view: &AgentView,
    worker: &WorkerReport,
    is_external: bool,
    uncached_tokens: u32,
) -> StartOutlook {
    let jobs = view.current_jobs(&worker.worker);
    let slots = worker.batch_slots();
    // Izar's engine takes a prompt's blocks when it starts it, and others as they compute it.
    let reserved_tokens = (view.work.get(&worker.worker))
        .filter(|_| !is_external)
        .map_or(0, |known| known.work.reading_tokens);
    let claimed_tokens = (view.queued_tokens(&worker.worker)).saturating_sub(reserved_tokens);
    if jobs >= slots + prefetch_jobs(slots) {
        StartOutlook::Overfull
    } else if jobs >= slots || !has_cache(worker, claimed_tokens + u64::from(uncached_tokens)) {
        StartOutlook::Soon
    } else {
        StartOutlook::AtOnce
    }
}

/// The cache of an external engine may be of unknown size.
pub fn has_cache(worker: &WorkerReport, tokens: u64) -> bool {
    let free_blocks = worker.load.blocks.saturating_sub(worker.load.blocks_used);
    worker.load.blocks == 0 || u64::from(free_blocks) > tokens / PREFIX_BLOCK_TOKENS as u64
}
