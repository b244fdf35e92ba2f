//! Keeps the settings of the younger site from replacing those of the older one when they first meet.
//!
//! The younger site withholds its settings until it has all of its partner's. Those replace its own as a whole. Then it
//! resets the ones that would still change what the partner has, such as a word list for one of the partner's projects,
//! and sends the rest. Each lost value is a conflict.
//!
//! Only rows that the partner has never seen are changed. So the older site needs no rule of its own, and the sites
//! converge even if both yield, or neither.

use std::collections::BTreeSet;

use izar_common::clock::Hlc;
use izar_common::id::{DeploymentId, ProjectId, TenantId};

use super::{SettingId, SiteSyncedSettingValue, VersionedSetting};
use crate::ReplicatedState;
use crate::access::tenants::DEFAULT_TENANT_AND_PROJECT;
use crate::base::journal::ApplyJournal;
use crate::base::names::{
    CrossSiteRowId, DisplayNameOwner, QuotaAccountId, RemovedTenantOrProjectId,
};
use crate::partner::PartnerReplicationFeed;
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::joining::JoiningMark;

/// The settings that have come from the partner.
struct PartnerSettings<'a> {
    state: &'a ReplicatedState,
    withheld: &'a BTreeSet<SettingId>,
}

impl VersionedSetting {
    /// The earliest time at which it is known to have existed.
    pub(in crate::sites) fn earliest_time(&self) -> Option<Hlc> {
        let created = match &self.setting {
            SiteSyncedSettingValue::Key(_, Some(key)) => Some(key.created),
            SiteSyncedSettingValue::Model { model, .. } => Some(model.registered),
            _ => None,
        };
        let times = created.into_iter().chain(self.stamps.earliest_version());
        times.filter(|time| *time != Hlc::default()).min()
    }
}

impl ReplicatedState {
    pub(in crate::sites) fn begin_yielding(&mut self, journal: &mut ApplyJournal) {
        self.joining.add(journal, JoiningMark::Yielding);
        for setting_id in self.sites.decisions.keys() {
            self.joining
                .add(journal, JoiningMark::Withheld(setting_id.clone()));
        }
    }

    /// Sends the withheld settings, once all of the partner's are here.
    pub(in crate::sites) fn end_yielding(&mut self, journal: &mut ApplyJournal) {
        let has_all = self.partner().is_some_and(|partner| {
            partner
                .feed(PartnerReplicationFeed::Decisions)
                .has_reached_head
        });
        if !has_all || !self.joining.remove(journal, &JoiningMark::Yielding) {
            return;
        }

        let withheld: BTreeSet<_> = self.joining.withheld_settings().cloned().collect();
        // A partner that was installed again meanwhile has nothing to protect.
        let has_partner_settings = self.sites.decisions.len() > withheld.len()
            && !PlantedSiteBug::YoungerSiteAddsRules.is_planted();
        for setting_id in &withheld {
            self.joining
                .remove(journal, &JoiningMark::Withheld(setting_id.clone()));
            journal.queue_for_partner(CrossSiteRowId::Decision(setting_id.clone()));
            let partner_settings = PartnerSettings {
                state: self,
                withheld: &withheld,
            };
            if let Some(ours) = self.sites.decisions.get(setting_id)
                && has_partner_settings
                && partner_settings.are_changed_by(ours)
            {
                let unset = VersionedSetting::baseline_for(&ours.setting);
                self.replace_decision(journal, unset);
            }
        }
    }

    /// Replaces a withheld decision, and records the values that it loses.
    pub(super) fn replace_decision(&mut self, journal: &mut ApplyJournal, kept: VersionedSetting) {
        let setting_id = kept.subject();
        let Some(mut lost) = self.sites.decisions.get(&setting_id).cloned() else {
            return self.apply_decision(journal, kept);
        };
        let mut aligned = kept.clone();
        lost.align_forms(&mut aligned);
        let conflicts = lost.stamps.losses(&mut lost.setting, &aligned.setting);

        self.apply_decision(journal, kept);
        if let SettingId::Deployment(id) = &setting_id {
            self.abandon_replaced_model(journal, id);
        }
        for conflict in conflicts {
            self.record_conflict(journal, setting_id.clone(), conflict);
        }
    }

