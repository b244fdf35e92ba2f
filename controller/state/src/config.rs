//! The configuration: what operators decided and the leader planned. Agents and gateways follow it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use izar_common::id::{DeploymentId, GpuId, Hash, HoldId, KeyId, NodeId, ProjectId, TenantId};
use izar_common::tls::Revoked;
use izar_common::wire::Tagged;

use crate::audit::{LegalHold, TextKey};
use crate::filters::Filter;
use crate::keys::Credential;
use crate::master_keys::MasterKeys;
use crate::members::Membership;
use crate::options::DeploymentOptions;
use crate::removals::Removal;
use crate::repairs::OpenRepair;
use crate::safeguards::Safeguards;
use crate::{Deployment, GpuRecord, Key, Model, Placement, Plan, Project, Standing, State, Tenant};

/// The configuration at one moment. It is copied for its readers whenever it changes, and only
/// then.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub tenants: BTreeMap<TenantId, Tenant>,
    pub projects: BTreeMap<ProjectId, Project>,
    pub removals: BTreeSet<Removal>,
    pub filters: BTreeMap<ProjectId, Filter>,
    pub holds: BTreeMap<HoldId, LegalHold>,
    pub text_keys: BTreeMap<Hash, TextKey>,
    pub keys: Keys,
    pub models: BTreeMap<Hash, Model>,
    pub deployments: BTreeMap<DeploymentId, Deployment>,
    pub options: BTreeMap<DeploymentId, DeploymentOptions>,
    /// Deployments that are unloaded until their next request.
    pub asleep: BTreeSet<DeploymentId>,
    pub aliases: BTreeMap<DeploymentId, DeploymentId>,
    pub standings: BTreeMap<NodeId, Standing>,
    pub gpus: BTreeMap<GpuId, GpuRecord>,
    /// Orders to agents that have not ended.
    pub repairs: BTreeMap<u64, OpenRepair>,
    /// Certificates of nodes that are refused.
    pub revoked: Revoked,
    pub master_keys: MasterKeys,
    pub plan: Plan,
    /// Absent until the controllers change for the first time.
    pub members: Option<Tagged<Membership>>,
    pub safeguards: Option<Tagged<Safeguards>>,

    // Everything below is computed for the readers by `State::config_snapshot`.
    /// Deployments that this site does not serve: they are limited to the other site, or their model has not
    /// arrived. Readers find neither them nor their aliases in the maps above.
    pub elsewhere: BTreeMap<DeploymentId, Deployment>,
    /// This site takes no requests until it has its partner's rows.
    pub is_catching_up: bool,
    /// Deployments whose workers are being replaced by those of another revision.
    pub rolling: BTreeSet<DeploymentId>,
    /// Index of the entry that last changed the configuration; with `incarnation` it orders
    /// assignments.
    pub applied: u64,
    /// How often the cluster was rebuilt after losing its quorum for good. 1 until then.
    pub incarnation: u64,
}

/// All keys. Copies of the configuration share them until a key changes.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    by_id: Arc<BTreeMap<KeyId, Key>>,
    /// The first reader computes it, outside of the state's lock.
    by_hash: Arc<OnceLock<HashMap<Hash, KeyId>>>,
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

impl Config {
    /// A deployment of either site.
    pub fn any_deployment(&self, id: &DeploymentId) -> Option<&Deployment> {
        self.deployments.get(id).or_else(|| self.elsewhere.get(id))
    }

    /// A key's project, unless it is missing or belongs to another tenant. That happens if both sites create
    /// a project with the same name.
    pub fn project_of(&self, key: &Key) -> Option<&Project> {
        self.projects
            .get(&key.project)
            .filter(|project| project.tenant == key.tenant)
    }
}

impl State {
    /// Copies the configuration for its readers.
    pub fn config_snapshot(&self) -> Config {
        let is_served = |(_, deployment): &(DeploymentId, Deployment)| {
            let sites = &deployment.constraints.sites;
            (sites.is_empty() || sites.contains(self.site()))
                && self.config.models.contains_key(&deployment.revision)
        };
        let (deployments, elsewhere): (BTreeMap<_, _>, _) = self
            .config
            .deployments
            .clone()
            .into_iter()
            .partition(is_served);
        let mut aliases = self.config.aliases.clone();
        aliases.retain(|alias, to| {
            deployments.contains_key(to) && !self.config.deployments.contains_key(alias)
        });

        Config {
            deployments,
            elsewhere,
            aliases,
            is_catching_up: self.is_catching_up(),
            rolling: self.rolling(),
            applied: self.head.config_index,
            incarnation: self.head.incarnation,
            ..self.config.clone()
        }
    }

    /// Describes the rows that have no effect, because of changes at the other site or rows still in flight.
    pub fn dangling(&self) -> impl Iterator<Item = String> {
        let config = &self.config;
        let projects = config
            .projects
            .values()
            .filter(|project| !config.tenants.contains_key(&project.tenant));
        let keys = config
            .keys
            .values()
            .filter(|key| config.project_of(key).is_none());
        let deployments = config.deployments.values().filter(|deployment| {
            deployment
                .revisions()
                .any(|revision| !config.models.contains_key(&revision))
        });
        let aliases = config
            .aliases
            .iter()
            .filter(|(_, to)| !config.deployments.contains_key(*to));
        let hidden = config
            .aliases
            .keys()
            .filter(|alias| config.deployments.contains_key(*alias));

        projects
            .map(|Project { id, tenant, .. }| format!("project {id}: tenant {tenant} is missing"))
            .chain(keys.map(|key| {
                format!(
                    "key {}: tenant {} has no project {}",
                    key.id, key.tenant, key.project
                )
            }))
            .chain(
                deployments
                    .map(|Deployment { id, .. }| format!("deployment {id}: its model is missing")),
            )
            .chain(aliases.map(|(alias, to)| format!("alias {alias}: deployment {to} is missing")))
            .chain(hidden.map(|alias| format!("alias {alias}: a deployment has the same name")))
    }

    /// Deployments for which the plan has workers with another revision than the wanted one.
    fn rolling(&self) -> BTreeSet<DeploymentId> {
        let is_other = |place: &&Placement| {
            let wanted = self.config.deployments.get(&place.deployment);
            wanted.is_some_and(|wanted| wanted.revision != place.revision)
        };
        let workers = self.config.plan.workers.values();
        workers
            .filter(is_other)
            .map(|place| place.deployment.clone())
            .collect()
    }
}
