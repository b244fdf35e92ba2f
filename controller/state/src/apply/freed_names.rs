//! Lets another tenant have the name of a project that was removed without ever being used.
//!
//! The other site may use the old project at the same moment. The result is then the same as when both sites
//! create one name for different tenants: keys, usage and data stay with the tenant that they name.

use izar_common::id::ProjectId;
use izar_common::wire::level;

use crate::access::controls::Controls;
use crate::access::tenants::{PROJECT_LIMIT, Project};
use crate::base::journal::Step;
use crate::base::names::{Account, Removal, Subject};
use crate::{Config, State};

impl State {
    /// Forgets the project that has the name of `new`, if `new` can take its place.
    pub(super) fn free_name_for(&mut self, step: &mut Step, new: &Project) {
        let Project { id, tenant, .. } = new;
        let config = &self.config;
        let is_free = |old: &Project| {
            old.tenant != *tenant && config.is_project_removed(id) && !self.was_used(old)
        };
        let can_take = self.usable_level() >= level::THIRD
            && config.projects.get(id).is_some_and(is_free)
            && config.projects.len() <= PROJECT_LIMIT
            && config.tenants.contains_key(tenant)
            && !config.is_tenant_removed(tenant);
        if !can_take {
            return;
        }

        self.forget_project(step, id);
    }

    /// The new project overwrites the row of the old one, and inherits none of its settings.
    fn forget_project(&mut self, step: &mut Step, id: &ProjectId) {
        // There is no `..`, so a new setting does not compile until it is sorted in here.
        let Config {
            projects,
            filters,
            controls: Controls { guards, providers },
            // It is taken back below.
            removals: _,
            // These also name their tenant.
            keys: _,
            text_keys: _,
            // The others belong to no project.
            tenants: _,
            holds: _,
            models: _,
            deployments: _,
            options: _,
            asleep: _,
            scaled: _,
            rollouts: _,
            aliases: _,
            routes: _,
            standings: _,
            gpus: _,
            repairs: _,
            revoked: _,
            master_keys: _,
            plan: _,
            members: _,
            safeguards: _,
            elsewhere: _,
            reverted: _,
            is_catching_up: _,
            rolling: _,
            applied: _,
            incarnation: _,
        } = &mut self.config;
        projects.remove(id);
        let has_filter = filters.contains_key(id);
        let has_guard = guards.contains_key(id);
        let permissions: Vec<_> = providers
            .keys()
            .filter(|(of, _)| of == id)
            .cloned()
            .collect();

        self.reinstate(step, Removal::Project(id.clone()));
        if has_filter && self.remove_filter(step, id).is_ok() {
            self.decide(step, Subject::Filter(id.clone()));
        }
        if has_guard {
            self.config.controls.store_guard(step, id.clone(), None);
            self.decide(step, Subject::Guard(id.clone()));
        }
        for (project, provider) in permissions {
            let controls = &mut self.config.controls;
            controls.store_access(step, project.clone(), provider.clone(), None);
            self.decide(step, Subject::Provider(project, provider));
        }
    }

    /// Whether a project has usage or data.
    fn was_used(&self, Project { id, tenant, .. }: &Project) -> bool {
        let account = Account::Project(id.clone(), tenant.clone());
        self.ledger
            .days()
            .any(|day| self.spent(&account, day).calls > 0)
            || self
                .archived_months()
                .any(|month| self.sheets(month, Some(id)).next().is_some())
            || self.has_items(id)
            || self.erasable(tenant, id) > 0
            || self.config.text_keys.values().any(|key| key.project == *id)
    }
}
