//! Learns how long jobs take from those that have ended. Soft state, in floating point: a restarted
//! controller learns it again.
//!
//! A job's time has two parts: the prompt, which takes longer the more tokens it has, and each
//! further token, which takes longer the more jobs run beside it. Both are modelled as lines,
//! fitted by least squares with exponential forgetting. The length of answers is learned separately
//! for each magnitude of `max_tokens`, because a client that allows 100,000 tokens rarely uses
//! them. The result is corrected by how the last jobs compared with their estimates; the spread of
//! that comparison decides how much time a promise adds.

use std::time::Duration;

/// Weight that older observations keep with each new one, so that about the last thirty jobs count.
/// With fewer, single long answers would dominate; with more, the estimate would lag behind changes
/// of the load.
const KEEP: f64 = 0.97;

/// Mean deviations that a promise adds to the expected time. Two and a half of them are two
/// standard deviations of a normal distribution, which 97 of 100 jobs stay within.
const DEVIATIONS: f64 = 2.5;

/// Assumed spread for the first jobs, while nothing is known about it.
const FIRST_DEVIATION: f64 = 0.2;

/// What a job's time depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    /// Number of answers to the same prompt that are computed side by side.
    pub choices: u32,
}

/// The estimate for a job.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Guess {
    /// Tokens of prompt and answers.
    pub tokens: f64,
    /// Expected seconds from dispatch to the end, before the correction.
    pub raw: f64,
    /// Expected seconds.
    pub seconds: f64,
    /// Seconds that nearly all such jobs stay within.
    pub most: f64,
}

/// The measurements of a finished job.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Lesson {
    /// Tokens of all answers together.
    pub answer_tokens: u32,
    /// Time from dispatch to the first token, and to the end.
    pub first: Duration,
    pub whole: Duration,
}

/// Everything that was learned about one deployment.
#[derive(Debug, Clone, Default)]
pub struct Estimate {
    /// Maps tokens of the prompt to seconds until the first token.
    prompt: Fit,
    /// Maps jobs on a replica to seconds for each further token.
    token: Fit,
    /// The part of `max_tokens` that answers used, by the number of bits in `max_tokens`.
    used: [Mean; 32],
    /// Tokens of an answer, whatever its `max_tokens`.
    length: Mean,
    /// Actual time divided by estimated time.
    ratio: Mean,
}

impl Estimate {
    /// Estimates a job. `load` is the number of jobs on its replica, including itself. Everything
    /// is zero before the first lesson.
    pub fn guess(&self, size: Size, load: f64) -> Guess {
        let (prompt, most) = (f64::from(size.prompt_tokens), f64::from(size.max_tokens));
        let used = &self.used[bits(size.max_tokens)];
        let answer = match (used.count > 0, self.length.count > 0) {
            (true, _) => used.value * most,
            (false, true) => self.length.value.min(most),
            (false, false) => most,
        };
        let tokens = prompt + answer * f64::from(size.choices);
        let Some(first) = self.prompt.at(prompt) else {
            return Guess {
                tokens,
                ..Guess::default()
            };
        };
        let raw = first + self.token.at(load).unwrap_or(0.0) * (answer - 1.0).max(0.0);
        let (ratio, deviation) = match self.ratio.count {
            0 => (1.0, FIRST_DEVIATION),
            _ => (self.ratio.value, self.ratio.deviation),
        };
        Guess {
            tokens,
            raw,
            seconds: raw * ratio,
            most: raw * (ratio + DEVIATIONS * deviation),
        }
    }

    /// Learns from a job that ended normally. `load` is the number of jobs on its replica while it
    /// ran; `raw` is its estimate before the correction.
    pub fn learn(&mut self, size: Size, load: f64, raw: f64, lesson: &Lesson) {
        let answer = f64::from(lesson.answer_tokens) / f64::from(size.choices.max(1));
        self.prompt
            .learn(f64::from(size.prompt_tokens), lesson.first.as_secs_f64());
        if answer > 1.0 {
            let rest = lesson.whole.saturating_sub(lesson.first).as_secs_f64();
            self.token.learn(load, rest / (answer - 1.0));
        }
        self.used[bits(size.max_tokens)].learn(answer / f64::from(size.max_tokens.max(1)));
        self.length.learn(answer);
        if raw > 0.0 {
            self.ratio
                .learn((lesson.whole.as_secs_f64() / raw).clamp(0.1, 10.0));
        }
    }

    /// How many times as long a job took as an answer of its actual length should. 1 if that is unknown.
    pub fn slowness(&self, size: Size, load: f64, lesson: &Lesson) -> f64 {
        let further = f64::from(lesson.answer_tokens) / f64::from(size.choices.max(1)) - 1.0;
        let rest = match further > 0.0 {
            true => self.token.at(load).map(|each| each * further),
            false => Some(0.0),
        };
        match (self.prompt.at(f64::from(size.prompt_tokens)), rest) {
            (Some(first), Some(rest)) if first + rest > 0.0 => {
                lesson.whole.as_secs_f64() / (first + rest)
            }
            _ => 1.0,
        }
    }

    /// Forgets how fast the workers are, but not how long the answers.
    pub fn forget_times(&mut self) {
        *self = Self {
            used: self.used,
            length: self.length,
            ..Self::default()
        };
    }

