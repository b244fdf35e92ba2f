//! What a prefill token costs on a CPU, by its context: the number of positions that it attends to. Pure.
//!
//! The curve is measured piece by piece, with one point for each doubling of the context. A fitted line would lose its
//! slope in hours of short prompts, and would not describe sliding windows or sparse attention. Here, short prompts
//! never change what is known about long ones.

use std::collections::BTreeMap;

/// Shorter contexts count as this one, because attention is a small part of their cost.
const MIN_CONTEXT_TOKENS: usize = 128;

/// How many steps a point needs before it is used.
const MIN_STEPS_PER_POINT: u32 = 4;

/// A step's weight shrinks by this factor with each later step of its point, so that the last fifty or so count.
const POINT_DECAY: f64 = 0.98;

/// The measured cost of prefill tokens.
#[derive(Debug, Clone, Default)]
pub struct PrefillCostCurve {
    /// By the binary logarithm of the context.
    points: BTreeMap<u32, PrefillCostPoint>,
}

/// Weighted sums over the steps with about the same context.
#[derive(Debug, Clone, Default)]
struct PrefillCostPoint {
    steps: u32,
    tokens: f64,
    query_key_pairs: f64,
    seconds: f64,
}

impl PrefillCostCurve {
    /// Records that `tokens` prefill tokens, with a mean context of `context_tokens`, added `seconds` to a step.
    pub fn record(&mut self, tokens: usize, context_tokens: usize, seconds: f64) {
        let context_tokens = context_tokens.max(MIN_CONTEXT_TOKENS);
        let point = self.points.entry(context_tokens.ilog2()).or_default();
        point.steps = point.steps.saturating_add(1);
        point.tokens = point.tokens * POINT_DECAY + tokens as f64;
        point.query_key_pairs =
            point.query_key_pairs * POINT_DECAY + (tokens * context_tokens) as f64;
        point.seconds = point.seconds * POINT_DECAY + seconds;
    }

    /// Estimates the cost of a token with this context. Outside of the measured contexts, the estimate is an upper
    /// bound: the cost never falls with the context, and grows at most in proportion. `None` before any point is known.
    pub fn seconds_per_token(&self, context_tokens: usize) -> Option<f64> {
        let context = context_tokens.max(MIN_CONTEXT_TOKENS) as f64;
        let mut known = self
            .points
            .values()
            .filter(|point| point.steps >= MIN_STEPS_PER_POINT);
        let below = known.clone().rfind(|point| point.context() <= context);
        let above = known.find(|point| point.context() > context);
        match (below, above) {
            (Some(below), Some(above)) => {
                let share = (context - below.context()) / (above.context() - below.context());
                Some((1.0 - share) * below.token_seconds() + share * above.token_seconds())
            }
            (Some(below), None) => Some(below.token_seconds() * context / below.context()),
            (None, above) => above.map(PrefillCostPoint::token_seconds),
        }
    }
}

impl PrefillCostPoint {
    /// The mean context of the point's tokens.
    fn context(&self) -> f64 {
        self.query_key_pairs / self.tokens
    }

    fn token_seconds(&self) -> f64 {
        (self.seconds / self.tokens).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_interpolated_and_short_prompts_do_not_change_those_of_long_ones() {
        let mut curve = PrefillCostCurve::default();
        assert_eq!(curve.seconds_per_token(1000), None);

        for _ in 0..MIN_STEPS_PER_POINT {
            curve.record(10, 1000, 0.02);
            curve.record(10, 5000, 0.06);
        }
        for _ in 0..1000 {
            curve.record(10, 20, 0.01);
        }
        for (context, expected) in [(1, 0.001), (3000, 0.004), (5000, 0.006), (10_000, 0.012)] {
            let seconds = curve.seconds_per_token(context).unwrap();
            assert!((seconds - expected).abs() < 1e-9, "{context}: {seconds}");
        }
    }
}
