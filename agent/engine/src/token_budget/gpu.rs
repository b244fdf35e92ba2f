//! The token budget on a GPU, where a step with prefill has a large fixed cost: it reads all weights, and is launched
//! kernel by kernel. Every further step pays that again, which delays the answers too. So chunks are as large as a
//! short pause between two tokens allows.
//!
//! A step takes `fixed + a * rows + b * query_key_pairs + c * decode_keys` seconds, with the counts of
//! [`StepWorkload`]. The four costs are learned from steps with prefill, by a Kalman filter (Kalman 1960). The filter
//! also knows how uncertain each estimate is, so the first chunk after a start, or at a new length of context, is
//! smaller than later ones.

use std::array::from_fn;

use izar_sizing::{MAX_GPU_PREFILL_TOKENS, MAX_GPU_QUERY_KEY_PAIRS};

use super::{STEP_STRETCH_PREFILL_THRESHOLD, StepWorkload};

/// The longest time between two tokens of an answer.
const TARGET_INTER_TOKEN_SECONDS: f64 = 0.25;

/// If the fixed cost takes most of [`TARGET_INTER_TOKEN_SECONDS`], prefill would starve. So a step may always take this
/// many times its fixed cost, for up to [`MAX_GUARANTEED_GPU_PREFILL_TOKENS`] tokens.
const GUARANTEED_PREFILL_SLOWDOWN_FACTOR: f64 = 1.75;
const MAX_GUARANTEED_GPU_PREFILL_TOKENS: usize = 256;

/// The fewest prefill tokens beside decodes. A GPU takes about as long for fewer.
const MIN_GPU_MIXED_STEP_PREFILL_TOKENS: usize = 16;

/// Beside decodes, a chunk is at most this many times the largest so far. While the GPU is faster than the launches,
/// more tokens seem to cost nothing.
const MAX_PREFILL_CHUNK_GROWTH_FACTOR: usize = 2;

/// Without decodes, chunks shrink until a step takes this long, but not below [`MIN_PREFILL_ONLY_CHUNK_TOKENS`]. A new job waits
/// for the end of the step, even if it is urgent.
const MAX_PREFILL_STEP_SECONDS: f64 = 1.0;
const MIN_PREFILL_ONLY_CHUNK_TOKENS: usize = MAX_GPU_PREFILL_TOKENS / 4;

/// A GPU pads a step of more than [`MIN_PREFILL_ONLY_CHUNK_TOKENS`] rows to a multiple of this.
const ROW_PADDING_MULTIPLE: usize = 64;

/// The costs before any measurement, and their standard deviations, in the order of [`cost_terms`]. They are estimates
/// for 32 billion parameters on an A100.
const INITIAL_STEP_COSTS: StepCostVector = [0.08, 3e-4, 5e-9, 1e-7];
const INITIAL_STEP_COST_STD_DEVS: StepCostVector = [0.07, 5e-4, 5e-9, 1e-7];

/// The standard deviation of a step's duration, and that of the change in each cost from one step to
/// the next, both relative.
const RELATIVE_STEP_TIME_NOISE: f64 = 0.04;
const STEP_COST_DRIFT_STD_DEV: f64 = 0.005;

/// The true cost is not linear: launching overlaps with computing, and a few rows reach only a few experts. So if a
/// step's duration differs from [`TARGET_INTER_TOKEN_SECONDS`] by more than [`STEP_TIME_LINEAR_RANGE_SHARE`] of it, this share of
/// the excess counts as further noise.
const STEP_TIME_NONLINEARITY_NOISE_SHARE: f64 = 0.5;
const STEP_TIME_LINEAR_RANGE_SHARE: f64 = 0.4;

/// A step's duration is planned with a margin of this many standard deviations.
const STEP_TIME_MARGIN_SIGMAS: f64 = 1.75;

/// A duration that is this many standard deviations from its estimate is not noise.
const GPU_STEP_TIME_OUTLIER_SIGMAS: f64 = 3.0;

/// Up to this many unexpectedly long steps in a row are ignored as stalls, caused by other work on the server.
const MAX_IGNORED_STALLS: u32 = 2;

