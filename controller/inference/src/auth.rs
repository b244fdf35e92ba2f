//! Finds the caller of a request by its API key, and checks its scopes.
//!
//! The key itself is hashed at once, compared only as a hash, and appears nowhere else.

use std::net::IpAddr;

use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, KeyId, TenantId, WorkerId};
use izar_common::seal::{Pepper, Under};
use izar_state::access::nonces::Nonce;
use izar_state::access::policy::{Operation, Policy};
use izar_state::command::Command;
use izar_state::sites::{Refusal, Replication};
use izar_state::{Config, Credential, Key, KeyStatus, Project};

use crate::error::Error;
use crate::request_context::RequestContext;

/// Who sent a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub tenant: TenantId,
    /// The tenant's share when workers are scarce.
    pub weight: u32,
    pub project: Project,
    pub key: Key,
    /// The tenant's time zone.
    pub time_zone: String,
    /// Whether the tenant's stored turns wait for the other site.
    pub stored_turns: Replication,
    /// The nonce of a signed request or of a line of a batch, until it is used up.
    pub nonce: Option<Nonce>,
    /// What a client's request was allowed; `None` for work that has a `Mandate` instead.
    pub grant: Option<Grant>,
    /// The replica that an administrator has chosen for this request, with its deployment.
    pub replica: Option<Box<(DeploymentId, WorkerId)>>,
    /// The configuration in which the key was found.
    pub(crate) config_index: u64,
}

/// What was checked when a request arrived, so that `keys` can check it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// `None`: any valid key may call.
    pub operation: Option<Operation>,
    pub address: IpAddr,
    /// Which of a pair's secrets signed the request.
    pub secret: Option<usize>,
}

impl Caller {
    /// The caller with this key, if the key is active.
    pub fn of(id: &KeyId, config: &Config) -> Result<Self, Error> {
        check_caught_up(config)?;
        let key = config
            .keys
            .get(id)
            .filter(|key| key.status == KeyStatus::Active)
            .ok_or(Error::WrongKey)?;
        let project = config.project_of(key).ok_or(Error::WrongKey)?;
        let tenant = config.tenants.get(&project.tenant).ok_or(Error::WrongKey)?;
        Ok(Self {
            tenant: tenant.id.clone(),
            weight: tenant.weight,
            project: project.clone(),
            key: key.clone(),
            time_zone: tenant.time_zone.clone(),
            stored_turns: tenant.replicated,
            nonce: None,
            grant: None,
            replica: None,
            config_index: config.applied,
        })
    }

    /// The policies of its key and of its project.
    pub fn policies(&self) -> [&Policy; 2] {
        [&self.key.policy, &self.project.policy]
    }

    /// Whether its key or its project has a quota.
    pub fn has_quota(&self) -> bool {
        self.policies().into_iter().any(Policy::has_quota)
    }

    /// Whether both its key and its project have an operation.
    pub fn may(&self, operation: Operation) -> bool {
        self.policies()
            .iter()
            .all(|policy| policy.allows(operation))
    }

    /// Checks the scopes that a request needs, and remembers them.
    pub fn allow(&mut self, grant: Grant, now_ms: u64) -> Result<(), Error> {
        self.grant = Some(grant);
        match grant.operation {
            Some(operation) => self.check(operation, grant.address, now_ms),
            None => self.check_validity(grant.address, now_ms),
        }
    }

    /// Checks every scope but that of models, which `Models::find` checks.
    pub fn check(&self, operation: Operation, address: IpAddr, now_ms: u64) -> Result<(), Error> {
        self.check_address(address)?;
        self.check_unattended(operation, now_ms)
    }

    /// Like [`Caller::check`], for a request that may be an internal one.
    pub fn check_in(&self, operation: Operation, ctx: &RequestContext) -> Result<(), Error> {
        match ctx.address {
            Some(address) => self.check(operation, address, wall_ms()),
            None => self.check_unattended(operation, wall_ms()),
        }
    }

