//! Finds the caller of a request by its headers. A key is only refused after catching up.

use std::net::IpAddr;

use izar_common::clock::wall_ms;
use izar_common::key_text::BEARER_PREFIX;
use izar_inference::auth::{self, Caller};
use izar_inference::error::Error;
use izar_inference::{Inference, authority};
use izar_state::Key;

use crate::dialect::Proof;
use crate::visit::Visit;

/// Returns the caller, if its key is active and may connect from `address`. `visit` learns of the key
/// in any case.
pub async fn caller(
    inference: &Inference,
    proof: &Proof<'_>,
    address: IpAddr,
    visit: &mut Visit,
) -> Result<Caller, Error> {
    let mut found = look_up(inference, proof, address);
    if let Err(refusal) = found {
        found = Box::pin(look_again(inference, proof, address, refusal)).await;
    }
    match &found {
        Ok(caller) => visit.identify(&caller.key),
        Err(_) => {
            if let Some(key) = named_key(inference, proof) {
                visit.identify(&key);
            }
        }
    }
    found
}

/// The key that a request names, even if it is revoked.
pub fn named_key(inference: &Inference, proof: &Proof<'_>) -> Option<Key> {
    let config = inference.config();
    let id = match proof {
        Proof::Signed(signature) => signature.key(),
        Proof::Bearer(secret) => auth::id_of(secret, &inference.pepper, &config).cloned(),
    };
    config.keys.get(&id?).cloned()
}

fn look_up(inference: &Inference, proof: &Proof<'_>, address: IpAddr) -> Result<Caller, Error> {
    let caller = match proof {
        Proof::Signed(signature) => signature.claimed(&inference.config(), wall_ms())?,
        Proof::Bearer(secret) => {
            let caller = auth::authenticate(secret, &inference.pepper, &inference.config())?;
            inference.rehash(secret, &caller.key);
            caller
        }
    };
    caller.check_address(address)?;
    Ok(caller)
}

async fn look_again(
    inference: &Inference,
    proof: &Proof<'_>,
    address: IpAddr,
    refusal: Error,
) -> Result<Caller, Error> {
    let may_be_a_key = match proof {
        Proof::Signed(signature) => signature.key().is_some(),
        Proof::Bearer(secret) => secret.starts_with(BEARER_PREFIX),
    };
    if !may_be_a_key {
        return Err(refusal);
    }
    authority::reconsider(inference, named_key(inference, proof).as_ref(), refusal).await?;
    look_up(inference, proof, address)
}
