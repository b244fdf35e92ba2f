//! `izar models check`: whether a running deployment computes its model correctly.
//!
//! A misread setting or a damaged tensor leaves answers fluent, so each part of the check measures something that such
//! a fault changes. The parts collect [`ModelCheckMeasurements`], which can be saved as the reference of a later check.

mod chat;
mod deployment;
mod distance;
mod equality;
mod perplexity;
mod recall;
mod replicas;
mod report;
mod scores;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use izar_terminal::printable;

use super::evaluation;
use crate::api::InferenceApiClient;
use crate::chat::ApiConnectionArgs;
use crate::{GlobalArgs, show};
use deployment::DeploymentUnderTest;
use report::{
    ModelCheckMeasurements, ModelCheckPart, ModelCheckPartResult, ModelCheckReport,
    ModelCheckVerdict,
};
use scores::EvaluationText;

#[derive(Debug, Args)]
pub struct ModelCheckArgs {
    /// Name of the deployment
    name: String,
    /// Compare with a report from --save, or with another deployment
    #[arg(long, value_name = "FILE|NAME")]
    against: Option<String>,
    /// Save a report, as the reference for later checks; it contains the texts
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Score the first 2048 tokens of this file instead of the built-in texts; can be repeated
    #[arg(long = "text", value_name = "FILE")]
    texts: Vec<PathBuf>,
    /// Try longer and longer contexts for this many seconds
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 120,
        conflicts_with = "lengths"
    )]
    budget: u32,
    /// Try these lengths of context, however long they take, such as 32768,131072
    #[arg(long, value_name = "TOKENS", value_delimiter = ',')]
    lengths: Vec<usize>,
    /// Maximum number of tokens in an answer that thinks
    #[arg(long, value_name = "TOKENS", default_value_t = 2048, value_parser = clap::value_parser!(u64).range(1..))]
    max_tokens: u64,
    /// Largest distance that passes [default: what the formats of both sides' weights explain]
    #[arg(long, value_name = "NATS")]
    max_distance: Option<f64>,
    /// Run only these parts, separated by commas; --against adds `distance`
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<ModelCheckPart>,
    #[command(flatten)]
    access: ApiConnectionArgs,
}

pub async fn run(args: ModelCheckArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    args.validate()?;
    let mut texts = EvaluationText::read_all(&args.texts)?;
    let against = args.against.as_deref();
    let reference_file = against
        .map(Path::new)
        .filter(|path| path.exists() && !path.is_dir());
    let saved = reference_file
        .map(ModelCheckReport::read_measurements)
        .transpose()?;
    if let Some(saved) = &saved {
        for (text, original) in texts.iter_mut().zip(&saved.texts) {
            text.restore_spacing(original);
        }
    }

    let api = InferenceApiClient::new(&args.access, globals)?;
    let deployment = DeploymentUnderTest::find(&api, &args.name, globals).await?;
    recall::check_lengths(&args.lengths, deployment.max_context)?;
    let measurements = ModelCheckMeasurements::prepare(&deployment, &texts).await?;

    let reference = match (against, saved) {
        (None, _) => None,
        (Some(reference_file), Some(saved)) => {
            measurements.check_comparable(&saved, reference_file)?;
            Some(saved)
        }
        (Some(name), None) => {
            let other_deployment = DeploymentUnderTest::find(&api, name, globals).await;
            let other_deployment =
                other_deployment.with_context(|| format!("--against: there is no file {name}"))?;
            let other_measurements =
                ModelCheckMeasurements::prepare(&other_deployment, &texts).await?;
            measurements.check_comparable(&other_measurements, name)?;
            let parts = [
                ModelCheckPart::Perplexity,
                ModelCheckPart::Recall,
                ModelCheckPart::Chat,
            ];
            let (report, measured) =
                run_parts(&other_deployment, other_measurements, None, &parts, &args).await;
            if matches!(
                report.verdict,
                ModelCheckVerdict::Failed | ModelCheckVerdict::Error
            ) {
                eprintln!(
                    "warning: the reference has not passed its own check:\n{}",
                    report.to_text()
                );
            }
            Some(measured)
        }
    };

    let (report, measurements) = run_parts(
        &deployment,
        measurements,
        reference.as_ref(),
        &ModelCheckPart::ALL,
        &args,
    )
    .await;
    // A full disk must not lose the result of a long run.
    let save_result = args
        .save
        .as_deref()
        .map(|path| report.save(path, &measurements));
    show::print(globals.json, &report, ModelCheckReport::to_text)?;
    save_result.transpose()?;
    if report.verdict != ModelCheckVerdict::Passed {
        bail!(report.conclusion());
    }
    Ok(())
}

impl ModelCheckArgs {
    fn validate(&self) -> anyhow::Result<()> {
        let is_valid = |limit: f64| limit.is_finite() && limit >= 0.0;
        ensure!(
            self.max_distance.is_none_or(is_valid),
            "--max-distance must be 0 or more"
        );
        let mut inputs: Vec<&Path> = self.texts.iter().map(PathBuf::as_path).collect();
        inputs.extend(self.against.as_deref().map(Path::new));
        self.save
            .as_deref()
            .map_or(Ok(()), |path| evaluation::check_output_path(path, &inputs))
    }

    fn should_run(&self, part: ModelCheckPart) -> bool {
        let is_implied = match part {
            ModelCheckPart::Perplexity => self.against.is_some() || self.save.is_some(),
            ModelCheckPart::Distance => self.against.is_some(),
            _ => false,
        };
        is_implied || self.only.is_empty() || self.only.contains(&part)
    }
}

/// Runs the parts one after the other. A part whose request fails does not stop the others.
async fn run_parts(
    deployment: &DeploymentUnderTest<'_>,
    mut measurements: ModelCheckMeasurements,
    reference: Option<&ModelCheckMeasurements>,
    parts: &[ModelCheckPart],
    args: &ModelCheckArgs,
) -> (ModelCheckReport, ModelCheckMeasurements) {
    let budget = Duration::from_secs(args.budget.into());
    let max_distance = args.max_distance;
    let mut findings = Vec::new();
    for &part in parts.iter().filter(|part| args.should_run(**part)) {
        let result = match part {
            ModelCheckPart::Perplexity => {
                perplexity::run(deployment, &mut measurements.texts).await
            }
            ModelCheckPart::Recall => {
                recall::run(
                    deployment,
                    &args.lengths,
                    budget,
                    &mut measurements,
                    reference,
                )
                .await
            }
            ModelCheckPart::Chat => {
                chat::run(deployment, args.max_tokens, &mut measurements, reference).await
            }
            ModelCheckPart::Equality => equality::run(deployment, &measurements.texts[0]).await,
            ModelCheckPart::Replicas => {
                replicas::run(deployment, &measurements.texts[0], reference, max_distance).await
            }
            ModelCheckPart::Distance => {
                Ok(distance::evaluate(&measurements, reference, max_distance))
            }
        };
        let part_result = result.unwrap_or_else(|error| ModelCheckPartResult::from_error(&error));
        print_progress(deployment, &format!("{part}: {}", part_result.verdict));
        findings.push((part, part_result));
    }
    (
        ModelCheckReport::new(&measurements, reference, findings),
        measurements,
    )
}

fn print_progress(deployment: &DeploymentUnderTest<'_>, step: &str) {
    eprintln!(
        "{}",
        printable::line(&format!("{}: {step}", deployment.setup.name))
    );
}
