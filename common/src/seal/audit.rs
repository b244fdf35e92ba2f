//! The keys of the audit trail: one signs it (Ed25519), and one makes the digests of prompts and answers.
//!
//! Both derive from the master key, so they are the same at both sites and after a restore.

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DataKey, HmacPepper, MasterKey};
use crate::id::{Hash, TenantId};

/// The secret keys of the audit trail.
#[derive(Debug)]
pub struct AuditKey {
    signing_key: Ed25519KeyPair,
    digest_pepper: HmacPepper,
}

/// An Ed25519 signature as its two halves, R and S.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditSignature([Hash; 2]);

impl AuditKey {
    pub fn new(master: &MasterKey) -> Self {
        let derived = |purpose: &[u8]| to_hash(master.derive(&[purpose]).as_ref()).0;
        Self {
            signing_key: Ed25519KeyPair::from_seed_unchecked(&derived(b"audit signatures"))
                .expect("any 32 bytes are a seed"),
            digest_pepper: HmacPepper::from_bytes(derived(b"audit digests")),
        }
    }

    pub fn public_key(&self) -> Hash {
        to_hash(self.signing_key.public_key().as_ref())
    }

    pub fn sign(&self, message: &str) -> AuditSignature {
        let signature = self.signing_key.sign(message.as_bytes());
        let (r, s) = signature.as_ref().split_at(32);
        AuditSignature([r, s].map(to_hash))
    }

    /// Turns the SHA-256 of a text into a digest that is useless for guessing the text, and differs
    /// between tenants.
    pub fn digest(&self, tenant: &TenantId, sha256: Hash) -> Hash {
        digest(&self.digest_pepper, tenant, sha256)
    }

    /// The key of the digests. It outlives its master key, because records never change.
    pub fn digest_key(&self) -> DataKey {
        DataKey(self.digest_pepper.bytes)
    }

    /// Like [`AuditKey::digest`], with an earlier [`AuditKey::digest_key`].
    pub fn digest_with(key: &DataKey, tenant: &TenantId, sha256: Hash) -> Hash {
        digest(&HmacPepper::from_bytes(key.0), tenant, sha256)
    }
}

impl AuditSignature {
    /// Whether the owner of `public_key` has signed `message`.
    pub fn is_valid_for(&self, message: &str, public_key: Hash) -> bool {
        let signature = self.0.map(|half| half.0);
        UnparsedPublicKey::new(&ED25519, public_key.0)
            .verify(message.as_bytes(), signature.as_flattened())
            .is_ok()
    }
}

fn digest(key: &HmacPepper, tenant: &TenantId, sha256: Hash) -> Hash {
    key.keyed_hash_of(&[tenant.as_str().as_bytes(), &sha256.0])
}

fn to_hash(slice: &[u8]) -> Hash {
    Hash(slice.try_into().expect("it has 32 bytes"))
}
