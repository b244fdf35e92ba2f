//! Where work for a tenant gets its `memory`, and its `shares` of threads and processes.

use std::sync::Arc;

use izar_common::id::{KeyId, TenantId};
use izar_common::tasks::spawn_blocking;
use izar_state::Config;
use tokio::sync::watch;

use crate::error::Error;
use crate::memory::{Charge, Memory};
use crate::shares::Shares;

/// The memory and the threads of a controller, shared fairly among tenants.
pub struct Budget {
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) memory: Arc<Memory>,
    pub shares: Shares,
}

impl Budget {
    /// Runs long work for a key on a separate thread, once one is free. No tenant can use all threads.
    /// Returns `None` if the work panicked. `memory` stays charged until the work ends, even if the
    /// client has left by then.
    pub async fn compute<T: Send + 'static>(
        &self,
        key: &KeyId,
        memory: Option<(Charge, usize)>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let tenant = self.config().keys.get(key).map(|key| key.tenant.clone());
        let thread = self
            .shares
            .encoder(&tenant.ok_or(Error::WrongKey)?, key)
            .await?;
        let memory = memory
            .map(|(mut charge, bytes)| charge.grow(bytes).map(|()| charge))
            .transpose()?;
        let done = spawn_blocking(move || {
            let done = work();
            drop((thread, memory));
            done
        });
        Ok(done
            .await
            .inspect_err(|error| log::error!(error:%; "preparing a request failed"))
            .ok())
    }

    /// Opens an empty charge against a key's share of the memory.
    pub fn open(&self, tenant: &TenantId, key: &KeyId) -> Charge {
        self.memory.open(tenant, key)
    }

    /// How many bytes requests hold now.
    pub fn used_bytes(&self) -> usize {
        self.memory.used()
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}
