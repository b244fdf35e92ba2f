//! Lets another tenant have the name of a project that was removed without ever being used.
//!
//! The other site may use the old project at the same moment. The result is then the same as when both sites
//! create one name for different tenants: keys, usage and data stay with the tenant that they name.

use izar_common::id::ProjectId;
use izar_common::wire::level;

use crate::access::external_services::GuardAndProviderRules;
use crate::access::tenants::{MAX_PROJECTS, Project};
use crate::base::journal::ApplyJournal;
use crate::base::names::{QuotaAccountId, RemovedTenantOrProjectId, SettingId};
use crate::{ReplicatedConfig, ReplicatedState};

impl ReplicatedState {
    /// Forgets the project that has the name of `new`, if `new` can take its place.
    pub(super) fn free_project_name(&mut self, journal: &mut ApplyJournal, new: &Project) {
        let Project { id, tenant, .. } = new;
        let config = &self.config;
        let is_free = |old: &Project| {
            old.tenant != *tenant && config.is_project_removed(id) && !self.was_project_used(old)
        };
        let can_reuse = self.shared_feature_level() >= level::FEATURE_LEVEL_3
            && config.projects.get(id).is_some_and(is_free)
            && config.projects.len() <= MAX_PROJECTS
            && config.tenants.contains_key(tenant)
            && !config.is_tenant_removed(tenant);
        if !can_reuse {
            return;
        }

        self.forget_project(journal, id);
    }

    /// The new project overwrites the row of the old one, and inherits none of its settings.
    fn forget_project(&mut self, journal: &mut ApplyJournal, id: &ProjectId) {
        // There is no `..`, so a new setting does not compile until it is classified here.
        let ReplicatedConfig {
            projects,
            filters,
            external_services: GuardAndProviderRules { guards, providers },
            // The removal is undone below.
            removals: _,
            // These also name their tenant.
            keys: _,
            text_keys: _,
            monthly_budgets: _,
            // The others belong to no project.
            tenants: _,
            legal_holds: _,
            models: _,
            deployments: _,
            options: _,
            asleep: _,
            scaled: _,
            rollouts: _,
            aliases: _,
            routes: _,
            cordon_states: _,
            gpus: _,
            repairs: _,
            revoked: _,
            master_keys: _,
            plan: _,
            members: _,
            safeguards: _,
            unserved_deployments: _,
            reverted_deployments: _,
            is_catching_up: _,
            admission: _,
            rolling_deployments: _,
            applied: _,
            life_number: _,
        } = &mut self.config;
        projects.remove(id);
        let has_filter = filters.contains_key(id);
        let has_guard = guards.contains_key(id);
        let permissions: Vec<_> = providers
            .keys()
            .filter(|(project, _)| project == id)
            .cloned()
            .collect();

        self.undo_removal(journal, RemovedTenantOrProjectId::Project(id.clone()));
        if has_filter && self.remove_filter(journal, id).is_ok() {
            self.record_setting_change(journal, SettingId::Filter(id.clone()));
        }
        if has_guard {
            self.config
                .external_services
                .store_guard(journal, id.clone(), None);
            self.record_setting_change(journal, SettingId::Guard(id.clone()));
        }
        for (project, provider) in permissions {
            let rules = &mut self.config.external_services;
            rules.store_provider_access(journal, project.clone(), provider.clone(), None);
            self.record_setting_change(journal, SettingId::Provider(project, provider));
        }
    }

    /// Whether a project has usage or data.
    fn was_project_used(&self, Project { id, tenant, .. }: &Project) -> bool {
        let account = QuotaAccountId::Project(id.clone(), tenant.clone());
        self.ledger
            .days()
            .any(|day| self.account_usage(&account, day).calls > 0)
            || self
                .archived_months()
                .any(|month| self.usage_sheets(month, Some(id)).next().is_some())
            || self.has_items(id)
            || self.count_erasable(tenant, id) > 0
            || self.config.text_keys.values().any(|key| key.project == *id)
    }
}
