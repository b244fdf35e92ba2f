//! What is served, and where: models, deployments and their options, the leader's plan, and the agents'
//! GPUs.
//!
//! This file has deployments, which say what is served under which name, and aliases, which are other
//! names of deployments.

mod describe;
pub mod gpus;
pub mod models;
pub mod options;
pub mod plan;
pub mod repairs;
pub mod rollouts;
pub mod routes;
pub mod scaling;

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{DeploymentId, Hash, SiteId};
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::{WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// A deployment's defaults for sampling, all but `top_k` in thousandths. `None` means the value that the model's files
/// recommend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SamplingDefaults {
    pub temperature: Option<u32>,
    pub top_p: Option<u32>,
    pub top_k: Option<u32>,
    pub min_p: Option<u32>,
    pub repetition_penalty: Option<u32>,
}

/// Deployments per site.
pub const MAX_DEPLOYMENTS: usize = 1_000;
/// Replicas of one deployment.
pub const MAX_DEPLOYMENT_REPLICAS: u32 = 1_000;
/// Aliases per site.
pub const MAX_DEPLOYMENT_ALIASES: usize = 1_000;

/// A model served under a name: the desired state that the operator has set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    pub revision: Hash,
    pub replicas: u32,
    pub engine: EngineOptions,
    pub constraints: PlacementConstraints,
    pub sampling: SamplingDefaults,
}

/// Which agents may run the workers of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PlacementConstraints {
    /// Memory that a worker needs on its agent. 0: the size of the weights and of the cache,
    /// if it computes on a CPU.
    pub memory_bytes: u64,
    /// GPUs that a worker needs for itself alone.
    pub gpus: u32,
    /// Labels that the agent must have.
    pub labels: BTreeMap<String, String>,
    /// Whether each worker needs an agent of its own.
    pub apart: bool,
    /// The sites that serve the deployment; empty for all.
    pub sites: BTreeSet<SiteId>,
}

/// Another name of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeploymentAlias {
    pub alias: DeploymentId,
    pub deployment: DeploymentId,
}

impl Deployment {
    /// Its model's revision, and that of its draft model.
    pub fn revisions(&self) -> impl Iterator<Item = Hash> + use<> {
        self.engine.revisions(self.revision)
    }

    /// Whether its workers load this revision.
    pub fn uses_revision(&self, revision: Hash) -> bool {
        self.revisions().any(|used| used == revision)
    }
}

impl ReplicatedConfig {
    /// A deployment of either site, as it is saved.
    pub fn deployment_of_any_site(&self, id: &DeploymentId) -> Option<&Deployment> {
        let here = self
            .deployments
            .get(id)
            .map(|running| self.saved_deployment(running));
        here.or_else(|| self.unserved_deployments.get(id))
    }

    /// Refuses a deployment that clashes with an alias or a route.
    pub fn check_deployable(&self, deployment: &Deployment) -> Result<(), CommandRejection> {
        // After a merge, a deployment can hide an alias.
        let is_new = !self.deployments.contains_key(&deployment.id);
        if is_new && self.aliases.contains_key(&deployment.id) {
            return Err(CommandRejection::IsAlias(deployment.id.clone()));
        }
        if is_new {
            self.check_name_unused_by_routes(&deployment.id)?;
        }
        self.check_routed_model(deployment)
    }
}

impl WireMessage for Deployment {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 5;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for Deployment {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.deployments.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.deployments.insert(self.id.clone(), self);
        Ok(())
    }
}