    /// Forgets how long the answers to such requests are.
    pub fn forget_length(&mut self, size: Size) {
        self.used[bits(size.max_tokens)] = Mean::default();
    }
}

fn bits(tokens: u32) -> usize {
    (u32::BITS - tokens.leading_zeros()).min(31) as usize
}

/// A mean and its mean deviation, with exponential forgetting.
#[derive(Debug, Clone, Copy, Default)]
struct Mean {
    count: u32,
    value: f64,
    deviation: f64,
}

impl Mean {
    fn learn(&mut self, x: f64) {
        if self.count == 0 {
            (self.value, self.deviation) = (x, FIRST_DEVIATION * x);
        }
        self.count = self.count.saturating_add(1);
        // The first few values have equal weight.
        let new = (1.0 - KEEP).max(1.0 / f64::from(self.count));
        self.deviation += (1.0 - KEEP) * ((x - self.value).abs() - self.deviation);
        self.value += new * (x - self.value);
    }
}

/// A line fitted by least squares with exponential forgetting. It neither falls nor begins below
/// zero.
#[derive(Debug, Clone, Copy, Default)]
struct Fit {
    n: f64,
    x: f64,
    y: f64,
    xx: f64,
    xy: f64,
}

impl Fit {
    fn learn(&mut self, x: f64, y: f64) {
        for (sum, new) in [
            (&mut self.n, 1.0),
            (&mut self.x, x),
            (&mut self.y, y),
            (&mut self.xx, x * x),
            (&mut self.xy, x * y),
        ] {
            *sum = KEEP * *sum + new;
        }
    }

    fn at(&self, x: f64) -> Option<f64> {
        if self.n == 0.0 {
            return None;
        }
        let (mean_x, mean_y) = (self.x / self.n, self.y / self.n);
        let spread = self.xx / self.n - mean_x * mean_x;
        // The values of x are too close to each other for a slope. Assume that y is proportional to
        // x.
        if spread < 1e-3 * mean_x * mean_x {
            return Some(if mean_x > 0.0 {
                mean_y * (x / mean_x).max(1.0)
            } else {
                mean_y
            });
        }
        let slope = ((self.xy / self.n - mean_x * mean_y) / spread).max(0.0);
        let begin = mean_y - slope * mean_x;
        Some(if begin < 0.0 {
            mean_y / mean_x * x
        } else {
            begin + slope * x
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(prompt_tokens: u32, max_tokens: u32) -> Size {
        Size {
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
    fn lesson(prompt: u32, answer: u32, load: f64) -> Lesson {
        let first = 0.010 + 0.001 * f64::from(prompt);
        let rest = f64::from(answer - 1) * 0.001 * (1.0 + load);
        let seconds = Duration::from_secs_f64;
        Lesson {
            answer_tokens: answer,
            first: seconds(first),
            whole: seconds(first + rest),
        }
    }

    #[test]
    fn it_learns_the_cost_of_prompts_answers_and_load_separately() {
        let mut estimate = Estimate::default();
        for i in 0..200u32 {
            let (prompt, answer, load) = (10 + i * 37 % 300, 2 + i * 13 % 60, f64::from(1 + i % 8));
            let size = size(prompt, 2 * answer);
            let raw = estimate.guess(size, load).raw;
            estimate.learn(size, load, raw, &lesson(prompt, answer, load));
        }
        for (prompt, answer, load) in [(10, 32, 1.0), (300, 32, 8.0), (1000, 63, 4.0)] {
            let guess = estimate.guess(size(prompt, 2 * answer), load);
            near(
                guess.seconds,
                lesson(prompt, answer, load).whole.as_secs_f64(),
            );
            near(guess.tokens, f64::from(prompt + answer));
            assert!(guess.most >= guess.seconds);
        }
    }

    #[test]
    fn before_the_first_lesson_every_estimate_is_zero() {
        let guess = Estimate::default().guess(size(100, 50), 1.0);
        assert_eq!((guess.seconds, guess.most, guess.tokens), (0.0, 0.0, 150.0));
    }

    #[test]
    fn a_high_limit_does_not_mean_a_long_answer() {
        let mut estimate = Estimate::default();
        for _ in 0..50 {
            estimate.learn(size(10, 100_000), 1.0, 0.0, &lesson(10, 50, 1.0));
        }
        near(estimate.guess(size(10, 100_000), 1.0).tokens, 60.0);
        near(estimate.guess(size(10, 20), 1.0).tokens, 30.0);
        near(estimate.guess(size(10, 4_000), 1.0).tokens, 60.0);
    }

    #[test]
    fn varying_times_make_a_promise_longer() {
        let promise = |factors: &[f64]| {
            let mut estimate = Estimate::default();
            for i in 0..200 {
                let mut lesson = lesson(100, 10, 1.0);
                lesson.whole = lesson.whole.mul_f64(factors[i % factors.len()]);
                lesson.first = lesson.first.mul_f64(factors[i % factors.len()]);
                let raw = estimate.guess(size(100, 10), 1.0).raw;
                estimate.learn(size(100, 10), 1.0, raw, &lesson);
            }
            let guess = estimate.guess(size(100, 10), 1.0);
            guess.most / guess.seconds
        };
        assert!(promise(&[1.0]) < 1.05 && promise(&[0.5, 1.5]) > 1.5);
    }
}
