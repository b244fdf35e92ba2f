//! Seals texts before they are replicated, and opens them when they are read.
//!
//! Each text is bound to its tenant and its id. What it holds is up to the caller.

use std::sync::Arc;

use izar_cluster::kms::Keyring;
use izar_common::id::TenantId;
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::RaftHandle;
use izar_state::ReplicatedConfig;
use izar_state::base::text::SealedTextId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::error::Error;

/// Encrypts and decrypts the stored texts of all tenants.
pub struct StoredTextCipher {
    pub(crate) raft: RaftHandle,
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub(crate) keyring: Keyring,
}

impl StoredTextCipher {
    /// Encrypts a text.
    pub async fn seal(
        &self,
        tenant: &TenantId,
        id: SealedTextId,
        text: &impl Serialize,
    ) -> Result<Vec<u8>, Error> {
        let plaintext = serde_json::to_vec(text).expect("strings and numbers are JSON");
        let config = self.config();
        let tenant = config.tenants.get(tenant).ok_or(Error::InvalidApiKey)?;
        Ok(Box::pin(self.keyring.seal(tenant, &id.0, &plaintext)).await?)
    }

    /// Reads and decrypts texts, on a thread that may block.
    pub async fn open<T: DeserializeOwned + Send + 'static>(
        &self,
        tenant: &TenantId,
        ids: Vec<SealedTextId>,
    ) -> Result<Vec<T>, Error> {
        self.open_with(tenant, ids, |plaintext| {
            serde_json::from_slice(&plaintext).ok()
        })
        .await
    }

    /// Like [`Self::open`], for texts of any format.
    pub(crate) async fn open_with<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        ids: Vec<SealedTextId>,
        parse: fn(Vec<u8>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let texts = self.raft.text_store().clone();
        let keyring = self.keyring.clone();
        let tenant = tenant.clone();
        let runtime = tokio::runtime::Handle::current();
        let open = move |id: SealedTextId| {
            let sealed = texts.read(id).unwrap_or_else(|error| {
                log::error!(error = format!("{error:#}"); "cannot read a stored text");
                None
            });
            let sealed = sealed.ok_or(Error::StorageUnreadable)?;
            let plaintext = runtime.block_on(keyring.open(&tenant, &id.0, &sealed))?;
            parse(plaintext).ok_or_else(Error::wrong_master_key)
        };
        let opened = spawn_blocking(move || ids.into_iter().map(open).collect());
        opened.await.unwrap_or(Err(Error::ShuttingDown))
    }

    fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}
