//! Finds the caller of a request by its API key, and checks its scopes.
//!
//! The key itself is hashed at once, compared only as a hash, and appears nowhere else.

use std::net::IpAddr;

use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, DeploymentId, TenantId, WorkerId};
use izar_common::seal::{HmacPepper, PepperRotationSlot};
use izar_state::access::nonces::RequestNonce;
use izar_state::access::policy::{ApiOperationScope, Policy};
use izar_state::command::Command;
use izar_state::sites::{CrossSiteRejection, PartnerReplicationMode};
use izar_state::{ApiKey, ApiKeyCredential, ApiKeyStatus, Project, ReplicatedConfig};

use crate::error::Error;
use crate::request_context::RequestContext;

/// Who sent a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiCaller {
    pub tenant: TenantId,
    /// The tenant's share when workers are scarce.
    pub weight: u32,
    pub project: Project,
    pub key: ApiKey,
    /// The tenant's time zone.
    pub time_zone: String,
    /// Whether its project or its tenant has a monthly budget.
    has_budget: bool,
    /// Whether the tenant's stored turns wait for the other site.
    pub stored_turn_replication: PartnerReplicationMode,
    /// The nonce of a signed request or of a line of a batch, until it is used up.
    pub nonce: Option<RequestNonce>,
    /// The scopes that were checked for a client's request; `None` for background work, which has a `BackgroundJobAuthorization`
    /// instead.
    pub grant: Option<AccessRecheckInputs>,
    /// The replica that an administrator has chosen for this request.
    pub pinned_replica: Option<Box<PinnedReplica>>,
    /// The Raft index of the configuration in which the key was found.
    pub(crate) config_index: u64,
}

/// The only replica of a deployment that may answer a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedReplica {
    pub deployment: DeploymentId,
    pub worker: WorkerId,
}

/// What was checked when a request arrived, so that `keys` can check it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessRecheckInputs {
    /// `None`: any valid key may call.
    pub operation: Option<ApiOperationScope>,
    pub address: IpAddr,
    /// Which of a key pair's secrets signed the request.
    pub secret_index: Option<usize>,
}

impl ApiCaller {
    /// The caller with this key, if the key is active.
    pub fn from_key_id(id: &ApiKeyId, config: &ReplicatedConfig) -> Result<Self, Error> {
        check_caught_up(config)?;
        let key = config
            .keys
            .get(id)
            .filter(|key| key.status == ApiKeyStatus::Active)
            .ok_or(Error::InvalidApiKey)?;
        let project = config.project_of(key).ok_or(Error::InvalidApiKey)?;
        let tenant = config
            .tenants
            .get(&project.tenant)
            .ok_or(Error::InvalidApiKey)?;
        Ok(Self {
            tenant: tenant.id.clone(),
            weight: tenant.weight,
            project: project.clone(),
            key: key.clone(),
            time_zone: tenant.time_zone.clone(),
            has_budget: config.budgets_of(&project.id, &tenant.id).next().is_some(),
            stored_turn_replication: tenant.replicated,
            nonce: None,
            grant: None,
            pinned_replica: None,
            config_index: config.applied,
        })
    }

    /// The policies of its key and of its project.
    pub fn policies(&self) -> [&Policy; 2] {
        [&self.key.policy, &self.project.policy]
    }

    /// Whether its key, its project or its tenant has a quota.
    pub fn has_quota(&self) -> bool {
        self.has_budget || self.policies().into_iter().any(Policy::has_quota)
    }

    /// Whether one of its quotas counts tokens, by the day or by the month.
    pub fn has_token_quota(&self) -> bool {
        let mut policies = self.policies().into_iter();
        self.has_budget || policies.any(|policy| policy.tokens_per_day.is_some())
    }

    /// Whether both its key and its project allow an operation.
    pub fn is_allowed(&self, operation: ApiOperationScope) -> bool {
        self.policies()
            .iter()
            .all(|policy| policy.allows(operation))
    }

    /// Checks the scopes that a request needs, and remembers them.
    pub fn authorize(&mut self, grant: AccessRecheckInputs, now_ms: u64) -> Result<(), Error> {
        self.grant = Some(grant);
        match grant.operation {
            Some(operation) => self.check_scopes(operation, grant.address, now_ms),
            None => self.check_validity(grant.address, now_ms),
        }
    }

    /// Checks every scope but that of models, which is checked when the model is resolved.
    pub fn check_scopes(
        &self,
        operation: ApiOperationScope,
        address: IpAddr,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.check_address(address)?;
        self.check_background_scopes(operation, now_ms)
    }

    /// Like [`ApiCaller::check_scopes`], for a request that may be an internal one.
    pub fn check_request_scopes(
        &self,
        operation: ApiOperationScope,
        ctx: &RequestContext,
    ) -> Result<(), Error> {
        match ctx.address {
            Some(address) => self.check_scopes(operation, address, wall_ms()),
            None => self.check_background_scopes(operation, wall_ms()),
        }
    }

    /// Like [`ApiCaller::check_scopes`], for work that has no connection.
    pub fn check_background_scopes(
        &self,
        operation: ApiOperationScope,
        now_ms: u64,
    ) -> Result<(), Error> {
        self.check_expiry(now_ms)?;
        for policy in self.policies() {
            if !policy.allows(operation) {
                let what = format!("the operation `{}`", operation.as_str());
                return Err(Error::OutOfScope { what });
            }
        }
        Ok(())
    }

    /// Checks that the key may be used at all, from this address and at this time.
    pub fn check_validity(&self, address: IpAddr, now_ms: u64) -> Result<(), Error> {
        self.check_address(address)?;
        self.check_expiry(now_ms)
    }

