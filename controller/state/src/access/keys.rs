//! API keys. Revocation is permanent, and only a revoked key can be deleted.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use izar_common::clock::Hlc;
use izar_common::id::{ApiKeyId, Hash, ProjectId, TenantId};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::policy::Policy;
use super::tenants::Project;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, CrossSiteRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// Stands for the only pepper of format 0, which had no id. A migration does not need that secret.
pub const FORMAT0_PEPPER_ID: Hash = Hash([0; 32]);

/// API keys per site, including revoked ones that are not deleted. Every member holds them all in memory, and copies
/// them on a change.
pub const MAX_API_KEYS: usize = 10_000;

/// A bearer key or a key pair. Its secret is shown once, when it is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    pub id: ApiKeyId,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub credential: ApiKeyCredential,
    pub policy: Policy,
    /// Requests that may run at once through one controller.
    pub max_concurrent: u32,
    pub status: ApiKeyStatus,
    pub created: Hlc,
    /// What it is for, in its owner's words.
    pub note: String,
    /// Its roles in the admin API and the console. They never change.
    pub roles: BTreeSet<AdminRole>,
}

/// How a client proves that it has a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiKeyCredential {
    /// The client sends the key itself.
    Bearer {
        /// HMAC-SHA256 of the key under the cluster's pepper.
        secret_hash: Hash,
        /// The id of that pepper.
        pepper: Hash,
    },
    /// The client signs its requests.
    Pair {
        /// One secret, or two during a rotation, oldest first. Verifying a signature needs the secret
        /// itself, so they are sealed under the master key, with the access key as their context.
        secrets: Vec<Vec<u8>>,
    },
}

/// The public half of a key pair: `AK_` and the digits of its id.
pub fn access_key(id: &ApiKeyId) -> String {
    id.as_str().replacen("key-", "AK_", 1)
}

/// The key id that an access key stands for.
pub fn id_of_access_key(access_key: &str) -> Option<ApiKeyId> {
    ApiKeyId::new(&format!("key-{}", access_key.strip_prefix("AK_")?)).ok()
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum ApiKeyStatus {
    Active,
    /// Final: a revoked key never becomes active again.
    Revoked,
}

/// All API keys. Copies of the configuration share them until a key changes.
#[derive(Debug, Clone, Default)]
pub struct ApiKeyTable {
    by_id: Arc<BTreeMap<ApiKeyId, ApiKey>>,
    /// The first reader builds this index, outside of the state's lock.
    by_hash: Arc<OnceLock<HashMap<Hash, ApiKeyId>>>,
}

/// A kind of administrative work.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum AdminRole {
    /// Models, agents, GPUs, drains and backups.
    System,
    /// Tenants, projects, keys, word lists, certificates and erasure.
    Security,
    /// The audit trail and its legal holds.
    Audit,
}

impl ApiKeyTable {
    /// The bearer key whose secret has this hash.
    pub fn id_by_hash(&self, hash: &Hash) -> Option<&ApiKeyId> {
        let bearers = self.by_id.values().filter_map(|key| match key.credential {
            ApiKeyCredential::Bearer { secret_hash, .. } => Some((secret_hash, key.id.clone())),
            ApiKeyCredential::Pair { .. } => None,
        });
        self.by_hash.get_or_init(|| bearers.collect()).get(hash)
    }

    /// Stores a key's hash under another pepper.
    pub(crate) fn rehash(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
        secret_hash: Hash,
        pepper: Hash,
    ) -> Result<(), CommandRejection> {
        let key = self.key_mut(id)?;
        let rehashed = ApiKeyCredential::Bearer {
            secret_hash,
            pepper,
        };
        if key.credential != rehashed {
            key.credential = rehashed;
            journal.save(key);
        }
        Ok(())
    }

    pub(crate) fn set_note(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
        note: &str,
    ) -> Result<(), CommandRejection> {
        let key = self.key_mut(id)?;
        key.note = note.to_owned();
        journal.save(key);
        Ok(())
    }

    fn key_mut(&mut self, id: &ApiKeyId) -> Result<&mut ApiKey, CommandRejection> {
        self.get_mut(id)
            .ok_or_else(|| CommandRejection::UnknownKey(id.clone()))
    }
}

impl ReplicatedConfig {
    /// A key's project, unless it is missing or belongs to another tenant. That happens if both sites create
    /// a project with the same name.
    pub fn project_of(&self, key: &ApiKey) -> Option<&Project> {
        self.projects
            .get(&key.project)
            .filter(|project| project.tenant == key.tenant)
    }
}

impl AdminRole {
    pub const ALL: [Self; 3] = [Self::System, Self::Security, Self::Audit];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Security => "security",
            Self::Audit => "audit",
        }
    }
}

