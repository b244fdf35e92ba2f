//! The word filter: finds the terms of a project's list in prompts and answers.
//!
//! `list` reads a list, `fold` decides which characters count as the same, `terms` and `numbers`
//! search, and `screen` applies the verdicts to a text that arrives in pieces. `escape` decodes for both
//! searches, and for a guard's `decoded` copy. `labels` and `pseudonyms` stand for values in prompts.
//! Pure. The filter compares words and knows nothing about their meaning.
//!
//! Uses no other crate of ours.
#![forbid(unsafe_code)]

mod decoded;
mod escape;
mod fold;
mod labels;
mod list;
mod numbers;
mod pseudonyms;
mod screen;
mod terms;
mod view;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use decoded::{carry_over, decode};
pub use escape::{DEPTH, TooDeep, check_depth};
pub use labels::Labels;
pub use list::{LIST_BYTES, List, Mistakes};
pub use numbers::{NumberKind, personal_numbers};
pub use pseudonyms::{Pseudonyms, Restorer};
pub use screen::{Disguise, Screen, complete_passage, trim_cut_end, trim_cut_start};

/// What happens to a text that contains a term.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "filter.Verdict")]
pub enum Verdict {
    /// The term is only counted.
    Flag,
    /// Its letters are replaced by `*`. In a prompt, a number is replaced by a label.
    Mask,
    /// A prompt is rejected with an error, and an answer ends before the term.
    Block,
    /// Like `Block`, but the client gets the category's reply as the answer or as the end of it.
    Refuse,
    /// A provider gets a placeholder, and the value is put back into its answer. On site, nothing changes.
    Pseudonymize,
}

/// Whether a text goes to the model or comes from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Input,
    Output,
}

/// How a text is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    Plain,
    /// It stays valid: escapes are masked whole, and a masked number gets quotes.
    Json,
}

/// Terms with the same verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Category {
    pub name: String,
    pub verdict: Verdict,
    /// `None`: both sides.
    pub side: Option<Side>,
    /// What the client reads if the verdict is `Refuse`.
    pub reply: String,
    /// The personal numbers that count like its terms.
    pub numbers: Vec<NumberKind>,
}

/// How often the terms of a category were found. Records never say which terms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "filter.Hit")]
pub struct Hit {
    pub category: String,
    pub verdict: Verdict,
    pub count: u32,
}

/// What was found in the texts of a prompt or an answer. Categories are known by their place in the
/// list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    counts: BTreeMap<usize, u32>,
    stop: Option<usize>,
}

impl Findings {
    /// The category that has blocked or refused the text, if any.
    pub fn stop<'a>(&self, list: &'a List) -> Option<&'a Category> {
        self.stop.map(|category| &list.categories()[category])
    }

    /// Adds the counts of another choice of the same answer.
    pub fn add(&mut self, other: &Self) {
        for (category, count) in &other.counts {
            *self.counts.entry(*category).or_default() += count;
        }
    }

    /// Keeps only what categories with this verdict have found.
    pub fn only(mut self, list: &List, verdict: Verdict) -> Self {
        let has_verdict = |category: &usize| list.categories()[*category].verdict == verdict;
        self.counts.retain(|category, _| has_verdict(category));
        self.stop = self.stop.filter(has_verdict);
        self
    }

    pub fn hits(&self, list: &List) -> Vec<Hit> {
        let hit = |(category, count): (&usize, &u32)| {
            let Category { name, verdict, .. } = &list.categories()[*category];
            Hit {
                category: name.clone(),
                verdict: *verdict,
                count: *count,
            }
        };
        self.counts.iter().map(hit).collect()
    }
}

impl Verdict {
    const ALL: [Self; 5] = [
        Self::Flag,
        Self::Mask,
        Self::Block,
        Self::Refuse,
        Self::Pseudonymize,
    ];

    /// Its name in lists and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Flag => "flag",
            Self::Mask => "mask",
            Self::Block => "block",
            Self::Refuse => "refuse",
            Self::Pseudonymize => "pseudonymize",
        }
    }
}

impl std::fmt::Display for Hit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verdict = self.verdict.as_str();
        write!(f, "{} ({verdict}, {})", self.category, self.count)
    }
}

#[cfg(test)]
mod tests;
