//! Each tenant's storage limit. Items, conversations and the records of erasures all count against it.

use std::collections::HashMap;

use izar_common::id::TenantId;

use crate::State;
use crate::base::rejection::Rejection;

/// What a row and its index entries count against a limit, without its text.
pub(crate) const OVERHEAD_BYTES: i64 = 500;

/// What counts against the tenants' limits besides the bulk rows. It is derived.
#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// The cost of each tenant's rows in memory.
    bytes: HashMap<TenantId, u64>,
}

impl Storage {
    /// Changes what a tenant has stored.
    pub fn charge(&mut self, tenant: &TenantId, bytes: i64) {
        let stored = self.bytes.entry(tenant.clone()).or_default();
        *stored = stored.saturating_add_signed(bytes);
    }
}

impl State {
    /// What a tenant's conversations count against its limit.
    pub fn context_bytes(&self, tenant: &TenantId) -> u64 {
        self.charged_bytes(tenant)
            .saturating_sub(self.refunded_bytes(tenant))
    }

    /// Whether a tenant has used less than half of its limit.
    pub fn has_spare_storage(&self, tenant: &TenantId) -> bool {
        let mib = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_mib);
        2 * self.context_bytes(tenant) < u64::from(mib) << 20
    }

    /// Checks that a tenant may store more.
    pub(crate) fn check_storage(&self, tenant: &TenantId) -> Result<(), Rejection> {
        let mib = self
            .config
            .tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.context_mib);
        let limit = u64::from(mib) << 20;
        // The first test is cheaper.
        if self.charged_bytes(tenant) >= limit && self.context_bytes(tenant) >= limit {
            return Err(Rejection::StorageFull { mib });
        }
        Ok(())
    }

    fn charged_bytes(&self, tenant: &TenantId) -> u64 {
        self.bulk.charged(tenant) + self.storage.bytes.get(tenant).copied().unwrap_or(0)
    }
}
