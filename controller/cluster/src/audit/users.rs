//! Turns the name of an end user into the digests that records and stored turns have.
//!
//! A digest differs between projects, and between master keys. The keys of earlier digests are carried over
//! (`signers`), so a name still finds all of them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use izar_common::blob;
use izar_common::id::{Hash, ProjectId, TenantId};
use izar_common::seal::DataKey;
use izar_common::seal::audit::AuditKey;
use izar_state::turns::user::EndUserDigest;
use serde::{Deserialize, Serialize};

use super::AuditTrail;

/// The longest name. Coding tools send a JSON object of about 200 bytes as one.
pub const MAX_END_USER_NAME_BYTES: usize = 1024;

/// The SHA-256 of a name. Names are easy to guess, so it is stored only within sealed texts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndUserNameHash(pub [u8; 32]);

/// Finds an end user's records under every master key that the cluster has had.
#[derive(Debug, Clone)]
pub struct EndUserAuditRecordMatcher {
    user: EndUserNameHash,
    keys: Vec<DataKey>,
    /// For the records that name only a project.
    tenants: BTreeMap<ProjectId, TenantId>,
}

impl AuditTrail {
    /// The digest for a new record.
    pub fn user_digest(
        &self,
        tenant: &TenantId,
        project: &str,
        user: EndUserNameHash,
    ) -> EndUserDigest {
        self.key()
            .digest(tenant, user.hash_in_project(project))
            .into()
    }

    /// Builds the matcher for a user's records, as far as this controller has applied the log.
    pub fn user_matcher(&self, user: EndUserNameHash) -> EndUserAuditRecordMatcher {
        let others = self.other_keys().into_values().map(|(_, key)| key);
        let keys = others.chain([self.key().digest_key()]).collect();
        let config = self.0.raft.config().borrow().clone();
        let projects = config.projects.values();
        let tenants = projects
            .map(|project| (project.id.clone(), project.tenant.clone()))
            .collect();
        EndUserAuditRecordMatcher {
            user,
            keys,
            tenants,
        }
    }
}

impl EndUserAuditRecordMatcher {
    pub(super) fn tenant_of(&self, project: &str) -> Option<&TenantId> {
        self.tenants.get(project)
    }

    /// All digests that the user can have in a project.
    pub fn digests(&self, tenant: &TenantId, project: &str) -> Vec<EndUserDigest> {
        let hash = self.user.hash_in_project(project);
        let digest = |key| AuditKey::digest_with(key, tenant, hash).into();
        self.keys.iter().map(digest).collect()
    }
}

impl EndUserNameHash {
    fn hash_in_project(self, project: &str) -> Hash {
        blob::hash(&[b"end user", &self.0[..], project.as_bytes()].concat())
    }
}

impl FromStr for EndUserNameHash {
    type Err = String;

    /// The error does not repeat the name.
    fn from_str(name: &str) -> Result<Self, String> {
        match name.len() {
            1..=MAX_END_USER_NAME_BYTES => Ok(Self(blob::hash(name.as_bytes()).0)),
            bytes => Err(format!(
                "an end user's name must have 1 to {MAX_END_USER_NAME_BYTES} bytes, not {bytes}"
            )),
        }
    }
}

impl fmt::Debug for EndUserNameHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EndUser")
    }
}
