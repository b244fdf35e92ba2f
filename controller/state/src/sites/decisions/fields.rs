//! The fields of each setting, and the rule for one field: the last writer wins.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::SiteSyncedSettingValue;
use crate::access::filters::ProjectWordList;
use crate::access::keys::{ApiKey, ApiKeyCredential};
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
pub use crate::base::names::MergeConflict;
use crate::deployments::Deployment;
use crate::deployments::options::ServingOptions;
use crate::partner::bugs::PlantedSiteBug;

/// The field that holds the hash of a bearer key, or a sealed key. Its value must not appear in the audit trail.
const API_KEY_CREDENTIAL_FIELD: &str = "credential";

pub(super) const SETTING_TOMBSTONE_FIELD: &str = "removed";
pub(super) const DEPLOYMENT_MERGE_FIELDS: [&str; 3] =
    ["settings", "replicas", SETTING_TOMBSTONE_FIELD];

/// The logical time of a change: later than every version that its site had applied or merged. It is not a time of day.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SettingFieldWriteStamp {
    pub time: Hlc,
    pub site: SiteId,
}

/// The last change of each field that was ever changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FieldVersionMap(BTreeMap<String, SettingFieldCausalVersion>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SettingFieldCausalVersion {
    version: SettingFieldWriteStamp,
    /// The other site's last change of the field that the writer knew.
    seen: Hlc,
}

/// The same field in two settings: ours, which a merge may overwrite, and theirs.
trait MergeableSettingField {
    fn differs(&self) -> bool;
    /// Ours, then theirs.
    fn values(&self) -> [Value; 2];
    fn take_theirs(&mut self);
}

type MergeFieldVisitor<'a> = dyn FnMut(&'static str, &mut dyn MergeableSettingField) + 'a;

impl<T: Clone + PartialEq + Serialize> MergeableSettingField for (&mut T, &T) {
    fn differs(&self) -> bool {
        self.0 != self.1
    }

    fn values(&self) -> [Value; 2] {
        [json!(self.0), json!(self.1)]
    }

    fn take_theirs(&mut self) {
        self.0.clone_from(self.1);
    }
}

/// Two word lists. A conflict names their versions, because the audit trail has their texts already.
struct WordListMergePair<'a>(
    &'a mut Option<Box<ProjectWordList>>,
    &'a Option<Box<ProjectWordList>>,
);

impl MergeableSettingField for WordListMergePair<'_> {
    fn differs(&self) -> bool {
        self.0 != self.1
    }

    fn values(&self) -> [Value; 2] {
        [&*self.0, self.1].map(|list| json!(list.as_ref().map(|list| list.version)))
    }

    fn take_theirs(&mut self) {
        self.0.clone_from(self.1);
    }
}

impl FieldVersionMap {
    pub fn latest_version(&self) -> Hlc {
        self.0
            .values()
            .map(|stamp| stamp.version.time)
            .max()
            .unwrap_or_default()
    }

    pub fn earliest_version(&self) -> Option<Hlc> {
        self.0.values().map(|stamp| stamp.version.time).min()
    }

    /// The values that were chosen for `setting`, and that it would lose if `kept` replaced it.
    pub fn losses(
        &self,
        setting: &mut SiteSyncedSettingValue,
        kept: &SiteSyncedSettingValue,
    ) -> Vec<MergeConflict> {
        let mut conflicts = Vec::new();
        visit_field_pairs(setting, kept, &mut |field, pair| {
            if pair.differs() && self.0.contains_key(field) && field != API_KEY_CREDENTIAL_FIELD {
                let [lost, kept] = pair.values();
                let field = field.to_owned();
                conflicts.push(MergeConflict { field, kept, lost });
            }
        });
        conflicts
    }

    /// Replaces the only field with several that have its version.
    pub fn expand_to_fields(&mut self, fields: &[&str]) {
        if let Some((_, stamp)) = self.0.pop_first() {
            let copies = fields
                .iter()
                .map(|field| (field.to_string(), stamp.clone()));
            self.0.extend(copies);
        }
    }

    /// Takes the fields of `new` that differ, and gives them a version.
    pub fn apply_local_change(
        &mut self,
        setting: &mut SiteSyncedSettingValue,
        new: &SiteSyncedSettingValue,
        version: SettingFieldWriteStamp,
    ) {
        let implied = implied_fields(setting, new);
        visit_field_pairs(setting, new, &mut |field, pair| {
            // A project's tenant has no default.
            let is_chosen =
                (field == "tenant" && !self.0.contains_key(field)) || implied.contains(&field);
            if pair.differs() || is_chosen || PlantedSiteBug::UnchangedFieldsStamped.is_planted() {
                let seen = match self.0.get(field) {
                    Some(old) if old.version.site == version.site => old.seen,
                    Some(old) => old.version.time,
                    None => Hlc::default(),
                };
                self.0.insert(
                    field.to_owned(),
                    SettingFieldCausalVersion {
                        version: version.clone(),
                        seen,
                    },
                );
                pair.take_theirs();
            }
        });
    }

