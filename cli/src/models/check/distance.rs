//! How far a model's predictions are from a reference's, and whether rounding explains that. Pure.
//!
//! The distance is the symmetric Kullback-Leibler divergence of the likeliest tokens, in nats, as a mean
//! over positions. Unlike the perplexity, it cannot fall by chance, and needs no scores for the prompt.

use serde::Serialize;
use serde_json::json;

use super::report::{Evidence, Finding, Verdict};
use super::scores::{FEWEST_POSITIONS, Prediction, Scores};
use super::subject::{Rounding, Setup, is_exact};

#[derive(Debug, Serialize)]
pub struct Distance {
    pub distance: f64,
    positions: usize,
    /// The share of positions with the same likeliest token.
    agreement: f64,
    /// 0.01 means 1% more than the reference.
    perplexity_change: Option<f64>,
}

/// Distances between the two bounds are not judged.
#[derive(Debug, PartialEq)]
struct Limits {
    passes: f64,
    fails: f64,
    reason: &'static str,
}

pub fn judge(ours: &Evidence, reference: Option<&Evidence>, given: Option<f64>) -> Finding {
    let Some(reference) = reference else {
        return Finding::not_judged("no reference; without --against, small faults go unnoticed");
    };
    let mut finding = Finding::default();
    let mut limits = None;
    let mut is_open = false;
    for (text, other) in ours.texts.iter().zip(&reference.texts) {
        let name = &text.name;
        let (Some(scores), Some(theirs)) = (&text.scores, &other.scores) else {
            let side = if text.scores.is_none() {
                "the model"
            } else {
                "the reference"
            };
            finding.add(
                Verdict::NotJudged,
                format!("{name}: {side} gave no log-probabilities"),
            );
            is_open = true;
            continue;
        };
        let Some(measured) = Distance::between(scores, theirs) else {
            finding.add(
                Verdict::NotJudged,
                format!("{name}: too few positions have log-probabilities"),
            );
            continue;
        };

        let limits = limits.insert(match given {
            Some(limit) => Limits::sharp(limit, "from --max-distance"),
            None if must_be_equal(scores, theirs) => Limits::sharp(0.0, "for the same numerics id"),
            None => Limits::of(&ours.setup, &reference.setup),
        });
        let verdict = limits.judge(measured.distance);
        is_open |= verdict == Verdict::NotJudged;
        finding.add(verdict, format!("{name}: {measured}"));
        let mut figure = json!(measured);
        figure["text"] = json!(name);
        figure["limit"] = json!(limits.passes);
        finding.figures.push(figure);
    }

    if let Some(Limits { passes, reason, .. }) = limits {
        finding
            .details
            .push(format!("the limit is {passes}, {reason}"));
    }
    if is_open && finding.verdict == Verdict::Passed {
        finding.verdict = Verdict::NotJudged;
    }
    finding
}

pub fn must_be_equal(one: &Scores, other: &Scores) -> bool {
    one.fingerprint == other.fingerprint && is_exact(&one.fingerprint)
}

impl Rounding {
    /// The largest distance that it explains. docs/reference/checks.md has the measurements.
    pub fn limit(self) -> f64 {
        match self {
            Self::Negligible => 0.0002,
            Self::EightBits => 0.01,
            Self::FourBits => 0.25,
        }
    }
}

impl Limits {
    fn sharp(limit: f64, reason: &'static str) -> Self {
        Self {
            passes: limit,
            fails: limit,
            reason,
        }
    }

    fn of(ours: &Setup, theirs: &Setup) -> Self {
        let causes = [ours.rounding, theirs.rounding, between_files(ours, theirs)];
        let (rounding, reason) = match causes.into_iter().flatten().max() {
            Some(Rounding::FourBits) => (
                Rounding::FourBits,
                "for rounding to 4 bits, which can hide a small fault",
            ),
            _ if causes.contains(&None) => {
                return Self {
                    passes: Rounding::EightBits.limit(),
                    fails: Rounding::FourBits.limit(),
                    reason: "but the formats are not known; if one side is rounded to 4 bits, set --max-distance",
                };
            }
            Some(Rounding::EightBits) => (Rounding::EightBits, "for rounding to 8 bits or bf16"),
            _ => (Rounding::Negligible, "for weights that are not rounded"),
        };
        Self::sharp(rounding.limit(), reason)
    }

