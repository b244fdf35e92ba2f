//! Finds the caller behind an API key. `auth` has the rules; this applies them to the current state.
//!
//! `authority` checks a key again after catching up, and `secrets` notices a controller that would refuse
//! valid keys.

mod authority;
mod secrets;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use izar_cluster::kms::Keyring;
use izar_common::clock::wall_ms;
use izar_common::id::ApiKeyId;
use izar_common::seal::HmacPepper;
use izar_common::tasks;
pub use izar_consensus::raft::on_behalf_of;
use izar_consensus::raft::{LeadershipStatus, RaftHandle};
use izar_state::{ApiKey, ReplicatedConfig};
use tokio::sync::{Semaphore, watch};
use tokio_util::task::TaskTracker;

use crate::auth::{self, ApiCaller};
use crate::error::Error;
pub use authority::StateFreshness;

/// How many keys are moved to the current pepper at once. A cluster may have thousands, and
/// requests are more important.
const MAX_CONCURRENT_KEY_REHASHES: usize = 4;

/// Authenticates callers, and checks that they may still act.
pub struct ApiKeyAuthenticator {
    raft: RaftHandle,
    leadership: watch::Receiver<LeadershipStatus>,
    pepper: Arc<HmacPepper>,
    keyring: Keyring,
    tasks: TaskTracker,
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    started_at: Instant,
    misconfiguration: watch::Sender<Option<String>>,
    rehash_permits: Arc<Semaphore>,
}

impl ApiKeyAuthenticator {
    pub(crate) fn new(
        raft: RaftHandle,
        pepper: Arc<HmacPepper>,
        keyring: Keyring,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            config: raft.config(),
            leadership: raft.leadership(),
            raft,
            pepper,
            keyring,
            tasks,
            started_at: Instant::now(),
            misconfiguration: watch::Sender::default(),
            rehash_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_KEY_REHASHES)),
        }
    }

    /// The caller with this bearer key, as far as this controller knows.
    pub fn authenticate(&self, secret: &str) -> Result<ApiCaller, Error> {
        auth::authenticate(secret, &self.pepper, &self.config())
    }

    /// The caller with the key of this id, as far as this controller knows.
    pub fn caller_by_key_id(&self, key: &ApiKeyId) -> Result<ApiCaller, Error> {
        ApiCaller::from_key_id(key, &self.config())
    }

    /// The bearer key with this secret, even if it is revoked.
    pub fn key_by_secret(&self, secret: &str) -> Option<ApiKey> {
        let config = self.config();
        let id = auth::find_key_id(secret, &self.pepper, &config)?;
        config.keys.get(id).cloned()
    }

    /// Finds a bearer key, if it is valid now and from this address.
    pub fn find_valid_key(&self, secret: &str, address: IpAddr) -> Result<ApiKey, Error> {
        let caller = self
            .authenticate(secret)
            .map_err(|error| {
                self.retryable_if_partner_may_know(self.key_by_secret(secret).as_ref(), error)
            })
            .map_err(|error| self.retryable_if_misconfigured(error))?;
        caller.check_validity(address, wall_ms())?;
        self.upgrade_key_hash(secret, &caller.key);
        Ok(caller.key)
    }

    /// Stores a key's hash under the current pepper, in the background. If that fails, the next
    /// request with the key tries again.
    pub fn upgrade_key_hash(&self, secret: &str, key: &ApiKey) {
        let Some(command) = auth::rehash_command(secret, &self.pepper, key) else {
            return;
        };
        let Ok(permit) = self.rehash_permits.clone().try_acquire_owned() else {
            return;
        };
        let raft = self.raft.clone();
        self.tasks.spawn(tasks::reporting_panic("key-rehash", async move {
            if let Err(unavailable) = raft.propose(command).await {
                log::debug!(reason = unavailable.reason; "cannot move a key to the current pepper yet");
            }
            drop(permit);
        }));
    }

    /// The keys, projects and tenants as this controller knows them now.
    pub fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}
