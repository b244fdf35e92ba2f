//! Follows a route: lists the models that a request may try, in order, and decides when it goes on to the next.
//!
//! A request is admitted anew for each model, because tokenizers and templates differ. Every turn has one model,
//! and its record tells a retry which. So a request goes on only while its turn has not opened, or as a new turn
//! after a hosted model has failed before its first token.

mod affinity;
mod draw;
mod refusals;

use std::collections::VecDeque;

use izar_cluster::metrics::Metrics;
use izar_common::id::{DeploymentId, TurnId};
use izar_state::Config;
use izar_state::deployments::routes::Route;
use izar_state::turns::Opening;

use crate::Inference;
use crate::admit::inputs::Inputs;
use crate::admit::{Claim, hosted};
use crate::auth::Caller;
use crate::error::{Error, Fault};
use crate::input::Request;
use crate::models::{self, Models, Wanted};
use crate::request_context::RequestContext;
use refusals::{Kind, Refusals};

/// The model that a route offers a request to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Routed {
    pub route: DeploymentId,
    pub model: DeploymentId,
    /// Another model takes the request if this one cannot, so it need not wait for a replica.
    pub has_fallback: bool,
}

/// The models that one request has yet to try. There is always at least one.
pub struct Targets<'a> {
    inference: &'a Inference,
    route: DeploymentId,
    models: VecDeque<DeploymentId>,
    /// The other weighted targets. They stand in only for a hosted model that lacks a feature.
    others: Vec<DeploymentId>,
    /// A hosted fall-back that a batch does not use yet.
    deferred: Option<DeploymentId>,
    refusals: Refusals,
}

impl Inference {
    /// The models for a request for text, or `None` if it names no route.
    pub async fn targets(
        &self,
        ctx: &RequestContext,
        caller: &Caller,
        request: &Request,
        claim: &Claim,
    ) -> Result<Option<Targets<'_>>, Error> {
        let config = self.models.config();
        let Some((name, route)) = config.routes.get_key_value(request.model.as_str()) else {
            return Ok(None);
        };
        models::check_scope(&config, caller, name.as_str())?;
        if let Some(first) = self.first_opening(caller, claim).await {
            if first.provider().is_some() {
                hosted::check_claim(&first.deployment, claim)?;
            }
            return Targets::new(self, name, vec![first.deployment], Refusals::default()).map(Some);
        }

        let affinity = affinity::of(self, ctx, caller, request, route).await;
        let check = |id: &DeploymentId| {
            let model = self.models.find_hosted(caller, name, id)?;
            hosted::check(
                &config,
                caller,
                &model,
                &request.prompts,
                &request.options,
                claim,
            )
        };
        let weighted = || {
            route
                .targets
                .iter()
                .filter(|one| one.weight > 0)
                .map(|one| &one.deployment)
        };
        let mut all = route.listed().chain(&route.hosted);
        let first = all.next();
        let is_sole = all.all(|id| Some(id) == first);

