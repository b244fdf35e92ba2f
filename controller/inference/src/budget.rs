//! Where work for a tenant gets its `memory`, and its `pools` of threads and processes.

use std::sync::Arc;

use izar_common::id::{ApiKeyId, TenantId};
use izar_common::tasks::spawn_blocking;
use izar_state::ReplicatedConfig;
use tokio::sync::watch;

use crate::error::Error;
use crate::memory::{MemoryBudget, MemoryReservation};
use crate::pools::ResourcePools;

/// The memory and the threads of a controller, shared fairly among tenants.
pub struct MemoryAndThreadBudget {
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub pools: ResourcePools,
}

impl MemoryAndThreadBudget {
    /// Runs CPU-heavy work for an API key on a separate thread, once one is free. No tenant can use all threads.
    /// Returns `None` if the work panicked. It also waits for `scratch_bytes` of memory, which stay reserved until the
    /// work ends, even if the client has left by then.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        key: &ApiKeyId,
        scratch_bytes: Option<usize>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let tenant = self.config().keys.get(key).map(|key| key.tenant.clone());
        let thread_permit = self
            .pools
            .acquire_preprocessing(&tenant.ok_or(Error::InvalidApiKey)?, key)
            .await?;
        let memory = match scratch_bytes {
            Some(bytes) => Some(self.memory.reserve_scratch(bytes).await?),
            None => None,
        };
        let result = spawn_blocking(move || {
            let result = work();
            drop((thread_permit, memory));
            result
        });
        Ok(result
            .await
            .inspect_err(|error| log::error!(error:%; "preparing a request failed"))
            .ok())
    }

    /// Opens an empty memory reservation against a key's share.
    pub fn new_reservation(&self, tenant: &TenantId, key_id: &ApiKeyId) -> MemoryReservation {
        self.memory.new_reservation(tenant, key_id)
    }

    /// How many bytes requests hold now.
    pub fn used_bytes(&self) -> usize {
        self.memory.used_bytes()
    }

    fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}
