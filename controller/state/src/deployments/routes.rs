//! Routes: names that stand for several models, with weights and fall-backs.
//!
//! Deployments, routes and aliases share one namespace. If two sites use one name differently at the same time, a
//! deployment wins over a route, and a route over an alias. Targets are never routes themselves, so not even a merge
//! can form a cycle.

use std::collections::BTreeSet;

use izar_common::id::{DeploymentId, Hash};
use izar_common::wire::level::{FEATURE_LEVEL_5, FEATURE_LEVEL_6};
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

/// Routes per site.
pub const MAX_MODEL_ROUTES: usize = 1_000;
/// Targets and fall-backs of a route together. A request may try all fall-backs.
pub const MAX_ROUTE_TARGETS: usize = 16;

/// The models behind one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelRoute {
    /// The targets share the requests by their weights.
    pub targets: Vec<WeightedRouteTarget>,
    /// The fall-backs are tried in this order if a request's target cannot take it.
    pub fallbacks: Vec<DeploymentId>,
    /// A hosted model, as `provider/model`. It is tried last.
    pub hosted: Option<DeploymentId>,
    /// The targets and fall-backs that are hosted models, not deployments.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub also_hosted: BTreeSet<DeploymentId>,
    /// Conversations and texts that are too long for a model are cut instead of refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncate_inputs: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightedRouteTarget {
    pub deployment: DeploymentId,
    pub weight: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ModelRouteRow(DeploymentId, Extensible<ModelRoute>);

impl ModelRoute {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        if self.truncate_inputs {
            FEATURE_LEVEL_6
        } else {
            FEATURE_LEVEL_5
        }
    }

    /// The route that an alias is equivalent to.
    pub fn single_target(deployment: DeploymentId) -> Self {
        Self {
            targets: vec![WeightedRouteTarget {
                deployment,
                weight: 1,
            }],
            ..Self::default()
        }
    }

    /// Those of its targets and fall-backs that Izar runs.
    pub fn deployments(&self) -> impl Iterator<Item = &DeploymentId> {
        self.targets_and_fallbacks()
            .filter(|id| !self.also_hosted.contains(*id))
    }

    /// Its hosted models, in any position.
    pub fn hosted_models(&self) -> impl Iterator<Item = &DeploymentId> {
        self.also_hosted.iter().chain(&self.hosted)
    }

    pub fn is_hosted(&self, id: &DeploymentId) -> bool {
        self.hosted_models().any(|hosted| hosted == id)
    }

    /// Its targets, then its fall-backs. A model can be both.
    pub fn targets_and_fallbacks(&self) -> impl Iterator<Item = &DeploymentId> {
        let targets = self.targets.iter().map(|target| &target.deployment);
        targets.chain(&self.fallbacks)
    }

    fn check_well_formed(&self) -> Result<(), String> {
        if self.targets_and_fallbacks().count() > MAX_ROUTE_TARGETS {
            return Err(format!(
                "it has more than {MAX_ROUTE_TARGETS} targets and fall-backs"
            ));
        }
        if self.targets.is_empty() {
            return if self.hosted.is_some() && self.fallbacks.is_empty() {
                Ok(())
            } else {
                Err("it has no target".into())
            };
        }
        if self.targets.iter().all(|target| target.weight == 0) {
            return Err("all its weights are zero".into());
        }
        let mut seen = BTreeSet::new();
        for (at, id) in self.targets_and_fallbacks().enumerate() {
            let is_fallback = at >= self.targets.len();
            if !seen.insert((id, is_fallback)) {
                return Err(format!("it names {id} twice"));
            }
        }
        Ok(())
    }
}

impl ReplicatedState {
    /// Sets or removes a route. An alias of the same name is removed in the same step, so no request misses both.
    pub(crate) fn set_route(
        &mut self,
        journal: &mut ApplyJournal,
        name: &DeploymentId,
        route: Option<&Extensible<ModelRoute>>,
    ) -> Result<(), CommandRejection> {
        let config = &mut self.config;
        let is_new = !config.routes.contains_key(name);
        match route {
            None if is_new => return Err(CommandRejection::UnknownAlias(name.clone())),
            None => {}
            Some(_) if config.deployments.contains_key(name) => {
                return Err(CommandRejection::IsDeployment(name.clone()));
            }
            Some(route) => {
                config
                    .check_route(name, route)
                    .map_err(|reason| route_rejection(name, reason))?;
                if is_new {
                    check_capacity(config.routes.len(), MAX_MODEL_ROUTES, "routes")?;
                }
            }
        }
        config.store_route(journal, name.clone(), route.cloned());
        // The other site gets the route before it loses the alias.
        self.record_setting_change(journal, SettingId::Route(name.clone()));
        if self.config.aliases.contains_key(name) {
            self.set_alias(journal, name, None)?;
            self.record_setting_change(journal, SettingId::Alias(name.clone()));
        }
        Ok(())
    }
}

impl ReplicatedConfig {
    /// A route, or the route that the alias of that name is equivalent to.
    pub fn route_or_alias(&self, name: &DeploymentId) -> Option<ModelRoute> {
        let route = self.routes.get(name).map(|route| route.0.clone());
        route.or_else(|| {
            self.aliases
                .get(name)
                .cloned()
                .map(ModelRoute::single_target)
        })
    }

    pub(crate) fn store_route(
        &mut self,
        journal: &mut ApplyJournal,
        name: DeploymentId,
        new: Option<Extensible<ModelRoute>>,
    ) {
        if let Some(new) = new {
            self.routes.insert(name.clone(), new.clone());
            journal.save(&ModelRouteRow(name, new));
        } else if let Some(old) = self.routes.remove(&name) {
            journal.delete(&ModelRouteRow(name, old));
        }
    }

