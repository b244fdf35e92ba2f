//! How far a model's predictions are from a reference's, and whether quantization explains that. Pure.
//!
//! The distance is the symmetric Kullback-Leibler divergence of the likeliest tokens, in nats, as a mean
//! over positions. Unlike the perplexity, it cannot fall by chance, and needs no scores for the prompt.

use serde::Serialize;
use serde_json::json;

use super::deployment::{DeploymentNumerics, QuantizationCoarseness, is_deterministic};
use super::report::{ModelCheckMeasurements, ModelCheckPartResult, ModelCheckVerdict};
use super::scores::{MIN_SCORED_POSITIONS, NextTokenLogprobs, TextLogprobs};

#[derive(Debug, Serialize)]
pub struct NextTokenDivergence {
    pub distance: f64,
    positions: usize,
    /// The share of positions with the same likeliest token.
    agreement: f64,
    /// 0.01 means 1% more than the reference.
    perplexity_change: Option<f64>,
}

/// The thresholds for a distance. A distance between the two is not judged.
#[derive(Debug, PartialEq)]
struct KlDivergenceThresholds {
    pass_up_to: f64,
    fail_above: f64,
    reason: &'static str,
}

pub fn evaluate(
    ours: &ModelCheckMeasurements,
    reference: Option<&ModelCheckMeasurements>,
    max_distance: Option<f64>,
) -> ModelCheckPartResult {
    let Some(reference) = reference else {
        return ModelCheckPartResult::not_judged(
            "no reference; without --against, small faults go unnoticed",
        );
    };
    let mut part_result = ModelCheckPartResult::default();
    let mut limits = None;
    let mut is_inconclusive = false;
    for (text, reference_text) in ours.texts.iter().zip(&reference.texts) {
        let name = &text.name;
        let (Some(scores), Some(theirs)) = (&text.scores, &reference_text.scores) else {
            let side = if text.scores.is_none() {
                "the model"
            } else {
                "the reference"
            };
            part_result.add(
                ModelCheckVerdict::NotJudged,
                format!("{name}: {side} gave no log-probabilities"),
            );
            is_inconclusive = true;
            continue;
        };
        let Some(measured) = NextTokenDivergence::between(scores, theirs) else {
            part_result.add(
                ModelCheckVerdict::NotJudged,
                format!("{name}: too few positions have log-probabilities"),
            );
            continue;
        };

        let limits = limits.insert(match max_distance {
            Some(limit) => KlDivergenceThresholds::single_threshold(limit, "from --max-distance"),
            None if must_be_bit_identical(scores, theirs) => {
                KlDivergenceThresholds::single_threshold(0.0, "for the same numerics id")
            }
            None => KlDivergenceThresholds::for_deployments(&ours.setup, &reference.setup),
        });
        let verdict = limits.verdict_for(measured.distance);
        is_inconclusive |= verdict == ModelCheckVerdict::NotJudged;
        part_result.add(verdict, format!("{name}: {measured}"));
        let mut figure = json!(measured);
        figure["text"] = json!(name);
        figure["limit"] = json!(limits.pass_up_to);
        part_result.figures.push(figure);
    }

    if let Some(KlDivergenceThresholds {
        pass_up_to, reason, ..
    }) = limits
    {
        part_result
            .details
            .push(format!("the limit is {pass_up_to}, {reason}"));
    }
    if is_inconclusive && part_result.verdict == ModelCheckVerdict::Passed {
        part_result.verdict = ModelCheckVerdict::NotJudged;
    }
    part_result
}

pub fn must_be_bit_identical(one: &TextLogprobs, other: &TextLogprobs) -> bool {
    one.fingerprint == other.fingerprint && is_deterministic(&one.fingerprint)
}

impl QuantizationCoarseness {
    /// The largest distance that this quantization explains. docs/routes.md has the measurements.
    pub fn max_distance(self) -> f64 {
        match self {
            Self::Negligible => 0.0002,
            Self::EightBits => 0.01,
            Self::FourBits => 0.25,
        }
    }
}

impl KlDivergenceThresholds {
    fn single_threshold(limit: f64, reason: &'static str) -> Self {
        Self {
            pass_up_to: limit,
            fail_above: limit,
            reason,
        }
    }

    fn for_deployments(ours: &DeploymentNumerics, theirs: &DeploymentNumerics) -> Self {
        let causes = [
            ours.rounding,
            theirs.rounding,
            quantization_between_checkpoints(ours, theirs),
        ];
        let (quantization, reason) = match causes.into_iter().flatten().max() {
            Some(QuantizationCoarseness::FourBits) => (
                QuantizationCoarseness::FourBits,
                "for rounding to 4 bits, which can hide a small fault",
            ),
            _ if causes.contains(&None) => {
                return Self {
                    pass_up_to: QuantizationCoarseness::EightBits.max_distance(),
                    fail_above: QuantizationCoarseness::FourBits.max_distance(),
                    reason: "but the formats are not known; if one side is rounded to 4 bits, set --max-distance",
                };
            }
            Some(QuantizationCoarseness::EightBits) => (
                QuantizationCoarseness::EightBits,
                "for rounding to 8 bits or bf16",
            ),
            _ => (
                QuantizationCoarseness::Negligible,
                "for weights that are not rounded",
            ),
        };
        Self::single_threshold(quantization.max_distance(), reason)
    }

    fn verdict_for(&self, distance: f64) -> ModelCheckVerdict {
        if distance <= self.pass_up_to {
            ModelCheckVerdict::Passed
        } else if distance <= self.fail_above {
            ModelCheckVerdict::NotJudged
        } else {
            ModelCheckVerdict::Failed
        }
    }
}

