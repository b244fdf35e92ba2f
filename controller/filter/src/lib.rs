//! The word filter: finds the terms of a project's list in prompts and answers.
//!
//! `list` parses a word list, `fold` decides which characters count as the same, `terms` and `numbers` search, and
//! `text_filter` applies the verdicts to a text that arrives in pieces. `escape` decodes for both searches, and for a
//! guard's `decoded_copy`. `labels` and `pseudonyms` stand for values in prompts. Pure. The filter compares words and
//! knows nothing about their meaning.
//!
//! Uses no other crate of ours.
#![forbid(unsafe_code)]

mod decoded_copy;
mod escape;
mod fold;
mod labels;
mod list;
mod numbers;
mod pseudonyms;
mod terms;
mod text_filter;
mod view;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use decoded_copy::{apply_changes_to_original, decode};
pub use escape::{EscapesTooDeep, MAX_ESCAPE_DEPTH, check_escape_depth};
pub use labels::{MaskLabeler, contains_label, label_pattern};
pub use list::{MAX_WORD_LIST_BYTES, PROVIDER_CATEGORY_NAME, WordList, WordListErrors};
pub use numbers::{PiiKind, find_pii};
pub use pseudonyms::{PseudonymRestorer, PseudonymTable};
pub use text_filter::{
    FoundValueHider, FoundValues, RedactedText, TextFilter, complete_passage, trim_cut_end,
    trim_cut_start,
};

/// What happens to a text that contains a term.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum FilterVerdict {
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
pub enum FilterDirection {
    Input,
    Output,
}

/// How a text is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextSyntax {
    Plain,
    /// The text stays valid JSON: escapes are masked whole, and a masked number gets quotes.
    Json,
}

/// Terms with the same verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WordListCategory {
    pub name: String,
    pub verdict: FilterVerdict,
    /// `None`: both directions.
    pub direction: Option<FilterDirection>,
    /// What the client reads if the verdict is `Refuse`.
    pub reply: String,
    /// The personal numbers that count like its terms.
    pub pii_kinds: Vec<PiiKind>,
}

/// How often the terms of a category were found. Records never say which terms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CategoryHitCount {
    pub category: String,
    pub verdict: FilterVerdict,
    pub count: u32,
}

/// What was found in the texts of a prompt or an answer. Categories are identified by their index in the list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterFindings {
    counts: BTreeMap<usize, u32>,
    stopped_by: Option<usize>,
}

impl FilterFindings {
    /// The category that has blocked or refused the text, if any.
    pub fn rejecting_category<'a>(&self, list: &'a WordList) -> Option<&'a WordListCategory> {
        self.stopped_by.map(|category| &list.categories()[category])
    }

    /// Adds the counts of another choice of the same answer.
    pub fn merge(&mut self, other: &Self) {
        for (category, count) in &other.counts {
            *self.counts.entry(*category).or_default() += count;
        }
    }

    /// Keeps only what categories with this verdict have found.
    pub fn retain_verdict(mut self, list: &WordList, verdict: FilterVerdict) -> Self {
        let has_verdict = |category: &usize| list.categories()[*category].verdict == verdict;
        self.counts.retain(|category, _| has_verdict(category));
        self.stopped_by = self.stopped_by.filter(has_verdict);
        self
    }

    pub fn hits(&self, list: &WordList) -> Vec<CategoryHitCount> {
        let hit = |(category, count): (&usize, &u32)| {
            let WordListCategory { name, verdict, .. } = &list.categories()[*category];
            CategoryHitCount {
                category: name.clone(),
                verdict: *verdict,
                count: *count,
            }
        };
        self.counts.iter().map(hit).collect()
    }
}

impl FilterVerdict {
    const ALL: [Self; 5] = [
        Self::Flag,
        Self::Mask,
        Self::Block,
        Self::Refuse,
        Self::Pseudonymize,
    ];

    /// The verdict's name in word lists and metrics.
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

impl std::fmt::Display for CategoryHitCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verdict = self.verdict.as_str();
        write!(f, "{} ({verdict}, {})", self.category, self.count)
    }
}

#[cfg(test)]
mod tests;
