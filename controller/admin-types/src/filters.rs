//! The word lists of projects.

use std::sync::Arc;

use izar_common::id::{Hash, ProjectId};
use izar_common::seal::Namer;
pub use izar_state::access::filters::Filter;
use izar_state::filter::{Findings, Labels, Pseudonyms, Screen, Syntax};
pub use izar_state::filter::{Hit, List, Side, Verdict};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request draws its own.
const SAMPLE_TAG: u64 = 12_345_678_901;

/// `GET /v1/filters`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.filters.Filters")]
pub struct Filters {
    pub filters: Vec<Summary>,
}

/// A list without its terms.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.filters.Summary")]
pub struct Summary {
    pub project: ProjectId,
    pub version: Hash,
    pub bytes: u64,
    /// What had to be guessed. Only the answer to setting a list has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a list does to a text, as a prompt or as an answer.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "admin_types.filters.Trial")]
pub struct Trial {
    /// A masked number has stars here, also where a model gets a label.
    pub passed: String,
    /// What a provider gets, with made-up labels and placeholders. Only for a prompt, if the list pseudonymizes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosted: Option<String>,
    pub hits: Vec<Hit>,
    /// The verdict that ends the request.
    pub stop: Option<Verdict>,
}

impl Trial {
    pub fn new(list: &Arc<List>, side: Side, text: &str) -> Self {
        let mut findings = Findings::default();
        let mut passed = Screen::new(list.clone(), side, Syntax::Plain).check(text, &mut findings);
        let stop = findings.stop(list).map(|category| category.verdict);
        // No part of a prompt that is stopped reaches the model.
        if stop.is_some() && side == Side::Input {
            passed.clear();
        }
        let hosted = (side == Side::Input && list.pseudonymizes()).then(|| {
            let labels = Labels::new(|number| Namer::new(b"sample").name(number));
            let mut pseudonyms = Pseudonyms::new(SAMPLE_TAG);
            findings = Findings::default();
            Screen::new(list.clone(), side, Syntax::Plain).prompt(
                text,
                &labels,
                Some(&mut pseudonyms),
                &mut findings,
            )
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
