//! Follows a route: lists the models that a request may try, in order, and decides when it goes on to the next.
//!
//! A request is admitted anew for each model, because tokenizers and templates differ. It goes on only while its
//! turn has not opened, so every turn has one model, and its record tells a retry which.

mod affinity;
mod draw;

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
use crate::error::Error;
use crate::input::Request;
use crate::models::{self, Models, Wanted};
use crate::request_context::RequestContext;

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
    /// Why the hosted model is not among them.
    skipped: Option<Error>,
    /// The first refusal that may pass with time.
    busy: Option<Error>,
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
            return Targets::new(self, name, vec![first.deployment], None).map(Some);
        }

        let affinity = affinity::of(self, ctx, caller, request, route).await;
        let mut models = local(&config, caller, name, route, &affinity);
        let mut skipped = None;
        if let Some(model) = &route.hosted {
            let served = self.models.find_hosted(caller, name, model);
            let checked = served.and_then(|hosted| {
                hosted::check(
                    &config,
                    caller,
                    &hosted,
                    &request.prompts,
                    &request.options,
                    claim,
                )
            });
            match checked {
                Ok(_) => models.push(model.clone()),
                Err(error) => skipped = Some(error),
            }
        }
        Targets::new(self, name, models, skipped).map(Some)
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
        Targets::new(self, name, models, only_chats(route)).map(Some)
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
        skipped: Option<Error>,
    ) -> Result<Self, Error> {
        if models.is_empty() {
            return Err(skipped.unwrap_or_else(|| no_model(route)));
        }
        Ok(Self {
            inference,
            route: route.clone(),
            models: models.into(),
            skipped,
            busy: None,
        })
    }

    /// Leaves out the first models while they are down, which saves preparing the prompt for them. One that is
    /// only idle stays, because the attempt wakes it.
    pub fn skip_unready(&mut self) {
        let Inference {
            models,
            agents,
            metrics,
            ..
        } = self.inference;
        while self.models.len() > 1
            && !models.is_ready(&self.models[0])
            && !agents.needs_waking(&self.models[0])
        {
            self.current().count(metrics, "passed_on");
            self.busy.get_or_insert(not_ready(&self.models[0]));
            self.models.pop_front();
        }
    }

    pub fn current(&self) -> Routed {
        Routed {
            route: self.route.clone(),
            model: self.models[0].clone(),
            has_fallback: self.models.len() > 1,
        }
    }

    /// Goes on to the next model after the current one has refused `turn`, or returns the error for the client.
    pub fn pass_on(&mut self, turn: TurnId, error: Error) -> Result<(), Error> {
        let Inference { turns, metrics, .. } = self.inference;
        if turns.is_recorded(turn) || turns.is_provisional(turn) {
            return Err(error);
        }
        let is_busy = matches!(
            error,
            Error::NoReplica { .. }
                | Error::QueueFull { .. }
                | Error::ReplicasFull { .. }
                | Error::DeadlineUnreachable { .. }
        );
        let is_unfit = matches!(
            error,
            Error::ContextTooShort { .. }
                | Error::PromptTooLong { .. }
                | Error::InputTooLong { .. }
                | Error::UnknownModel { .. }
                | Error::UnknownStream
        );
        let current = self.current();
        if is_busy {
            self.busy.get_or_insert(error.clone());
        }
        // A fall-back may lack what the busy target has, such as vision. The request is not wrong then.
        let is_lacking = self.busy.is_some() && matches!(error, Error::Unsupported { .. });
        if !(is_busy || is_unfit || is_lacking) {
            current.count(metrics, "refused");
            return Err(error);
        }
        if current.has_fallback {
            current.count(metrics, "passed_on");
            self.models.pop_front();
            return Ok(());
        }

        current.count(
            metrics,
            if self.busy.is_some() {
                "failed"
            } else {
                "refused"
            },
        );
        let mut first = self.busy.take().unwrap_or_else(|| error.clone());
        let last = self.skipped.take().or((first != error).then_some(error));
        if let (Error::NoReplica { reason } | Error::QueueFull { reason, .. }, Some(last)) =
            (&mut first, last)
        {
            *reason += &format!(", and no fall-back can take the request ({last})");
        }
        Err(first)
    }
}

impl Routed {
    pub(crate) fn count(&self, metrics: &Metrics, outcome: &str) {
        let labels = [self.route.as_str(), self.model.as_str(), outcome];
        metrics.route_requests.with(&labels).add(1);
    }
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
    let is_usable = |id: &DeploymentId| {
        config.deployments.contains_key(id)
            && models::check_scope(config, caller, id.as_str()).is_ok()
    };
    let targets = route
        .targets
        .iter()
        .filter(|one| is_usable(&one.deployment));
    let first = draw::target(name, targets, affinity);
    let fallbacks = route
        .fallbacks
        .iter()
        .filter(|id| is_usable(id) && Some(*id) != first);
    first.into_iter().chain(fallbacks).cloned().collect()
}

fn only_chats(route: &Route) -> Option<Error> {
    route.hosted.as_ref().map(hosted::only_chats)
}

fn no_model(route: &DeploymentId) -> Error {
    let reason = format!("route {route} has no model that this key may use at this site");
    Error::NoReplica { reason }
}
