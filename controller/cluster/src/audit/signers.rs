//! The audit keys of other master keys, which signed parts of the trail.
//!
//! Auditors trust only the current key. It signs the list of the others, in exports and proofs.

use std::collections::BTreeMap;

use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_common::id::{Hash, TenantId};
use izar_common::seal::DataKey;
use izar_common::seal::audit::AuditKey;
use izar_state::sites::decisions::RewrappedKeyId;

use super::AuditTrail;
use crate::kms::rewrapped_key_aad;

impl AuditTrail {
    /// The keys besides [`AuditTrail::key`] that may have signed checkpoints.
    pub fn other_signers(&self) -> Vec<AuditCheckpointSignerKey> {
        let (site, keys) = self
            .0
            .raft
            .state()
            .read(|state| (state.site().clone(), state.master_keys().clone()));
        let signer = |(fingerprint, (public_key, _)): (String, (Hash, DataKey))| {
            let last = keys.retired.get(&fingerprint);
            AuditCheckpointSignerKey {
                public_key,
                until: last.map(|last| (site.clone(), *last)).into_iter().collect(),
            }
        };
        self.other_keys().into_iter().map(signer).collect()
    }

    /// The digests that a text has in records which were written under other master keys.
    pub fn other_digests(&self, tenant: &TenantId, sha256: Hash) -> Vec<Hash> {
        let keys = self.other_keys().into_values();
        keys.map(|(_, key)| AuditKey::digest_with(&key, tenant, sha256))
            .collect()
    }

    /// The public key and the digest key of every other master key, by its fingerprint.
    pub(super) fn other_keys(&self) -> BTreeMap<String, (Hash, DataKey)> {
        let master = &self.0.master_key;
        let mut keys = BTreeMap::new();
        let in_use = self.0.raft.state().read(|state| {
            for (id, sealed) in state.carried_keys() {
                // Opening the sealed key also shows that the cluster has stored this public key.
                if let RewrappedKeyId::Audit {
                    fingerprint,
                    public_key,
                } = id
                    && let Ok(opened) = master.open(&rewrapped_key_aad(id), sealed)
                    && let Ok(bytes) = opened.try_into()
                {
                    keys.insert(fingerprint.clone(), (*public_key, DataKey(bytes)));
                }
            }
            state.master_keys().in_use.clone()
        });
        for key in master
            .accepted()
            .filter(|key| in_use.contains(&key.fingerprint()))
        {
            let audit = AuditKey::new(key);
            keys.insert(key.fingerprint(), (audit.public_key(), audit.digest_key()));
        }
        keys.remove(&master.fingerprint());
        keys
    }
}

/// The signers of the trails that a site has copied. It knows where a replaced key stopped only in its own trail, and
/// its ended lives have the same name, but numbers of their own.
pub(super) fn for_copies(signers: &[AuditCheckpointSignerKey]) -> Vec<AuditCheckpointSignerKey> {
    let unbounded = |signer: &AuditCheckpointSignerKey| AuditCheckpointSignerKey {
        public_key: signer.public_key,
        until: BTreeMap::new(),
    };
    signers.iter().map(unbounded).collect()
}
