//! Checks and lists the display names of tenants and projects.

use std::collections::BTreeMap;

use izar_admin_types::{TenantView, WithDisplayName};
use izar_common::id::{ProjectId, TenantId};
use izar_state::access::tenants::{DisplayNameOwner, MAX_DISPLAY_NAME_CHARS};
use izar_state::command::Command;
use izar_state::turns::usage::QuotaAccountId;
use izar_state::{Project, ReplicatedConfig, Tenant};

use super::ControlApi;
use super::error::Error;

impl ControlApi {
    /// The command that sets a display name, if `text` changes it. An empty text removes it.
    pub(super) fn display_name_command(
        &self,
        owner: DisplayNameOwner,
        text: Option<&str>,
    ) -> Result<Option<Command>, Error> {
        let Some(text) = text.map(str::trim) else {
            return Ok(None);
        };
        if text.chars().count() > MAX_DISPLAY_NAME_CHARS || text.contains(disturbs_layout) {
            return Err(Error::Invalid(format!(
                "display_name: use one line of at most {MAX_DISPLAY_NAME_CHARS} characters, without control characters"
            )));
        }
        let name = (!text.is_empty()).then(|| text.to_owned());
        if name == self.display_name(&owner) {
            return Ok(None);
        }
        Ok(Some(Command::SetDisplayName { of: owner, name }))
    }

    pub(super) fn tenant_view(&self, tenant: &Tenant) -> TenantView {
        let state = self.deps.raft.state();
        TenantView {
            named: WithDisplayName {
                settings: tenant.clone(),
                display_name: self.display_name(&DisplayNameOwner::Tenant(tenant.id.clone())),
                tokens_per_month: self.monthly_budget(&QuotaAccountId::Tenant(tenant.id.clone())),
            },
            share_prefix_cache: state.read(|state| state.shares_prefix_cache(&tenant.id)),
        }
    }

    pub(super) fn project_view(&self, project: &Project) -> WithDisplayName<Project> {
        let owner = DisplayNameOwner::Project(project.id.clone(), project.tenant.clone());
        let account = QuotaAccountId::Project(project.id.clone(), project.tenant.clone());
        WithDisplayName {
            settings: project.clone(),
            display_name: self.display_name(&owner),
            tokens_per_month: self.monthly_budget(&account),
        }
    }

    pub(super) fn tenant_display_names(
        &self,
        config: &ReplicatedConfig,
    ) -> BTreeMap<TenantId, String> {
        let named = config.tenants.keys().filter_map(|id| {
            Some((
                id.clone(),
                self.display_name(&DisplayNameOwner::Tenant(id.clone()))?,
            ))
        });
        named.collect()
    }

    pub(super) fn project_display_names(
        &self,
        config: &ReplicatedConfig,
    ) -> BTreeMap<ProjectId, String> {
        let named = config.projects.iter().filter_map(|(id, project)| {
            let owner = DisplayNameOwner::Project(id.clone(), project.tenant.clone());
            Some((id.clone(), self.display_name(&owner)?))
        });
        named.collect()
    }

    fn display_name(&self, owner: &DisplayNameOwner) -> Option<String> {
        let state = self.deps.raft.state();
        state.read(|state| state.display_name(owner).map(str::to_owned))
    }
}

/// Whether a character breaks a line, or reverses the figures beside it. Some scripts need joiners, so they pass.
fn disturbs_layout(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