const GPU_STEP_COST_TERM_COUNT: usize = 4;
type StepCostVector = [f64; GPU_STEP_COST_TERM_COUNT];

/// Predicts the duration of a step on a GPU. The costs are in seconds.
#[derive(Debug, Clone)]
pub struct GpuStepTimeModel {
    costs: StepCostVector,
    covariance: [StepCostVector; GPU_STEP_COST_TERM_COUNT],
    /// The most prefill tokens in a step so far.
    largest_prefill: usize,
    /// How many steps in a row took unexpectedly long.
    slow_streak: u32,
}

/// A duration in seconds.
struct StepTimeEstimate {
    mean: f64,
    std_dev: f64,
}

impl Default for GpuStepTimeModel {
    fn default() -> Self {
        let mut time_model = Self {
            costs: INITIAL_STEP_COSTS,
            covariance: Default::default(),
            largest_prefill: 0,
            slow_streak: 0,
        };
        time_model.add_uncertainty(INITIAL_STEP_COST_STD_DEVS);
        time_model
    }
}

impl GpuStepTimeModel {
    /// Returns whether a step with decodes is short enough, while `prefill_count` prompts are in the batch.
    pub fn allows_with_decodes(&self, step: StepWorkload, prefill_count: usize) -> bool {
        let fixed_seconds = self.estimate(step.without_prefill()).mean;
        let max_seconds = TARGET_INTER_TOKEN_SECONDS
            * (prefill_count as f64 / STEP_STRETCH_PREFILL_THRESHOLD).max(1.0);
        let StepTimeEstimate { mean, std_dev } = self.estimate(step);
        let upper_bound = mean + STEP_TIME_MARGIN_SIGMAS * std_dev;
        let is_fair = step.prefill_tokens <= MAX_GUARANTEED_GPU_PREFILL_TOKENS
            && upper_bound <= GUARANTEED_PREFILL_SLOWDOWN_FACTOR * fixed_seconds;
        let is_short = upper_bound <= max_seconds
            && step.prefill_tokens
                <= MAX_GUARANTEED_GPU_PREFILL_TOKENS
                    .max(MAX_PREFILL_CHUNK_GROWTH_FACTOR * self.largest_prefill);
        step.prefill_tokens <= MIN_GPU_MIXED_STEP_PREFILL_TOKENS || is_fair || is_short
    }

    /// Like [`GpuStepTimeModel::allows_with_decodes`], if nobody would notice a pause between two tokens.
    pub fn allows_for_throughput(&self, step: StepWorkload) -> bool {
        step.prefill_tokens <= MIN_PREFILL_ONLY_CHUNK_TOKENS
            || self.estimate(step).mean <= MAX_PREFILL_STEP_SECONDS
    }

    /// Records the duration of a step.
    pub fn record_step(&mut self, workload: StepWorkload, seconds: f64) {
        if workload.prefill_tokens == 0 || seconds <= 0.0 {
            return;
        }
        self.largest_prefill = self.largest_prefill.max(workload.prefill_tokens);
        let nonlinearity = |seconds: f64| {
            STEP_TIME_NONLINEARITY_NOISE_SHARE
                * ((seconds - TARGET_INTER_TOKEN_SECONDS).abs()
                    - STEP_TIME_LINEAR_RANGE_SHARE * TARGET_INTER_TOKEN_SECONDS)
                    .max(0.0)
        };
        let StepTimeEstimate { mean, std_dev } = self.estimate(workload);
        let z_score = (seconds - mean) / std_dev.hypot(nonlinearity(mean));
        self.slow_streak = if z_score > GPU_STEP_TIME_OUTLIER_SIGMAS {
            self.slow_streak.saturating_add(1)
        } else {
            0
        };
        if (1..=MAX_IGNORED_STALLS).contains(&self.slow_streak) {
            return;
        }
        // The costs are wrong, and the filter would be slow to correct them.
        if z_score.abs() > GPU_STEP_TIME_OUTLIER_SIGMAS {
            let error = (seconds - mean).abs() / seconds.max(mean);
            self.add_uncertainty(from_fn(|i| {
                error * INITIAL_STEP_COST_STD_DEVS[i].max(self.costs[i])
            }));
        }
        let noise = nonlinearity(seconds)
            .max(nonlinearity(mean))
            .hypot(RELATIVE_STEP_TIME_NOISE * seconds);
        self.kalman_update(cost_terms(workload), seconds, noise);
        for i in 0..GPU_STEP_COST_TERM_COUNT {
            self.project_to_non_negative(i);
        }
        self.costs = self.costs.map(|cost| cost.max(0.0));
        self.add_uncertainty(self.costs.map(|cost| STEP_COST_DRIFT_STD_DEV * cost));
    }

