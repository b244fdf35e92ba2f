//! Records changes that lost against a concurrent one, and remembers the latest for an alert.
//!
//! `decisions` finds conflicts within one field. This file finds *contradictions*: changes to different rows that one
//! site would not have accepted together. Their texts reach the audit trail, so they are a stored format.

use izar_common::id::DeploymentId;
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::merge::SiteSharedRow;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, MergeConflict, SettingId};
use crate::base::rows::{self, ReplicatedRow};
use crate::deployments::options::DeploymentOptions;
use crate::{AuditEvent, ReplicatedState};

/// The most subjects whose conflicts are remembered. The audit trail has all.
const MAX_RECENT_CONFLICTS: usize = 32;

/// The latest conflict about a subject, whichever site found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentCrossSiteConflict {
    pub subject: SettingId,
    pub field: String,
    /// In Unix milliseconds.
    pub at_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RecentConflictsRow(Vec<Extensible<RecentCrossSiteConflict>>);

/// A subject whose value does not fit those of `others`.
#[derive(PartialEq)]
pub(super) struct CrossSiteConfigContradiction {
    subject: SettingId,
    conflict: MergeConflict,
    others: Vec<SettingId>,
}

impl ReplicatedState {
    /// Oldest first. There are none below feature level 4.
    pub fn recent_conflicts(&self) -> impl Iterator<Item = &RecentCrossSiteConflict> {
        self.sites.conflicts.iter().map(|conflict| &conflict.0)
    }

    /// Counts a conflict that this site has found, and writes it into the audit trail.
    pub(super) fn record_conflict(
        &mut self,
        journal: &mut ApplyJournal,
        setting_id: SettingId,
        conflict: MergeConflict,
    ) {
        if let Some(partner) = &mut self.partner {
            partner.conflicts += 1;
        }
        let at_ms = journal.proposed_at.ms();
        self.remember_conflict(journal, &setting_id, &conflict, at_ms);
        let conflict = conflict.into();
        self.audit(
            journal,
            AuditEvent::Conflict {
                subject: setting_id,
                conflict,
            },
        );
    }

    pub(super) fn remember_conflict(
        &mut self,
        journal: &mut ApplyJournal,
        setting_id: &SettingId,
        conflict: &MergeConflict,
        at_ms: u64,
    ) {
        if self.level() < level::FEATURE_LEVEL_4 {
            return;
        }
        let recent = &mut self.sites.conflicts;
        recent.retain(|known| known.subject != *setting_id);
        if recent.len() == MAX_RECENT_CONFLICTS {
            recent.remove(0);
        }
        recent.push(Extensible(RecentCrossSiteConflict {
            subject: setting_id.clone(),
            field: conflict.field.clone(),
            at_ms,
        }));
        journal.save(&RecentConflictsRow(recent.clone()));
    }

    /// The contradictions that exist before these rows are merged; `None` if the rows need no check. A site that
    /// is catching up has made no changes of its own.
    pub(super) fn contradictions_before(
        &self,
        rows: &[SiteSharedRow],
    ) -> Option<Vec<CrossSiteConfigContradiction>> {
        let has_decisions = rows
            .iter()
            .any(|row| matches!(row, SiteSharedRow::Decision(_)));
        let is_needed = has_decisions
            && self.shared_feature_level() >= level::FEATURE_LEVEL_4
            && !self.is_catching_up();
        is_needed.then(|| self.find_contradictions())
    }

    /// Records the contradictions that a merge has added to the `known` ones, and raises a `max_replicas` that is now
    /// below the number of replicas.
    pub(super) fn resolve_contradictions(
        &mut self,
        journal: &mut ApplyJournal,
        known: &[CrossSiteConfigContradiction],
    ) {
        for contradiction in self.find_contradictions() {
            // If the partner knew all these rows, then the rest of its change is still on its way.
            let is_concurrent = std::iter::once(&contradiction.subject)
                .chain(&contradiction.others)
                .any(|setting_id| {
                    self.is_unacknowledged(&CrossSiteRowId::Decision(setting_id.clone()))
                });
            if !is_concurrent || known.contains(&contradiction) {
                continue;
            }
            if let SettingId::Options(id) = &contradiction.subject {
                self.raise_max_replicas(journal, id);
            }
            self.record_conflict(journal, contradiction.subject, contradiction.conflict);
        }
    }

    fn raise_max_replicas(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        let mut options = self.config.options_of(id);
        options.0.max_replicas = self
            .config
            .deployments
            .get(id)
            .map(|deployment_row| deployment_row.replicas);
        let deployment = id.clone();
        self.config.store_options(
            journal,
            DeploymentOptions {
                deployment,
                options,
            },
        );
        self.record_setting_change(journal, SettingId::Options(id.clone()));
    }

    fn find_contradictions(&self) -> Vec<CrossSiteConfigContradiction> {
        let config = &self.config;
        let mut contradictions = Vec::new();
        let mut add = |setting_id, field: &str, [kept, lost]: [Value; 2], others| {
            let field = field.to_owned();
            let conflict = MergeConflict { field, kept, lost };
            contradictions.push(CrossSiteConfigContradiction {
                subject: setting_id,
                conflict,
                others,
            });
        };

        for id in self.removed_but_served_deployments() {
            let setting_id = SettingId::Deployment(id.clone());
            let others = config.routes_and_aliases_to(id).collect();
            add(setting_id, "removed", [json!(false), json!(true)], others);
        }
        for (id, deployment) in &config.deployments {
            let maximum = config.options_of(id).max_replicas;
            if maximum.is_some_and(|maximum| maximum < deployment.replicas) {
                let values = [json!(deployment.replicas), json!(maximum)];
                let others = vec![SettingId::Deployment(id.clone())];
                add(
                    SettingId::Options(id.clone()),
                    "max_replicas",
                    values,
                    others,
                );
            }
        }
        for (name, route) in &config.routes {
            let setting_id = SettingId::Route(name.clone());
            if config.deployments.contains_key(name) {
                let others = vec![SettingId::Deployment(name.clone())];
                add(
                    setting_id,
                    "name",
                    [json!("deployment"), json!("route")],
                    others,
                );
            } else if let Err(reason) = config.check_route(name, route) {
                let others = route.deployments().cloned().map(SettingId::Deployment);
                add(
                    setting_id,
                    "problem",
                    [json!(reason), Value::Null],
                    others.collect(),
                );
            }
        }
        for name in config.aliases.keys() {
            let (kind, other) = if config.deployments.contains_key(name) {
                ("deployment", SettingId::Deployment(name.clone()))
            } else if config.routes.contains_key(name) {
                ("route", SettingId::Route(name.clone()))
            } else {
                continue;
            };
            let setting_id = SettingId::Alias(name.clone());
            add(
                setting_id,
                "name",
                [json!(kind), json!("alias")],
                vec![other],
            );
        }
        contradictions
    }
}

impl WireMessage for RecentConflictsRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 57;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RecentConflictsRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if !state.sites.conflicts.is_empty() {
            visit(&Self(state.sites.conflicts.clone()));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.sites.conflicts = self.0;
        Ok(())
    }
}
