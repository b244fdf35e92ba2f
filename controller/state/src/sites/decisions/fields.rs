//! The fields of each setting, and the rule for one field: the last writer wins.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::SettingValue;
use crate::access::filters::ProjectWordList;
use crate::access::keys::{ApiKey, KeyCredential};
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
pub use crate::base::names::MergeConflict;
use crate::deployments::Deployment;
use crate::deployments::options::ServingOptions;
use crate::partner::bugs::PlantedSiteBug;

/// The field that holds the hash of a bearer key, or a sealed key. Its value must not appear in the audit trail.
const CREDENTIAL_FIELD: &str = "credential";

pub(super) const REMOVED_FIELD: &str = "removed";
pub(super) const DEPLOYMENT_FIELDS: [&str; 3] = ["settings", "replicas", REMOVED_FIELD];

/// The logical time of a change: later than every version that its site had applied or merged. It is not a time of day.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct FieldVersion {
    pub time: Hlc,
    pub site: SiteId,
}

/// The last change of each field that was ever changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FieldVersionMap(BTreeMap<String, FieldWriteStamp>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct FieldWriteStamp {
    version: FieldVersion,
    /// The other site's last change of the field that the writer knew.
    seen: Hlc,
}

/// The same field in two settings: ours, which a merge may overwrite, and theirs.
trait MergeFieldPair {
    fn differs(&self) -> bool;
    /// Ours, then theirs.
    fn values(&self) -> [Value; 2];
    fn take_theirs(&mut self);
}

type FieldVisitor<'a> = dyn FnMut(&'static str, &mut dyn MergeFieldPair) + 'a;

impl<T: Clone + PartialEq + Serialize> MergeFieldPair for (&mut T, &T) {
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
struct WordListPair<'a>(
    &'a mut Option<Box<ProjectWordList>>,
    &'a Option<Box<ProjectWordList>>,
);

