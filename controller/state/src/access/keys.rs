//! API keys: created, revoked for ever, and deleted once they are revoked.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use izar_common::clock::Hlc;
use izar_common::id::{Hash, KeyId, ProjectId, TenantId};
use izar_common::wire::Wire;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::policy::Policy;
use super::tenants::Project;
use crate::base::journal::Step;
use crate::base::rejection::{Refusal, Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Config, Event, State};

/// Stands for the only pepper of format 0, which had no name. A migration does not need that secret.
pub const UNNAMED_PEPPER: Hash = Hash([0; 32]);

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

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "state.keys.KeyStatus")]
pub enum KeyStatus {
    Active,
    /// Final: a revoked key never becomes active again.
    Revoked,
}

/// All keys. Copies of the configuration share them until a key changes.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    by_id: Arc<BTreeMap<KeyId, Key>>,
    /// The first reader computes it, outside of the state's lock.
    by_hash: Arc<OnceLock<HashMap<Hash, KeyId>>>,
}

/// A kind of administrative work.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "state.acts.Role")]
pub enum Role {
    /// Models, agents, GPUs, drains and backups.
    System,
    /// Tenants, projects, keys, word lists, certificates and erasure.
    Security,
    /// The audit trail and its legal holds.
    Audit,
}

impl Keys {
    /// The bearer key whose secret has this hash.
    pub fn with_hash(&self, hash: &Hash) -> Option<&KeyId> {
        let bearers = self.by_id.values().filter_map(|key| match key.credential {
            Credential::Bearer { secret_hash, .. } => Some((secret_hash, key.id.clone())),
            Credential::Pair { .. } => None,
        });
        self.by_hash.get_or_init(|| bearers.collect()).get(hash)
    }

    /// Stores a key's hash under another pepper.
    pub(crate) fn rehash(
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

    pub(crate) fn set_note(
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

    fn key_mut(&mut self, id: &KeyId) -> Result<&mut Key, Rejection> {
        self.get_mut(id)
            .ok_or_else(|| Rejection::UnknownKey(id.clone()))
    }
}

impl Config {
    /// A key's project, unless it is missing or belongs to another tenant. That happens if both sites create
    /// a project with the same name.
    pub fn project_of(&self, key: &Key) -> Option<&Project> {
        self.projects
            .get(&key.project)
            .filter(|project| project.tenant == key.tenant)
    }
}

impl Role {
    pub const ALL: [Self; 3] = [Self::System, Self::Security, Self::Audit];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Security => "security",
            Self::Audit => "audit",
        }
    }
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
    pub(crate) fn create_key(&mut self, step: &mut Step, key: &Key) -> Result<(), Rejection> {
        if self.config.project_of(key).is_none() || self.config.is_project_removed(&key.project) {
            return Err(Rejection::UnknownProject(key.project.to_string()));
        }
        if self.config.keys.contains_key(&key.id) {
            return Err(Rejection::KeyExists(key.id.clone()));
        }
        check_room(self.config.keys.len(), KEY_LIMIT, "keys")?;

        step.save(key);
        self.config.keys.insert(key.id.clone(), key.clone());
        let event = Event::KeyCreated {
            key: key.id.clone(),
            project: key.project.clone(),
            policy: key.policy.clone(),
        };
        self.audit(step, event);
        Ok(())
    }

    pub(crate) fn revoke_key(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        let key = self.config.keys.key_mut(id)?;
        if key.status == KeyStatus::Revoked {
            return Ok(());
        }
        key.status = KeyStatus::Revoked;
        step.save(key);
        self.audit(step, Event::KeyRevoked { key: id.clone() });
        Ok(())
    }

    /// Deletes a revoked key. Turns and the audit trail continue to name it.
    pub(crate) fn delete_key(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        if self.config.keys.key_mut(id)?.status != KeyStatus::Revoked {
            return Err(Rejection::KeyActive(id.clone()));
        }
        if let Some(key) = self.config.keys.remove(id) {
            step.delete(&key);
        }
        self.audit(step, Event::KeyDeleted { key: id.clone() });
        Ok(())
    }

    pub(crate) fn set_policy(
        &mut self,
        step: &mut Step,
        id: &KeyId,
        policy: &Policy,
    ) -> Result<(), Rejection> {
        self.check_active(id)?;
        let key = self.config.keys.key_mut(id)?;
        let before = std::mem::replace(&mut key.policy, policy.clone());
        step.save(key);
        let event = Event::PolicySet {
            key: id.clone(),
            before: before.into(),
            after: policy.clone().into(),
        };
        self.audit(step, event);
        Ok(())
    }

    pub(crate) fn add_secret(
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
        step.save(self.config.keys.key_mut(id)?);
        self.audit(step, Event::SecretAdded { key: id.clone() });
        Ok(())
    }

    pub(crate) fn retire_secret(&mut self, step: &mut Step, id: &KeyId) -> Result<(), Rejection> {
        let secrets = self.secrets_mut(id)?;
        if secrets.len() < 2 {
            return Err(Rejection::LastSecret(id.clone()));
        }
        secrets.remove(0);
        step.save(self.config.keys.key_mut(id)?);
        self.audit(step, Event::SecretRetired { key: id.clone() });
        Ok(())
    }

    pub(crate) fn check_active(&self, id: &KeyId) -> Result<(), Rejection> {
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
        match &mut self.config.keys.key_mut(id)?.credential {
            Credential::Pair { secrets } => Ok(secrets),
            Credential::Bearer { .. } => Err(Rejection::NotPair(id.clone())),
        }
    }
}

impl Deref for Keys {
    type Target = BTreeMap<KeyId, Key>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl DerefMut for Keys {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.by_hash = Arc::default();
        Arc::make_mut(&mut self.by_id)
    }
}

impl PartialEq for Keys {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for Keys {}
