//! Rounds a block of weights to four bits: finds a scale, a minimum, and a value from 0 to 15 for each weight.
//!
//! Both fits start from the block's extremes. Then they alternate between rounding and a least-squares line from the
//! values to the weights. The plain fit lowers the squared error of the weights. The weighted fit counts each error by
//! the mean square of its input, which lowers the error of the layer's outputs.
//!
//! There is one implementation for all instruction sets and devices, and its sums have a fixed order. So a block's bits
//! depend only on its weights and their importance.

use std::array;

use half::f16;

use crate::isa::QUANT_BLOCK_SIZE;
use crate::rounding::{round, zero_padded};

/// The maximum number of least-squares refits of a block's scale and minimum.
const MAX_FIT_ROUNDS: usize = 4;

/// The least importance of an input, relative to the largest in its block. An input that the calibration found unused
/// still counts a little, and the sums stay within the precision of f32.
const MIN_RELATIVE_IMPORTANCE: f32 = 1e-6;

/// The independent parts of a weighted sum, so that it can use vectors.
const PARTIAL_SUMS: usize = 8;

type BlockFloats = [f32; QUANT_BLOCK_SIZE];

/// The weights `scale * value + minimum`.
#[derive(Clone, Copy)]
pub(super) struct Int4Block {
    pub scale: f16,
    pub minimum: f16,
    /// Padded with zeros.
    pub values: [u8; QUANT_BLOCK_SIZE],
}

/// Rounds up to [`QUANT_BLOCK_SIZE`] weights, and refits as long as their squared error falls.
pub(super) fn fit(weights: &[f32]) -> Int4Block {
    let attempt = |(scale, minimum): (f32, f32)| {
        let (block, squared_errors) = round_with(weights, scale, minimum);
        (block, squared_errors[..weights.len()].iter().sum::<f32>())
    };
    let (mut best, mut best_error) = attempt(line_through_extremes(weights));
    for _ in 0..MAX_FIT_ROUNDS {
        let Some(line) = least_squares_line(weights, &best.values) else {
            break;
        };
        let (next, error) = attempt(line);
        if error >= best_error {
            break;
        }
        best = next;
        best_error = error;
    }
    best
}

/// Like [`fit`], with the `importance` of each weight's input, in any unit.
///
/// The rounding of scale and minimum to f16 can make one refit worse, so this goes on, and keeps the best.
pub(super) fn fit_weighted(weights: &[f32], importance: &[f32]) -> Int4Block {
    let importance = relative_importance(importance);
    let padded = zero_padded::<QUANT_BLOCK_SIZE>(weights);
    let attempt = |(scale, minimum): (f32, f32)| {
        let (block, squared_errors) = round_with(weights, scale, minimum);
        (block, weighted_sum(&importance, &squared_errors))
    };
    let (mut best, mut best_error) = attempt(line_through_extremes(weights));
    let mut values = best.values;
    for _ in 0..MAX_FIT_ROUNDS {
        let Some(line) = weighted_least_squares_line(&padded, &importance, &values) else {
            break;
        };
        let (next, error) = attempt(line);
        if error < best_error {
            best = next;
            best_error = error;
        }
        // The same values would give the same line again.
        if next.values == values {
            break;
        }
        values = next.values;
    }
    best
}

/// The scale and minimum that give the lowest weight the value 0, and the highest 15.
fn line_through_extremes(weights: &[f32]) -> (f32, f32) {
    let (low, high) = weights
        .iter()
        .fold((f32::MAX, f32::MIN), |(low, high), weight| {
            (low.min(*weight), high.max(*weight))
        });
    ((high - low) / 15.0, low)
}

/// Gives each weight its nearest value. Also returns the squared errors, which mean nothing for the padding.
#[inline(always)]
fn round_with(weights: &[f32], scale: f32, minimum: f32) -> (Int4Block, BlockFloats) {
    let scale = f16::from_f32_const(scale);
    let minimum = f16::from_f32_const(minimum);
    let d = scale.to_f32_const();
    let m = minimum.to_f32_const();
    let inverse = if d > 0.0 { 1.0 / d } else { 0.0 };
    // Loading a model spends most of its time here. The errors are added up afterwards, so that this loop
    // can use vectors.
    let mut values = [0; QUANT_BLOCK_SIZE];
    let mut squared_errors = [0.0; QUANT_BLOCK_SIZE];
    let padded = zero_padded::<QUANT_BLOCK_SIZE>(weights);
    for i in 0..QUANT_BLOCK_SIZE {
        let value = round(((padded[i] - m) * inverse).clamp(0.0, 15.0));
        let deviation = value as f32 * d + m - padded[i];
        values[i] = value as u8;
        squared_errors[i] = deviation * deviation;
    }
    values[weights.len()..].fill(0);
    let block = Int4Block {
        scale,
        minimum,
        values,
    };
    (block, squared_errors)
}

/// The least-squares line (scale, minimum) from values to weights. `None` if the values are all equal or the slope is
/// not positive.
fn least_squares_line(weights: &[f32], values: &[u8; QUANT_BLOCK_SIZE]) -> Option<(f32, f32)> {
    let count = weights.len() as f32;
    let mut x = 0.0_f32;
    let mut y = 0.0_f32;
    let mut xx = 0.0_f32;
    let mut xy = 0.0_f32;
    for (weight, value) in weights.iter().zip(values) {
        let value = f32::from(*value);
        x += value;
        y += weight;
        xx += value * value;
        xy += value * weight;
    }
    let spread = count * xx - x * x;
    let slope = (count * xy - x * y) / spread;
    (spread > 0.0 && slope > 0.0).then(|| (slope, (y - slope * x) / count))
}