impl MergeFieldPair for WordListPair<'_> {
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
        setting: &mut SettingValue,
        new: &SettingValue,
        version: FieldVersion,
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
                    FieldWriteStamp {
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
        setting: &mut SettingValue,
        other: &SettingValue,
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
                    && field != CREDENTIAL_FIELD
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
fn implied_fields(old: &SettingValue, new: &SettingValue) -> &'static [&'static str] {
    match old {
        SettingValue::DeploymentFields { is_removed, .. } if old != new => {
            if *is_removed {
                // A new deployment takes nothing from the one that had its name.
                &DEPLOYMENT_FIELDS
            } else {
                // A change to a deployment also says that it is not removed, so a concurrent removal is a conflict.
                &[REMOVED_FIELD]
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
fn visit_field_pairs(ours: &mut SettingValue, theirs: &SettingValue, visit: &mut FieldVisitor<'_>) {
    match (ours, theirs) {
        (SettingValue::Tenant(ours), SettingValue::Tenant(theirs)) => {
            fields!(visit, ours, **theirs, Tenant {
                weight, time_zone, context_hours, context_mib, storage, replicated, kms_key; id
            });
        }
        (SettingValue::Project(ours), SettingValue::Project(theirs)) => {
            fields!(visit, ours, **theirs, Project {
                tenant, class, deadline_ms, available, replicated, cache, audit_texts; id, policy
            });
            visit_policy_fields(&mut ours.policy, &theirs.policy, visit);
        }
        (SettingValue::Key(_, Some(ours)), SettingValue::Key(_, Some(theirs))) => {
            fields!(visit, ours, **theirs, ApiKey {
                max_concurrent, note; id, tenant, project, created, status, credential, policy, roles
            });
            visit_policy_fields(&mut ours.policy, &theirs.policy, visit);
            if let KeyCredential::Bearer { .. } = ours.credential {
                visit(
                    CREDENTIAL_FIELD,
                    &mut (&mut ours.credential, &theirs.credential),
                );
            }
        }
        (
            SettingValue::Model { is_removed, .. },
            SettingValue::Model {
                is_removed: theirs, ..
            },
        ) => visit(REMOVED_FIELD, &mut (is_removed, theirs)),
        (
            SettingValue::DeploymentFields {
                deployment,
                is_removed,
            },
            SettingValue::DeploymentFields {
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
            visit(REMOVED_FIELD, &mut (is_removed, is_removed_there));
        }
        (SettingValue::OptionFields(_, ours), SettingValue::OptionFields(_, theirs)) => {
            fields!(visit, ours.0, theirs.0, ServingOptions {
                max_answer_tokens, exact_prompt, idle_after_s, truncate_inputs, max_replicas,
                scale_up_after_s, scale_down_after_s;
            });
        }
        (SettingValue::Deployment(_, ours), SettingValue::Deployment(_, theirs)) => {
            visit("settings", &mut (ours, theirs))
        }
        (SettingValue::Options(_, ours), SettingValue::Options(_, theirs)) => {
            visit("options", &mut (ours, theirs))
        }
        (SettingValue::Safeguards(ours), SettingValue::Safeguards(theirs)) => {
            visit("safeguards", &mut (ours, theirs))
        }
        (SettingValue::Alias(_, ours), SettingValue::Alias(_, theirs)) => {
            visit("deployment", &mut (ours, theirs))
        }
        (SettingValue::Filter(_, ours), SettingValue::Filter(_, theirs)) => {
            visit("list", &mut WordListPair(ours, theirs))
        }
        (SettingValue::Removal(_, ours), SettingValue::Removal(_, theirs)) => {
            visit(REMOVED_FIELD, &mut (ours, theirs))
        }
        (SettingValue::TextKey(_, Some(ours)), SettingValue::TextKey(_, Some(theirs))) => {
            visit(CREDENTIAL_FIELD, &mut (&mut ours.sealed, &theirs.sealed))
        }
        (SettingValue::Carried(_, ours), SettingValue::Carried(_, theirs)) => {
            visit(CREDENTIAL_FIELD, &mut (ours, theirs))
        }
        (SettingValue::Guard(_, ours), SettingValue::Guard(_, theirs)) => {
            visit("guard", &mut (ours, theirs))
        }
        (SettingValue::Provider(.., ours), SettingValue::Provider(.., theirs)) => {
            visit("access", &mut (ours, theirs))
        }
        (SettingValue::Route(_, ours), SettingValue::Route(_, theirs)) => {
            visit("route", &mut (ours, theirs))
        }
        (SettingValue::DisplayName(_, ours), SettingValue::DisplayName(_, theirs)) => {
            visit("display_name", &mut (ours, theirs))
        }
        (SettingValue::Hold(_, ours), SettingValue::Hold(_, theirs)) => {
            visit("hold", &mut (ours, theirs))
        }
        // These tombstones are final, so they need no version.
        (SettingValue::Key(..) | SettingValue::TextKey(..), _) => {}
        // One subject has one kind of setting, so these never occur. A new kind needs a rule above.
        (
            SettingValue::Tenant(..)
            | SettingValue::Project(..)
            | SettingValue::Model { .. }
            | SettingValue::Deployment(..)
            | SettingValue::Alias(..)
            | SettingValue::Filter(..)
            | SettingValue::Hold(..)
            | SettingValue::Options(..)
            | SettingValue::Safeguards(..)
            | SettingValue::Removal(..)
            | SettingValue::Carried(..)
            | SettingValue::Guard(..)
            | SettingValue::Provider(..)
            | SettingValue::Route(..)
            | SettingValue::DisplayName(..)
            | SettingValue::DeploymentFields { .. }
            | SettingValue::OptionFields(..),
            _,
        ) => {}
    }
}

fn visit_policy_fields(ours: &mut Policy, theirs: &Policy, visit: &mut FieldVisitor<'_>) {
    fields!(visit, ours, theirs, Policy {
        operations, models, networks, expires_ms, calls_per_day, tokens_per_day,
        requests_per_second, burst, concurrent_requests;
    });
}
