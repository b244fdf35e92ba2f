//! What a controller concludes from a worker's reports of work. Pure: times are arguments.

use izar_common::wire::work::WorkerWork;

use crate::planted::PlantedBug;

/// A worker that has this many tokens to read pauses its answers, for seconds on a CPU. Its speed then says nothing
/// about its health.
const LONG_PREFILL_TOKENS: u64 = 256;

/// The last report of a worker's work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkerWorkView {
    pub work: WorkerWork,
    /// When it has last finished a long prefill, in Unix milliseconds.
    prefill_ended_ms: Option<u64>,
}

impl WorkerWorkView {
    pub fn update(&mut self, work: WorkerWork, now_ms: u64) {
        if self.is_prefilling() {
            self.prefill_ended_ms = Some(now_ms);
        }
        self.work = work;
    }

    /// Whether the worker reads a long prompt.
    pub fn is_prefilling(&self) -> bool {
        self.work.reading_tokens >= LONG_PREFILL_TOKENS
            && !PlantedBug::TakesBusyForSlow.is_planted()
    }

    /// Whether it has read a long prompt at or after a time.
    pub fn has_prefilled_since(&self, since_ms: u64) -> bool {
        self.is_prefilling() || self.prefill_ended_ms >= Some(since_ms)
    }

    pub(crate) fn clamp_timestamps(&mut self, now_ms: u64) {
        self.prefill_ended_ms = self.prefill_ended_ms.min(Some(now_ms));
    }
}
