//! A latency model: learns how long jobs take from those that have ended. Soft state, in floating point: a restarted
//! controller learns it again.
//!
//! A job's time has two parts: the prefill, which takes longer the more tokens the prompt has, and each decode step,
//! which takes longer the more jobs share the batch. Both are linear regressions, fitted by least squares with
//! exponential forgetting. The length of answers is learned separately for each magnitude of `max_tokens`, because a
//! client that allows 100,000 tokens rarely uses them. The result is corrected by how the last jobs compared with their
//! estimates; the spread of that comparison decides how much time the upper bound adds.

use std::time::Duration;

/// Weight that older observations keep with each new one, so that about the last thirty jobs count.
/// With fewer, single long answers would dominate; with more, the estimate would lag behind changes
/// of the load.
const LATENCY_MODEL_FORGETTING_FACTOR: f64 = 0.97;

/// Mean deviations that the upper bound adds to the expected time. Two and a half of them are two standard deviations
/// of a normal distribution, which 97 of 100 jobs stay within.
const LATENCY_BOUND_MEAN_DEVIATIONS: f64 = 2.5;

/// Assumed spread for the first jobs, while nothing is known about it.
const INITIAL_LATENCY_RELATIVE_DEVIATION: f64 = 0.2;

/// What a job's time depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobSize {
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    /// Number of answers to the same prompt that are computed side by side.
    pub choices: u32,
}

/// The estimate for a job.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct JobEstimate {
    /// Tokens of prompt and answers.
    pub tokens: f64,
    /// Expected seconds from dispatch to the end, before the correction.
    pub uncorrected_s: f64,
    /// Expected seconds.
    pub expected_s: f64,
    /// Seconds that nearly all such jobs stay within.
    pub upper_bound_s: f64,
}

/// The measurements of a finished job.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct JobMeasurement {
    /// Tokens of all answers together.
    pub answer_tokens: u32,
    /// Time from dispatch to the first token, and to the end.
    pub first_token_time: Duration,
    pub total_time: Duration,
}

/// Everything that was learned about one deployment.
#[derive(Debug, Clone, Default)]
pub struct LatencyModel {
    /// Maps tokens of the prompt to seconds until the first token.
    prefill: LinearRegression,
    /// Maps jobs on a replica to seconds for each further token.
    decode: LinearRegression,
    /// The part of `max_tokens` that answers used, by the number of bits in `max_tokens`.
    used_fractions: [MovingAverage; 32],
    /// Tokens of an answer, whatever its `max_tokens`.
    answer_tokens: MovingAverage,
    /// Actual time divided by estimated time.
    correction: MovingAverage,
}

impl LatencyModel {
    /// Estimates a job. `load` is the number of jobs on its replica, including itself. Everything is zero before the
    /// first measurement.
    pub fn estimate(&self, size: JobSize, load: f64) -> JobEstimate {
        let prompt_tokens = f64::from(size.prompt_tokens);
        let max_tokens = f64::from(size.max_tokens);
        let used_fraction = &self.used_fractions[magnitude_bucket(size.max_tokens)];
        let answer_tokens = match (used_fraction.count > 0, self.answer_tokens.count > 0) {
            (true, _) => used_fraction.value * max_tokens,
            (false, true) => self.answer_tokens.value.min(max_tokens),
            (false, false) => max_tokens,
        };
        let tokens = prompt_tokens + answer_tokens * f64::from(size.choices);
        let Some(prefill_s) = self.prefill.predict(prompt_tokens) else {
            return JobEstimate {
                tokens,
                ..JobEstimate::default()
            };
        };
        let uncorrected_s =
            prefill_s + self.decode.predict(load).unwrap_or(0.0) * (answer_tokens - 1.0).max(0.0);
        let (ratio, deviation) = match self.correction.count {
            0 => (1.0, INITIAL_LATENCY_RELATIVE_DEVIATION),
            _ => (self.correction.value, self.correction.deviation),
        };
        JobEstimate {
            tokens,
            uncorrected_s,
            expected_s: uncorrected_s * ratio,
            upper_bound_s: uncorrected_s * (ratio + LATENCY_BOUND_MEAN_DEVIATIONS * deviation),
        }
    }

