//! A background job, which no client waits for, runs only as long as its API key could start it again.

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, DeploymentId};
use izar_state::access::policy::ApiOperationScope;

use crate::auth::ApiCaller;
use crate::error::Error;
use crate::keys::ApiKeyAuthenticator;
use crate::models;

/// How soon an expiry is noticed. A change to the key or its project is noticed at once.
const JOB_API_KEY_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The key, operation and model that a background job was started with.
pub struct BackgroundJobAuthorization {
    pub key: ApiKeyId,
    pub operation: ApiOperationScope,
    pub model: DeploymentId,
}

impl BackgroundJobAuthorization {
    /// The caller, unless the key is revoked, has expired, or has lost the operation or the model.
    pub fn authorized_caller(&self, keys: &ApiKeyAuthenticator) -> Result<ApiCaller, Error> {
        let config = keys.config();
        let caller = ApiCaller::from_key_id(&self.key, &config)?;
        caller.check_background_scopes(self.operation, wall_ms())?;
        models::check_scope(&config, &caller, self.model.as_str())?;
        Ok(caller)
    }

    /// Runs `work`, and drops it when the key no longer allows it.
    pub async fn run_while_authorized<T>(
        &self,
        keys: &ApiKeyAuthenticator,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            error = self.wait_until_withdrawn(keys) => Err(error),
            result = work => result,
        }
    }

    async fn wait_until_withdrawn(&self, keys: &ApiKeyAuthenticator) -> Error {
        let mut config = keys.config.clone();
        loop {
            // A site that is catching up knows nothing new about the key.
            if let Err(error) = self.authorized_caller(keys)
                && !error.http_spec().is_retryable
            {
                return error;
            }
            if let Ok(Err(_)) =
                tokio::time::timeout(JOB_API_KEY_EXPIRY_CHECK_INTERVAL, config.changed()).await
            {
                return Error::ShuttingDown;
            }
        }
    }
}
