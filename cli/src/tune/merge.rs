//! Averages adapters that several institutions have trained, with differential privacy.
//!
//! All adapters begin with the same weights. What each has learned is its distance from there, which is
//! clipped, weighted by its number of examples, and summed; then Gaussian noise is added. The guarantee is
//! about whole institutions: the result is nearly as likely if any one of them had sent any other adapter.
//! It does not hide how many examples each one has, and the person who merges can read every adapter.
//!
//! Sources: McMahan et al. 2018, "Learning Differentially Private Recurrent Language Models"; Bun and
//! Steinke 2016, propositions 1.3 and 1.6.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use izar_formats::adapter::{LoraAdapter, LoraPair};
use rand::RngExt;
use serde_json::json;

use super::peft::PeftAdapter;
use crate::show;

#[derive(Debug, Args)]
pub struct AdapterMergeArgs {
    /// Folders written by `izar tune export`
    #[arg(required = true, num_args = 2..)]
    folders: Vec<PathBuf>,
    /// New folder for the result
    #[arg(long)]
    out: PathBuf,
    /// Privacy budget: a lower one means more noise
    #[arg(long, required_unless_present = "no_noise", requires = "clip")]
    epsilon: Option<f64>,
    /// Probability that the guarantee fails
    #[arg(long, default_value_t = 1e-5)]
    delta: f64,
    /// Largest change that one adapter can contribute, as a Euclidean norm; agree on it beforehand
    #[arg(long)]
    clip: Option<f64>,
    /// Only average, without any guarantee of privacy
    #[arg(long, conflicts_with = "epsilon")]
    no_noise: bool,
}

pub fn run(args: &AdapterMergeArgs, as_json: bool) -> anyhow::Result<()> {
    let AdapterMergeArgs {
        epsilon,
        delta,
        clip,
        ..
    } = *args;
    let is_positive =
        |number: Option<f64>| number.is_none_or(|number| number.is_finite() && number > 0.0);
    ensure!(
        is_positive(epsilon) && is_positive(clip),
        "--epsilon and --clip must be above 0"
    );
    ensure!(
        delta > 0.0 && delta < 1.0,
        "--delta must be between 0 and 1"
    );

    let folders = args
        .folders
        .iter()
        .map(|path| PeftAdapter::read(path))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let initial_adapter = untrained_adapter(&folders[0].adapter);
    let mut inputs = Vec::new();
    for (folder, path) in folders.iter().zip(&args.folders) {
        let examples = folder
            .examples
            .filter(|examples| *examples > 0 && folder.adapter.base.is_some());
        let examples = examples.with_context(|| {
            format!(
                "{} was not trained by Izar, so its starting point is unknown",
                path.display()
            )
        })?;
        ensure!(
            untrained_adapter(&folder.adapter) == initial_adapter,
            "{} has another base model or rank than {}",
            path.display(),
            args.folders[0].display()
        );
        inputs.push((&folder.adapter, examples));
    }

    let examples: u64 = inputs.iter().map(|(_, examples)| examples).sum();
    let largest_share = inputs
        .iter()
        .map(|(_, examples)| *examples)
        .max()
        .unwrap_or(0) as f64
        / examples as f64;
    let sigma = epsilon.zip(clip).map_or(0.0, |(epsilon, clip)| {
        noise_std_dev(2.0 * clip * largest_share, epsilon, delta)
    });
    let AveragedAdapterDeltas {
        mean: mut change,
        norms,
    } = average_clipped_changes(&initial_adapter, &inputs, clip.unwrap_or(f64::INFINITY));
    let noise_to_signal = sigma * (change.len() as f64).sqrt() / l2_norm(&change);
    add_noise(&mut change, sigma);
    let mut adapter = initial_adapter;
    adapter
        .weights_mut()
        .zip(change)
        .for_each(|(x, change)| *x = (f64::from(*x) + change) as f32);

    let privacy = epsilon.map(|epsilon| json!({"unit": "institution", "epsilon": epsilon, "delta": delta, "clip": clip, "sigma": sigma}));
    let base_model = folders[0].base_model.clone();
    PeftAdapter {
        adapter,
        base_model,
        examples: Some(examples),
    }
    .write(&args.out, json!(privacy))?;
    let report = json!({"examples": examples, "norms": norms, "privacy": privacy, "noise_to_signal": noise_to_signal});
    show::print(as_json, &report, |_| {
        let guarantee = match epsilon {
            None => "no noise was added, so there is no guarantee of privacy".to_owned(),
            Some(epsilon) => format!(
                "each institution is protected with epsilon {epsilon} and delta {delta}; the noise is {noise_to_signal:.1} times as large as what was learned"
            ),
        };
        let warning = if noise_to_signal > 1.0 {
            "test the result: with this much noise, it may have learned nothing\n"
        } else {
            ""
        };
        format!(
            "wrote {}, from {examples} examples; the changes had the norms {norms:.2?}\n{guarantee}\n{warning}",
            args.out.display()
        )
    })
}