        let (mut allowed, mut deferred, mut skipped) = (Vec::new(), None, None);
        for id in route.hosted_models() {
            let is_target = is_sole || weighted().any(|target| target == id);
            let is_fallback = route
                .fallbacks
                .iter()
                .chain(&route.hosted)
                .any(|one| one == id);
            match check(id) {
                Err(error) => skipped = Some(error),
                Ok(_) if request.options.can_wait && is_fallback && !is_target => {
                    deferred = Some(id.clone())
                }
                Ok(_) => allowed.push(id),
            }
        }
        let is_usable = |id: &DeploymentId| allowed.contains(&id) || is_served(&config, caller, id);
        let models = in_order(name, route, &affinity, is_usable);
        if let Some(model) = deferred.as_ref().filter(|_| models.is_empty()) {
            return Err(not_yet(model));
        }
        let others =
            weighted().filter(|id| !allowed.is_empty() && !models.contains(id) && is_usable(id));
        let others = others.cloned().collect();
        let targets = Targets::new(self, name, models, Refusals::new(skipped, is_sole))?;
        Ok(Some(Targets {
            others,
            deferred,
            ..targets
        }))
    }

    /// The same for a request for vectors. `earlier` is the model of the turn that it repeats.
    pub fn input_targets(
        &self,
        ctx: &RequestContext,
        caller: &Caller,
        inputs: &Inputs,
        earlier: Option<&DeploymentId>,
    ) -> Result<Option<Targets<'_>>, Error> {
        let config = self.models.config();
        let Some((name, route)) = config.routes.get_key_value(inputs.model.as_str()) else {
            return Ok(None);
        };
        models::check_scope(&config, caller, name.as_str())?;
        // Some language models make embeddings too, and the other site may have changed a target.
        let deployments = route
            .deployments()
            .filter_map(|id| config.any_deployment(id));
        let mut revisions: Vec<_> = deployments.map(|one| one.revision).collect();
        revisions.dedup();
        if inputs.wanted == Wanted::Embeddings && revisions.len() > 1 {
            let message = format!(
                "`{name}` leads to different models, whose vectors cannot be compared; name one of them"
            );
            return Err(Error::invalid("model", message));
        }
        let models = match earlier {
            Some(model) => vec![model.clone()],
            None => local(&config, caller, name, route, &affinity::of_user(ctx)),
        };
        Targets::new(self, name, models, Refusals::new(only_chats(route), false)).map(Some)
    }

    /// The record of a turn that is repeated or resumed. The other site may have been lost before it could send
    /// it; then the seal in the event id shows which model it was.
    async fn first_opening(&self, caller: &Caller, claim: &Claim) -> Option<Opening> {
        let opening = match claim {
            Claim::Begin { .. } => return None,
            Claim::Repeat(first) => first.opening.clone(),
            Claim::Resume(cursor) => {
                // Without a quorum, it is refused later.
                let _ = self.raft.read_index().await;
                self.turns.find(cursor.turn)?.opening
            }
        };
        (opening.key == caller.key.id).then_some(opening)
    }
}

impl Models {
    /// One deployment of a route, for work that cannot try several: the key's first that is ready.
    pub(crate) fn pick(
        &self,
        config: &Config,
        caller: &Caller,
        name: &DeploymentId,
        route: &Route,
    ) -> Result<Routed, Error> {
        let affinity = draw::Affinity::Hashed(caller.key.id.as_str().into());
        let all = local(config, caller, name, route, &affinity);
        let model = all.iter().find(|id| self.is_ready(id)).or(all.first());
        let model = model.ok_or_else(|| only_chats(route).unwrap_or_else(|| no_model(name)))?;
        Ok(Routed {
            route: name.clone(),
            model: model.clone(),
            has_fallback: false,
        })
    }
}

impl<'a> Targets<'a> {
    fn new(
        inference: &'a Inference,
        route: &DeploymentId,
        models: Vec<DeploymentId>,
        refusals: Refusals,
    ) -> Result<Self, Error> {
        if models.is_empty() {
            return Err(refusals.verdict().unwrap_or_else(|| no_model(route)));
        }
        Ok(Self {
            inference,
            route: route.clone(),
            models: models.into(),
            others: Vec::new(),
            deferred: None,
            refusals,
        })
    }

    /// Leaves out the first models while they are down, which saves preparing the prompt for them. One that is
    /// only idle stays, because the attempt wakes it.
    pub fn skip_unready(&mut self) {
        while self.models.len() > 1
            && let Some(error) = self.outage(&self.models[0])
        {
            self.current().count(&self.inference.metrics, "passed_on");
            self.refusals.note(&error, false);
            self.models.pop_front();
        }
    }

    fn outage(&self, id: &DeploymentId) -> Option<Error> {
        let Inference { models, agents, .. } = self.inference;
        if models.is_ready(id) || agents.needs_waking(id) {
            return None;
        }
        match models.hosted.get(id) {
            Some(model) => Some(Error::provider(id, Fault::Down, &model.probed()?.err()?)),
            None => Some(not_ready(id)),
        }
    }

