//! The token budget on a CPU, where a prefill chunk adds no fixed cost to a step, so it can be small.
//!
//! If a step takes several times as long as the previous ones, people reading an answer notice the pause, while those
//! waiting for their first token gain little. The cost of a prefill token differs by orders of magnitude between
//! machines and models, so it is measured. Decode-only steps give the line `a + b * decodes`. The time that other steps
//! take beyond this line, divided by their prefill tokens, is the cost of one at their context (`prefill_cost`).

use super::prefill_cost::PrefillCostCurve;
use super::{MIN_PREFILL_TOKENS, STEP_STRETCH_PREFILL_THRESHOLD, StepWorkload};

/// With prefill, a step may take at most this many times as long as without it.
const MAX_STEP_SLOWDOWN_BY_PREFILL: f64 = 2.0;

/// A step may also take at most this many times the typical time between two tokens, because readers compare a pause
/// with the others in the same answer.
const MAX_STEP_INTER_TOKEN_RATIO: f64 = 2.0;

/// However fast the model is, a step may take this many seconds for each prefill in the batch, up to
/// [`STEP_STRETCH_PREFILL_THRESHOLD`] of them. Answers still come faster than people read. Shorter steps would spend much of
/// their time on fetching the weights, and answers would end before the next ones could share their steps.
const STEP_SECONDS_ALLOWED_PER_PREFILL: f64 = 0.04;

/// How fast the typical time between tokens is learned: its relative change with each token.
const INTER_TOKEN_LEARNING_RATE: f64 = 0.01;

/// The most prefill tokens in a step: a larger chunk would not be computed faster.
pub const MAX_CPU_PREFILL_TOKENS: usize = 512;

/// The most prefill tokens while urgent jobs are expected. Such a job waits for the end of a layer, and the step's work
/// is lost. A step that takes longer than the time between two urgent jobs would never end.
pub const MAX_ABORTABLE_PREFILL_TOKENS: usize = 64;

/// The prefill tokens in a step before anything is measured; or twice the number of decodes, if that is more.
const INITIAL_PREFILL_TOKENS: usize = 32;

/// Before anything is measured, a step has fewer prefill tokens in proportion if their context is longer than this.
const INITIAL_PREFILL_CONTEXT_TOKENS: usize = 4096;

/// A decode-only step's weight shrinks by this factor with each later one, so that the last few hundred count.
const CPU_STEP_TIME_SAMPLE_DECAY: f64 = 0.995;

/// How many decode-only steps are needed before the measurements are used.
const MIN_CPU_STEP_TIME_SAMPLES: u32 = 8;

/// Predicts the duration of a step on a CPU. All times are in seconds.
#[derive(Debug, Clone, Default)]
pub struct CpuStepTimeModel {
    /// Over the decode-only steps, the weighted sums of: 1, decodes, decodes², time, and time × decodes.
    regression_sums: [f64; 5],
    decode_only_steps: u32,
    prefill_cost: PrefillCostCurve,
    /// Approximately the median time between two tokens of an answer; 0 before the first.
    typical_inter_token: f64,
}

impl CpuStepTimeModel {
    /// Records the duration of a step.
    pub fn record_step(&mut self, step: StepWorkload, seconds: f64) {
        let decodes = step.decode_count;
        if decodes == 0 || seconds <= 0.0 {
            return;
        }
        let adjustment = if seconds > self.typical_inter_token {
            1.0 + INTER_TOKEN_LEARNING_RATE
        } else {
            1.0 - INTER_TOKEN_LEARNING_RATE
        };
        self.typical_inter_token = if self.typical_inter_token == 0.0 {
            seconds
        } else {
            self.typical_inter_token * adjustment.powi(decodes as i32)
        };

        // A much longer step was interrupted by other work on the machine, so only part of its time
        // counts.
        let seconds = self
            .estimate_seconds(step)
            .map_or(seconds, |expected| seconds.min(2.0 * expected));
        let k = decodes as f64;
        if step.prefill_tokens > 0 {
            // Without a decode-only step, the time of the decodes would count as prefill.
            if self.decode_only_steps > 0 {
                let prefill_seconds = seconds - self.decode_only_seconds(k);
                let context_tokens = step.mean_prefill_context();
                self.prefill_cost
                    .record(step.prefill_tokens, context_tokens, prefill_seconds);
            }
            return;
        }

        self.decode_only_steps = self.decode_only_steps.saturating_add(1);
        for (sum, x) in self
            .regression_sums
            .iter_mut()
            .zip([1.0, k, k * k, seconds, seconds * k])
        {
            *sum = *sum * CPU_STEP_TIME_SAMPLE_DECAY + x;
        }
    }