    /// Learns from a job that ended normally. `load` is the number of jobs on its replica while it
    /// ran; `uncorrected_s` is its estimate before the correction.
    pub fn learn(
        &mut self,
        size: JobSize,
        load: f64,
        uncorrected_s: f64,
        measurement: &JobMeasurement,
    ) {
        let answer_tokens = f64::from(measurement.answer_tokens) / f64::from(size.choices.max(1));
        self.prefill.learn(
            f64::from(size.prompt_tokens),
            measurement.first_token_time.as_secs_f64(),
        );
        if answer_tokens > 1.0 {
            let decode_s = measurement
                .total_time
                .saturating_sub(measurement.first_token_time)
                .as_secs_f64();
            self.decode.learn(load, decode_s / (answer_tokens - 1.0));
        }
        self.used_fractions[magnitude_bucket(size.max_tokens)]
            .learn(answer_tokens / f64::from(size.max_tokens.max(1)));
        self.answer_tokens.learn(answer_tokens);
        if uncorrected_s > 0.0 {
            self.correction
                .learn((measurement.total_time.as_secs_f64() / uncorrected_s).clamp(0.1, 10.0));
        }
    }

    /// How many times as long a job took as an answer of its actual length should. 1 if that is unknown.
    pub fn slowness(&self, size: JobSize, load: f64, measurement: &JobMeasurement) -> f64 {
        let decode_steps =
            f64::from(measurement.answer_tokens) / f64::from(size.choices.max(1)) - 1.0;
        let decode_s = if decode_steps > 0.0 {
            self.decode
                .predict(load)
                .map(|step_s| step_s * decode_steps)
        } else {
            Some(0.0)
        };
        match (
            self.prefill.predict(f64::from(size.prompt_tokens)),
            decode_s,
        ) {
            (Some(prefill_s), Some(decode_s)) if prefill_s + decode_s > 0.0 => {
                measurement.total_time.as_secs_f64() / (prefill_s + decode_s)
            }
            _ => 1.0,
        }
    }

    /// Forgets how fast the workers are, but not how long the answers are.
    pub fn reset_speeds(&mut self) {
        *self = Self {
            used_fractions: self.used_fractions,
            answer_tokens: self.answer_tokens,
            ..Self::default()
        };
    }

    /// Forgets how long the answers to such requests are.
    pub fn reset_answer_length(&mut self, size: JobSize) {
        self.used_fractions[magnitude_bucket(size.max_tokens)] = MovingAverage::default();
    }
}

fn magnitude_bucket(tokens: u32) -> usize {
    (u32::BITS - tokens.leading_zeros()).min(31) as usize
}

/// A mean and its mean deviation, with exponential forgetting.
#[derive(Debug, Clone, Copy, Default)]
struct MovingAverage {
    count: u32,
    value: f64,
    deviation: f64,
}

impl MovingAverage {
    fn learn(&mut self, x: f64) {
        if self.count == 0 {
            self.value = x;
            self.deviation = INITIAL_LATENCY_RELATIVE_DEVIATION * x;
        }
        self.count = self.count.saturating_add(1);
        // The first few values have equal weight.
        let weight = (1.0 - LATENCY_MODEL_FORGETTING_FACTOR).max(1.0 / f64::from(self.count));
        self.deviation +=
            (1.0 - LATENCY_MODEL_FORGETTING_FACTOR) * ((x - self.value).abs() - self.deviation);
        self.value += weight * (x - self.value);
    }
}

/// A line fitted by least squares with exponential forgetting. Neither its slope nor its intercept is negative.
#[derive(Debug, Clone, Copy, Default)]
struct LinearRegression {
    sum_weights: f64,
    sum_x: f64,
    sum_y: f64,
    sum_xx: f64,
    sum_xy: f64,
}

impl LinearRegression {
    fn learn(&mut self, x: f64, y: f64) {
        for (sum, term) in [
            (&mut self.sum_weights, 1.0),
            (&mut self.sum_x, x),
            (&mut self.sum_y, y),
            (&mut self.sum_xx, x * x),
            (&mut self.sum_xy, x * y),
        ] {
            *sum = LATENCY_MODEL_FORGETTING_FACTOR * *sum + term;
        }
    }