impl WireMessage for ApiKey {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 3;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ApiKey {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.keys.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.keys.insert(self.id.clone(), self);
        Ok(())
    }
}

impl ReplicatedState {
    pub(crate) fn create_key(
        &mut self,
        journal: &mut ApplyJournal,
        key: &ApiKey,
    ) -> Result<(), CommandRejection> {
        if self.config.project_of(key).is_none() || self.config.is_project_removed(&key.project) {
            return Err(CommandRejection::UnknownProject(key.project.to_string()));
        }
        if self.config.keys.contains_key(&key.id) {
            return Err(CommandRejection::KeyExists(key.id.clone()));
        }
        check_capacity(self.config.keys.len(), MAX_API_KEYS, "keys")?;

        journal.save(key);
        self.config.keys.insert(key.id.clone(), key.clone());
        let event = AuditEvent::KeyCreated {
            key: key.id.clone(),
            project: key.project.clone(),
            policy: key.policy.clone(),
        };
        self.audit(journal, event);
        Ok(())
    }

    pub(crate) fn revoke_key(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
    ) -> Result<(), CommandRejection> {
        let key = self.config.keys.key_mut(id)?;
        if key.status == ApiKeyStatus::Revoked {
            return Ok(());
        }
        key.status = ApiKeyStatus::Revoked;
        journal.save(key);
        self.audit(journal, AuditEvent::KeyRevoked { key: id.clone() });
        Ok(())
    }

    /// Deletes a revoked key. Turns and the audit trail continue to name it.
    pub(crate) fn delete_key(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
    ) -> Result<(), CommandRejection> {
        if self.config.keys.key_mut(id)?.status != ApiKeyStatus::Revoked {
            return Err(CommandRejection::KeyActive(id.clone()));
        }
        if let Some(key) = self.config.keys.remove(id) {
            journal.delete(&key);
        }
        self.audit(journal, AuditEvent::KeyDeleted { key: id.clone() });
        Ok(())
    }

    pub(crate) fn set_policy(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
        policy: &Policy,
    ) -> Result<(), CommandRejection> {
        self.check_key_active(id)?;
        let key = self.config.keys.key_mut(id)?;
        let before = std::mem::replace(&mut key.policy, policy.clone());
        journal.save(key);
        let event = AuditEvent::PolicySet {
            key: id.clone(),
            before: before.into(),
            after: policy.clone().into(),
        };
        self.audit(journal, event);
        Ok(())
    }

    pub(crate) fn add_secret(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
        sealed: &[u8],
    ) -> Result<(), CommandRejection> {
        let secrets = self.secrets_mut(id)?;
        if secrets.len() > 1 {
            return Err(CommandRejection::TwoSecrets(id.clone()));
        }
        secrets.push(sealed.to_vec());
        journal.save(self.config.keys.key_mut(id)?);
        self.audit(journal, AuditEvent::SecretAdded { key: id.clone() });
        Ok(())
    }

    pub(crate) fn retire_secret(
        &mut self,
        journal: &mut ApplyJournal,
        id: &ApiKeyId,
    ) -> Result<(), CommandRejection> {
        let secrets = self.secrets_mut(id)?;
        if secrets.len() < 2 {
            return Err(CommandRejection::LastSecret(id.clone()));
        }
        secrets.remove(0);
        journal.save(self.config.keys.key_mut(id)?);
        self.audit(journal, AuditEvent::SecretRetired { key: id.clone() });
        Ok(())
    }

    pub(crate) fn check_key_active(&self, id: &ApiKeyId) -> Result<(), CommandRejection> {
        if self.is_catching_up() {
            return Err(CrossSiteRejection::CatchingUp.into());
        }
        match self.config.keys.get(id).map(|key| key.status) {
            Some(ApiKeyStatus::Active) => Ok(()),
            Some(ApiKeyStatus::Revoked) => Err(CommandRejection::KeyRevoked(id.clone())),
            None => Err(CommandRejection::UnknownKey(id.clone())),
        }
    }

    fn secrets_mut(&mut self, id: &ApiKeyId) -> Result<&mut Vec<Vec<u8>>, CommandRejection> {
        self.check_key_active(id)?;
        match &mut self.config.keys.key_mut(id)?.credential {
            ApiKeyCredential::Pair { secrets } => Ok(secrets),
            ApiKeyCredential::Bearer { .. } => Err(CommandRejection::NotPair(id.clone())),
        }
    }
}

impl Deref for ApiKeyTable {
    type Target = BTreeMap<ApiKeyId, ApiKey>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl DerefMut for ApiKeyTable {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.by_hash = Arc::default();
        Arc::make_mut(&mut self.by_id)
    }
}

impl PartialEq for ApiKeyTable {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for ApiKeyTable {}
