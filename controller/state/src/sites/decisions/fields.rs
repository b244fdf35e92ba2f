//! The fields of each setting, and the rule for one field: the last writer wins.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Setting;
use crate::access::filters::Filter;
use crate::access::keys::{Credential, Key};
use crate::access::policy::Policy;
use crate::access::tenants::{Project, Tenant};
pub use crate::base::names::Conflict;
use crate::deployments::Deployment;
use crate::deployments::options::Options;
use crate::partner::bugs::Bug;

/// The hash of a bearer key, or a sealed key. It must not appear in the audit trail.
const CREDENTIAL: &str = "credential";

pub(super) const REMOVED: &str = "removed";
pub(super) const DEPLOYMENT_FIELDS: [&str; 3] = ["settings", "replicas", REMOVED];

/// Later than every version that its site had applied or merged. It is not a time of day.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Version {
    pub time: Hlc,
    pub site: SiteId,
}

/// The last change of each field that was ever changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamps(BTreeMap<String, Stamp>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Stamp {
    version: Version,
    /// The other site's last change of the field that the writer knew.
    seen: Hlc,
}

/// One field in two settings.
trait Pair {
    fn differs(&self) -> bool;
    /// Ours, then theirs.
    fn values(&self) -> [Value; 2];
    fn take_theirs(&mut self);
}

type Visit<'a> = dyn FnMut(&'static str, &mut dyn Pair) + 'a;

impl<T: Clone + PartialEq + Serialize> Pair for (&mut T, &T) {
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
struct Lists<'a>(&'a mut Option<Box<Filter>>, &'a Option<Box<Filter>>);

impl Pair for Lists<'_> {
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

impl Stamps {
    pub fn latest(&self) -> Hlc {
        self.0
            .values()
            .map(|stamp| stamp.version.time)
            .max()
            .unwrap_or_default()
    }

    /// Replaces the only field with several that have its version.
    pub fn split(&mut self, fields: &[&str]) {
        if let Some((_, stamp)) = self.0.pop_first() {
            let copies = fields
                .iter()
                .map(|field| (field.to_string(), stamp.clone()));
            self.0.extend(copies);
        }
    }