    /// Otherwise this site's model would answer under the partner's name until the partner's model has started.
    fn abandon_replaced_model(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        // Nor is it a previous revision that both sites must keep.
        self.note_revision_change(journal, id, Vec::new(), &[]);
        let config = &mut self.config;
        config.set_rollout(journal, id, None);
        let revision = config.deployments.get(id).map(|kept| kept.revision);
        let mut plan = config.plan.clone();
        plan.workers
            .retain(|_, worker| worker.deployment != *id || Some(worker.revision) == revision);
        if plan != config.plan {
            config
                .set_plan(journal, plan.version, &plan)
                .expect("it is the current plan, with fewer workers");
        }
    }
}

impl PartnerSettings<'_> {
    /// Whether a decision that the partner does not have would change one of its tenants, projects or names.
    fn are_changed_by(&self, ours: &VersionedSetting) -> bool {
        match ours.subject() {
            SettingId::Tenant(id)
            | SettingId::SharedPrefixCache(id)
            | SettingId::MonthlyBudget(QuotaAccountId::Tenant(id))
            | SettingId::Removal(RemovedTenantOrProjectId::Tenant(id))
            | SettingId::DisplayName(DisplayNameOwner::Tenant(id)) => self.has_tenant(id),
            SettingId::Project(id)
            | SettingId::Filter(id)
            | SettingId::Guard(id)
            | SettingId::Provider(id, _)
            | SettingId::MonthlyBudget(QuotaAccountId::Project(id, _))
            | SettingId::Removal(RemovedTenantOrProjectId::Project(id))
            | SettingId::DisplayName(DisplayNameOwner::Project(id, _)) => self.has_project(id),
            SettingId::Deployment(name) => self.uses_name(&name),
            SettingId::Options(name) => {
                self.uses_name(&name) || self.get(&SettingId::Deployment(name)).is_some()
            }
            // A removed deployment would be served again while anything leads to it.
            SettingId::Alias(name) | SettingId::Route(name) => {
                let mut targets = ours.setting.targets().into_iter();
                self.uses_name(&name) || targets.any(|target| self.is_removed(target))
            }
            // A cluster without keys gets its safeguards with the first one.
            SettingId::Safeguards => self.state.sites.decisions.keys().any(|setting_id| {
                matches!(setting_id, SettingId::Key(_)) && !self.withheld.contains(setting_id)
            }),
            SettingId::Key(_)
            | SettingId::MonthlyBudget(QuotaAccountId::Key(_))
            | SettingId::Model(_)
            | SettingId::Hold(_)
            | SettingId::TextKey(_)
            | SettingId::AcceptedLack(_)
            | SettingId::Carried(_) => false,
        }
    }

    fn has_tenant(&self, id: TenantId) -> bool {
        id.as_str() == DEFAULT_TENANT_AND_PROJECT || self.get(&SettingId::Tenant(id)).is_some()
    }

    fn has_project(&self, id: ProjectId) -> bool {
        id.as_str() == DEFAULT_TENANT_AND_PROJECT || self.get(&SettingId::Project(id)).is_some()
    }

    /// Deployments, routes and aliases share their names.
    fn uses_name(&self, name: &DeploymentId) -> bool {
        [SettingId::Deployment, SettingId::Route, SettingId::Alias]
            .iter()
            .filter_map(|kind| self.get(&kind(name.clone())))
            .any(|decision| !decision.is_tombstone())
    }

    /// This includes this site's deployments that were reset, because they sort before routes and aliases.
    fn is_removed(&self, deployment: DeploymentId) -> bool {
        let decisions = &self.state.sites.decisions;
        let decision = decisions.get(&SettingId::Deployment(deployment));
        decision.is_some_and(VersionedSetting::is_tombstone)
    }

    fn get(&self, setting_id: &SettingId) -> Option<&VersionedSetting> {
        let decision = self.state.sites.decisions.get(setting_id);
        decision.filter(|_| !self.withheld.contains(setting_id))
    }
}
