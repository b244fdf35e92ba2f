//! Authenticates the caller of a request by its headers. A key is only refused after this controller has caught up with
//! the Raft log.

use std::net::IpAddr;

use izar_common::clock::wall_ms;
use izar_common::secret_scan::BEARER_KEY_PREFIX;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_state::ApiKey;

use crate::call_recorder::ApiCallRecorder;
use crate::dialect::RequestCredential;

/// Returns the caller, if its key is active and may connect from `address`. `call_recorder` gets the key in any case.
pub async fn authenticate_caller(
    keys: &ApiKeyAuthenticator,
    credential: &RequestCredential<'_>,
    address: IpAddr,
    call_recorder: &mut ApiCallRecorder,
) -> Result<ApiCaller, Error> {
    let mut result = look_up_caller(keys, credential, address);
    if let Err(refusal) = result {
        result = Box::pin(look_up_after_catch_up(keys, credential, address, refusal)).await;
    }
    match &result {
        Ok(caller) => call_recorder.set_key(&caller.key),
        Err(_) => {
            if let Some(key) = claimed_key(keys, credential) {
                call_recorder.set_key(&key);
            }
        }
    }
    result
}

/// The key that a request names, even if it is revoked.
fn claimed_key(keys: &ApiKeyAuthenticator, credential: &RequestCredential<'_>) -> Option<ApiKey> {
    match credential {
        RequestCredential::Signed(signature) => {
            keys.config().keys.get(&signature.key_id()?).cloned()
        }
        RequestCredential::Bearer(secret) => keys.key_by_secret(secret),
    }
}

fn look_up_caller(
    keys: &ApiKeyAuthenticator,
    credential: &RequestCredential<'_>,
    address: IpAddr,
) -> Result<ApiCaller, Error> {
    let caller = match credential {
        RequestCredential::Signed(signature) => {
            signature.claimed_caller(&keys.config(), wall_ms())?
        }
        RequestCredential::Bearer(secret) => {
            let caller = keys.authenticate(secret)?;
            keys.upgrade_key_hash(secret, &caller.key);
            caller
        }
    };
    caller.check_address(address)?;
    Ok(caller)
}

/// Catches up and looks up the caller again, because a refused key may be new, extended or rotated.
async fn look_up_after_catch_up(
    keys: &ApiKeyAuthenticator,
    credential: &RequestCredential<'_>,
    address: IpAddr,
    refusal: Error,
) -> Result<ApiCaller, Error> {
    let may_be_a_key = match credential {
        RequestCredential::Signed(signature) => signature.key_id().is_some(),
        RequestCredential::Bearer(secret) => secret.starts_with(BEARER_KEY_PREFIX),
    };
    if !may_be_a_key {
        return Err(refusal);
    }
    keys.catch_up_after_refusal(claimed_key(keys, credential).as_ref(), refusal)
        .await?;
    look_up_caller(keys, credential, address).map_err(|refusal| {
        keys.retryable_if_partner_may_know(claimed_key(keys, credential).as_ref(), refusal)
    })
}