    pub fn current(&self) -> Routed {
        Routed {
            route: self.route.clone(),
            model: self.models[0].clone(),
            has_fallback: self.models.len() > 1 || self.deferred.is_some(),
        }
    }

    /// Goes on to the next model after the current one has refused `turn`, or returns the error for the client.
    pub fn pass_on(&mut self, turn: TurnId, error: Error) -> Result<(), Error> {
        let Inference {
            turns,
            metrics,
            models,
            ..
        } = self.inference;
        let has_opened = turns.is_recorded(turn) || turns.is_provisional(turn);
        if has_opened && error.fault().is_none() {
            return Err(error);
        }
        let current = self.current();
        let count = |outcome: &str| {
            // A turn counts itself.
            if !has_opened {
                current.count(metrics, outcome);
            }
        };
        let is_hosted = models.hosted.get(&current.model).is_some();
        let Some(kind) = self.refusals.note(&error, is_hosted) else {
            count("refused");
            return Err(error);
        };
        // They do not stand in for a target that is only busy.
        if kind == Kind::Lacking && !self.refusals.is_busy() {
            self.models.extend(self.others.drain(..));
        }
        if self.models.len() > 1 {
            count("passed_on");
            self.models.pop_front();
            return Ok(());
        }

        let is_busy = self.refusals.is_busy();
        count(if is_busy { "failed" } else { "refused" });
        Err(match &self.deferred {
            Some(model) if !is_busy => not_yet(model),
            _ => self.refusals.verdict().unwrap_or(error),
        })
    }
}

impl Routed {
    pub(crate) fn count(&self, metrics: &Metrics, outcome: &str) {
        let labels = [self.route.as_str(), self.model.as_str(), outcome];
        metrics.route_requests.with(&labels).add(1);
    }
}

/// Whether a hosted turn that fails in this way leaves its request to a fall-back.
pub(crate) fn lets_pass(error: &Error) -> bool {
    error.fault().is_some() && Refusals::default().note(error, true).is_some()
}

pub(crate) fn not_ready(deployment: &DeploymentId) -> Error {
    let reason = format!("no replica of {deployment} is ready");
    Error::NoReplica { reason }
}

/// The caller's target and the fall-backs, as far as this site serves them and the caller's scopes allow them.
fn local(
    config: &Config,
    caller: &Caller,
    name: &DeploymentId,
    route: &Route,
    affinity: &draw::Affinity,
) -> Vec<DeploymentId> {
    in_order(name, route, affinity, |id| is_served(config, caller, id))
}

fn is_served(config: &Config, caller: &Caller, id: &DeploymentId) -> bool {
    config.deployments.contains_key(id) && models::check_scope(config, caller, id.as_str()).is_ok()
}

/// One of the usable targets, and then the usable fall-backs.
fn in_order(
    name: &DeploymentId,
    route: &Route,
    affinity: &draw::Affinity,
    is_usable: impl Fn(&DeploymentId) -> bool,
) -> Vec<DeploymentId> {
    let targets = route
        .targets
        .iter()
        .filter(|one| is_usable(&one.deployment));
    let first = draw::target(name, targets, affinity);
    let fallbacks = route
        .fallbacks
        .iter()
        .chain(&route.hosted)
        .filter(|id| is_usable(id) && Some(*id) != first);
    first.into_iter().chain(fallbacks).cloned().collect()
}

fn only_chats(route: &Route) -> Option<Error> {
    route.hosted_models().next().map(hosted::only_chats)
}

fn not_yet(model: &DeploymentId) -> Error {
    Error::provider(
        model,
        Fault::Down,
        "gets a batch only in the last quarter of its window",
    )
}

fn no_model(route: &DeploymentId) -> Error {
    let reason = format!("route {route} has no model that this key may use at this site");
    Error::NoReplica { reason }
}