    pub(crate) fn check_expiry(&self, now_ms: u64) -> Result<(), Error> {
        if self
            .policies()
            .iter()
            .any(|policy| policy.has_expired(now_ms))
        {
            Err(Error::ExpiredApiKey)
        } else {
            Ok(())
        }
    }

    /// Checks where the connection comes from.
    pub fn check_address(&self, address: IpAddr) -> Result<(), Error> {
        if self
            .policies()
            .iter()
            .all(|policy| policy.allows_address(address))
        {
            return Ok(());
        }
        let what = format!("connections from {}", address.to_canonical());
        Err(Error::OutOfScope { what })
    }
}

/// Finds the caller that an API key belongs to.
pub fn authenticate(
    secret: &str,
    pepper: &HmacPepper,
    config: &ReplicatedConfig,
) -> Result<ApiCaller, Error> {
    check_caught_up(config)?;
    let key_id = find_key_id(secret, pepper, config).ok_or(Error::InvalidApiKey)?;
    ApiCaller::from_key_id(key_id, config)
}

/// Finds a bearer key, even a revoked one.
pub fn find_key_id<'a>(
    secret: &str,
    pepper: &HmacPepper,
    config: &'a ReplicatedConfig,
) -> Option<&'a ApiKeyId> {
    let find = |pepper: &HmacPepper| config.keys.id_by_hash(&pepper.keyed_hash(secret));
    pepper.accepted().find_map(find)
}

/// A site that is catching up cannot know which keys are valid.
fn check_caught_up(config: &ReplicatedConfig) -> Result<(), CrossSiteRejection> {
    if config.is_catching_up {
        Err(CrossSiteRejection::CatchingUp)
    } else {
        Ok(())
    }
}

/// The command that stores a key's hash under the current pepper, if it is still under the previous
/// one.
pub fn rehash_command(secret: &str, pepper: &HmacPepper, key: &ApiKey) -> Option<Command> {
    let ApiKeyCredential::Bearer {
        pepper: pepper_fingerprint,
        ..
    } = key.credential
    else {
        return None;
    };
    if pepper.generation_of(pepper_fingerprint) != PepperRotationSlot::Previous {
        return None;
    }
    let secret_hash = pepper.keyed_hash(secret);
    Some(Command::RehashKey {
        key: key.id.clone(),
        secret_hash,
        pepper: pepper.fingerprint(),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use izar_common::clock::Hlc;
    use izar_common::id::ProjectId;
    use izar_state::Tenant;

    use super::*;

    const SECRET: &str = "izar-test-secret";

    /// A caller without scopes.
    pub fn caller() -> ApiCaller {
        let pepper = HmacPepper::from_bytes([7; 32]);
        authenticate(SECRET, &pepper, &config(&pepper, ApiKeyStatus::Active)).unwrap()
    }

    fn config(pepper: &HmacPepper, status: ApiKeyStatus) -> ReplicatedConfig {
        let tenant = TenantId::new("bank").unwrap();
        let project = ProjectId::new("desk").unwrap();
        let key = ApiKey {
            tenant: tenant.clone(),
            id: ApiKeyId::new("k1").unwrap(),
            project: project.clone(),
            credential: ApiKeyCredential::Bearer {
                secret_hash: pepper.keyed_hash(SECRET),
                pepper: pepper.fingerprint(),
            },
            policy: Default::default(),
            max_concurrent: 4,
            roles: Default::default(),
            status,
            created: Hlc::default(),
            note: String::new(),
        };
        let mut config = ReplicatedConfig::default();
        config.keys.insert(key.id.clone(), key);
        config
            .tenants
            .insert(tenant.clone(), Tenant::new(tenant.clone()));
        config
            .projects
            .insert(project.clone(), Project::new(project, tenant));
        config
    }

    #[test]
    fn a_key_under_the_previous_pepper_is_accepted_and_moves_to_the_current_one() {
        let peppers = [1, 2, 3].map(|byte| HmacPepper::from_bytes([byte; 32]));
        let [before, now, after] = peppers;
        let config = config(&before, ApiKeyStatus::Active);
        let mut key = authenticate(SECRET, &before, &config).unwrap().key;
        assert_eq!(
            authenticate(SECRET, &now, &config),
            Err(Error::InvalidApiKey)
        );
        // Controllers that accept the next pepper but do not use it yet keep the hash.
        let waiting = before.clone().with_accepted(Some(now.clone()), None);
        assert_eq!(rehash_command(SECRET, &waiting, &key), None);
        let current = now.clone().with_accepted(None, Some(before));
        assert_eq!(authenticate(SECRET, &current, &config).unwrap().key, key);
        let secret_hash = now.keyed_hash(SECRET);
        let pepper = now.fingerprint();
        let rehash = Command::RehashKey {
            key: key.id.clone(),
            secret_hash,
            pepper,
        };
        assert_eq!(rehash_command(SECRET, &current, &key), Some(rehash));
        key.credential = ApiKeyCredential::Bearer {
            secret_hash,
            pepper,
        };
        assert_eq!(rehash_command(SECRET, &current, &key), None);
        assert_eq!(rehash_command(SECRET, &after, &key), None);
    }

    #[test]
    fn only_an_active_key_is_accepted() {
        let pepper = HmacPepper::from_bytes([7; 32]);
        let find = |secret, status| authenticate(secret, &pepper, &config(&pepper, status));
        assert_eq!(
            find(SECRET, ApiKeyStatus::Active).unwrap().tenant.as_str(),
            "bank"
        );
        assert_eq!(
            find(SECRET, ApiKeyStatus::Revoked),
            Err(Error::InvalidApiKey)
        );
        assert_eq!(
            find("other", ApiKeyStatus::Active),
            Err(Error::InvalidApiKey)
        );
    }
}