    /// Takes the fields of `other` that have a later version.
    pub fn merge(
        &mut self,
        setting: &mut SiteSyncedSettingValue,
        other: &SiteSyncedSettingValue,
        other_stamps: &Self,
    ) -> Vec<MergeConflict> {
        let mut conflicts = Vec::new();
        visit_field_pairs(setting, other, &mut |field, pair| {
            let ours = self.0.get(field);
            let theirs = other_stamps.0.get(field);
            if pair.differs() {
                let [mut kept, mut lost] = pair.values();
                // Two lives that begin with the same backup can use the same version.
                if (ours, kept.to_string()) < (theirs, lost.to_string()) {
                    pair.take_theirs();
                    (kept, lost) = (lost, kept);
                }
                if let (Some(loser), Some(winner)) = (ours.min(theirs), ours.max(theirs))
                    && loser.version.site != winner.version.site
                    && winner.seen < loser.version.time
                    && field != API_KEY_CREDENTIAL_FIELD
                {
                    conflicts.push(MergeConflict {
                        field: field.to_owned(),
                        kept,
                        lost,
                    });
                }
            }
            if let Some(later) = theirs.filter(|_| theirs > ours) {
                self.0.insert(field.to_owned(), later.clone());
            }
        });
        conflicts
    }
}

/// The fields that a change decides even if it leaves their values as they are.
fn implied_fields(
    old: &SiteSyncedSettingValue,
    new: &SiteSyncedSettingValue,
) -> &'static [&'static str] {
    match old {
        SiteSyncedSettingValue::DeploymentFields { is_removed, .. } if old != new => {
            if *is_removed {
                // A new deployment takes nothing from the one that had its name.
                &DEPLOYMENT_MERGE_FIELDS
            } else {
                // A change to a deployment also says that it is not removed, so a concurrent removal is a conflict.
                &[SETTING_TOMBSTONE_FIELD]
            }
        }
        _ => &[],
    }
}

/// Visits the fields before the semicolon. All others must follow it, so that a new field does not
/// compile until it has a merge rule.
macro_rules! fields {
    ($visit:ident, $ours:expr, $theirs:expr, $kind:ident { $($field:ident),*; $($other:ident),* }) => {{
        let $kind { $($field,)* $($other: _,)* } = &$theirs;
        $($visit(stringify!($field), &mut (&mut $ours.$field, $field));)*
    }};
}

