//! `izar models check`: whether a running deployment computes its model correctly.
//!
//! A misread setting or a damaged tensor leaves answers fluent, so each part measures something that
//! such a fault changes. What the parts measure is the [`Evidence`], which can be saved, and serves as the
//! reference of a later check.

mod chat;
mod distance;
mod equality;
mod perplexity;
mod recall;
mod replicas;
mod report;
mod scores;
mod subject;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use izar_terminal::printable;

use super::trial;
use crate::api::Api;
use crate::chat::Access;
use crate::{Common, show};
use report::{Evidence, Finding, Part, Report, Verdict};
use scores::Text;
use subject::Subject;

#[derive(Debug, Args)]
pub struct Options {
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
    only: Vec<Part>,
    #[command(flatten)]
    access: Access,
}

pub async fn run(options: Options, common: &Common) -> anyhow::Result<()> {
    options.check()?;
    let mut texts = Text::read_all(&options.texts)?;
    let against = options.against.as_deref();
    let file = against
        .map(Path::new)
        .filter(|path| path.exists() && !path.is_dir());
    let saved = file.map(Report::read).transpose()?;
    if let Some(saved) = &saved {
        for (text, original) in texts.iter_mut().zip(&saved.texts) {
            text.restore_spacing(original);
        }
    }

    let api = Api::new(&options.access, common)?;
    let subject = Subject::find(&api, &options.name, common).await?;
    recall::check_lengths(&options.lengths, subject.context)?;
    let evidence = Evidence::begin(&subject, &texts).await?;

    let reference = match (against, saved) {
        (None, _) => None,
        (Some(file), Some(saved)) => {
            evidence.check_comparable(&saved, file)?;
            Some(saved)
        }
        (Some(name), None) => {
            let other = Subject::find(&api, name, common).await;
            let other = other.with_context(|| format!("--against: there is no file {name}"))?;
            let begun = Evidence::begin(&other, &texts).await?;
            evidence.check_comparable(&begun, name)?;
            let parts = [Part::Perplexity, Part::Recall, Part::Chat];
            let (report, measured) = examine(&other, begun, None, &parts, &options).await;
            if matches!(report.verdict, Verdict::Failed | Verdict::Error) {
                eprintln!(
                    "warning: the reference has not passed its own check:\n{}",
                    report.human()
                );
            }
            Some(measured)
        }
    };

    let (report, evidence) =
        examine(&subject, evidence, reference.as_ref(), &Part::ALL, &options).await;
    // A full disk must not lose the result of a long run.
    let written = options
        .save
        .as_deref()
        .map(|path| report.save(path, &evidence));
    show::print(common.json, &report, Report::human)?;
    written.transpose()?;
    if report.verdict != Verdict::Passed {
        bail!(report.conclusion());
    }
    Ok(())
}

impl Options {
    fn check(&self) -> anyhow::Result<()> {
        let is_valid = |limit: f64| limit.is_finite() && limit >= 0.0;
        ensure!(
            self.max_distance.is_none_or(is_valid),
            "--max-distance must be 0 or more"
        );
        let mut inputs: Vec<&Path> = self.texts.iter().map(PathBuf::as_path).collect();
        inputs.extend(self.against.as_deref().map(Path::new));
        self.save
            .as_deref()
            .map_or(Ok(()), |path| trial::check_output(path, &inputs))
    }

    fn wants(&self, part: Part) -> bool {
        let is_implied = match part {
            Part::Perplexity => self.against.is_some() || self.save.is_some(),
            Part::Distance => self.against.is_some(),
            _ => false,
        };
        is_implied || self.only.is_empty() || self.only.contains(&part)
    }
}

/// Runs parts in turn. One whose request fails does not stop the others.
async fn examine(
    subject: &Subject<'_>,
    mut evidence: Evidence,
    reference: Option<&Evidence>,
    parts: &[Part],
    options: &Options,
) -> (Report, Evidence) {
    let budget = Duration::from_secs(options.budget.into());
    let limit = options.max_distance;
    let mut findings = Vec::new();
    for &part in parts.iter().filter(|part| options.wants(**part)) {
        let found = match part {
            Part::Perplexity => perplexity::run(subject, &mut evidence.texts).await,
            Part::Recall => {
                recall::run(subject, &options.lengths, budget, &mut evidence, reference).await
            }
            Part::Chat => chat::run(subject, options.max_tokens, &mut evidence, reference).await,
            Part::Equality => equality::run(subject, &evidence.texts[0]).await,
            Part::Replicas => replicas::run(subject, &evidence.texts[0], reference, limit).await,
            Part::Distance => Ok(distance::judge(&evidence, reference, limit)),
        };
        let finding = found.unwrap_or_else(|error| Finding::of_error(&error));
        progress(subject, &format!("{part}: {}", finding.verdict));
        findings.push((part, finding));
    }
    (Report::new(&evidence, reference, findings), evidence)
}

fn progress(subject: &Subject<'_>, step: &str) {
    eprintln!(
        "{}",
        printable::line(&format!("{}: {step}", subject.setup.name))
    );
}
