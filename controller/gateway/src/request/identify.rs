//! Finds the caller of a request by its headers. A key is only refused after catching up.

use std::net::IpAddr;

use izar_common::clock::wall_ms;
use izar_common::key_text::BEARER_PREFIX;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::keys::Keys;
use izar_state::Key;

use crate::dialect::Proof;
use crate::visit::Visit;

/// Returns the caller, if its key is active and may connect from `address`. `visit` learns of the key
/// in any case.
pub async fn caller(
    keys: &Keys,
    proof: &Proof<'_>,
    address: IpAddr,
    visit: &mut Visit,
) -> Result<Caller, Error> {
    let mut found = look_up(keys, proof, address);
    if let Err(refusal) = found {
        found = Box::pin(look_again(keys, proof, address, refusal)).await;
    }
    match &found {
        Ok(caller) => visit.identify(&caller.key),
        Err(_) => {
            if let Some(key) = named_key(keys, proof) {
                visit.identify(&key);
            }
        }
    }
    found
}

/// The key that a request names, even if it is revoked.
fn named_key(keys: &Keys, proof: &Proof<'_>) -> Option<Key> {
    match proof {
        Proof::Signed(signature) => keys.config().keys.get(&signature.key()?).cloned(),
        Proof::Bearer(secret) => keys.named(secret),
    }
}

fn look_up(keys: &Keys, proof: &Proof<'_>, address: IpAddr) -> Result<Caller, Error> {
    let caller = match proof {
        Proof::Signed(signature) => signature.claimed(&keys.config(), wall_ms())?,
        Proof::Bearer(secret) => {
            let caller = keys.authenticate(secret)?;
            keys.rehash(secret, &caller.key);
            caller
        }
    };
    caller.check_address(address)?;
    Ok(caller)
}

async fn look_again(
    keys: &Keys,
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
    keys.reconsider(named_key(keys, proof).as_ref(), refusal)
        .await?;
    look_up(keys, proof, address)
}
