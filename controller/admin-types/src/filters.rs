//! The word lists of projects.

use std::sync::Arc;

use izar_common::id::{Hash, ProjectId};
use izar_common::seal::KeyedHasher;
pub use izar_state::access::filters::ProjectWordList;
pub use izar_state::filter::{CategoryHitCount, FilterDirection, FilterVerdict, WordList};
use izar_state::filter::{
    FilterFindings, FoundValues, MaskLabeler, PseudonymTable, TextFilter, TextSyntax,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The pseudonym tag for tests of a list. A real request has a random one.
const EXAMPLE_PSEUDONYM_TAG: u64 = 12_345_678_901;

/// `GET /v1/filters`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WordListSummaries {
    pub filters: Vec<WordListSummary>,
}

/// A list without its terms.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WordListSummary {
    pub project: ProjectId,
    pub version: Hash,
    pub bytes: u64,
    /// What had to be guessed. Only the answer to setting a list has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a list does to a text, as a prompt or as an answer.
#[derive(Debug, Serialize, JsonSchema)]
pub struct WordListTestResult {
    /// A masked number has stars here, also where a model gets a label.
    pub passed: String,
    /// What a provider gets, with made-up labels and placeholders. Only for a prompt, if the list pseudonymizes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosted: Option<String>,
    pub hits: Vec<CategoryHitCount>,
    /// The verdict that ends the request.
    pub stop: Option<FilterVerdict>,
}

impl WordListTestResult {
    pub fn new(list: &Arc<WordList>, direction: FilterDirection, text: &str) -> Self {
        let mut findings = FilterFindings::default();
        let mut passed =
            TextFilter::new(list.clone(), direction, TextSyntax::Plain).check(text, &mut findings);
        let stop = findings
            .rejecting_category(list)
            .map(|category| category.verdict);
        // No part of a prompt that is stopped reaches the model.
        if stop.is_some() && direction == FilterDirection::Input {
            passed.clear();
        }
        let hosted = (direction == FilterDirection::Input && list.pseudonymizes()).then(|| {
            let labeler = MaskLabeler::new(|number| KeyedHasher::new(b"sample").hash(number));
            let mut pseudonyms = PseudonymTable::new(EXAMPLE_PSEUDONYM_TAG);
            findings = FilterFindings::default();
            let mut found = FoundValues::default();
            let sent = TextFilter::new(list.clone(), direction, TextSyntax::Plain).check_prompt(
                text,
                &labeler,
                Some(&mut pseudonyms),
                &mut found,
                &mut findings,
            );
            let hider = found.hider(list, &labeler);
            let hidden = hider.hide(
                &sent,
                TextSyntax::Plain,
                Some(&mut pseudonyms),
                &mut findings,
            );
            hidden.unwrap_or(sent)
        });
        let hits = findings.hits(list);
        Self {
            passed,
            hosted,
            hits,
            stop,
        }
    }
}
