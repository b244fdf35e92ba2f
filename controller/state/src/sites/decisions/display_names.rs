//! The display names of tenants and projects. Only reports read them, so the decision is their only row.

use super::{SettingId, SiteSyncedSettingValue};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::DisplayNameOwner;
use crate::base::rejection::CommandRejection;

impl ReplicatedState {
    /// What people call a tenant or a project.
    pub fn display_name(&self, named: &DisplayNameOwner) -> Option<&str> {
        let decision = self
            .sites
            .decisions
            .get(&SettingId::DisplayName(named.clone()))?;
        match &decision.setting {
            SiteSyncedSettingValue::DisplayName(_, name) => name.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn set_display_name(
        &mut self,
        journal: &mut ApplyJournal,
        named: &DisplayNameOwner,
        name: Option<String>,
    ) -> Result<(), CommandRejection> {
        match named {
            DisplayNameOwner::Tenant(id) if !self.config.tenants.contains_key(id) => {
                Err(CommandRejection::UnknownTenant(id.clone()))
            }
            DisplayNameOwner::Project(id, tenant) if !self.tenant_owns_project(tenant, id) => {
                Err(CommandRejection::UnknownProject(id.to_string()))
            }
            _ => {
                let setting = SiteSyncedSettingValue::DisplayName(named.clone(), name);
                self.record_setting_value(journal, SettingId::DisplayName(named.clone()), setting);
                Ok(())
            }
        }
    }
}
