//! Routes: names that stand for several models, with weights and fall-backs.
//!
//! Deployments, routes and aliases share their names. If two sites use one name differently at the same time, it
//! means the first of these. Targets are never routes themselves, so not even a merge can form a circle.

use std::collections::BTreeSet;

use izar_common::id::{DeploymentId, Hash};
use izar_common::wire::{Tagged, Wire, level};
use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::base::journal::Step;
use crate::base::names::Subject;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Config, State};

/// Routes of a site.
pub const ROUTE_LIMIT: usize = 1_000;
/// Targets and fall-backs of a route together. A request may try all fall-backs.
pub const TARGET_LIMIT: usize = 16;

/// The models behind one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// They share the requests by their weights.
    pub targets: Vec<Target>,
    /// They are tried in this order if a request's target cannot take it.
    pub fallbacks: Vec<DeploymentId>,
    /// A hosted model, as `provider/model`. It is tried last.
    pub hosted: Option<DeploymentId>,
    /// The targets and fall-backs that are hosted models, and no deployments.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub also_hosted: BTreeSet<DeploymentId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub deployment: DeploymentId,
    pub weight: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored(DeploymentId, Tagged<Route>);

impl Route {
    /// What an alias means.
    pub fn to(deployment: DeploymentId) -> Self {
        Self {
            targets: vec![Target {
                deployment,
                weight: 1,
            }],
            ..Self::default()
        }
    }

    /// The feature level that knows it.
    pub fn level(&self) -> u16 {
        match self.also_hosted.is_empty() {
            true => level::THIRD,
            false => level::FOURTH,
        }
    }

    /// Those of its targets and fall-backs that Izar runs.
    pub fn deployments(&self) -> impl Iterator<Item = &DeploymentId> {
        self.listed().filter(|id| !self.also_hosted.contains(*id))
    }

    /// Its hosted models, wherever they stand.
    pub fn hosted_models(&self) -> impl Iterator<Item = &DeploymentId> {
        self.also_hosted.iter().chain(&self.hosted)
    }

    pub fn is_hosted(&self, id: &DeploymentId) -> bool {
        self.hosted_models().any(|hosted| hosted == id)
    }

    /// Its targets, then its fall-backs. A model can be both.
    pub fn listed(&self) -> impl Iterator<Item = &DeploymentId> {
        let targets = self.targets.iter().map(|target| &target.deployment);
        targets.chain(&self.fallbacks)
    }

    fn check_form(&self) -> Result<(), String> {
        if self.listed().count() > TARGET_LIMIT {
            return Err(format!(
                "it has more than {TARGET_LIMIT} targets and fall-backs"
            ));
        }
        if self.targets.is_empty() {
            return match self.hosted.is_some() && self.fallbacks.is_empty() {
                true => Ok(()),
                false => Err("it has no target".into()),
            };
        }
        if self.targets.iter().all(|target| target.weight == 0) {
            return Err("all its weights are zero".into());
        }
        let mut seen = BTreeSet::new();
        for (at, id) in self.listed().enumerate() {
            let is_fallback = at >= self.targets.len();
            if !seen.insert((id, is_fallback)) {
                return Err(format!("it names {id} twice"));
            }
        }
        Ok(())
    }
}

impl State {
    /// Sets or removes a route. An alias of the same name goes in the same step, so no request misses both.
    pub(crate) fn set_route(
        &mut self,
        step: &mut Step,
        name: &DeploymentId,
        route: Option<&Tagged<Route>>,
    ) -> Result<(), Rejection> {
        let config = &mut self.config;
        let is_new = !config.routes.contains_key(name);
        match route {
            None if is_new => return Err(Rejection::UnknownAlias(name.clone())),
            None => {}
            Some(_) if config.deployments.contains_key(name) => {
                return Err(Rejection::IsDeployment(name.clone()));
            }
            Some(route) => {
                config
                    .check_route(name, route)
                    .map_err(|reason| refusal(name, reason))?;
                if is_new {
                    check_room(config.routes.len(), ROUTE_LIMIT, "routes")?;
                }
            }
        }
        config.store_route(step, name.clone(), route.cloned());
        // The other site gets the route before it loses the alias.
        self.decide(step, Subject::Route(name.clone()));
        if self.config.aliases.contains_key(name) {
            self.set_alias(step, name, None)?;
            self.decide(step, Subject::Alias(name.clone()));
        }
        Ok(())
    }
}

impl Config {
    /// A route, or what the alias of that name means.
    pub fn route_or_alias(&self, name: &DeploymentId) -> Option<Route> {
        let route = self.routes.get(name).map(|route| route.0.clone());
        route.or_else(|| self.aliases.get(name).cloned().map(Route::to))
    }

