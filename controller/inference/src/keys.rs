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
use izar_common::id::KeyId;
use izar_common::seal::Pepper;
use izar_common::tasks;
pub use izar_consensus::raft::on_behalf_of;
use izar_consensus::raft::{Leadership, Raft};
use izar_state::{Config, Key};
use tokio::sync::{Semaphore, watch};
use tokio_util::task::TaskTracker;

use crate::auth::{self, Caller};
use crate::error::Error;
pub use authority::Freshness;

/// How many keys are moved to the current pepper at once. A cluster may have thousands, and
/// requests are more important.
const REHASHES: usize = 4;

/// Authenticates callers, and checks that they may still act.
pub struct Keys {
    raft: Raft,
    leadership: watch::Receiver<Leadership>,
    pepper: Arc<Pepper>,
    keyring: Keyring,
    tasks: TaskTracker,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    started: Instant,
    wrong_secret: watch::Sender<Option<String>>,
    rehashing: Arc<Semaphore>,
}

impl Keys {
    pub(crate) fn new(
        raft: Raft,
        pepper: Arc<Pepper>,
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
            started: Instant::now(),
            wrong_secret: watch::Sender::default(),
            rehashing: Arc::new(Semaphore::new(REHASHES)),
        }
    }

    /// The caller with this bearer key, as far as this controller knows.
    pub fn authenticate(&self, secret: &str) -> Result<Caller, Error> {
        auth::authenticate(secret, &self.pepper, &self.config())
    }

    /// The caller with the key of this id, as far as this controller knows.
    pub fn caller(&self, key: &KeyId) -> Result<Caller, Error> {
        Caller::of(key, &self.config())
    }

    /// The bearer key with this secret, even if it is revoked.
    pub fn named(&self, secret: &str) -> Option<Key> {
        let config = self.config();
        let id = auth::id_of(secret, &self.pepper, &config)?;
        config.keys.get(id).cloned()
    }

    /// Finds a bearer key, if it is valid now and from this address.
    pub fn find_key(&self, secret: &str, address: IpAddr) -> Result<Key, Error> {
        let caller = self
            .authenticate(secret)
            .map_err(|error| self.doubt_wrong_key(error))?;
        caller.check_validity(address, wall_ms())?;
        self.rehash(secret, &caller.key);
        Ok(caller.key)
    }

    /// Stores a key's hash under the current pepper, in the background. If that fails, the next
    /// request with the key tries again.
    pub fn rehash(&self, secret: &str, key: &Key) {
        let Some(command) = auth::rehashed(secret, &self.pepper, key) else {
            return;
        };
        let Ok(place) = self.rehashing.clone().try_acquire_owned() else {
            return;
        };
        let raft = self.raft.clone();
        self.tasks.spawn(tasks::job("key-rehash", async move {
            if let Err(unavailable) = raft.propose(command).await {
                log::debug!(reason = unavailable.reason; "cannot move a key to the current pepper yet");
            }
            drop(place);
        }));
    }

    /// The keys, projects and tenants as this controller knows them now.
    pub fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}