    /// Like [`Caller::check`], for work that has no connection.
    pub fn check_unattended(&self, operation: Operation, now_ms: u64) -> Result<(), Error> {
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
        match self
            .policies()
            .iter()
            .any(|policy| policy.has_expired(now_ms))
        {
            true => Err(Error::ExpiredKey),
            false => Ok(()),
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
pub fn authenticate(secret: &str, pepper: &Pepper, config: &Config) -> Result<Caller, Error> {
    check_caught_up(config)?;
    let key = id_of(secret, pepper, config).ok_or(Error::WrongKey)?;
    Caller::of(key, config)
}

/// Finds a bearer key, even a revoked one.
pub fn id_of<'a>(secret: &str, pepper: &Pepper, config: &'a Config) -> Option<&'a KeyId> {
    let find = |pepper: &Pepper| config.keys.with_hash(&pepper.keyed_hash(secret));
    pepper.accepted().find_map(find)
}

/// A site that is catching up cannot know which keys are valid.
fn check_caught_up(config: &Config) -> Result<(), Refusal> {
    match config.is_catching_up {
        true => Err(Refusal::CatchingUp),
        false => Ok(()),
    }
}

/// The command that stores a key's hash under the current pepper, if it is still under the previous
/// one.
pub fn rehashed(secret: &str, pepper: &Pepper, key: &Key) -> Option<Command> {
    let Credential::Bearer { pepper: name, .. } = key.credential else {
        return None;
    };
    if pepper.under(name) != Under::Previous {
        return None;
    }
    let secret_hash = pepper.keyed_hash(secret);
    Some(Command::RehashKey {
        key: key.id.clone(),
        secret_hash,
        pepper: pepper.name(),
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
    pub fn caller() -> Caller {
        let pepper = Pepper::from_bytes([7; 32]);
        authenticate(SECRET, &pepper, &config(&pepper, KeyStatus::Active)).unwrap()
    }

    fn config(pepper: &Pepper, status: KeyStatus) -> Config {
        let (tenant, project) = (
            TenantId::new("bank").unwrap(),
            ProjectId::new("desk").unwrap(),
        );
        let key = Key {
            tenant: tenant.clone(),
            id: KeyId::new("k1").unwrap(),
            project: project.clone(),
            credential: Credential::Bearer {
                secret_hash: pepper.keyed_hash(SECRET),
                pepper: pepper.name(),
            },
            policy: Default::default(),
            max_concurrent: 4,
            roles: Default::default(),
            status,
            created: Hlc::default(),
            note: String::new(),
        };
        let mut config = Config::default();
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
        let peppers = [1, 2, 3].map(|byte| Pepper::from_bytes([byte; 32]));
        let [before, now, after] = peppers;
        let config = config(&before, KeyStatus::Active);
        let mut key = authenticate(SECRET, &before, &config).unwrap().key;
        assert_eq!(authenticate(SECRET, &now, &config), Err(Error::WrongKey));
        // Controllers that accept the next pepper but do not use it yet keep the hash.
        let waiting = before.clone().accepting(Some(now.clone()), None);
        assert_eq!(rehashed(SECRET, &waiting, &key), None);
        let current = now.clone().accepting(None, Some(before));
        assert_eq!(authenticate(SECRET, &current, &config).unwrap().key, key);
        let (secret_hash, pepper) = (now.keyed_hash(SECRET), now.name());
        let rehash = Command::RehashKey {
            key: key.id.clone(),
            secret_hash,
            pepper,
        };
        assert_eq!(rehashed(SECRET, &current, &key), Some(rehash));
        key.credential = Credential::Bearer {
            secret_hash,
            pepper,
        };
        assert_eq!(rehashed(SECRET, &current, &key), None);
        assert_eq!(rehashed(SECRET, &after, &key), None);
    }

    #[test]
    fn only_an_active_key_is_accepted() {
        let pepper = Pepper::from_bytes([7; 32]);
        let find = |secret, status| authenticate(secret, &pepper, &config(&pepper, status));
        assert_eq!(
            find(SECRET, KeyStatus::Active).unwrap().tenant.as_str(),
            "bank"
        );
        assert_eq!(find(SECRET, KeyStatus::Revoked), Err(Error::WrongKey));
        assert_eq!(find("other", KeyStatus::Active), Err(Error::WrongKey));
    }
}
