//! API keys: created, revoked for ever, and deleted once they are revoked.

use std::collections::BTreeSet;

use izar_common::clock::Hlc;
use izar_common::id::{Hash, KeyId, ProjectId, TenantId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::acts::Role;
use crate::policy::Policy;
use crate::rejection::Refusal;
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::{State, Step, audit, check_room};

/// Keys of a site, revoked ones included until they are deleted: every member holds them all in
/// memory, and copies them on a change.
pub const KEY_LIMIT: usize = 10_000;

/// A bearer key or a key pair. Its secret is shown once, when it is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub id: KeyId,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub credential: Credential,
    pub policy: Policy,
    /// Requests that may run at once through one controller.
    pub max_concurrent: u32,
    pub status: KeyStatus,
    pub created: Hlc,
    /// What it is for, in its owner's words.
    pub note: String,
    /// Its roles in the admin API and the console. They never change.
    pub roles: BTreeSet<Role>,
}

/// How a client proves that it has a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// It sends the key.
    Bearer {
        /// HMAC-SHA256 of the key under the cluster's pepper.
        secret_hash: Hash,
        /// The name of that pepper.
        pepper: Hash,
    },
    /// It signs its requests.
    Pair {
        /// One secret, or two during a rotation, oldest first. Verifying a signature needs the secret
        /// itself, so they are sealed under the master key, with the access key as their context.
        secrets: Vec<Vec<u8>>,
    },
}

/// The public half of a key pair: `AK_` and the digits of its id.
pub fn access_key(id: &KeyId) -> String {
    id.as_str().replacen("key-", "AK_", 1)
}

/// The id behind an access key.
pub fn id_of(access_key: &str) -> Option<KeyId> {
    KeyId::new(&format!("key-{}", access_key.strip_prefix("AK_")?)).ok()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyStatus {
    Active,
    /// Final: a revoked key never becomes active again.
    Revoked,
}

impl Wire for Key {
    const TYPE: u16 = rows::FIRST_TYPE + 3;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Key {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.keys.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.keys.insert(self.id.clone(), self);
        Ok(())
    }
}

impl State {
    pub(super) fn create_key(&mut self, step: &mut Step, key: &Key) -> Result<(), Rejection> {
        if self.config.project_of(key).is_none() || self.config.is_project_removed(&key.project) {
            return Err(Rejection::UnknownProject(key.project.to_string()));
        }
        if self.config.keys.contains_key(&key.id) {
            return Err(Rejection::KeyExists(key.id.clone()));
        }
        check_room(self.config.keys.len(), KEY_LIMIT, "keys")?;

        step.save(key);
        self.config.keys.insert(key.id.clone(), key.clone());
        let event = audit::Event::KeyCreated {
            key: key.id.clone(),
            project: key.project.clone(),
            policy: key.policy.clone(),
        };
        self.audit(step, event);
        Ok(())
    }

    pub(super) fn revoke_key(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        let key = self.key_mut(id)?;
        if key.status == KeyStatus::Revoked {
            return Ok(());
        }
        key.status = KeyStatus::Revoked;
        step.save(key);
        self.audit(step, audit::Event::KeyRevoked { key: id.clone() });
        Ok(())
    }

    /// Stores a key's hash under another pepper.
    pub(super) fn rehash_key(
        &mut self,
        step: &mut Step,
        id: &KeyId,
        secret_hash: Hash,
        pepper: Hash,
    ) -> Result<(), Rejection> {
        let key = self.key_mut(id)?;
        let rehashed = Credential::Bearer {
            secret_hash,
            pepper,
        };
        if key.credential != rehashed {
            key.credential = rehashed;
            step.save(key);
        }
        Ok(())
    }

    /// Deletes a revoked key. Turns and the audit trail continue to name it.
    pub(super) fn delete_key(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        if self.key_mut(id)?.status != KeyStatus::Revoked {
            return Err(Rejection::KeyActive(id.clone()));
        }
        if let Some(key) = self.config.keys.remove(id) {
            step.delete(&key);
            self.meters.forget(step, id);
        }
        self.audit(step, audit::Event::KeyDeleted { key: id.clone() });
        Ok(())
    }

    pub(super) fn set_policy(
        &mut self,
        step: &mut Step,
        id: &KeyId,
        policy: &Policy,
    ) -> Result<(), Rejection> {
        self.check_active(id)?;
        let key = self.key_mut(id)?;
        let before = std::mem::replace(&mut key.policy, policy.clone());
        step.save(key);
        let event = audit::Event::PolicySet {
            key: id.clone(),
            before: before.into(),
            after: policy.clone().into(),
        };
        self.audit(step, event);
        Ok(())
    }

    pub(super) fn set_note(
        &mut self,
        step: &mut Step,
        id: &KeyId,
        note: &str,
    ) -> Result<(), Rejection> {
        let key = self.key_mut(id)?;
        key.note = note.to_owned();
        step.save(key);
        Ok(())
    }

    pub(super) fn add_secret(
        &mut self,
        step: &mut Step,
        id: &KeyId,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let secrets = self.secrets_mut(id)?;
        if secrets.len() > 1 {
            return Err(Rejection::TwoSecrets(id.clone()));
        }
        secrets.push(sealed.to_vec());
        step.save(self.key_mut(id)?);
        self.audit(step, audit::Event::SecretAdded { key: id.clone() });
        Ok(())
    }

    pub(super) fn retire_secret(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        let secrets = self.secrets_mut(id)?;
        if secrets.len() < 2 {
            return Err(Rejection::LastSecret(id.clone()));
        }
        secrets.remove(0);
        step.save(self.key_mut(id)?);
        self.audit(step, audit::Event::SecretRetired { key: id.clone() });
        Ok(())
    }

    pub(super) fn check_active(&self, id: &KeyId) -> Result<(), Rejection> {
        if self.is_catching_up() {
            return Err(Refusal::CatchingUp.into());
        }
        match self.config.keys.get(id).map(|key| key.status) {
            Some(KeyStatus::Active) => Ok(()),
            Some(KeyStatus::Revoked) => Err(Rejection::KeyRevoked(id.clone())),
            None => Err(Rejection::UnknownKey(id.clone())),
        }
    }

    fn secrets_mut(&mut self, id: &KeyId) -> Result<&mut Vec<Vec<u8>>, Rejection> {
        self.check_active(id)?;
        match &mut self.key_mut(id)?.credential {
            Credential::Pair { secrets } => Ok(secrets),
            Credential::Bearer { .. } => Err(Rejection::NotPair(id.clone())),
        }
    }

    fn key_mut(&mut self, id: &KeyId) -> Result<&mut Key, Rejection> {
        self.config
            .keys
            .get_mut(id)
            .ok_or_else(|| Rejection::UnknownKey(id.clone()))
    }
}
