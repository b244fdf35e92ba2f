//! The token budget on a CPU, where a prefill chunk adds no fixed cost to a step, so it can be small.
//!
//! If a step takes several times as long as the previous ones, people reading an answer notice the pause, while those
//! waiting for their first token gain little. The cost of a prefill token differs by orders of magnitude between
//! machines and models, so it is measured. Decode-only steps give the line `a + b * decodes`. The time that other steps
//! take beyond this line, divided by their prefill tokens, is the cost of one.

use super::{MIN_PREFILL_TOKENS, STEP_STRETCH_PREFILL_THRESHOLD};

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

/// A step's weight shrinks by this factor with each later step of its kind, so that the last few
/// hundred count.
const CPU_STEP_TIME_SAMPLE_DECAY: f64 = 0.995;

/// How many steps of each kind are needed before the measurements are used.
const MIN_CPU_STEP_TIME_SAMPLES: u32 = 8;

/// Predicts the duration of a step on a CPU. All times are in seconds.
#[derive(Debug, Clone, Default)]
pub struct CpuStepTimeModel {
    /// Over the decode-only steps, the weighted sums of: 1, decodes, decodes², time, and time × decodes.
    regression_sums: [f64; 5],
    seconds_per_prefill_token: f64,
    /// The numbers of measured steps without and with prefill.
    measured_steps: [u32; 2],
    /// Approximately the median time between two tokens of an answer; 0 before the first.
    typical_inter_token: f64,
}

impl CpuStepTimeModel {
    /// Records the duration of a step with one token for each of `decodes` sequences, and `prefill_tokens` more.
    pub fn record_step(&mut self, decodes: usize, prefill_tokens: usize, seconds: f64) {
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
        let k = decodes as f64;
        let p = prefill_tokens as f64;
        // A much longer step was interrupted by other work on the machine, so only part of its time
        // counts.
        let expected = self.decode_only_seconds(k) + self.seconds_per_prefill_token.max(0.0) * p;
        let seconds = if self.is_calibrated() {
            seconds.min(2.0 * expected)
        } else {
            seconds
        };
        let kind = usize::from(prefill_tokens > 0);
        self.measured_steps[kind] = self.measured_steps[kind].saturating_add(1);
        if prefill_tokens > 0 {
            let token_seconds = (seconds - self.decode_only_seconds(k)) / p;
            self.seconds_per_prefill_token += (token_seconds - self.seconds_per_prefill_token)
                * (1.0 / f64::from(self.measured_steps[kind]))
                    .max(1.0 - CPU_STEP_TIME_SAMPLE_DECAY);
            return;
        }
        for (sum, x) in self
            .regression_sums
            .iter_mut()
            .zip([1.0, k, k * k, seconds, seconds * k])
        {
            *sum = *sum * CPU_STEP_TIME_SAMPLE_DECAY + x;
        }
    }

    /// Returns how many prefill tokens a step may compute beside `decodes` decoding sequences, while `prefills` prompts
    /// are in the batch.
    pub fn budget_with_decodes(&self, decodes: usize, prefills: usize) -> usize {
        if !self.is_calibrated() {
            return INITIAL_PREFILL_TOKENS.max(2 * decodes);
        }
        let decode_seconds = self.decode_only_seconds(decodes as f64);
        let backlog_factor = (prefills as f64 / STEP_STRETCH_PREFILL_THRESHOLD).max(1.0);
        let max_seconds = backlog_factor
            * (MAX_STEP_SLOWDOWN_BY_PREFILL * decode_seconds)
                .min(MAX_STEP_INTER_TOKEN_RATIO * self.typical_inter_token);
        let max_seconds = max_seconds.max(
            STEP_SECONDS_ALLOWED_PER_PREFILL
                * (prefills as f64).min(STEP_STRETCH_PREFILL_THRESHOLD),
        );
        // If the measured cost of a prefill token is 0, the quotient is infinite and becomes `MAX_CPU_PREFILL_TOKENS`.
        (((max_seconds - decode_seconds) / self.seconds_per_prefill_token.max(0.0)) as usize)
            .clamp(MIN_PREFILL_TOKENS, MAX_CPU_PREFILL_TOKENS)
    }

    fn is_calibrated(&self) -> bool {
        self.measured_steps
            .iter()
            .all(|steps| *steps >= MIN_CPU_STEP_TIME_SAMPLES)
    }

    /// Estimates the duration of a decode-only step: a line fitted through the measured ones, or their mean if all had
    /// about the same number of decodes.
    fn decode_only_seconds(&self, decodes: f64) -> f64 {
        let [n, k, kk, t, tk] = self.regression_sums;
        if n == 0.0 {
            return 0.0;
        }
        let spread = n * kk - k * k;
        if spread < 1e-3 * n * kk {
            return t / n;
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

    /// Feeds measurements of a machine that takes `a` microseconds for each step, `b` for each
    /// answer and `c` for each prompt token, with some noise.
    fn learned(time_model: &mut CpuStepTimeModel, [a, b, c]: [f64; 3]) {
        for step in 0..400 {
            let decodes = 1 + step * 7 % 5;
            let prompt = if step % 3 == 0 { 16 } else { 0 };
            let noise = 1.0 + (step * 13 % 11) as f64 / 100.0;
            let stall = if step % 50 == 49 { 30.0 } else { 1.0 };
            time_model.record_step(
                decodes,
                prompt,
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
        let beside = time_model.budget_with_decodes(decodes, prompts);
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
            (60..=300).contains(&time_model.budget_with_decodes(1, 1)),
            "{}",
            time_model.budget_with_decodes(1, 1)
        );
    }

    #[test]
    fn before_any_measurement_a_fixed_rule_applies() {
        let mut time_model = CpuStepTimeModel::default();
        assert_eq!(
            (
                time_model.budget_with_decodes(1, 1),
                time_model.budget_with_decodes(40, 1)
            ),
            (32, 80)
        );
        (0..100).for_each(|_| time_model.record_step(1, 0, 0.1));
        assert_eq!(
            time_model.budget_with_decodes(1, 1),
            32,
            "steps without prompt tokens do not show what those cost"
        );
        (0..100).for_each(|_| time_model.record_step(1, 32, 0.4));
        assert!(
            (8..=24).contains(&time_model.budget_with_decodes(1, 1)),
            "{}",
            time_model.budget_with_decodes(1, 1)
        );
    }
}
