//! What controllers have found when they examined themselves, and how that becomes one verdict about their site. Pure.
//!
//! These types travel between the sites as JSON, and may only gain optional fields.

use std::collections::{BTreeMap, BTreeSet};

use izar_admin_types::survival::{SiteLack, SurvivalVerdict};
use izar_common::id::SiteId;
use serde::{Deserialize, Serialize};

/// The findings of one controller, or of several of one site.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SiteFindings {
    /// False if nothing could be examined. The absence of lacks then means nothing.
    pub is_examined: bool,
    /// Why the findings are incomplete.
    pub unchecked: Option<String>,
    /// Why the controller takes no requests. For a site: why none of them does.
    pub out_of_service: Option<String>,
    /// By the name without the site, such as `kms/ward`.
    pub lacks: BTreeMap<String, Finding>,
    /// The weights that are absent, and that no deployment of both sites needs.
    pub other_weights: BTreeSet<String>,
}

/// One lack.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Finding {
    pub cause: String,
    pub fails_requests: bool,
    /// The lacks that would explain this one, so that an operator need not accept both.
    pub explained_by: Vec<String>,
}

pub(super) const KMS_LACK_PREFIX: &str = "kms/";
pub(super) const WEIGHTS_LACK_PREFIX: &str = "weights/";

impl SiteFindings {
    pub fn unexamined(reason: &str) -> Self {
        Self {
            unchecked: Some(reason.to_owned()),
            ..Self::default()
        }
    }

    /// Keeps the first reason.
    pub fn note_unchecked(&mut self, reason: &str) {
        self.unchecked.get_or_insert_with(|| reason.to_owned());
    }

    /// Adds a lack, unless it is known. `fails_requests` holds if it does for any of its causes.
    pub fn add(&mut self, name: String, cause: String, fails_requests: bool) -> &mut Finding {
        let finding = self.lacks.entry(name).or_insert(Finding {
            cause,
            ..Finding::default()
        });
        finding.fails_requests |= fails_requests;
        finding
    }

    /// Combines the findings of two controllers of one site. Clients reach any controller, so what one lacks, the site
    /// lacks. Only weights need to be on just one, from which the others get them.
    pub fn merge(mut self, mut other: Self) -> Self {
        if !(self.is_examined && other.is_examined) {
            let unchecked = self.unchecked.take().or(other.unchecked.take());
            let examined = if self.is_examined { self } else { other };
            return Self {
                unchecked,
                ..examined
            };
        }
        let is_weights = |name: &String| name.starts_with(WEIGHTS_LACK_PREFIX);
        self.lacks
            .retain(|name, _| !is_weights(name) || other.lacks.contains_key(name));
        for (name, finding) in other.lacks {
            if !is_weights(&name) || self.lacks.contains_key(&name) {
                self.add(name, finding.cause, finding.fails_requests)
                    .explained_by = finding.explained_by;
            }
        }
        self.other_weights = &self.other_weights & &other.other_weights;
        self.out_of_service = self.out_of_service.and(other.out_of_service);
        self.unchecked = self.unchecked.or(other.unchecked);
        self
    }

    /// The labels of the KMS keys that are lacking.
    pub fn failing_kms_keys(&self) -> impl Iterator<Item = &str> {
        let names = self.lacks.keys();
        names.filter_map(|name| name.strip_prefix(KMS_LACK_PREFIX))
    }

    pub fn into_verdict(self, site: SiteId, is_accepted: impl Fn(&str) -> bool) -> SurvivalVerdict {
        let is_explained = |finding: &Finding| {
            let mut explanations = finding.explained_by.iter();
            explanations.any(|other| self.lacks.contains_key(other))
        };
        let unexplained = self.lacks.iter().filter(|(_, lack)| !is_explained(lack));
        let lacks = unexplained.map(|(name, finding)| {
            let name = format!("{site}/{name}");
            SiteLack {
                accepted: is_accepted(&name),
                name,
                cause: finding.cause.clone(),
                fails_requests: finding.fails_requests,
            }
        });
        let lacks = lacks.collect();
        let unchecked = self.unchecked.or(self.out_of_service);
        SurvivalVerdict::new(site, lacks, unchecked, Vec::from_iter(self.other_weights))
    }
}

#[cfg(test)]
mod tests {
    use izar_admin_types::survival::SurvivalAnswer;

    use super::*;

    fn lacking(names: &[&str]) -> SiteFindings {
        let mut findings = SiteFindings {
            is_examined: true,
            ..SiteFindings::default()
        };
        for name in names {
            let finding = findings.add((*name).to_owned(), String::new(), true);
            if name.starts_with("capacity/") {
                finding.explained_by = vec!["weights/m".to_owned()];
            }
        }
        findings
    }

    fn judge(findings: SiteFindings, accepted: &str) -> (SurvivalAnswer, Vec<String>) {
        let verdict = findings.into_verdict("b".parse().unwrap(), |lack| lack == accepted);
        let names = verdict.lacks.into_iter().map(|lack| lack.name);
        (verdict.answer, names.collect())
    }

    #[test]
    fn a_site_lacks_what_any_controller_lacks_but_only_the_weights_that_all_lack() {
        let first = lacking(&["kms/ward", "weights/m", "weights/n"]);
        let second = lacking(&["guard/g", "weights/n", "weights/o"]);
        let (_, names) = judge(first.merge(second), "");
        assert_eq!(names, ["b/guard/g", "b/kms/ward", "b/weights/n"]);
    }

    #[test]
    fn missing_weights_explain_missing_replicas_until_one_controller_has_them() {
        let without = || lacking(&["capacity/prod", "weights/m"]);
        assert_eq!(judge(without(), "b/weights/m").0, SurvivalAnswer::Accepted);
        let arrived = without().merge(lacking(&["capacity/prod"]));
        assert_eq!(judge(arrived, "b/weights/m").1, ["b/capacity/prod"]);
    }

    #[test]
    fn a_controller_that_was_not_examined_prevents_a_yes_and_hides_no_lack() {
        let silent = || SiteFindings::unexamined("it has no quorum");
        let unknown = silent().merge(lacking(&[]));
        assert_eq!(judge(unknown, "").0, SurvivalAnswer::Unknown);
        let known = || lacking(&["weights/m"]).merge(silent());
        assert_eq!(judge(known(), "").0, SurvivalAnswer::No);
        assert_eq!(judge(known(), "b/weights/m").0, SurvivalAnswer::Unknown);
    }
}