    /// Refuses a new deployment or an alias whose name a route or a hosted model has.
    pub(super) fn check_name_unused_by_routes(
        &self,
        id: &DeploymentId,
    ) -> Result<(), CommandRejection> {
        let mut routes = self.routes.iter();
        match routes.find(|(name, route)| *name == id || route.is_hosted(id)) {
            Some((name, _)) => Err(route_rejection(
                name,
                format!("it uses the name {id}; see izar routes"),
            )),
            None => Ok(()),
        }
    }

    /// Refuses to remove a deployment that a route needs.
    pub(super) fn check_not_route_target(&self, id: &DeploymentId) -> Result<(), CommandRejection> {
        match self.routes_to(id).next() {
            Some((name, _)) => Err(route_rejection(
                name,
                format!("it leads to {id}; change or remove the route first"),
            )),
            None => Ok(()),
        }
    }

    /// Refuses another model for a deployment if it does not suit the rest of a route.
    pub(super) fn check_routed_model(&self, new: &Deployment) -> Result<(), CommandRejection> {
        if self
            .deployments
            .get(&new.id)
            .is_some_and(|old| old.revision == new.revision)
        {
            return Ok(());
        }
        for (name, route) in self.routes_to(&new.id) {
            self.check_compatible_kinds(route, new).map_err(|reason| {
                route_rejection(name, format!("{reason}; change the route first"))
            })?;
        }
        Ok(())
    }

    /// The routes and aliases that lead to a deployment.
    pub(crate) fn routes_and_aliases_to(
        &self,
        id: &DeploymentId,
    ) -> impl Iterator<Item = SettingId> {
        let routes = self
            .routes_to(id)
            .map(|(name, _)| SettingId::Route(name.clone()));
        let aliases = self.aliases.iter().filter(move |(_, to)| *to == id);
        routes.chain(aliases.map(|(name, _)| SettingId::Alias(name.clone())))
    }

    fn routes_to(
        &self,
        id: &DeploymentId,
    ) -> impl Iterator<Item = (&DeploymentId, &Extensible<ModelRoute>)> {
        let routes = self.routes.iter();
        routes.filter(move |(_, route)| route.deployments().any(|target| target == id))
    }

    pub(crate) fn check_route(
        &self,
        name: &DeploymentId,
        route: &ModelRoute,
    ) -> Result<(), String> {
        route.check_well_formed()?;
        if let Some(hosted) = route
            .hosted_models()
            .find(|id| self.deployments.contains_key(*id))
        {
            return Err(format!(
                "{hosted} is the name of a deployment and of a hosted model"
            ));
        }
        for id in route.deployments() {
            match self.deployments.get(id) {
                Some(deployment) => self.check_compatible_kinds(route, deployment)?,
                None if id == name => {
                    return Err(format!("it leads to {id} itself, which is a circle"));
                }
                None if self.routes.contains_key(id) || self.aliases.contains_key(id) => {
                    return Err(format!(
                        "{id} is a route or an alias, which could form a circle; name its deployments instead"
                    ));
                }
                None => return Err(format!("there is no deployment {id}")),
            }
        }
        Ok(())
    }

    /// Checks that the other models of a route can stand in for `deployment`.
    fn check_compatible_kinds(
        &self,
        route: &ModelRoute,
        deployment: &Deployment,
    ) -> Result<(), String> {
        let id = &deployment.id;
        let kind = self.describe_model_kind(deployment.revision);
        if let Some(hosted) = route
            .hosted_models()
            .next()
            .filter(|_| kind != LANGUAGE_MODEL_DESCRIPTION)
        {
            return Err(format!(
                "{id} is {kind}, but {hosted} is {LANGUAGE_MODEL_DESCRIPTION}"
            ));
        }
        let others = route.deployments().filter(|other| *other != id);
        for other in others.filter_map(|other| self.deployments.get(other)) {
            let other_kind = self.describe_model_kind(other.revision);
            if other_kind != kind {
                return Err(format!("{id} is {kind}, but {} is {other_kind}", other.id));
            }
            if kind == EMBEDDER_KIND_DESCRIPTION && other.revision != deployment.revision {
                return Err(format!(
                    "{id} and {} are different embedders, whose vectors cannot be compared",
                    other.id
                ));
            }
        }
        Ok(())
    }

    /// Names the kind of a model, for people.
    pub fn describe_model_kind(&self, revision: Hash) -> &'static str {
        match self.models.get(&revision).map(|model| &model.manifest) {
            None => "a model that has not arrived from the other site",
            Some(manifest) if manifest.is_language_model() => LANGUAGE_MODEL_DESCRIPTION,
            Some(manifest) if manifest.is_speech() => "a speech model",
            Some(manifest) if manifest.is_cross_encoder() => "a reranker",
            Some(_) => EMBEDDER_KIND_DESCRIPTION,
        }
    }
}

const LANGUAGE_MODEL_DESCRIPTION: &str = "a language model";
const EMBEDDER_KIND_DESCRIPTION: &str = "an embedder";

/// The audit trail records `reason`, so all reasons in this file are a stored format.
fn route_rejection(route: &DeploymentId, reason: String) -> CommandRejection {
    let route = route.clone();
    CommandRejection::Route { route, reason }
}

impl WireMessage for ModelRouteRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 51;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ModelRouteRow {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (name, route) in &state.config.routes {
            visit(&Self(name.clone(), route.clone()));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.routes.insert(self.0, self.1);
        Ok(())
    }
}