    fn estimate(&self, workload: StepWorkload) -> StepTimeEstimate {
        let terms = cost_terms(workload);
        let mean = dot(self.costs, terms);
        let variance = dot(self.covariance.map(|row| dot(row, terms)), terms);
        StepTimeEstimate {
            mean,
            std_dev: (variance.max(0.0) + (RELATIVE_STEP_TIME_NOISE * mean).powi(2)).sqrt(),
        }
    }

    /// Makes each cost less certain, by these standard deviations.
    fn add_uncertainty(&mut self, std_devs: StepCostVector) {
        for (i, std_dev) in std_devs.into_iter().enumerate() {
            self.covariance[i][i] += std_dev * std_dev;
        }
    }

    /// The Kalman filter's update, for a duration with the standard deviation `noise`.
    fn kalman_update(&mut self, terms: StepCostVector, seconds: f64, noise: f64) {
        let cross_covariance = self.covariance.map(|row| dot(row, terms));
        let variance = dot(cross_covariance, terms) + noise * noise;
        let error = seconds - dot(self.costs, terms);
        self.costs = from_fn(|i| self.costs[i] + cross_covariance[i] * error / variance);
        self.covariance = from_fn(|i| {
            from_fn(|j| {
                self.covariance[i][j] - cross_covariance[i] * cross_covariance[j] / variance
            })
        });
    }

    /// Raises a negative cost to 0, and lowers the others so that they still explain the measurements.
    fn project_to_non_negative(&mut self, index: usize) {
        let row = self.covariance[index];
        if self.costs[index] < 0.0 && row[index] > 0.0 {
            let shift = self.costs[index] / row[index];
            self.costs = from_fn(|i| self.costs[i] - shift * row[i]);
        }
    }
}

/// Returns the most prefill tokens for which a step with these `decodes` has rows.
pub fn max_prefill_tokens(decodes: StepWorkload) -> usize {
    // The warm-up has met no step with more rows than a chunk. Adapters cannot fuse the gate, which doubles
    // the largest tensor of a row. The allocator's pages would grow with it, beyond what a full GPU has left.
    let max_rows = if decodes.has_adapters {
        MAX_GPU_PREFILL_TOKENS / 2
    } else {
        MAX_GPU_PREFILL_TOKENS
    };
    max_rows
        .saturating_sub(decodes.decode_count)
        .max(MIN_PREFILL_ONLY_CHUNK_TOKENS)
}

/// Returns whether a step's attention fits into the memory for steps.
pub fn fits_memory(step: StepWorkload) -> bool {
    step.prefill_tokens * step.max_sequence_len <= MAX_GPU_QUERY_KEY_PAIRS
}

/// Rounds a step's prefill tokens down, so that its rows need no padding.
pub fn aligned_prefill_tokens(step: StepWorkload) -> usize {
    let tokens = step.prefill_tokens;
    if tokens >= MIN_PREFILL_ONLY_CHUNK_TOKENS + ROW_PADDING_MULTIPLE {
        tokens - (step.decode_count + tokens) % ROW_PADDING_MULTIPLE
    } else {
        tokens
    }
}

/// What each cost is multiplied by.
fn cost_terms(workload: StepWorkload) -> StepCostVector {
    [
        1,
        workload.decode_count + workload.prefill_tokens,
        workload.query_key_pairs,
        workload.decode_keys,
    ]
    .map(|count| count as f64)
}

fn dot(a: StepCostVector, b: StepCostVector) -> f64 {
    a.into_iter().zip(b).map(|(a, b)| a * b).sum()
}
