//! The display names of tenants and projects. Only reports read them, so the decision is their only row.

use super::{SettingId, SettingValue};
use crate::ReplicatedState;
use crate::base::journal::ApplyStep;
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
            SettingValue::DisplayName(_, name) => name.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn set_display_name(
        &mut self,
        step: &mut ApplyStep,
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
                let setting = SettingValue::DisplayName(named.clone(), name);
                self.record_decision_value(step, SettingId::DisplayName(named.clone()), setting);
                Ok(())
            }
        }
    }
}