    /// Takes the fields of `new` that differ, and gives them a version.
    pub fn change(&mut self, setting: &mut Setting, new: &Setting, version: Version) {
        let implied = implied_fields(setting, new);
        zip(setting, new, &mut |field, pair| {
            // A project's tenant has no default.
            let is_chosen =
                (field == "tenant" && !self.0.contains_key(field)) || implied.contains(&field);
            if pair.differs() || is_chosen || Bug::UnchangedFieldsStamped.is_planted() {
                let seen = match self.0.get(field) {
                    Some(old) if old.version.site == version.site => old.seen,
                    Some(old) => old.version.time,
                    None => Hlc::default(),
                };
                self.0.insert(
                    field.to_owned(),
                    Stamp {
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
        setting: &mut Setting,
        other: &Setting,
        stamps: &Self,
    ) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        zip(setting, other, &mut |field, pair| {
            let (ours, theirs) = (self.0.get(field), stamps.0.get(field));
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
                    && field != CREDENTIAL
                {
                    conflicts.push(Conflict {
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
fn implied_fields(old: &Setting, new: &Setting) -> &'static [&'static str] {
    match old {
        Setting::DeploymentFields { is_removed, .. } if old != new => match is_removed {
            // A new deployment takes nothing from the one that had its name.
            true => &DEPLOYMENT_FIELDS,
            // Whoever changes a deployment wants it, so a concurrent removal is a conflict.
            false => &[REMOVED],
        },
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
fn zip(ours: &mut Setting, theirs: &Setting, visit: &mut Visit<'_>) {
    match (ours, theirs) {
        (Setting::Tenant(ours), Setting::Tenant(theirs)) => {
            fields!(visit, ours, **theirs, Tenant {
                weight, time_zone, context_hours, context_mib, storage, replicated, kms_key; id
            });
        }
        (Setting::Project(ours), Setting::Project(theirs)) => {
            fields!(visit, ours, **theirs, Project {
                tenant, class, deadline_ms, available, replicated, cache, audit_texts; id, policy
            });
            zip_policies(&mut ours.policy, &theirs.policy, visit);
        }
        (Setting::Key(_, Some(ours)), Setting::Key(_, Some(theirs))) => {
            fields!(visit, ours, **theirs, Key {
                max_concurrent, note; id, tenant, project, created, status, credential, policy, roles
            });
            zip_policies(&mut ours.policy, &theirs.policy, visit);
            if let Credential::Bearer { .. } = ours.credential {
                visit(CREDENTIAL, &mut (&mut ours.credential, &theirs.credential));
            }
        }
        (
            Setting::Model { is_removed, .. },
            Setting::Model {
                is_removed: theirs, ..
            },
        ) => visit(REMOVED, &mut (is_removed, theirs)),
        (
            Setting::DeploymentFields {
                deployment,
                is_removed,
            },
            Setting::DeploymentFields {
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
            visit(REMOVED, &mut (is_removed, is_removed_there));
        }
        (Setting::OptionFields(_, ours), Setting::OptionFields(_, theirs)) => {
            fields!(visit, ours.0, theirs.0, Options {
                max_answer_tokens, exact_prompt, idle_after_s, truncate_inputs, max_replicas,
                scale_up_after_s, scale_down_after_s;
            });
        }
        (Setting::Deployment(_, ours), Setting::Deployment(_, theirs)) => {
            visit("settings", &mut (ours, theirs))
        }
        (Setting::Options(_, ours), Setting::Options(_, theirs)) => {
            visit("options", &mut (ours, theirs))
        }
        (Setting::Safeguards(ours), Setting::Safeguards(theirs)) => {
            visit("safeguards", &mut (ours, theirs))
        }
        (Setting::Alias(_, ours), Setting::Alias(_, theirs)) => {
            visit("deployment", &mut (ours, theirs))
        }
        (Setting::Filter(_, ours), Setting::Filter(_, theirs)) => {
            visit("list", &mut Lists(ours, theirs))
        }
        (Setting::Removal(_, ours), Setting::Removal(_, theirs)) => {
            visit(REMOVED, &mut (ours, theirs))
        }
        (Setting::TextKey(_, Some(ours)), Setting::TextKey(_, Some(theirs))) => {
            visit(CREDENTIAL, &mut (&mut ours.sealed, &theirs.sealed))
        }
        (Setting::Carried(_, ours), Setting::Carried(_, theirs)) => {
            visit(CREDENTIAL, &mut (ours, theirs))
        }
        (Setting::Guard(_, ours), Setting::Guard(_, theirs)) => visit("guard", &mut (ours, theirs)),
        (Setting::Provider(.., ours), Setting::Provider(.., theirs)) => {
            visit("access", &mut (ours, theirs))
        }
        (Setting::Route(_, ours), Setting::Route(_, theirs)) => visit("route", &mut (ours, theirs)),
        (Setting::DisplayName(_, ours), Setting::DisplayName(_, theirs)) => {
            visit("display_name", &mut (ours, theirs))
        }
        (Setting::Hold(_, ours), Setting::Hold(_, theirs)) => visit("hold", &mut (ours, theirs)),
        // These tombstones are final, so they need no version.
        (Setting::Key(..) | Setting::TextKey(..), _) => {}
        // One subject has one kind of setting, so these never occur. A new kind needs a rule above.
        (
            Setting::Tenant(..)
            | Setting::Project(..)
            | Setting::Model { .. }
            | Setting::Deployment(..)
            | Setting::Alias(..)
            | Setting::Filter(..)
            | Setting::Hold(..)
            | Setting::Options(..)
            | Setting::Safeguards(..)
            | Setting::Removal(..)
            | Setting::Carried(..)
            | Setting::Guard(..)
            | Setting::Provider(..)
            | Setting::Route(..)
            | Setting::DisplayName(..)
            | Setting::DeploymentFields { .. }
            | Setting::OptionFields(..),
            _,
        ) => {}
    }
}

fn zip_policies(ours: &mut Policy, theirs: &Policy, visit: &mut Visit<'_>) {
    fields!(visit, ours, theirs, Policy {
        operations, models, networks, expires_ms, calls_per_day, tokens_per_day,
        requests_per_second, burst, concurrent_requests;
    });
}