impl WireMessage for DeploymentAlias {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 9;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for DeploymentAlias {
    fn id(&self) -> impl AsRef<[u8]> {
        self.alias.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (alias, deployment) in &state.config.aliases {
            visit(&Self {
                alias: alias.clone(),
                deployment: deployment.clone(),
            });
        }
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.aliases.insert(self.alias, self.deployment);
        Ok(())
    }
}

impl ReplicatedState {
    pub(crate) fn deploy(
        &mut self,
        journal: &mut ApplyJournal,
        deployment: &Deployment,
    ) -> Result<(), CommandRejection> {
        let is_unknown = |revision: &Hash| !self.config.models.contains_key(revision);
        if let Some(revision) = deployment.revisions().find(is_unknown) {
            return Err(CommandRejection::UnknownModel(revision));
        }
        if deployment.replicas > MAX_DEPLOYMENT_REPLICAS {
            return Err(CommandRejection::Full {
                what: "replicas of a deployment".into(),
                limit: u64::from(MAX_DEPLOYMENT_REPLICAS),
            });
        }
        self.config.check_deployable(deployment)?;
        let is_new = !self.config.deployments.contains_key(&deployment.id);
        let deployments = &mut self.config.deployments;
        match deployments.get(&deployment.id) {
            Some(same) if same == deployment => return Ok(()),
            Some(_) => {}
            None => check_capacity(deployments.len(), MAX_DEPLOYMENTS, "deployments")?,
        }
        journal.save(deployment);
        deployments.insert(deployment.id.clone(), deployment.clone());
        // Wake the deployment, so that new settings are tried at once and not by the next request.
        self.config.set_asleep(journal, &deployment.id, false);
        self.config.clamp_scaled_replicas(journal, &deployment.id);
        if is_new {
            // The other site may have set options while an earlier deployment was being removed.
            self.forget_options(journal, &deployment.id);
        }
        let event = AuditEvent::Deployed {
            deployment: deployment.id.clone(),
            revision: deployment.revision,
            replicas: deployment.replicas,
        };
        self.audit(journal, event);
        Ok(())
    }

    /// Changes a deployment if it still is what the operator's command was computed from.
    pub(crate) fn redeploy(
        &mut self,
        journal: &mut ApplyJournal,
        was: &Deployment,
        deployment: &Deployment,
    ) -> Result<(), CommandRejection> {
        match self.config.deployments.get(&was.id) {
            Some(current) if current == was && was.id == deployment.id => {
                self.deploy(journal, deployment)
            }
            _ => Err(CommandRejection::ChangedMeanwhile(was.id.clone())),
        }
    }

    pub(crate) fn undeploy(
        &mut self,
        journal: &mut ApplyJournal,
        id: &DeploymentId,
    ) -> Result<(), CommandRejection> {
        self.config.check_not_route_target(id)?;
        let mut aliases = self.config.aliases.iter();
        if let Some((alias, _)) = aliases.find(|(_, deployment)| *deployment == id) {
            return Err(CommandRejection::HasAlias {
                alias: alias.clone(),
                deployment: id.clone(),
            });
        }
        let deployment = self
            .config
            .deployments
            .remove(id)
            .ok_or_else(|| CommandRejection::UnknownDeployment(id.clone()))?;
        journal.delete(&deployment);
        self.config.set_rollout(journal, id, None);
        // At later levels, the versioned setting drops the options, and keeps a copy in case the other site needs the
        // deployment.
        if self.shared_feature_level() < level::FEATURE_LEVEL_4 {
            self.forget_options(journal, id);
        }
        let deployment = deployment.id;
        self.audit(journal, AuditEvent::Undeployed { deployment });
        Ok(())
    }

    /// Points an alias at a deployment, or removes the alias.
    pub(crate) fn set_alias(
        &mut self,
        journal: &mut ApplyJournal,
        alias: &DeploymentId,
        deployment: Option<&DeploymentId>,
    ) -> Result<(), CommandRejection> {
        if deployment.is_some() {
            self.config.check_name_unused_by_routes(alias)?;
        }
        let aliases = &mut self.config.aliases;
        if let Some(to) = deployment {
            if aliases.get(alias) == Some(to) {
                return Ok(());
            }
            if self.config.deployments.contains_key(alias) {
                return Err(CommandRejection::IsDeployment(alias.clone()));
            }
            if !self.config.deployments.contains_key(to) {
                return Err(CommandRejection::UnknownDeployment(to.clone()));
            }
            if !aliases.contains_key(alias) {
                check_capacity(aliases.len(), MAX_DEPLOYMENT_ALIASES, "aliases")?;
            }
            aliases.insert(alias.clone(), to.clone());
            journal.save(&DeploymentAlias {
                alias: alias.clone(),
                deployment: to.clone(),
            });
        } else {
            let (alias, deployment) = aliases
                .remove_entry(alias)
                .ok_or_else(|| CommandRejection::UnknownAlias(alias.clone()))?;
            journal.delete(&DeploymentAlias { alias, deployment });
        }
        let event = AuditEvent::AliasSet {
            alias: alias.clone(),
            deployment: deployment.cloned(),
        };
        self.audit(journal, event);
        Ok(())
    }
}
