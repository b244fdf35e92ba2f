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
use izar_common::wire::{Wire, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Config, Event, State};

/// A deployment's own defaults, all but `top_k` in thousandths. `None` means the value that the
/// model's files recommend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sampling {
    pub temperature: Option<u32>,
    pub top_p: Option<u32>,
    pub top_k: Option<u32>,
    pub min_p: Option<u32>,
    pub repetition_penalty: Option<u32>,
}

/// Deployments of a site.
pub const DEPLOYMENT_LIMIT: usize = 1_000;
/// Replicas of one deployment.
pub const REPLICA_LIMIT: u32 = 1_000;
/// Aliases of a site.
pub const ALIAS_LIMIT: usize = 1_000;

/// A model served under a name: what the operator wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    pub revision: Hash,
    pub replicas: u32,
    pub engine: EngineOptions,
    pub constraints: Constraints,
    pub sampling: Sampling,
}

/// Which agents may run the workers of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "state.deployments.Constraints")]
pub struct Constraints {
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
pub(crate) struct Alias {
    pub alias: DeploymentId,
    pub deployment: DeploymentId,
}

impl Deployment {
    /// Its model's revision, and that of its draft model.
    pub fn revisions(&self) -> impl Iterator<Item = Hash> + use<> {
        self.engine.revisions(self.revision)
    }

    /// Whether its workers load this revision.
    pub fn uses(&self, revision: Hash) -> bool {
        self.revisions().any(|used| used == revision)
    }
}

impl Config {
    /// A deployment of either site, as it is saved.
    pub fn any_deployment(&self, id: &DeploymentId) -> Option<&Deployment> {
        let here = self.deployments.get(id).map(|running| self.saved(running));
        here.or_else(|| self.elsewhere.get(id))
    }

    /// Refuses a deployment that clashes with an alias or a route.
    pub fn check_deployable(&self, deployment: &Deployment) -> Result<(), Rejection> {
        // After a merge, a deployment can hide an alias.
        let is_new = !self.deployments.contains_key(&deployment.id);
        if is_new && self.aliases.contains_key(&deployment.id) {
            return Err(Rejection::IsAlias(deployment.id.clone()));
        }
        if is_new {
            self.check_unrouted_name(&deployment.id)?;
        }
        self.check_routed_model(deployment)
    }
}

impl Wire for Deployment {
    const TYPE: u16 = rows::FIRST_TYPE + 5;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Deployment {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.deployments.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.deployments.insert(self.id.clone(), self);
        Ok(())
    }
}

impl Wire for Alias {
    const TYPE: u16 = rows::FIRST_TYPE + 9;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Alias {
    fn id(&self) -> impl AsRef<[u8]> {
        self.alias.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for (alias, deployment) in &state.config.aliases {
            visit(&Self {
                alias: alias.clone(),
                deployment: deployment.clone(),
            });
        }
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.aliases.insert(self.alias, self.deployment);
        Ok(())
    }
}

impl State {
    pub(crate) fn deploy(
        &mut self,
        step: &mut Step,
        deployment: &Deployment,
    ) -> Result<(), Rejection> {
        let is_unknown = |revision: &Hash| !self.config.models.contains_key(revision);
        if let Some(revision) = deployment.revisions().find(is_unknown) {
            return Err(Rejection::UnknownModel(revision));
        }
        if deployment.replicas > REPLICA_LIMIT {
            return Err(Rejection::Full {
                what: "replicas of a deployment".into(),
                limit: u64::from(REPLICA_LIMIT),
            });
        }
        self.config.check_deployable(deployment)?;
        let is_new = !self.config.deployments.contains_key(&deployment.id);
        let deployments = &mut self.config.deployments;
        match deployments.get(&deployment.id) {
            Some(same) if same == deployment => return Ok(()),
            Some(_) => {}
            None => check_room(deployments.len(), DEPLOYMENT_LIMIT, "deployments")?,
        }
        step.save(deployment);
        deployments.insert(deployment.id.clone(), deployment.clone());
        // New settings are tried at once, not by the next request.
        self.config.set_asleep(step, &deployment.id, false);
        self.config.bound_scaled(step, &deployment.id);
        if is_new {
            // The other site may have set options while an earlier deployment was being removed.
            self.forget_options(step, &deployment.id);
        }
        let event = Event::Deployed {
            deployment: deployment.id.clone(),
            revision: deployment.revision,
            replicas: deployment.replicas,
        };
        self.audit(step, event);
        Ok(())
    }

    /// Changes a deployment if it still is what the operator's command was computed from.
    pub(crate) fn redeploy(
        &mut self,
        step: &mut Step,
        was: &Deployment,
        deployment: &Deployment,
    ) -> Result<(), Rejection> {
        match self.config.deployments.get(&was.id) {
            Some(now) if now == was && was.id == deployment.id => self.deploy(step, deployment),
            _ => Err(Rejection::ChangedMeanwhile(was.id.clone())),
        }
    }

    pub(crate) fn undeploy(&mut self, step: &mut Step, id: &DeploymentId) -> Result<(), Rejection> {
        self.config.check_unrouted(id)?;
        let mut aliases = self.config.aliases.iter();
        if let Some((alias, _)) = aliases.find(|(_, deployment)| *deployment == id) {
            return Err(Rejection::HasAlias {
                alias: alias.clone(),
                deployment: id.clone(),
            });
        }
        let deployment = self
            .config
            .deployments
            .remove(id)
            .ok_or_else(|| Rejection::UnknownDeployment(id.clone()))?;
        step.delete(&deployment);
        self.config.set_rollout(step, id, None);
        // Later levels drop them with the decision, which keeps them in case the other site needs the deployment.
        if self.usable_level() < level::FOURTH {
            self.forget_options(step, id);
        }
        let deployment = deployment.id;
        self.audit(step, Event::Undeployed { deployment });
        Ok(())
    }

    /// Points an alias at a deployment, or removes the alias.
    pub(crate) fn set_alias(
        &mut self,
        step: &mut Step,
        alias: &DeploymentId,
        deployment: Option<&DeploymentId>,
    ) -> Result<(), Rejection> {
        if deployment.is_some() {
            self.config.check_unrouted_name(alias)?;
        }
        let aliases = &mut self.config.aliases;
        if let Some(to) = deployment {
            if aliases.get(alias) == Some(to) {
                return Ok(());
            }
            if self.config.deployments.contains_key(alias) {
                return Err(Rejection::IsDeployment(alias.clone()));
            }
            if !self.config.deployments.contains_key(to) {
                return Err(Rejection::UnknownDeployment(to.clone()));
            }
            if !aliases.contains_key(alias) {
                check_room(aliases.len(), ALIAS_LIMIT, "aliases")?;
            }
            aliases.insert(alias.clone(), to.clone());
            step.save(&Alias {
                alias: alias.clone(),
                deployment: to.clone(),
            });
        } else {
            let (alias, deployment) = aliases
                .remove_entry(alias)
                .ok_or_else(|| Rejection::UnknownAlias(alias.clone()))?;
            step.delete(&Alias { alias, deployment });
        }
        let event = Event::AliasSet {
            alias: alias.clone(),
            deployment: deployment.cloned(),
        };
        self.audit(step, event);
        Ok(())
    }
}