    fn judge(&self, distance: f64) -> Verdict {
        if distance <= self.passes {
            Verdict::Passed
        } else if distance <= self.fails {
            Verdict::NotJudged
        } else {
            Verdict::Failed
        }
    }
}

/// The rounding that may have made one checkpoint from the other.
fn between_files(ours: &Setup, theirs: &Setup) -> Option<Rounding> {
    let has_same_size = ours.bytes?.abs_diff(theirs.bytes?) <= ours.bytes? / 1000;
    if ours.revision? == theirs.revision? {
        return Some(Rounding::Negligible);
    }
    match (ours.stored_in_4_bits, theirs.stored_in_4_bits) {
        (Some(false), Some(false)) if has_same_size => Some(Rounding::Negligible),
        (Some(false), Some(false)) => Some(Rounding::EightBits),
        (Some(true), _) | (_, Some(true)) if !has_same_size => Some(Rounding::FourBits),
        _ => None,
    }
}

impl Distance {
    /// `None` if the two have too few positions in common.
    pub fn between(ours: &Scores, theirs: &Scores) -> Option<Self> {
        let pairs: Vec<(&Prediction, &Prediction)> = (ours.predictions.iter())
            .filter_map(|(at, one)| Some((one, theirs.predictions.get(at)?)))
            .filter(|(one, other)| !one.top.is_empty() && !other.top.is_empty())
            .collect();
        let count = pairs.len() as f64;
        let total: f64 = pairs
            .iter()
            .map(|(one, other)| divergence(&one.top, &other.top))
            .sum();
        let agreeing = pairs
            .iter()
            .filter(|(one, other)| one.top[0].0 == other.top[0].0)
            .count();
        let loss: Option<f64> = pairs
            .iter()
            .map(|(one, other)| Some(f64::from(other.actual? - one.actual?)))
            .sum();
        (pairs.len() >= FEWEST_POSITIONS).then(|| Self {
            distance: total / count,
            positions: pairs.len(),
            agreement: agreeing as f64 / count,
            perplexity_change: loss.map(|loss| (loss / count).exp_m1()),
        })
    }
}

impl std::fmt::Display for Distance {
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
fn divergence(one: &[(String, f32)], other: &[(String, f32)]) -> f64 {
    let mut sum = 0.0;
    for (own, opposite) in [(one, other), (other, one)] {
        let floor = opposite[opposite.len() - 1].1;
        for (token, logprob) in own {
            // A token of both lists comes up twice.
            let (counterpart, weight) = match opposite.iter().find(|(name, _)| name == token) {
                Some((_, found)) => (*found, 0.25),
                None => (floor.min(*logprob), 0.5),
            };
            let (p, q) = (f64::from(*logprob), f64::from(counterpart));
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
        assert_eq!(divergence(&sure, &sure), 0.0);
        assert!((divergence(&sure, &even) - 0.2 * 9_f64.ln()).abs() < 1e-6);
        assert!(divergence(&sure, &top([("c", 0.9), ("d", 0.1)])) > 1.0);
    }

    #[test]
    fn only_a_known_rounding_explains_a_distance() {
        let setup = |files: u8, rounding, is_4_bits| Setup {
            revision: Some(Hash([files; 32])),
            bytes: Some(1000 * u64::from(files)),
            rounding: Some(rounding),
            stored_in_4_bits: Some(is_4_bits),
            ..Setup::default()
        };
        let full = setup(4, Rounding::Negligible, false);
        let awq = setup(1, Rounding::EightBits, true);
        let judge = |ours: &Setup, theirs: &Setup| Limits::of(ours, theirs).judge(0.15);
        assert_eq!(
            judge(&setup(4, Rounding::FourBits, false), &full),
            Verdict::Passed
        );
        assert_eq!(
            judge(&setup(2, Rounding::EightBits, false), &full),
            Verdict::Failed
        );
        assert_eq!(judge(&awq, &full), Verdict::Passed);
        assert_eq!(judge(&awq, &awq), Verdict::Failed);
        assert_eq!(judge(&Setup::default(), &full), Verdict::NotJudged);
        assert_eq!(Limits::of(&full, &full).judge(f64::NAN), Verdict::Failed);
    }
}