    fn predict(&self, x: f64) -> Option<f64> {
        if self.sum_weights == 0.0 {
            return None;
        }
        let mean_x = self.sum_x / self.sum_weights;
        let mean_y = self.sum_y / self.sum_weights;
        let variance = self.sum_xx / self.sum_weights - mean_x * mean_x;
        // The values of x are too close to each other for a slope. Assume that y is proportional to
        // x.
        if variance < 1e-3 * mean_x * mean_x {
            return Some(if mean_x > 0.0 {
                mean_y * (x / mean_x).max(1.0)
            } else {
                mean_y
            });
        }
        let slope = ((self.sum_xy / self.sum_weights - mean_x * mean_y) / variance).max(0.0);
        let intercept = mean_y - slope * mean_x;
        Some(if intercept < 0.0 {
            mean_y / mean_x * x
        } else {
            intercept + slope * x
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(prompt_tokens: u32, max_tokens: u32) -> JobSize {
        JobSize {
            prompt_tokens,
            max_tokens,
            choices: 1,
        }
    }

    fn near(got: f64, expected: f64) {
        assert!(
            (got - expected).abs() <= 0.05 * expected.abs() + 1e-9,
            "{got} is not about {expected}"
        );
    }

    /// A job with 10 ms plus 1 ms for each token of the prompt, then 2 ms for each further token
    /// plus 1 ms for each job beside it.
    fn lesson(prompt: u32, answer_tokens: u32, load: f64) -> JobMeasurement {
        let prefill_s = 0.010 + 0.001 * f64::from(prompt);
        let decode_s = f64::from(answer_tokens - 1) * 0.001 * (1.0 + load);
        let seconds = Duration::from_secs_f64;
        JobMeasurement {
            answer_tokens,
            first_token_time: seconds(prefill_s),
            total_time: seconds(prefill_s + decode_s),
        }
    }

    #[test]
    fn it_learns_the_cost_of_prompts_answers_and_load_separately() {
        let mut model = LatencyModel::default();
        for i in 0..200u32 {
            let prompt = 10 + i * 37 % 300;
            let answer_tokens = 2 + i * 13 % 60;
            let load = f64::from(1 + i % 8);
            let size = size(prompt, 2 * answer_tokens);
            let uncorrected_s = model.estimate(size, load).uncorrected_s;
            model.learn(
                size,
                load,
                uncorrected_s,
                &lesson(prompt, answer_tokens, load),
            );
        }
        for (prompt, answer_tokens, load) in [(10, 32, 1.0), (300, 32, 8.0), (1000, 63, 4.0)] {
            let estimate = model.estimate(size(prompt, 2 * answer_tokens), load);
            near(
                estimate.expected_s,
                lesson(prompt, answer_tokens, load).total_time.as_secs_f64(),
            );
            near(estimate.tokens, f64::from(prompt + answer_tokens));
            assert!(estimate.upper_bound_s >= estimate.expected_s);
        }
    }

    #[test]
    fn before_the_first_lesson_every_estimate_is_zero() {
        let estimate = LatencyModel::default().estimate(size(100, 50), 1.0);
        assert_eq!(
            (estimate.expected_s, estimate.upper_bound_s, estimate.tokens),
            (0.0, 0.0, 150.0)
        );
    }

    #[test]
    fn a_high_limit_does_not_mean_a_long_answer() {
        let mut model = LatencyModel::default();
        for _ in 0..50 {
            model.learn(size(10, 100_000), 1.0, 0.0, &lesson(10, 50, 1.0));
        }
        near(model.estimate(size(10, 100_000), 1.0).tokens, 60.0);
        near(model.estimate(size(10, 20), 1.0).tokens, 30.0);
        near(model.estimate(size(10, 4_000), 1.0).tokens, 60.0);
    }

    #[test]
    fn varying_times_make_a_promise_longer() {
        let promise = |factors: &[f64]| {
            let mut model = LatencyModel::default();
            for i in 0..200 {
                let mut measurement = lesson(100, 10, 1.0);
                measurement.total_time = measurement.total_time.mul_f64(factors[i % factors.len()]);
                measurement.first_token_time = measurement
                    .first_token_time
                    .mul_f64(factors[i % factors.len()]);
                let uncorrected_s = model.estimate(size(100, 10), 1.0).uncorrected_s;
                model.learn(size(100, 10), 1.0, uncorrected_s, &measurement);
            }
            let estimate = model.estimate(size(100, 10), 1.0);
            estimate.upper_bound_s / estimate.expected_s
        };
        assert!(promise(&[1.0]) < 1.05 && promise(&[0.5, 1.5]) > 1.5);
    }
}