/// The quantization that may have made one checkpoint from the other.
fn quantization_between_checkpoints(
    ours: &DeploymentNumerics,
    theirs: &DeploymentNumerics,
) -> Option<QuantizationCoarseness> {
    let has_same_size = ours.bytes?.abs_diff(theirs.bytes?) <= ours.bytes? / 1000;
    if ours.revision? == theirs.revision? {
        return Some(QuantizationCoarseness::Negligible);
    }
    match (ours.stored_in_4_bits, theirs.stored_in_4_bits) {
        (Some(false), Some(false)) if has_same_size => Some(QuantizationCoarseness::Negligible),
        (Some(false), Some(false)) => Some(QuantizationCoarseness::EightBits),
        (Some(true), _) | (_, Some(true)) if !has_same_size => {
            Some(QuantizationCoarseness::FourBits)
        }
        _ => None,
    }
}

impl NextTokenDivergence {
    /// `None` if the two have too few positions in common.
    pub fn between(ours: &TextLogprobs, theirs: &TextLogprobs) -> Option<Self> {
        let pairs: Vec<(&NextTokenLogprobs, &NextTokenLogprobs)> = (ours.predictions.iter())
            .filter_map(|(at, one)| Some((one, theirs.predictions.get(at)?)))
            .filter(|(one, other)| !one.top.is_empty() && !other.top.is_empty())
            .collect();
        let count = pairs.len() as f64;
        let total: f64 = pairs
            .iter()
            .map(|(one, other)| symmetric_kl_divergence(&one.top, &other.top))
            .sum();
        let agreeing = pairs
            .iter()
            .filter(|(one, other)| one.top[0].0 == other.top[0].0)
            .count();
        let loss: Option<f64> = pairs
            .iter()
            .map(|(one, other)| Some(f64::from(other.actual? - one.actual?)))
            .sum();
        (pairs.len() >= MIN_SCORED_POSITIONS).then(|| Self {
            distance: total / count,
            positions: pairs.len(),
            agreement: agreeing as f64 / count,
            perplexity_change: loss.map(|loss| (loss / count).exp_m1()),
        })
    }
}

impl std::fmt::Display for NextTokenDivergence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.5}, same best token at {:.0}% of {} positions",
            self.distance,
            100.0 * self.agreement,
            self.positions
        )?;
        if let Some(change) = self.perplexity_change {
            write!(f, ", perplexity {:+.1}%", 100.0 * change)?;
        }
        Ok(())
    }
}

/// Half the sum of `(p - q) ln(p / q)` over the tokens of both lists, which must not be empty.
///
/// A token that one list lacks is at most as likely there as that list's last. Assuming the nearest such value
/// makes the result a lower bound.
fn symmetric_kl_divergence(one: &[(String, f32)], other: &[(String, f32)]) -> f64 {
    let mut sum = 0.0;
    for (list, other_list) in [(one, other), (other, one)] {
        let floor = other_list[other_list.len() - 1].1;
        for (token, logprob) in list {
            // A token that is in both lists is visited twice, so it gets half the weight.
            let (counterpart, weight) = match other_list.iter().find(|(name, _)| name == token) {
                Some((_, found)) => (*found, 0.25),
                None => (floor.min(*logprob), 0.5),
            };
            let p = f64::from(*logprob);
            let q = f64::from(counterpart);
            sum += weight * (p.exp() - q.exp()) * (p - q);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use izar_common::id::Hash;

    use super::*;

    fn top(entries: [(&str, f32); 2]) -> [(String, f32); 2] {
        entries.map(|(token, probability)| (token.to_owned(), probability.ln()))
    }

    #[test]
    fn the_divergence_is_exact_for_whole_lists_and_large_for_disjoint_ones() {
        let sure = top([("a", 0.9), ("b", 0.1)]);
        let even = top([("b", 0.5), ("a", 0.5)]);
        assert_eq!(symmetric_kl_divergence(&sure, &sure), 0.0);
        assert!((symmetric_kl_divergence(&sure, &even) - 0.2 * 9_f64.ln()).abs() < 1e-6);
        assert!(symmetric_kl_divergence(&sure, &top([("c", 0.9), ("d", 0.1)])) > 1.0);
    }

    #[test]
    fn only_a_known_rounding_explains_a_distance() {
        let setup = |files: u8, rounding, is_4_bits| DeploymentNumerics {
            revision: Some(Hash([files; 32])),
            bytes: Some(1000 * u64::from(files)),
            rounding: Some(rounding),
            stored_in_4_bits: Some(is_4_bits),
            ..DeploymentNumerics::default()
        };
        let full = setup(4, QuantizationCoarseness::Negligible, false);
        let awq = setup(1, QuantizationCoarseness::EightBits, true);
        let judge = |ours: &DeploymentNumerics, theirs: &DeploymentNumerics| {
            KlDivergenceThresholds::for_deployments(ours, theirs).verdict_for(0.15)
        };
        assert_eq!(
            judge(&setup(4, QuantizationCoarseness::FourBits, false), &full),
            ModelCheckVerdict::Passed
        );
        assert_eq!(
            judge(&setup(2, QuantizationCoarseness::EightBits, false), &full),
            ModelCheckVerdict::Failed
        );
        assert_eq!(judge(&awq, &full), ModelCheckVerdict::Passed);
        assert_eq!(judge(&awq, &awq), ModelCheckVerdict::Failed);
        assert_eq!(
            judge(&DeploymentNumerics::default(), &full),
            ModelCheckVerdict::NotJudged
        );
        assert_eq!(
            KlDivergenceThresholds::for_deployments(&full, &full).verdict_for(f64::NAN),
            ModelCheckVerdict::Failed
        );
    }
}
