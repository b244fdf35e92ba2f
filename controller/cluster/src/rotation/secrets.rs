//! Finds the secrets in the replicated state that are not under the current master key.

use std::collections::BTreeMap;

use izar_common::seal::audit::AuditKey;
use izar_state::ApiKeyCredential;
use izar_state::access::keys;
use izar_state::cluster::master_keys::ResealedSecret;
use izar_state::sites::decisions::{RewrappedKeyId, SettingId};

use super::KeyRotationDeps;
use crate::kms::{DATA_KEY_AAD, rewrapped_key_aad};

/// The result of a scan of all secrets.
#[derive(Default)]
pub(super) struct ResealSecretsOutcome {
    pub checked: u64,
    /// The secrets that no accepted key opens. They keep no old key from being retired.
    pub unreadable: u64,
    pub stale: Vec<ResealedSecret>,
}

/// Seals the secrets again, without storing the result.
pub(super) fn reseal(deps: &KeyRotationDeps) -> ResealSecretsOutcome {
    let master = &deps.master_key;
    let config = deps.raft.config().borrow().clone();
    let (rewrapped_keys, models): (BTreeMap<_, _>, Vec<_>) = deps.raft.state().read(|state| {
        let rewrapped_keys = state.carried_keys();
        let models = state.imported_model_keys();
        (
            rewrapped_keys
                .map(|(id, key)| (id.clone(), key.to_vec()))
                .collect(),
            models.map(|(id, key)| (id, key.clone())).collect(),
        )
    });

    let mut outcome = ResealSecretsOutcome::default();
    for key in config.keys.values() {
        let ApiKeyCredential::Pair { secrets } = &key.credential else {
            continue;
        };
        for secret in secrets {
            let resealed = master.reseal(keys::access_key(&key.id).as_bytes(), secret);
            outcome.record(SettingId::Key(key.id.clone()), secret, resealed);
        }
    }
    for key in config.text_keys.values() {
        let resealed = deps.keyring.reseal(&key.tenant, &key.id.0, &key.sealed);
        outcome.record(SettingId::TextKey(key.id), &key.sealed, resealed);
    }
    for (id, sealed) in &rewrapped_keys {
        let resealed = master.reseal(&rewrapped_key_aad(id), sealed);
        outcome.record(SettingId::Carried(id.clone()), sealed, resealed);
    }
    for (revision, wrapped) in models {
        let id = RewrappedKeyId::Model(revision);
        if wrapped.kms_key.is_none() && !rewrapped_keys.contains_key(&id) {
            let resealed = master.reseal(DATA_KEY_AAD, &wrapped.bytes);
            outcome.record(SettingId::Carried(id), &[], resealed);
        }
    }
    for earlier in master.accepted().skip(1) {
        let audit = AuditKey::new(earlier);
        let id = RewrappedKeyId::Audit {
            fingerprint: earlier.fingerprint(),
            public_key: audit.public_key(),
        };
        if config.master_keys.in_use.contains(&earlier.fingerprint())
            && !rewrapped_keys.contains_key(&id)
        {
            outcome.stale.push(ResealedSecret {
                sealed: master.seal(&rewrapped_key_aad(&id), &audit.digest_key().0),
                subject: SettingId::Carried(id),
                was: Vec::new(),
            });
        }
    }
    outcome
}

impl ResealSecretsOutcome {
    fn record<E>(
        &mut self,
        setting_id: SettingId,
        old_sealed: &[u8],
        resealed: Result<Option<Vec<u8>>, E>,
    ) {
        self.checked += 1;
        match resealed {
            Ok(Some(sealed)) => self.stale.push(ResealedSecret {
                subject: setting_id,
                was: old_sealed.to_vec(),
                sealed,
            }),
            Ok(None) => {}
            Err(_) => self.unreadable += 1,
        }
    }
}
