//! The result of a check: verdicts for people and scripts, and the file that `--save` writes.
//!
//! Saved reports outlive upgrades, so they only gain optional fields. [`MODEL_CHECK_REPORT_VERSION`] changes with the
//! built-in texts and prompts.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use izar_terminal::printable;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::chat::ChatCheckMeasurements;
use super::deployment::{DeploymentNumerics, DeploymentUnderTest};
use super::scores::EvaluationText;
use crate::api::ApiErrorResponse;
use crate::models::evaluation::{self, EvaluationUnavailableError};

const MODEL_CHECK_REPORT_VERSION: u64 = 1;
/// A report with the most texts has about 20 MiB.
const MAX_MODEL_CHECK_REPORT_MIB: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum ModelCheckPart {
    Perplexity,
    Recall,
    Chat,
    Equality,
    Replicas,
    Distance,
}

/// The order matters: when verdicts are combined, the greatest one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ModelCheckVerdict {
    #[default]
    NotJudged,
    Passed,
    /// A request has failed.
    Error,
    Failed,
}

/// The result of one part of the check.
#[derive(Debug, Default, Serialize)]
pub struct ModelCheckPartResult {
    pub verdict: ModelCheckVerdict,
    pub details: Vec<String>,
    /// The numbers in `details`, for scripts.
    pub figures: Vec<Value>,
}

#[derive(Serialize)]
pub struct ModelCheckReport {
    model: DeploymentNumerics,
    reference: Option<DeploymentNumerics>,
    pub verdict: ModelCheckVerdict,
    parts: BTreeMap<ModelCheckPart, ModelCheckPartResult>,
}

/// What a check has measured. Saved, it serves as the reference of a later check.
#[derive(Default, Serialize, Deserialize)]
pub struct ModelCheckMeasurements {
    pub setup: DeploymentNumerics,
    pub texts: Vec<EvaluationText>,
    /// The number of recalled words for each length of context.
    pub recalled: BTreeMap<usize, usize>,
    pub chats: Option<ChatCheckMeasurements>,
}

impl ModelCheckPart {
    pub const ALL: [Self; 6] = [
        Self::Perplexity,
        Self::Recall,
        Self::Chat,
        Self::Equality,
        Self::Replicas,
        Self::Distance,
    ];
}

impl fmt::Display for ModelCheckPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(
            self.to_possible_value()
                .expect("no part is hidden")
                .get_name(),
        )
    }
}

impl fmt::Display for ModelCheckVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NotJudged => "not judged",
            Self::Passed => "passed",
            Self::Error => "ERROR",
            Self::Failed => "FAILED",
        })
    }
}

impl ModelCheckPartResult {
    pub fn not_judged(reason: &str) -> Self {
        Self {
            details: vec![reason.to_owned()],
            ..Self::default()
        }
    }

    pub fn from_error(error: &anyhow::Error) -> Self {
        let mut part_result = Self::default();
        part_result.add_error("", error);
        part_result
    }

    pub fn add(&mut self, verdict: ModelCheckVerdict, detail: impl Into<String>) {
        self.verdict = self.verdict.max(verdict);
        self.details.push(detail.into());
    }

    /// Records a failed request. If the project or the engine does not allow the request, it is not judged; otherwise
    /// it is an error.
    pub fn add_error(&mut self, label: &str, error: &anyhow::Error) {
        let is_filtered = error
            .downcast_ref::<ApiErrorResponse>()
            .is_some_and(|refused| {
                refused.code == "content_filter"
                    || refused.param == "logprobs"
                    || refused.to_string().contains("word list")
            });
        let (verdict, cause) = if is_filtered {
            (
                ModelCheckVerdict::NotJudged,
                "a word list or guard prevents this: ",
            )
        } else if error.is::<EvaluationUnavailableError>() {
            (ModelCheckVerdict::NotJudged, "")
        } else {
            (ModelCheckVerdict::Error, "a request failed: ")
        };
        self.add(verdict, format!("{label}{cause}{error:#}"));
    }
}

impl ModelCheckReport {
    pub fn new(
        measurements: &ModelCheckMeasurements,
        reference: Option<&ModelCheckMeasurements>,
        part_results: Vec<(ModelCheckPart, ModelCheckPartResult)>,
    ) -> Self {
        let parts = BTreeMap::from_iter(part_results);
        let mut verdict = parts
            .values()
            .map(|part| part.verdict)
            .max()
            .unwrap_or_default();
        // With `--against`, the verdict is that of the distance, so that passing the other parts is not mistaken for a
        // passed comparison.
        if verdict == ModelCheckVerdict::Passed && reference.is_some() {
            verdict = parts[&ModelCheckPart::Distance].verdict;
        }
        Self {
            model: measurements.setup.clone(),
            reference: reference.map(|reference| reference.setup.clone()),
            verdict,
            parts,
        }
    }