    pub(crate) fn store_route(
        &mut self,
        step: &mut Step,
        name: DeploymentId,
        new: Option<Tagged<Route>>,
    ) {
        if let Some(new) = new {
            self.routes.insert(name.clone(), new.clone());
            step.save(&Stored(name, new));
        } else if let Some(old) = self.routes.remove(&name) {
            step.delete(&Stored(name, old));
        }
    }

    /// Refuses a new deployment or an alias whose name a route or a hosted model has.
    pub(super) fn check_unrouted_name(&self, id: &DeploymentId) -> Result<(), Rejection> {
        let mut routes = self.routes.iter();
        match routes.find(|(name, route)| *name == id || route.is_hosted(id)) {
            Some((name, _)) => Err(refusal(
                name,
                format!("it uses the name {id}; see izar routes"),
            )),
            None => Ok(()),
        }
    }

    /// Refuses to remove a deployment that a route needs.
    pub(super) fn check_unrouted(&self, id: &DeploymentId) -> Result<(), Rejection> {
        match self.routes_to(id).next() {
            Some((name, _)) => Err(refusal(
                name,
                format!("it leads to {id}; change or remove the route first"),
            )),
            None => Ok(()),
        }
    }

    /// Refuses another model for a deployment if it does not suit the rest of a route.
    pub(super) fn check_routed_model(&self, new: &Deployment) -> Result<(), Rejection> {
        if self
            .deployments
            .get(&new.id)
            .is_some_and(|old| old.revision == new.revision)
        {
            return Ok(());
        }
        for (name, route) in self.routes_to(&new.id) {
            self.check_kinds(route, new)
                .map_err(|reason| refusal(name, format!("{reason}; change the route first")))?;
        }
        Ok(())
    }

    /// The routes and aliases that lead to a deployment.
    pub(crate) fn leading_to(&self, id: &DeploymentId) -> impl Iterator<Item = Subject> {
        let routes = self
            .routes_to(id)
            .map(|(name, _)| Subject::Route(name.clone()));
        let aliases = self.aliases.iter().filter(move |(_, to)| *to == id);
        routes.chain(aliases.map(|(name, _)| Subject::Alias(name.clone())))
    }

    fn routes_to(
        &self,
        id: &DeploymentId,
    ) -> impl Iterator<Item = (&DeploymentId, &Tagged<Route>)> {
        let routes = self.routes.iter();
        routes.filter(move |(_, route)| route.deployments().any(|target| target == id))
    }

    pub(crate) fn check_route(&self, name: &DeploymentId, route: &Route) -> Result<(), String> {
        route.check_form()?;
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
                Some(deployment) => self.check_kinds(route, deployment)?,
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

    /// Checks that the other models of a route can stand in for `one`.
    fn check_kinds(&self, route: &Route, one: &Deployment) -> Result<(), String> {
        let (id, kind) = (&one.id, self.kind_of(one.revision));
        if let Some(hosted) = route
            .hosted_models()
            .next()
            .filter(|_| kind != LANGUAGE_MODEL)
        {
            return Err(format!("{id} is {kind}, but {hosted} is {LANGUAGE_MODEL}"));
        }
        let others = route.deployments().filter(|other| *other != id);
        for other in others.filter_map(|other| self.deployments.get(other)) {
            let other_kind = self.kind_of(other.revision);
            if other_kind != kind {
                return Err(format!("{id} is {kind}, but {} is {other_kind}", other.id));
            }
            if kind == EMBEDDER && other.revision != one.revision {
                return Err(format!(
                    "{id} and {} are different embedders, whose vectors cannot be compared",
                    other.id
                ));
            }
        }
        Ok(())
    }

    /// Names the kind of a model, for people.
    pub fn kind_of(&self, revision: Hash) -> &'static str {
        match self.models.get(&revision).map(|model| &model.manifest) {
            None => "a model that has not arrived from the other site",
            Some(manifest) if manifest.is_language_model() => LANGUAGE_MODEL,
            Some(manifest) if manifest.is_speech() => "a speech model",
            Some(manifest) if manifest.is_cross_encoder() => "a reranker",
            Some(_) => EMBEDDER,
        }
    }
}

const LANGUAGE_MODEL: &str = "a language model";
const EMBEDDER: &str = "an embedder";

/// The audit trail records `reason`, so all reasons in this file are a stored format.
fn refusal(route: &DeploymentId, reason: String) -> Rejection {
    let route = route.clone();
    Rejection::Route { route, reason }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 51;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for (name, route) in &state.config.routes {
            visit(&Self(name.clone(), route.clone()));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.routes.insert(self.0, self.1);
        Ok(())
    }
}
