//! The configuration: what operators decided and the leader planned. Agents and gateways follow it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use izar_common::id::{DeploymentId, GpuId, Hash, KeyId, NodeId, ProjectId, TenantId};
use izar_common::tls::Revoked;

use super::keys::Credential;
use super::repairs::OpenRepair;
use super::{Deployment, GpuRecord, Key, Model, Placement, Plan, Project, Standing, State, Tenant};

/// The configuration at one moment. It is copied for its readers whenever it changes, and only
/// then.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub tenants: BTreeMap<TenantId, Tenant>,
    pub projects: BTreeMap<ProjectId, Project>,
    pub keys: BTreeMap<KeyId, Key>,
    pub models: BTreeMap<Hash, Model>,
    pub deployments: BTreeMap<DeploymentId, Deployment>,
    pub aliases: BTreeMap<DeploymentId, DeploymentId>,
    pub standings: BTreeMap<NodeId, Standing>,
    pub gpus: BTreeMap<GpuId, GpuRecord>,
    /// Orders to agents that have not ended.
    pub repairs: BTreeMap<u64, OpenRepair>,
    /// Certificates of nodes that are refused.
    pub revoked: Revoked,
    pub plan: Plan,

    // Everything below is computed for the readers by `State::config_snapshot`.
    pub keys_by_hash: HashMap<Hash, KeyId>,
    /// Deployments whose workers are being replaced by those of another revision.
    pub rolling: BTreeSet<DeploymentId>,
    /// Index of the entry that last changed the configuration; with `incarnation` it orders
    /// assignments.
    pub applied: u64,
    /// How often the cluster was rebuilt after losing its quorum for good. 1 until then.
    pub incarnation: u64,
}

impl State {
    /// Copies the configuration for its readers.
    pub fn config_snapshot(&self) -> Config {
        let bearers = self
            .config
            .keys
            .values()
            .filter_map(|key| match key.credential {
                Credential::Bearer { secret_hash, .. } => Some((secret_hash, key.id.clone())),
                Credential::Pair { .. } => None,
            });
        Config {
            keys_by_hash: bearers.collect(),
            rolling: self.rolling(),
            applied: self.head.config_index,
            incarnation: self.head.incarnation,
            ..self.config.clone()
        }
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