    /// Returns the measurements of a saved report.
    pub fn read_measurements(path: &Path) -> anyhow::Result<ModelCheckMeasurements> {
        let name = path.display();
        let not_a_report =
            || format!("{name} is not a complete report of `izar models check --save`");
        let text = evaluation::read_text(path, MAX_MODEL_CHECK_REPORT_MIB)?;
        let mut file: Value = serde_json::from_str(&text).with_context(not_a_report)?;
        let format = file["format"].as_u64().with_context(not_a_report)?;
        ensure!(
            format == MODEL_CHECK_REPORT_VERSION,
            "{name} has format {format}, but this version reads format {MODEL_CHECK_REPORT_VERSION}; save it again"
        );
        if file["verdict"] == "failed" {
            eprintln!("warning: the model in {name} has failed its own check");
        }
        serde_json::from_value(file["evidence"].take()).with_context(not_a_report)
    }

    pub fn save(&self, path: &Path, measurements: &ModelCheckMeasurements) -> anyhow::Result<()> {
        ensure!(
            measurements.texts.iter().any(|text| text.scores.is_some()),
            "{} is not saved: without log-probabilities, it cannot serve as a reference",
            path.display()
        );
        // The file may hold the only report of an engine that no longer runs.
        if path.exists() && !matches!(self.verdict, ModelCheckVerdict::Passed) {
            eprintln!(
                "warning: {} is not replaced, because the check has not passed",
                path.display()
            );
            return Ok(());
        }
        let mut file = json!(self);
        file["format"] = MODEL_CHECK_REPORT_VERSION.into();
        file["evidence"] = json!(measurements);
        evaluation::save(path, &file.to_string())
    }

    pub fn to_text(&self) -> String {
        let mut lines = vec![self.model.to_string()];
        lines.extend(
            self.reference
                .iter()
                .map(|setup| format!("against {setup}")),
        );
        lines.push(String::new());
        for (part, part_result) in &self.parts {
            let mut label = format!("{part:12}{}", part_result.verdict);
            for detail in &part_result.details {
                lines.push(format!("{label:24}{detail}"));
                label.clear();
            }
        }
        if self.verdict == ModelCheckVerdict::Passed {
            lines.extend([String::new(), self.conclusion()]);
        }
        lines
            .iter()
            .map(|line| printable::line(line) + "\n")
            .collect()
    }

    pub fn conclusion(&self) -> String {
        let parts_with = |verdict: ModelCheckVerdict| {
            let found = self
                .parts
                .iter()
                .filter(|(_, part_result)| part_result.verdict == verdict);
            Vec::from_iter(found.map(|(part, _)| part.to_string())).join(", ")
        };
        let name = &self.model.name;
        let not_judged = parts_with(ModelCheckVerdict::NotJudged);
        match self.verdict {
            ModelCheckVerdict::Passed if not_judged.is_empty() => format!("{name} passed"),
            ModelCheckVerdict::Passed => format!("{name} passed; not judged: {not_judged}"),
            ModelCheckVerdict::NotJudged => {
                format!("{name} is not judged, for lack of evidence in: {not_judged}")
            }
            ModelCheckVerdict::Error => format!(
                "the check of {name} is incomplete; requests failed in: {}",
                parts_with(ModelCheckVerdict::Error)
            ),
            ModelCheckVerdict::Failed => {
                format!("{name} failed: {}", parts_with(ModelCheckVerdict::Failed))
            }
        }
    }
}

impl ModelCheckMeasurements {
    /// Only tokenizes the texts, so that an unsuitable reference is refused at once.
    pub async fn prepare(
        deployment: &DeploymentUnderTest<'_>,
        texts: &[EvaluationText],
    ) -> anyhow::Result<Self> {
        let mut texts = texts.to_vec();
        for text in &mut texts {
            text.tokenize(deployment.model()).await?;
        }
        Ok(Self {
            setup: deployment.setup.clone(),
            texts,
            ..Self::default()
        })
    }

    pub fn check_comparable(&self, reference: &Self, name: &str) -> anyhow::Result<()> {
        let pairs = || self.texts.iter().zip(&reference.texts);
        let names = Vec::from_iter(reference.texts.iter().map(|text| text.name.as_str()));
        ensure!(
            self.texts.len() == names.len()
                && pairs().all(|(ours, theirs)| ours.content == theirs.content),
            "{name} was made from another text ({}); use the same --text for both, or none",
            names.join(", ")
        );
        ensure!(
            pairs().all(|(ours, theirs)| ours.tokens == theirs.tokens),
            "{name} has another tokenizer than {}; for different models, use `izar models compare`",
            self.setup.name
        );
        Ok(())
    }
}
