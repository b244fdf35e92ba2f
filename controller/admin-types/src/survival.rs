//! Whether a site could carry on alone, and what it lacks for that.

use izar_common::id::SiteId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The answer to "could this site carry on alone?".
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SurvivalVerdict {
    pub site: SiteId,
    pub answer: SurvivalAnswer,
    /// Why the site could not be checked, or not completely.
    pub unchecked: Option<String>,
    pub lacks: Vec<SiteLack>,
    /// The other revisions whose weights the site does not have, as `MODEL@REVISION`. They do not affect the answer.
    pub other_weights: Vec<String>,
}

/// Whether a site could carry on alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SurvivalAnswer {
    /// Everything was checked, and nothing is lacking.
    Yes,
    /// Everything was checked, and an operator has accepted every lack.
    Accepted,
    /// It lacks something that nobody has accepted.
    No,
    /// It could not be checked.
    Unknown,
}

/// Something that a site would need without the other one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteLack {
    /// What `izar sites accept` takes, such as `west/kms/ward`.
    pub name: String,
    /// A sentence for operators.
    pub cause: String,
    /// Whether it makes requests fail that the other site answers. A rebuilt site is not ready with such a lack.
    pub fails_requests: bool,
    pub accepted: bool,
}

/// `PUT /v1/sites/acceptance`, and its answer.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LackAcceptance {
    /// The name of the lack.
    pub lack: String,
    /// False takes an acceptance back.
    pub accepted: bool,
}

impl SurvivalVerdict {
    pub fn new(
        site: SiteId,
        lacks: Vec<SiteLack>,
        unchecked: Option<String>,
        other_weights: Vec<String>,
    ) -> Self {
        let answer = if lacks.iter().any(|lack| !lack.accepted) {
            SurvivalAnswer::No
        } else if unchecked.is_some() {
            SurvivalAnswer::Unknown
        } else if lacks.is_empty() {
            SurvivalAnswer::Yes
        } else {
            SurvivalAnswer::Accepted
        };
        Self {
            site,
            answer,
            unchecked,
            lacks,
            other_weights,
        }
    }

    /// Whether the site lacks nothing, or only what was accepted.
    pub fn is_reliable(&self) -> bool {
        matches!(self.answer, SurvivalAnswer::Yes | SurvivalAnswer::Accepted)
    }

    /// Why the other site must not stop, and what to do about it. `None` if this site is reliable.
    pub fn objection(&self) -> Option<String> {
        let advice = match self.lacks.iter().find(|lack| !lack.accepted) {
            Some(SiteLack { name, cause, .. }) => {
                format!(" ({cause}); mend that, or accept it: izar sites accept {name}")
            }
            None => "; see izar sites".to_owned(),
        };
        (!self.is_reliable()).then(|| self.summary() + &advice)
    }

    /// The answer in one sentence, with the names of the lacks that it rests on.
    pub fn summary(&self) -> String {
        let site = &self.site;
        let names = |accepted| {
            let lacks = self.lacks.iter().filter(|lack| lack.accepted == accepted);
            Vec::from_iter(lacks.map(|lack| lack.name.as_str())).join(", ")
        };
        match self.answer {
            SurvivalAnswer::Yes => format!("{site} could carry on alone"),
            SurvivalAnswer::Accepted => format!(
                "{site} could carry on alone, apart from what was accepted: {}",
                names(true)
            ),
            SurvivalAnswer::No => {
                format!("{site} could not carry on alone: it lacks {}", names(false))
            }
            SurvivalAnswer::Unknown => format!(
                "it is unknown whether {site} can do without the other site: {}",
                self.unchecked.as_deref().unwrap_or_default()
            ),
        }
    }
}