/// The adapter before its training.
fn untrained_adapter(adapter: &LoraAdapter) -> LoraAdapter {
    let pair = |(layer, pair): (&String, &LoraPair)| {
        (
            layer.clone(),
            LoraPair::initial(layer, pair.rank, pair.outputs(), pair.inputs()),
        )
    };
    LoraAdapter {
        base: adapter.base,
        pairs: adapter.pairs.iter().map(pair).collect(),
    }
}

/// What several adapters have learned together.
struct AveragedAdapterDeltas {
    /// The weighted mean of the clipped changes, with one value for each weight.
    mean: Vec<f64>,
    /// The norm of each adapter's change before it was clipped.
    norms: Vec<f64>,
}

/// Clips each adapter's change, and weights it by its number of examples.
fn average_clipped_changes(
    initial_adapter: &LoraAdapter,
    inputs: &[(&LoraAdapter, u64)],
    clip: f64,
) -> AveragedAdapterDeltas {
    let total: u64 = inputs.iter().map(|(_, examples)| examples).sum();
    let mut mean = vec![0.0; initial_adapter.weights().count()];
    let mut norms = Vec::new();
    for (adapter, examples) in inputs {
        let both = adapter.weights().zip(initial_adapter.weights());
        let change: Vec<f64> = both
            .map(|(now, before)| f64::from(*now) - f64::from(*before))
            .collect();
        let change_norm = l2_norm(&change);
        let factor = *examples as f64 / total as f64 * (clip / change_norm).min(1.0);
        mean.iter_mut()
            .zip(change)
            .for_each(|(mean, x)| *mean += factor * x);
        norms.push(change_norm);
    }
    AveragedAdapterDeltas { mean, norms }
}

/// The standard deviation that hides a difference with the norm `sensitivity`. Such noise is ρ-zCDP with
/// ρ = sensitivity² / 2σ², which implies ε = ρ + 2 sqrt(ρ ln(1/δ)) for every ε.
fn noise_std_dev(sensitivity: f64, epsilon: f64, delta: f64) -> f64 {
    let root_of_rho = (epsilon - delta.ln()).sqrt() - (-delta.ln()).sqrt();
    sensitivity / (std::f64::consts::SQRT_2 * root_of_rho)
}

/// Uses the Box-Muller transform, with a generator that is fit for cryptography.
fn add_noise(values: &mut [f64], sigma: f64) {
    let mut random = rand::rng();
    for value in values {
        let radius: f64 = 1.0 - random.random::<f64>();
        let angle: f64 = random.random();
        *value += sigma * (-2.0 * radius.ln()).sqrt() * (std::f64::consts::TAU * angle).cos();
    }
}

fn l2_norm(values: &[f64]) -> f64 {
    values.iter().map(|x| x * x).sum::<f64>().sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_clipped_and_then_weighted_by_their_examples() {
        let with = |b: [f32; 2]| LoraAdapter {
            base: None,
            pairs: [(
                "x".to_owned(),
                LoraPair {
                    b: b.to_vec(),
                    ..LoraPair::initial("x", 1, 2, 1)
                },
            )]
            .into(),
        };
        let AveragedAdapterDeltas { mean, norms } = average_clipped_changes(
            &with([0.0; 2]),
            &[(&with([1.0, 0.0]), 3), (&with([0.0, 8.0]), 1)],
            2.0,
        );
        assert_eq!((mean, norms), (vec![0.0, 0.75, 0.5], vec![1.0, 8.0]));
    }

    #[test]
    fn the_noise_has_the_size_that_the_budget_asks_for() {
        // ρ = 0.5 gives ε = 0.5 + 2 sqrt(0.5 ln(100,000)).
        let sigma = noise_std_dev(3.0, 5.298_526, 1e-5);
        assert!((sigma - 3.0).abs() < 1e-5, "{sigma}");
        let mut values = vec![0.0; 90_000];
        add_noise(&mut values, sigma);
        assert!((l2_norm(&values) / 300.0 - sigma).abs() < 0.1);
    }
}
