//! Each tenant's storage limit. Items, conversations and the records of erasures all count against it.

use std::collections::HashMap;

use izar_common::id::TenantId;

use super::{MAX_ITEM_PART_BYTES, ProjectItem};
use crate::ReplicatedState;
use crate::base::rejection::CommandRejection;

/// What a row and its index entries count against a limit, without its text.
pub(crate) const STORAGE_CHARGE_PER_ROW_BYTES: i64 = 500;

/// What the rows in memory count against the tenants' storage limits; the bulk table counts its own. It is derived.
#[derive(Debug, Default)]
pub(crate) struct TenantStorageUsage {
    /// The cost of each tenant's rows in memory.
    bytes: HashMap<TenantId, u64>,
}

impl TenantStorageUsage {
    /// Changes what a tenant has stored.
    pub fn charge(&mut self, tenant: &TenantId, bytes: i64) {
        let stored = self.bytes.entry(tenant.clone()).or_default();
        *stored = stored.saturating_add_signed(bytes);
    }
}

impl ReplicatedState {
    /// The bytes that count against a tenant's storage limit.
    pub fn context_bytes(&self, tenant: &TenantId) -> u64 {
        self.charged_bytes(tenant)
            .saturating_sub(self.refunded_erasure_bytes(tenant))
    }

    /// Checks that a tenant may store more.
    pub fn check_storage(&self, tenant: &TenantId) -> Result<(), CommandRejection> {
        let mib = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_mib);
        let limit = u64::from(mib) << 20;
        // The first test is cheaper.
        if self.charged_bytes(tenant) >= limit && self.context_bytes(tenant) >= limit {
            return Err(CommandRejection::StorageFull { mib });
        }
        Ok(())
    }

    /// About what the parts of an item that are not stored yet will count against its tenant's limit.
    pub fn uncharged_bytes(&self, item: &ProjectItem) -> u64 {
        let missing_parts = usize::from(item.parts) - self.parts_of(&item.project, item.id).count();
        let content_bytes = item.bytes.min((missing_parts * MAX_ITEM_PART_BYTES) as u64);
        content_bytes + missing_parts as u64 * STORAGE_CHARGE_PER_ROW_BYTES.unsigned_abs()
    }

    fn charged_bytes(&self, tenant: &TenantId) -> u64 {
        self.bulk.charged_bytes(tenant) + self.storage_usage.bytes.get(tenant).copied().unwrap_or(0)
    }
}