    /// Returns whether a step with decodes is short enough, while `prefill_count` prompts are in the batch.
    pub fn allows_with_decodes(&self, step: StepWorkload, prefill_count: usize) -> bool {
        if step.prefill_tokens <= MIN_PREFILL_TOKENS {
            return true;
        }
        let Some(seconds) = self.estimate_seconds(step) else {
            let max_tokens = INITIAL_PREFILL_TOKENS.max(2 * step.decode_count);
            return step.prefill_tokens <= max_tokens
                && step.query_key_pairs <= max_tokens * INITIAL_PREFILL_CONTEXT_TOKENS;
        };

        let prefills = prefill_count as f64;
        let decode_seconds = self.decode_only_seconds(step.decode_count as f64);
        let backlog_factor = (prefills / STEP_STRETCH_PREFILL_THRESHOLD).max(1.0);
        let max_seconds = backlog_factor
            * (MAX_STEP_SLOWDOWN_BY_PREFILL * decode_seconds)
                .min(MAX_STEP_INTER_TOKEN_RATIO * self.typical_inter_token);
        let always_allowed_seconds =
            STEP_SECONDS_ALLOWED_PER_PREFILL * prefills.min(STEP_STRETCH_PREFILL_THRESHOLD);
        seconds <= max_seconds.max(always_allowed_seconds)
    }

    /// Returns whether a chunk takes no longer than `others`, the rest of its `step`.
    pub fn allows_catch_up(&self, others: StepWorkload, step: StepWorkload) -> bool {
        self.estimate_seconds(others)
            .zip(self.estimate_seconds(step))
            .is_some_and(|(others_seconds, seconds)| seconds <= 2.0 * others_seconds)
    }

    /// Estimates the duration of a step. `None` until steps with and without prefill have been measured.
    fn estimate_seconds(&self, step: StepWorkload) -> Option<f64> {
        if self.decode_only_steps < MIN_CPU_STEP_TIME_SAMPLES {
            return None;
        }
        let token_seconds = self
            .prefill_cost
            .seconds_per_token(step.mean_prefill_context())?;
        let decode_seconds = self.decode_only_seconds(step.decode_count as f64);
        Some(decode_seconds + token_seconds * step.prefill_tokens as f64)
    }

