//! The result of a check: verdicts for people and scripts, and the file that `--save` writes.
//!
//! Saved reports outlive upgrades, so they only gain optional fields. [`FORMAT`] changes with the built-in
//! texts and prompts.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use izar_terminal::printable;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::chat::Chats;
use super::scores::Text;
use super::subject::{Setup, Subject};
use crate::api::Refused;
use crate::models::trial::{self, Unavailable};

const FORMAT: u64 = 1;
/// A report with the most texts has about 20 MiB.
const FILE_MIB: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Perplexity,
    Recall,
    Chat,
    Equality,
    Replicas,
    Distance,
}

/// Of several verdicts, the greatest counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[default]
    NotJudged,
    Passed,
    /// A request has failed.
    Error,
    Failed,
}

/// What one part has found.
#[derive(Debug, Default, Serialize)]
pub struct Finding {
    pub verdict: Verdict,
    pub details: Vec<String>,
    /// The numbers in `details`, for scripts.
    pub figures: Vec<Value>,
}

#[derive(Serialize)]
pub struct Report {
    model: Setup,
    reference: Option<Setup>,
    pub verdict: Verdict,
    parts: BTreeMap<Part, Finding>,
}

/// What was measured.
#[derive(Default, Serialize, Deserialize)]
pub struct Evidence {
    pub setup: Setup,
    pub texts: Vec<Text>,
    /// The number of recalled words for each length of context.
    pub recalled: BTreeMap<usize, usize>,
    pub chats: Option<Chats>,
}

impl Part {
    pub const ALL: [Self; 6] = [
        Self::Perplexity,
        Self::Recall,
        Self::Chat,
        Self::Equality,
        Self::Replicas,
        Self::Distance,
    ];
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(
            self.to_possible_value()
                .expect("no part is hidden")
                .get_name(),
        )
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NotJudged => "not judged",
            Self::Passed => "passed",
            Self::Error => "ERROR",
            Self::Failed => "FAILED",
        })
    }
}

impl Finding {
    pub fn not_judged(why: &str) -> Self {
        Self {
            details: vec![why.to_owned()],
            ..Self::default()
        }
    }

    pub fn of_error(error: &anyhow::Error) -> Self {
        let mut finding = Self::default();
        finding.add_error("", error);
        finding
    }

    pub fn add(&mut self, verdict: Verdict, detail: impl Into<String>) {
        self.verdict = self.verdict.max(verdict);
        self.details.push(detail.into());
    }

    /// Tells what a project or an engine does not allow from a request that has failed.
    pub fn add_error(&mut self, label: &str, error: &anyhow::Error) {
        let is_filtered = error.downcast_ref::<Refused>().is_some_and(|refused| {
            refused.code == "content_filter"
                || refused.field == "logprobs"
                || refused.to_string().contains("word list")
        });
        let (verdict, cause) = if is_filtered {
            (Verdict::NotJudged, "a word list or guard prevents this: ")
        } else if error.is::<Unavailable>() {
            (Verdict::NotJudged, "")
        } else {
            (Verdict::Error, "a request failed: ")
        };
        self.add(verdict, format!("{label}{cause}{error:#}"));
    }
}

impl Report {
    pub fn new(
        evidence: &Evidence,
        reference: Option<&Evidence>,
        findings: Vec<(Part, Finding)>,
    ) -> Self {
        let parts = BTreeMap::from_iter(findings);
        let mut verdict = parts
            .values()
            .map(|part| part.verdict)
            .max()
            .unwrap_or_default();
        // Whoever asks for a comparison must not take the other parts for one.
        if verdict == Verdict::Passed && reference.is_some() {
            verdict = parts[&Part::Distance].verdict;
        }
        Self {
            model: evidence.setup.clone(),
            reference: reference.map(|reference| reference.setup.clone()),
            verdict,
            parts,
        }
    }

    /// Returns the evidence of a saved report.
    pub fn read(path: &Path) -> anyhow::Result<Evidence> {
        let name = path.display();
        let is_none = || format!("{name} is not a complete report of `izar models check --save`");
        let text = trial::read_text(path, FILE_MIB)?;
        let mut file: Value = serde_json::from_str(&text).with_context(is_none)?;
        let format = file["format"].as_u64().with_context(is_none)?;
        ensure!(
            format == FORMAT,
            "{name} has format {format}, but this version reads format {FORMAT}; save it again"
        );
        if file["verdict"] == "failed" {
            eprintln!("warning: the model in {name} has failed its own check");
        }
        serde_json::from_value(file["evidence"].take()).with_context(is_none)
    }

    pub fn save(&self, path: &Path, evidence: &Evidence) -> anyhow::Result<()> {
        ensure!(
            evidence.texts.iter().any(|text| text.scores.is_some()),
            "{} is not saved: without log-probabilities, it cannot serve as a reference",
            path.display()
        );
        // The file may hold the only report of an engine that no longer runs.
        if path.exists() && !matches!(self.verdict, Verdict::Passed) {
            eprintln!(
                "warning: {} is not replaced, because the check has not passed",
                path.display()
            );
            return Ok(());
        }
        let mut file = json!(self);
        file["format"] = FORMAT.into();
        file["evidence"] = json!(evidence);
        trial::save(path, &file.to_string())
    }

    pub fn human(&self) -> String {
        let mut lines = vec![self.model.to_string()];
        lines.extend(
            self.reference
                .iter()
                .map(|setup| format!("against {setup}")),
        );
        lines.push(String::new());
        for (part, finding) in &self.parts {
            let mut label = format!("{part:12}{}", finding.verdict);
            for detail in &finding.details {
                lines.push(format!("{label:24}{detail}"));
                label.clear();
            }
        }
        if self.verdict == Verdict::Passed {
            lines.extend([String::new(), self.conclusion()]);
        }
        lines
            .iter()
            .map(|line| printable::line(line) + "\n")
            .collect()
    }

    pub fn conclusion(&self) -> String {
        let parts = |verdict: Verdict| {
            let found = self
                .parts
                .iter()
                .filter(|(_, finding)| finding.verdict == verdict);
            Vec::from_iter(found.map(|(part, _)| part.to_string())).join(", ")
        };
        let name = &self.model.name;
        let open = parts(Verdict::NotJudged);
        match self.verdict {
            Verdict::Passed if open.is_empty() => format!("{name} passed"),
            Verdict::Passed => format!("{name} passed; not judged: {open}"),
            Verdict::NotJudged => format!("{name} is not judged, for lack of evidence in: {open}"),
            Verdict::Error => format!(
                "the check of {name} is incomplete; requests failed in: {}",
                parts(Verdict::Error)
            ),
            Verdict::Failed => format!("{name} failed: {}", parts(Verdict::Failed)),
        }
    }
}

impl Evidence {
    /// Only tokenizes the texts, so that an unsuitable reference is refused at once.
    pub async fn begin(subject: &Subject<'_>, texts: &[Text]) -> anyhow::Result<Self> {
        let mut texts = texts.to_vec();
        for text in &mut texts {
            text.tokenize(subject.model()).await?;
        }
        Ok(Self {
            setup: subject.setup.clone(),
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
