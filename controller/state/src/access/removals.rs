//! Tenants and projects that were removed.
//!
//! Their rows stay, because usage and audit records refer to them, and because the other site may use one at the same
//! moment. A removal hides a tenant or project and refuses new keys for it, as long as nothing in it is active.

use izar_common::id::{ProjectId, TenantId};
use izar_common::wire::WireMessage;

use super::keys::{ApiKey, ApiKeyStatus};
use super::tenants::Project;
use crate::base::journal::ApplyJournal;
pub use crate::base::names::RemovedTenantOrProjectId;
use crate::base::names::SettingId;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

impl ReplicatedConfig {
    pub fn is_tenant_removed(&self, id: &TenantId) -> bool {
        self.removals
            .contains(&RemovedTenantOrProjectId::Tenant(id.clone()))
            && self.any_remaining_project(id).is_none()
    }

    pub fn is_project_removed(&self, id: &ProjectId) -> bool {
        self.removals
            .contains(&RemovedTenantOrProjectId::Project(id.clone()))
            && self.any_active_key(id).is_none()
    }

    /// Any project of the tenant that is not removed.
    pub fn any_remaining_project(&self, id: &TenantId) -> Option<&Project> {
        self.projects
            .values()
            .find(|project| project.tenant == *id && !self.is_project_removed(&project.id))
    }

    /// Any key of the project that is not revoked.
    pub fn any_active_key(&self, id: &ProjectId) -> Option<&ApiKey> {
        self.keys
            .values()
            .find(|key| key.project == *id && key.status == ApiKeyStatus::Active)
    }

    pub(crate) fn store_removal(
        &mut self,
        journal: &mut ApplyJournal,
        removal: RemovedTenantOrProjectId,
        is_removed: bool,
    ) {
        if is_removed {
            journal.save(&removal);
            self.removals.insert(removal);
        } else if self.removals.remove(&removal) {
            journal.delete(&removal);
        }
    }
}

impl ReplicatedState {
    /// Undoes a removal at both sites, if there is one.
    pub(crate) fn undo_removal(
        &mut self,
        journal: &mut ApplyJournal,
        removal: RemovedTenantOrProjectId,
    ) {
        if self.config.removals.contains(&removal) {
            self.config.store_removal(journal, removal.clone(), false);
            self.record_setting_change(journal, SettingId::Removal(removal));
        }
    }
}

impl WireMessage for RemovedTenantOrProjectId {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 37;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RemovedTenantOrProjectId {
    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(self)
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.config.removals.iter()).for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.removals.insert(self);
        Ok(())
    }
}