    /// Estimates the duration of a decode-only step, from a line fitted through the measured ones.
    fn decode_only_seconds(&self, decodes: f64) -> f64 {
        let [n, k, kk, t, tk] = self.regression_sums;
        if n == 0.0 {
            return 0.0;
        }
        let spread = n * kk - k * k;
        if spread < 1e-3 * n * kk {
            // All measured steps had about the same number of decodes, and no others are measured while a long prompt
            // runs. Each further decode then counts like a prefill token with a short context.
            let token_seconds = self.prefill_cost.seconds_per_token(0).unwrap_or(0.0);
            return t / n + (decodes - k / n).max(0.0) * token_seconds;
        }
        let slope = ((n * tk - k * t) / spread).max(0.0);
        ((t - slope * k) / n).max(0.0) + slope * decodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: [f64; 3] = [2500.0, 800.0, 600.0];
    const SLOW: [f64; 3] = [50_000.0, 16_000.0, 12_000.0];

    /// A step whose prefill tokens begin their prompts.
    fn workload(decode_count: usize, prefill_tokens: usize) -> StepWorkload {
        StepWorkload {
            decode_count,
            prefill_tokens,
            query_key_pairs: prefill_tokens,
            ..StepWorkload::default()
        }
    }

    /// The most prefill tokens that a step may have.
    fn budget(time_model: &CpuStepTimeModel, decodes: usize, prompts: usize) -> usize {
        (1..=MAX_CPU_PREFILL_TOKENS)
            .take_while(|tokens| {
                time_model.allows_with_decodes(workload(decodes, *tokens), prompts)
            })
            .count()
    }

    /// Feeds measurements of a machine that takes `a` microseconds for each step, `b` for each
    /// answer and `c` for each prompt token, with some noise.
    fn learned(time_model: &mut CpuStepTimeModel, [a, b, c]: [f64; 3]) {
        for step in 0..400 {
            let decodes = 1 + step * 7 % 5;
            let prompt = if step % 3 == 0 { 16 } else { 0 };
            let noise = 1.0 + (step * 13 % 11) as f64 / 100.0;
            let stall = if step % 50 == 49 { 30.0 } else { 1.0 };
            time_model.record_step(
                workload(decodes, prompt),
                (a + b * decodes as f64 + c * prompt as f64) * 1e-6 * noise * stall,
            );
        }
    }

    fn check(
        machine: [f64; 3],
        decodes: usize,
        prompts: usize,
        expected: std::ops::RangeInclusive<usize>,
    ) {
        let mut time_model = CpuStepTimeModel::default();
        learned(&mut time_model, machine);
        let beside = budget(&time_model, decodes, prompts);
        assert!(
            expected.contains(&beside),
            "{machine:?} with {decodes} and {prompts}: {beside}"
        );
    }

    #[test]
    fn a_slow_step_takes_at_most_twice_as_long_whatever_the_machine() {
        check(SLOW, 1, 1, MIN_PREFILL_TOKENS..=7);
        check([20_000.0, 100.0, 100.0], 1, 1, 120..=300);
        check([20_000.0, 100.0, 10.0], 1, 1, 400..=MAX_CPU_PREFILL_TOKENS);
        check(
            [1000.0, 100.0, 50_000.0],
            1,
            1,
            MIN_PREFILL_TOKENS..=MIN_PREFILL_TOKENS,
        );
    }

    #[test]
    fn a_fast_model_gives_prompts_the_time_that_readers_do_not_miss() {
        check(FAST, 1, 1, 45..=65);
        check(FAST, 1, 2, 100..=135);
        check(FAST, 1, 4, 210..=275);
        check(FAST, 1, 12, 210..=275);
    }

    #[test]
    fn a_step_of_more_answers_than_usual_has_fewer_prompt_tokens_unless_prompts_pile_up() {
        check(SLOW, 5, 4, 5..=10);
        check(SLOW, 10, 4, MIN_PREFILL_TOKENS..=MIN_PREFILL_TOKENS);
        check(SLOW, 5, 12, 20..=60);
    }

    #[test]
    fn a_machine_that_changes_is_measured_again() {
        let mut time_model = CpuStepTimeModel::default();
        learned(&mut time_model, FAST);
        (0..4).for_each(|_| learned(&mut time_model, [20_000.0, 100.0, 100.0]));
        assert!(
            (60..=300).contains(&budget(&time_model, 1, 1)),
            "{}",
            budget(&time_model, 1, 1)
        );
    }

    #[test]
    fn before_any_measurement_a_fixed_rule_applies() {
        let mut time_model = CpuStepTimeModel::default();
        assert_eq!(
            (budget(&time_model, 1, 1), budget(&time_model, 40, 1)),
            (32, 80)
        );
        (0..100).for_each(|_| time_model.record_step(workload(1, 0), 0.1));
        assert_eq!(
            budget(&time_model, 1, 1),
            32,
            "steps without prompt tokens do not show what those cost"
        );
        (0..100).for_each(|_| time_model.record_step(workload(1, 32), 0.4));
        assert!(
            (8..=24).contains(&budget(&time_model, 1, 1)),
            "{}",
            budget(&time_model, 1, 1)
        );
    }
}
