//! Work that no client waits for runs only as long as its key could order it again.

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, KeyId};
use izar_state::access::policy::Operation;

use crate::auth::Caller;
use crate::error::Error;
use crate::keys::Keys;
use crate::models;

/// How soon an expiry is noticed. A change to the key or its project is noticed at once.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What a key has ordered.
pub struct Mandate {
    pub key: KeyId,
    pub operation: Operation,
    pub model: DeploymentId,
}

impl Mandate {
    /// The caller, unless the key is revoked, has expired, or has lost the operation or the model.
    pub fn caller(&self, keys: &Keys) -> Result<Caller, Error> {
        let config = keys.config();
        let caller = Caller::of(&self.key, &config)?;
        caller.check_unattended(self.operation, wall_ms())?;
        models::check_scope(&config, &caller, self.model.as_str())?;
        Ok(caller)
    }

    /// Runs `work`, and drops it when the key no longer allows it.
    pub async fn run<T>(
        &self,
        keys: &Keys,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            error = self.withdrawn(keys) => Err(error),
            result = work => result,
        }
    }

    async fn withdrawn(&self, keys: &Keys) -> Error {
        let mut config = keys.config.clone();
        loop {
            // A site that is catching up knows nothing new about the key.
            if let Err(error) = self.caller(keys)
                && !error.row().repeatable
            {
                return error;
            }
            if let Ok(Err(_)) = tokio::time::timeout(CHECK_EVERY, config.changed()).await {
                return Error::Stopping;
            }
        }
    }
}