/// Visits the versioned fields of two settings with the same subject.
fn visit_field_pairs(
    ours: &mut SiteSyncedSettingValue,
    theirs: &SiteSyncedSettingValue,
    visit: &mut MergeFieldVisitor<'_>,
) {
    match (ours, theirs) {
        (SiteSyncedSettingValue::Tenant(ours), SiteSyncedSettingValue::Tenant(theirs)) => {
            fields!(visit, ours, **theirs, Tenant {
                weight, time_zone, context_hours, context_mib, storage, replicated, kms_key; id
            });
        }
        (SiteSyncedSettingValue::Project(ours), SiteSyncedSettingValue::Project(theirs)) => {
            fields!(visit, ours, **theirs, Project {
                tenant, class, deadline_ms, available, replicated, cache, audit_texts; id, policy
            });
            visit_policy_fields(&mut ours.policy, &theirs.policy, visit);
        }
        (
            SiteSyncedSettingValue::Key(_, Some(ours)),
            SiteSyncedSettingValue::Key(_, Some(theirs)),
        ) => {
            fields!(visit, ours, **theirs, ApiKey {
                max_concurrent, note; id, tenant, project, created, status, credential, policy, roles
            });
            visit_policy_fields(&mut ours.policy, &theirs.policy, visit);
            if let ApiKeyCredential::Bearer { .. } = ours.credential {
                visit(
                    API_KEY_CREDENTIAL_FIELD,
                    &mut (&mut ours.credential, &theirs.credential),
                );
            }
        }
        (
            SiteSyncedSettingValue::Model { is_removed, .. },
            SiteSyncedSettingValue::Model {
                is_removed: theirs, ..
            },
        ) => visit(SETTING_TOMBSTONE_FIELD, &mut (is_removed, theirs)),
        (
            SiteSyncedSettingValue::DeploymentFields {
                deployment,
                is_removed,
            },
            SiteSyncedSettingValue::DeploymentFields {
                deployment: theirs,
                is_removed: is_removed_there,
            },
        ) => {
            visit(
                "replicas",
                &mut (&mut deployment.replicas, &theirs.replicas),
            );
            // The other settings depend on each other, so they are one field.
            let theirs = Deployment {
                replicas: deployment.replicas,
                ..Deployment::clone(theirs)
            };
            visit("settings", &mut (&mut **deployment, &theirs));
            visit(SETTING_TOMBSTONE_FIELD, &mut (is_removed, is_removed_there));
        }
        (
            SiteSyncedSettingValue::OptionFields(_, ours),
            SiteSyncedSettingValue::OptionFields(_, theirs),
        ) => {
            fields!(visit, ours.0, theirs.0, ServingOptions {
                max_answer_tokens, exact_prompt, idle_after_s, truncate_inputs, max_replicas,
                scale_up_after_s, scale_down_after_s, trust_token_ids;
            });
        }
        (
            SiteSyncedSettingValue::Deployment(_, ours),
            SiteSyncedSettingValue::Deployment(_, theirs),
        ) => visit("settings", &mut (ours, theirs)),
        (SiteSyncedSettingValue::Options(_, ours), SiteSyncedSettingValue::Options(_, theirs)) => {
            visit("options", &mut (ours, theirs))
        }
        (SiteSyncedSettingValue::Safeguards(ours), SiteSyncedSettingValue::Safeguards(theirs)) => {
            visit("safeguards", &mut (ours, theirs))
        }
        (SiteSyncedSettingValue::Alias(_, ours), SiteSyncedSettingValue::Alias(_, theirs)) => {
            visit("deployment", &mut (ours, theirs))
        }
        (SiteSyncedSettingValue::Filter(_, ours), SiteSyncedSettingValue::Filter(_, theirs)) => {
            visit("list", &mut WordListMergePair(ours, theirs))
        }
        (SiteSyncedSettingValue::Removal(_, ours), SiteSyncedSettingValue::Removal(_, theirs)) => {
            visit(SETTING_TOMBSTONE_FIELD, &mut (ours, theirs))
        }
        (
            SiteSyncedSettingValue::TextKey(_, Some(ours)),
            SiteSyncedSettingValue::TextKey(_, Some(theirs)),
        ) => visit(
            API_KEY_CREDENTIAL_FIELD,
            &mut (&mut ours.sealed, &theirs.sealed),
        ),
        (SiteSyncedSettingValue::Carried(_, ours), SiteSyncedSettingValue::Carried(_, theirs)) => {
            visit(API_KEY_CREDENTIAL_FIELD, &mut (ours, theirs))
        }
        (SiteSyncedSettingValue::Guard(_, ours), SiteSyncedSettingValue::Guard(_, theirs)) => {
            visit("guard", &mut (ours, theirs))
        }
        (
            SiteSyncedSettingValue::Provider(.., ours),
            SiteSyncedSettingValue::Provider(.., theirs),
        ) => visit("access", &mut (ours, theirs)),
        (SiteSyncedSettingValue::Route(_, ours), SiteSyncedSettingValue::Route(_, theirs)) => {
            visit("route", &mut (ours, theirs))
        }
        (
            SiteSyncedSettingValue::DisplayName(_, ours),
            SiteSyncedSettingValue::DisplayName(_, theirs),
        ) => visit("display_name", &mut (ours, theirs)),
        (
            SiteSyncedSettingValue::AcceptedLack(_, ours),
            SiteSyncedSettingValue::AcceptedLack(_, theirs),
        ) => visit("accepted", &mut (ours, theirs)),
        (
            SiteSyncedSettingValue::SharedPrefixCache(_, ours),
            SiteSyncedSettingValue::SharedPrefixCache(_, theirs),
        ) => visit("share_prefix_cache", &mut (ours, theirs)),
        (
            SiteSyncedSettingValue::MonthlyBudget(_, ours),
            SiteSyncedSettingValue::MonthlyBudget(_, theirs),
        ) => visit("tokens_per_month", &mut (ours, theirs)),
        (SiteSyncedSettingValue::Hold(_, ours), SiteSyncedSettingValue::Hold(_, theirs)) => {
            visit("hold", &mut (ours, theirs))
        }
        // These tombstones are final, so they need no version.
        (SiteSyncedSettingValue::Key(..) | SiteSyncedSettingValue::TextKey(..), _) => {}
        // One subject has one kind of setting, so these never occur. A new kind needs a rule above.
        (
            SiteSyncedSettingValue::Tenant(..)
            | SiteSyncedSettingValue::Project(..)
            | SiteSyncedSettingValue::Model { .. }
            | SiteSyncedSettingValue::Deployment(..)
            | SiteSyncedSettingValue::Alias(..)
            | SiteSyncedSettingValue::Filter(..)
            | SiteSyncedSettingValue::Hold(..)
            | SiteSyncedSettingValue::Options(..)
            | SiteSyncedSettingValue::Safeguards(..)
            | SiteSyncedSettingValue::Removal(..)
            | SiteSyncedSettingValue::Carried(..)
            | SiteSyncedSettingValue::Guard(..)
            | SiteSyncedSettingValue::Provider(..)
            | SiteSyncedSettingValue::Route(..)
            | SiteSyncedSettingValue::DisplayName(..)
            | SiteSyncedSettingValue::AcceptedLack(..)
            | SiteSyncedSettingValue::SharedPrefixCache(..)
            | SiteSyncedSettingValue::MonthlyBudget(..)
            | SiteSyncedSettingValue::DeploymentFields { .. }
            | SiteSyncedSettingValue::OptionFields(..),
            _,
        ) => {}
    }
}

fn visit_policy_fields(ours: &mut Policy, theirs: &Policy, visit: &mut MergeFieldVisitor<'_>) {
    fields!(visit, ours, theirs, Policy {
        operations, models, networks, expires_ms, calls_per_day, tokens_per_day,
        requests_per_second, burst, concurrent_requests;
    });
}
