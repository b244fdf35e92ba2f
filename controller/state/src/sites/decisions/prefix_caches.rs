//! The tenants whose projects share one prefix cache. The decision is the only row.

use izar_common::id::TenantId;

use super::{SettingId, SiteSyncedSettingValue};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;

impl ReplicatedState {
    /// Whether the projects of a tenant share one prefix cache.
    pub fn shares_prefix_cache(&self, tenant: &TenantId) -> bool {
        let id = SettingId::SharedPrefixCache(tenant.clone());
        self.sites.decisions.get(&id).is_some_and(|decision| {
            matches!(
                decision.setting,
                SiteSyncedSettingValue::SharedPrefixCache(_, true)
            )
        })
    }

    pub(crate) fn share_prefix_cache(
        &mut self,
        journal: &mut ApplyJournal,
        tenant: &TenantId,
        is_shared: bool,
    ) -> Result<(), CommandRejection> {
        if !self.config.tenants.contains_key(tenant) {
            return Err(CommandRejection::UnknownTenant(tenant.clone()));
        }
        let id = SettingId::SharedPrefixCache(tenant.clone());
        let setting = SiteSyncedSettingValue::SharedPrefixCache(tenant.clone(), is_shared);
        self.record_setting_value(journal, id, setting);
        Ok(())
    }
}
