//! RoPE frequencies, and how they are scaled for contexts longer than those of the original training.

/// How RoPE frequencies are scaled.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum RopeScaling {
    None,
    /// All frequencies are divided by the factor.
    Linear {
        factor: f32,
    },
    /// Low frequencies are divided, high ones are kept, and those between are blended (Llama 3.1).
    Llama3 {
        factor: f32,
        low_freq_factor: f32,
        high_freq_factor: f32,
        original_context: f32,
    },
    Yarn(YarnParams),
}

/// YaRN: pairs that rotate quickly keep their frequency, slow ones have it divided, with a ramp
/// between the two. Attention is also sharpened to compensate for the longer context.
///
/// Source: Peng et al. 2023, with the constants of transformers, `modeling_rope_utils.py`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct YarnParams {
    pub factor: f32,
    pub original_context: f32,
    /// Pairs with at least this many rotations in the original context keep their frequency.
    pub beta_fast: f32,
    /// Pairs with at most this many rotations in the original context are fully scaled.
    pub beta_slow: f32,
    /// Whether the ramp begins and ends at whole pairs.
    pub truncate: bool,
    /// The factor for cosines and sines.
    pub attention_factor: f32,
    /// An additional factor for attention scores (DeepSeek).
    pub score_gain: f32,
}

/// YaRN's mscale, which sharpens attention, for a scaling `factor`, weighted by `weight`.
pub(super) fn yarn_mscale(factor: f32, weight: f32) -> f32 {
    if factor <= 1.0 {
        1.0
    } else {
        (0.1 * f64::from(weight) * f64::from(factor).ln() + 1.0) as f32
    }
}

impl RopeScaling {
    /// The angle by which each pair rotates between neighbouring positions, `[dim / 2]`, in
    /// radians.
    ///
    /// Source: transformers, `modeling_rope_utils.py`, in the same order of f32 operations.
    pub fn frequencies(self, theta: f32, dim: usize) -> Vec<f32> {
        let periods = (0..dim / 2).map(|i| theta.powf((2 * i) as f32 / dim as f32));
        match self {
            RopeScaling::None => periods.map(|p| 1.0 / p).collect(),
            RopeScaling::Linear { factor } => periods.map(|p| 1.0 / p / factor).collect(),
            RopeScaling::Llama3 {
                factor,
                low_freq_factor,
                high_freq_factor,
                original_context,
            } => periods
                .map(|p| {
                    llama3_frequency(
                        1.0 / p,
                        factor,
                        low_freq_factor,
                        high_freq_factor,
                        original_context,
                    )
                })
                .collect(),
            RopeScaling::Yarn(yarn) => {
                let unscaled_share = yarn.unscaled_shares(theta, dim);
                let blend = |(p, unscaled_share): (f32, f32)| {
                    1.0 / (yarn.factor * p) * (1.0 - unscaled_share) + 1.0 / p * unscaled_share
                };
                periods.zip(unscaled_share).map(blend).collect()
            }
        }
    }
}

fn llama3_frequency(
    frequency: f32,
    factor: f32,
    low: f32,
    high: f32,
    original_context: f32,
) -> f32 {
    let wavelength = 2.0 * std::f32::consts::PI / frequency;
    if wavelength > original_context / low {
        frequency / factor
    } else if wavelength < original_context / high {
        frequency
    } else {
        let smooth = (original_context / wavelength - low) / (high - low);
        (1.0 - smooth) * frequency / factor + smooth * frequency
    }
}

impl YarnParams {
    /// The share of its frequency that each pair keeps, from 1 to 0.
    fn unscaled_shares(&self, theta: f32, dim: usize) -> Vec<f32> {
        // The pair with this many rotations in the original context.
        let pair = |rotations: f32| {
            let angle = f64::from(rotations) * 2.0 * std::f64::consts::PI;
            dim as f64 * (f64::from(self.original_context) / angle).ln()
                / (2.0 * f64::from(theta).ln())
        };
        let mut first = pair(self.beta_fast);
        let mut last = pair(self.beta_slow);
        if self.truncate {
            first = first.floor();
            last = last.ceil();
        }
        let first = first.max(0.0);
        let mut last = last.min(dim as f64 - 1.0);
        if first == last {
            last += 0.001; // avoids a division by zero in the ramp
        }
        let ramp = |i: usize| ((i as f32 - first as f32) / (last - first) as f32).clamp(0.0, 1.0);
        (0..dim / 2).map(|i| 1.0 - ramp(i)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_frequencies_are_scaled_and_high_ones_kept() {
        let apply = |frequency| llama3_frequency(frequency, 8.0, 1.0, 4.0, 64.0);
        assert_eq!(apply(1.0), 1.0);
        assert_eq!(apply(0.01), 0.01 / 8.0);
        let between = apply(0.2);
        assert!(0.2 / 8.0 < between && between < 0.2);
        assert_eq!(
            RopeScaling::Linear { factor: 4.0 }.frequencies(100.0, 2),
            [0.25]
        );
    }

    /// Compares with the paper's formula, computed separately in f64: for a tiny model, for
    /// Qwen2.5, and without rounding to whole pairs.
    #[test]
    fn yarn_agrees_with_its_formula_in_double_precision() {
        let yarn = |factor, original_context| YarnParams {
            factor,
            original_context,
            beta_fast: 32.0,
            beta_slow: 1.0,
            truncate: true,
            attention_factor: 1.0,
            score_gain: 1.0,
        };
        let check = |yarn, theta, dim, expected: &[(usize, f32)]| {
            let found = RopeScaling::Yarn(yarn).frequencies(theta, dim);
            assert_eq!(found.len(), dim / 2);
            for (i, value) in expected {
                assert!(
                    (found[*i] / value - 1.0).abs() < 1e-5,
                    "pair {i}: {} and {value}",
                    found[*i]
                );
            }
        };
        check(
            yarn(4.0, 64.0),
            10_000.0,
            8,
            &[(0, 1.0), (1, 0.0625), (2, 0.0025), (3, 0.00025)],
        );
        let qwen = [
            (0, 1.0),
            (23, 6.978_306e-3),
            (24, 5.375_321_5e-3),
            (30, 1.064_361e-3),
            (63, 3.102_344_4e-7),
        ];
        check(yarn(4.0, 32_768.0), 1e6, 128, &qwen);
        let smooth = YarnParams {
            truncate: false,
            ..yarn(40.0, 4096.0)
        };
        let ramp = [
            (10, 5.623_413_3e-2),
            (11, 4.036_758_4e-2),
            (15, 8.446_235e-3),
            (22, 1.183_877_3e-4),
            (31, 3.333_803_6e-6),
        ];
        check(smooth, 10_000.0, 64, &ramp);
        assert!((yarn_mscale(40.0, 0.707) - 1.260_803_8).abs() < 1e-6);
        assert_eq!(yarn_mscale(1.0, 1.0), 1.0);
    }
}