/// Like [`least_squares_line`], with a share of `importance` for each point. The shares add up to 1.
///
/// The means are subtracted before anything is squared. Otherwise, beside an input that is a million times the rest,
/// the spread would be lost in the rounding of two large sums.
#[inline(always)]
fn weighted_least_squares_line(
    weights: &BlockFloats,
    importance: &BlockFloats,
    values: &[u8; QUANT_BLOCK_SIZE],
) -> Option<(f32, f32)> {
    let values = values.map(f32::from);
    let mean_value = weighted_sum(importance, &values);
    let mean_weight = weighted_sum(importance, weights);
    let x = values.map(|value| value - mean_value);
    let y = weights.map(|weight| weight - mean_weight);
    let weighted_x = array::from_fn(|i| importance[i] * x[i]);
    let spread = weighted_sum(&weighted_x, &x);
    let slope = weighted_sum(&weighted_x, &y) / spread;
    (spread > 0.0 && slope > 0.0).then_some((slope, mean_weight - slope * mean_value))
}

/// Turns the importance of a block's inputs into shares that add up to 1. The padding gets none.
fn relative_importance(importance: &[f32]) -> BlockFloats {
    let largest = importance.iter().copied().fold(0.0, f32::max);
    // `max` also replaces NaN. So if all are zero, or one is infinite, all become equal.
    let mut shares = zero_padded::<QUANT_BLOCK_SIZE>(importance)
        .map(|input| (input / largest).max(MIN_RELATIVE_IMPORTANCE));
    shares[importance.len()..].fill(0.0);
    let total = weighted_sum(&shares, &[1.0; QUANT_BLOCK_SIZE]);
    shares.map(|share| share / total)
}

#[inline(always)]
fn weighted_sum(factors: &BlockFloats, terms: &BlockFloats) -> f32 {
    let mut sums = [0.0_f32; PARTIAL_SUMS];
    let factors = factors.as_chunks::<PARTIAL_SUMS>().0;
    for (factors, terms) in factors.iter().zip(terms.as_chunks::<PARTIAL_SUMS>().0) {
        sums = array::from_fn(|i| sums[i] + factors[i] * terms[i]);
    }
    let [a, b, c, d, e, f, g, h] = sums;
    ((a + e) + (c + g)) + ((b + f) + (d + h))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::numbers;

    fn weighted_error(block: &Int4Block, weights: &[f32], importance: &[f32]) -> f64 {
        let error = |i: usize| {
            let stored = f64::from(block.values[i]) * block.scale.to_f64() + block.minimum.to_f64();
            f64::from(importance[i]) * (stored - f64::from(weights[i])).powi(2)
        };
        (0..weights.len()).map(error).sum()
    }

    /// The weighted error of many blocks with this `importance`, relative to that of the plain fit.
    fn error_against_plain(importance: &[f32]) -> f64 {
        let mut plain = 0.0;
        let mut weighted = 0.0;
        for seed in 0..200 {
            let weights = numbers(importance.len(), seed);
            plain += weighted_error(&fit(&weights), &weights, importance);
            weighted += weighted_error(&fit_weighted(&weights, importance), &weights, importance);
        }
        weighted / plain
    }

    #[test]
    fn fitting_never_makes_it_worse() {
        let equal = [1.0; QUANT_BLOCK_SIZE];
        for seed in 0..50 {
            let weights = numbers(QUANT_BLOCK_SIZE, seed);
            let (scale, minimum) = line_through_extremes(&weights);
            let error = |block: Int4Block| weighted_error(&block, &weights, &equal);
            let bound = 1.0001 * error(round_with(&weights, scale, minimum).0);
            assert!(error(fit(&weights)) <= bound);
            assert!(error(fit_weighted(&weights, &equal)) <= bound);
        }
    }

    #[test]
    fn the_weighted_fit_lowers_the_weighted_error() {
        for inputs in [QUANT_BLOCK_SIZE, 12] {
            let mut importance = vec![1.0; inputs];
            importance[3] = 100.0;
            importance[10] = 30.0;
            let share = error_against_plain(&importance);
            assert!(share < 0.75, "{inputs} inputs: {share}");
        }
    }

    #[test]
    fn an_input_a_million_times_the_rest_is_nearly_exact() {
        for large in [1e6, 1e12, 1e38] {
            let mut importance = [1.0; QUANT_BLOCK_SIZE];
            importance[7] = large;
            let share = error_against_plain(&importance);
            assert!(share < 0.01, "{large}: {share}");
        }
    }

    #[test]
    fn no_importance_ruins_the_other_weights() {
        let equal = [1.0; QUANT_BLOCK_SIZE];
        let extremes = [0.0, 1e-44, 1.0, 1e12, f32::INFINITY, f32::NAN];
        for seed in 0..20 {
            let weights = numbers(QUANT_BLOCK_SIZE, seed);
            let plain = weighted_error(&fit(&weights), &weights, &equal);
            for (one, rest) in extremes.iter().flat_map(|a| extremes.map(|b| (*a, b))) {
                let mut importance = [rest; QUANT_BLOCK_SIZE];
                importance[7] = one;
                let error = weighted_error(&fit_weighted(&weights, &importance), &weights, &equal);
                assert!(error < 8.0 * plain, "{one} among {rest}: {error} {plain}");
            }
        }
    }
}
