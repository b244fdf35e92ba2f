//! Finds the secrets in the replicated state that are not under the current master key.

use std::collections::BTreeMap;

use izar_common::seal::audit::AuditKey;
use izar_state::Credential;
use izar_state::access::keys;
use izar_state::cluster::master_keys::Resealed;
use izar_state::sites::decisions::{Carried, Subject};

use super::Parts;
use crate::kms::{WRAPPED_BY_MASTER, carried_context};

/// What a look at all secrets has found.
#[derive(Default)]
pub(super) struct Secrets {
    pub checked: u64,
    /// No accepted key opens them, so they hold none back.
    pub unreadable: u64,
    pub stale: Vec<Resealed>,
}

/// Seals them again, without storing the result.
pub(super) fn reseal(parts: &Parts) -> Secrets {
    let master = &parts.master_key;
    let config = parts.raft.config().borrow().clone();
    let (carried, models): (BTreeMap<_, _>, Vec<_>) = parts.raft.state().read(|state| {
        let carried = state.carried_keys();
        let models = state.imported_model_keys();
        (
            carried
                .map(|(id, key)| (id.clone(), key.to_vec()))
                .collect(),
            models.map(|(id, key)| (id, key.clone())).collect(),
        )
    });

    let mut found = Secrets::default();
    for key in config.keys.values() {
        let Credential::Pair { secrets } = &key.credential else {
            continue;
        };
        for secret in secrets {
            let resealed = master.reseal(keys::access_key(&key.id).as_bytes(), secret);
            found.note(Subject::Key(key.id.clone()), secret, resealed);
        }
    }
    for key in config.text_keys.values() {
        let resealed = parts.keyring.reseal(&key.tenant, &key.id.0, &key.sealed);
        found.note(Subject::TextKey(key.id), &key.sealed, resealed);
    }
    for (id, sealed) in &carried {
        let resealed = master.reseal(&carried_context(id), sealed);
        found.note(Subject::Carried(id.clone()), sealed, resealed);
    }
    for (revision, wrapped) in models {
        let id = Carried::Model(revision);
        if wrapped.kms_key.is_none() && !carried.contains_key(&id) {
            let resealed = master.reseal(WRAPPED_BY_MASTER, &wrapped.bytes);
            found.note(Subject::Carried(id), &[], resealed);
        }
    }
    for earlier in master.accepted().skip(1) {
        let audit = AuditKey::new(earlier);
        let id = Carried::Audit {
            fingerprint: earlier.fingerprint(),
            public_key: audit.public(),
        };
        if config.master_keys.in_use.contains(&earlier.fingerprint()) && !carried.contains_key(&id)
        {
            found.stale.push(Resealed {
                sealed: master.seal(&carried_context(&id), &audit.digest_key().0),
                subject: Subject::Carried(id),
                was: Vec::new(),
            });
        }
    }
    found
}

impl Secrets {
    fn note<E>(&mut self, subject: Subject, was: &[u8], resealed: Result<Option<Vec<u8>>, E>) {
        self.checked += 1;
        match resealed {
            Ok(Some(sealed)) => self.stale.push(Resealed {
                subject,
                was: was.to_vec(),
                sealed,
            }),
            Ok(None) => {}
            Err(_) => self.unreadable += 1,
        }
    }
}
