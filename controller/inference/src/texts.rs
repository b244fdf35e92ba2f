//! Seals texts before they are replicated, and opens them when they are read.
//!
//! Each text is bound to its tenant and its id. What it holds is up to the caller.

use std::sync::Arc;

use izar_cluster::kms::Keyring;
use izar_common::id::TenantId;
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::Raft;
use izar_state::Config;
use izar_state::base::text::TextId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::error::Error;

/// The sealed texts of all tenants.
pub struct Texts {
    pub(crate) raft: Raft,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) keyring: Keyring,
}

impl Texts {
    /// Encrypts a text.
    pub async fn seal(
        &self,
        tenant: &TenantId,
        id: TextId,
        text: &impl Serialize,
    ) -> Result<Vec<u8>, Error> {
        let plain = serde_json::to_vec(text).expect("strings and numbers are JSON");
        let config = self.config();
        let tenant = config.tenants.get(tenant).ok_or(Error::WrongKey)?;
        Ok(Box::pin(self.keyring.seal(tenant, &id.0, &plain)).await?)
    }

    /// Reads and decrypts texts, on a thread that may block.
    pub async fn open<T: DeserializeOwned + Send + 'static>(
        &self,
        tenant: &TenantId,
        ids: Vec<TextId>,
    ) -> Result<Vec<T>, Error> {
        self.open_as(tenant, ids, |plain| serde_json::from_slice(&plain).ok())
            .await
    }

    /// Like [`Self::open`], for texts of any format.
    pub(crate) async fn open_as<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        ids: Vec<TextId>,
        parse: fn(Vec<u8>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let (texts, keyring) = (self.raft.texts().clone(), self.keyring.clone());
        let (tenant, runtime) = (tenant.clone(), tokio::runtime::Handle::current());
        let open = move |id: TextId| {
            let sealed = texts.read(id).unwrap_or_else(|error| {
                log::error!(error = format!("{error:#}"); "cannot read a stored text");
                None
            });
            let sealed = sealed.ok_or(Error::MissingText)?;
            let plain = runtime.block_on(keyring.open(&tenant, &id.0, &sealed))?;
            parse(plain).ok_or_else(Error::wrong_master_key)
        };
        let opened = spawn_blocking(move || ids.into_iter().map(open).collect());
        opened.await.unwrap_or(Err(Error::Stopping))
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}
