//! What a job costs on each worker, in the prompt tokens that the fastest one would read in the same time. Pure.
//!
//! ```text
//! cost = slowdown × (queued + uncached + 7 × lost + batch)
//! ```
//! `queued` are the tokens of other prompts that the job waits behind, and `uncached` those of its own to compute.
//! `lost` are those of them that another worker has cached. `batch` stands for sharing the decode steps with the other
//! jobs. The slowdown and the weight of a batch come from the workers' reports.

use izar_admin_types::trace::RoutingCandidate;
use izar_common::wire::work::WorkerWork;

/// A token that is computed a second time also delays all prompts that follow, and takes cache twice. On Mooncake's
/// trace, weights from 2 to 16 give the same time to the first token within 5 %, and the hits stop growing at 8.
const RECOMPUTED_TOKEN_WEIGHT: u64 = 8;

/// A full batch costs this part of an answer's time. It about doubles that time, but users mind a second before the
/// first token far more than one that is spread over the answer.
const FULL_BATCH_SHARE_OF_ANSWER: f64 = 1.0 / 16.0;

/// The cost of a full batch until a worker has measured its speed.
const DEFAULT_FULL_BATCH_TOKENS: f64 = 4_096.0;

/// Smaller differences between workers' rates come from the lengths of their prompts, and from noise.
const MIN_SLOWDOWN: f64 = 1.5;

/// The weights for one job, from all workers that could take it.
#[derive(Debug)]
pub struct CostModel {
    fastest_tokens_per_s: Option<f64>,
    full_batch_tokens: f64,
    /// The most that any worker has cached of the job's tokens.
    best_cached_tokens: u32,
    /// Uncached tokens that cost nothing, because many later requests will find them.
    amortized_tokens: u64,
}

impl CostModel {
    pub fn new<'a>(
        reports: impl Iterator<Item = &'a WorkerWork> + Clone,
        best_cached_tokens: u32,
        amortized_tokens: u64,
    ) -> Self {
        let rates = reports.clone().filter_map(|work| work.prefill_tokens_per_s);
        let fastest_tokens_per_s = rates.max().map(f64::from);
        let answer_times_ms: Vec<u64> = reports.filter_map(|work| work.mean_answer_ms).collect();
        let full_batch_tokens = match (fastest_tokens_per_s, answer_times_ms.len()) {
            (Some(rate), count @ 1..) => {
                let total_ms: f64 = answer_times_ms.iter().map(|time| *time as f64).sum();
                rate * total_ms / 1_000.0 / count as f64 * FULL_BATCH_SHARE_OF_ANSWER
            }
            _ => DEFAULT_FULL_BATCH_TOKENS,
        };
        Self {
            fastest_tokens_per_s,
            full_batch_tokens,
            best_cached_tokens,
            amortized_tokens,
        }
    }

    pub fn cost(
        &self,
        known_tokens: u32,
        candidate: &RoutingCandidate,
        work: Option<&WorkerWork>,
    ) -> u64 {
        let lost_tokens = u64::from(self.best_cached_tokens - candidate.cached_tokens)
            .saturating_sub(self.amortized_tokens);
        let prompt_tokens = u64::from(known_tokens - self.best_cached_tokens)
            + RECOMPUTED_TOKEN_WEIGHT * lost_tokens;
        let batch_tokens =
            self.full_batch_tokens * f64::from(candidate.jobs) / f64::from(candidate.max_batch);
        let tokens = (candidate.queued_tokens + prompt_tokens) as f64 + batch_tokens;
        (tokens * self.slowdown(work)) as u64
    }

    /// A worker without a measured rate counts as fast, so that it gets the prompts that measure it.
    fn slowdown(&self, work: Option<&WorkerWork>) -> f64 {
        let rates =
            (self.fastest_tokens_per_s).zip(work.and_then(|work| work.prefill_tokens_per_s));
        let ratio = rates.map(|(fastest, rate)| fastest / f64::from(rate.max(1)));
        ratio.filter(|ratio| *ratio >= MIN_SLOWDOWN).unwrap_or(1.0)
    }
}
