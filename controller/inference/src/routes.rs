//! Follows a route: lists the models that a request may try, in order, and decides when it falls back to the next.
//!
//! A request is admitted anew for each model, because tokenizers and templates differ. Every turn has one model, and a
//! retry finds it in the turn's record. So a request falls back only while its turn has not opened, or as a new turn
//! after a hosted model has failed before its first token.

mod affinity;
mod refusals;
mod rendezvous;

use std::collections::VecDeque;

use izar_cluster::metrics::ControllerMetrics;
use izar_common::id::{DeploymentId, TurnId};
use izar_state::ReplicatedConfig;
use izar_state::deployments::routes::ModelRoute;
use izar_state::turns::TurnOpening;

use crate::InferenceService;
use crate::admit::embedding_inputs::EmbedOrRerankRequest;
use crate::admit::{NewOrExistingTurn, hosted};
use crate::auth::ApiCaller;
use crate::error::{Error, ProviderFailureClass};
use crate::input::InferenceRequest;
use crate::models::{self, ModelResolver, ModelTask};
use crate::request_context::RequestContext;
use refusals::{ModelFallbackReason, ModelRouteRefusals};

/// The model that a route has chosen for one attempt of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenRouteTarget {
    pub route: DeploymentId,
    pub model: DeploymentId,
    /// Another model takes the request if this one cannot, so it need not wait for a replica.
    pub has_fallback: bool,
}

/// The models that one request has yet to try. There is always at least one.
pub struct RouteCandidates<'a> {
    inference: &'a InferenceService,
    route: DeploymentId,
    models: VecDeque<DeploymentId>,
    /// The other weighted targets. They stand in only for a hosted model that lacks a feature.
    other_targets: Vec<DeploymentId>,
    /// A hosted fall-back that a batch does not use yet.
    deferred_fallback: Option<DeploymentId>,
    refusals: ModelRouteRefusals,
}

impl InferenceService {
    /// The models that a request for text may try, or `None` if it names no route.
    pub async fn route_candidates(
        &self,
        ctx: &RequestContext,
        caller: &ApiCaller,
        request: &InferenceRequest,
        turn_kind: &NewOrExistingTurn,
    ) -> Result<Option<RouteCandidates<'_>>, Error> {
        let config = self.models.config();
        let Some((name, route)) = config.routes.get_key_value(request.model.as_str()) else {
            return Ok(None);
        };
        models::check_scope(&config, caller, name.as_str())?;
        if let Some(first) = self.original_opening(caller, turn_kind).await {
            if first.provider().is_some() {
                hosted::check_claim(&first.deployment, turn_kind)?;
            }
            return RouteCandidates::new(
                self,
                name,
                vec![first.deployment],
                ModelRouteRefusals::default(),
            )
            .map(Some);
        }

        let affinity = affinity::of_request(self, ctx, caller, request, route).await;
        let check_hosted = |id: &DeploymentId| {
            let model = self.models.resolve_hosted(caller, name, id)?;
            hosted::check(
                &config,
                caller,
                &model,
                &request.prompts,
                &request.options,
                turn_kind,
            )
        };
        let weighted_targets = || {
            route
                .targets
                .iter()
                .filter(|target| target.weight > 0)
                .map(|target| &target.deployment)
        };
        let mut all_models = route.targets_and_fallbacks().chain(&route.hosted);
        let first = all_models.next();
        let has_single_model = all_models.all(|id| Some(id) == first);

        let mut allowed_hosted = Vec::new();
        let mut deferred_fallback = None;
        let mut skip_reason = None;
        for id in route.hosted_models() {
            let is_target = has_single_model || weighted_targets().any(|target_id| target_id == id);
            let is_fallback = route
                .fallbacks
                .iter()
                .chain(&route.hosted)
                .any(|target| target == id);
            match check_hosted(id) {
                Err(error) => skip_reason = Some(error),
                Ok(_) if request.options.can_wait && is_fallback && !is_target => {
                    deferred_fallback = Some(id.clone())
                }
                Ok(_) => allowed_hosted.push(id),
            }
        }
        let is_usable = |id: &DeploymentId| {
            allowed_hosted.contains(&id) || is_usable_locally(&config, caller, id)
        };
        let models = ordered_candidates(name, route, &affinity, is_usable);
        if let Some(model) = deferred_fallback.as_ref().filter(|_| models.is_empty()) {
            return Err(deferred_fallback_error(model));
        }
        let other_targets = weighted_targets()
            .filter(|id| !allowed_hosted.is_empty() && !models.contains(id) && is_usable(id));
        let other_targets = other_targets.cloned().collect();
        let candidates = RouteCandidates::new(
            self,
            name,
            models,
            ModelRouteRefusals::new(skip_reason, has_single_model),
        )?;
        Ok(Some(RouteCandidates {
            other_targets,
            deferred_fallback,
            ..candidates
        }))
    }

    /// Like [`Self::route_candidates`], for a request for vectors. `earlier_model` is the model of the turn that it
    /// repeats.
    pub fn route_candidates_for_vectors(
        &self,
        ctx: &RequestContext,
        caller: &ApiCaller,
        inputs: &EmbedOrRerankRequest,
        earlier_model: Option<&DeploymentId>,
    ) -> Result<Option<RouteCandidates<'_>>, Error> {
        let config = self.models.config();
        let Some((name, route)) = config.routes.get_key_value(inputs.model_name.as_str()) else {
            return Ok(None);
        };
        models::check_scope(&config, caller, name.as_str())?;
        // Some language models make embeddings too, and the other site may have changed a target.
        let deployments = route
            .deployments()
            .filter_map(|id| config.deployment_of_any_site(id));
        let mut revisions: Vec<_> = deployments.map(|deployment| deployment.revision).collect();
        revisions.dedup();
        if inputs.task == ModelTask::Embeddings && revisions.len() > 1 {
            let message = format!(
                "`{name}` leads to different models, whose vectors cannot be compared; name one of them"
            );
            return Err(Error::invalid("model", message));
        }
        let models = match earlier_model {
            Some(model) => vec![model.clone()],
            None => local_candidates(&config, caller, name, route, &affinity::of_user(ctx)),
        };
        RouteCandidates::new(
            self,
            name,
            models,
            ModelRouteRefusals::new(hosted_only_chats_error(route), false),
        )
        .map(Some)
    }

    /// The opening of a turn that is repeated or resumed. The other site may have been lost before it could send it;
    /// then the seal in the event id shows which model it was.
    async fn original_opening(
        &self,
        caller: &ApiCaller,
        turn_kind: &NewOrExistingTurn,
    ) -> Option<TurnOpening> {
        let opening = match turn_kind {
            NewOrExistingTurn::New { .. } => return None,
            NewOrExistingTurn::Repeat(first) => first.opening.clone(),
            NewOrExistingTurn::Resume(cursor) => {
                // Without a quorum, it is refused later.
                let _ = self.raft.read_index().await;
                self.turns.find(cursor.turn)?.opening
            }
        };
        (opening.key == caller.key.id).then_some(opening)
    }
}

impl ModelResolver {
    /// One deployment of a route, for work that cannot try several: the first ready one in the order for the caller's
    /// key.
    pub(crate) fn choose_deployment(
        &self,
        config: &ReplicatedConfig,
        caller: &ApiCaller,
        name: &DeploymentId,
        route: &ModelRoute,
    ) -> Result<ChosenRouteTarget, Error> {
        let affinity = rendezvous::RouteAffinity::Hashed(caller.key.id.as_str().into());
        let candidates = local_candidates(config, caller, name, route, &affinity);
        let model = candidates
            .iter()
            .find(|id| self.is_ready(id))
            .or(candidates.first());
        let model = model.ok_or_else(|| {
            hosted_only_chats_error(route).unwrap_or_else(|| no_model_error(name))
        })?;
        Ok(ChosenRouteTarget {
            route: name.clone(),
            model: model.clone(),
            has_fallback: false,
        })
    }
}

impl<'a> RouteCandidates<'a> {
    fn new(
        inference: &'a InferenceService,
        route: &DeploymentId,
        models: Vec<DeploymentId>,
        refusals: ModelRouteRefusals,
    ) -> Result<Self, Error> {
        if models.is_empty() {
            return Err(refusals
                .client_error()
                .unwrap_or_else(|| no_model_error(route)));
        }
        Ok(Self {
            inference,
            route: route.clone(),
            models: models.into(),
            other_targets: Vec::new(),
            deferred_fallback: None,
            refusals,
        })
    }

    /// Leaves out the first models while they are down, which saves preparing the prompt for them. One that is
    /// only idle stays, because the attempt wakes it.
    pub fn skip_unready(&mut self) {
        while self.models.len() > 1
            && let Some(error) = self.outage_error(&self.models[0])
        {
            self.current()
                .count_request(&self.inference.metrics, "passed_on");
            self.refusals.record(&error, false);
            self.models.pop_front();
        }
    }

    fn outage_error(&self, id: &DeploymentId) -> Option<Error> {
        let InferenceService { models, agents, .. } = self.inference;
        if models.is_ready(id) || agents.needs_waking(id) {
            return None;
        }
        match models.hosted_models.get(id) {
            Some(model) => Some(Error::provider(
                id,
                ProviderFailureClass::Down,
                &model.last_probe()?.err()?,
            )),
            None => Some(not_ready_error(id)),
        }
    }

    pub fn current(&self) -> ChosenRouteTarget {
        ChosenRouteTarget {
            route: self.route.clone(),
            model: self.models[0].clone(),
            has_fallback: self.models.len() > 1 || self.deferred_fallback.is_some(),
        }
    }

    /// Falls back to the next model after the current one has refused `turn`, or returns the error for the client.
    pub fn fall_back(&mut self, turn: TurnId, error: Error) -> Result<(), Error> {
        let InferenceService {
            turns,
            metrics,
            models,
            ..
        } = self.inference;
        let has_opened = turns.is_recorded(turn) || turns.is_provisional(turn);
        if has_opened && error.provider_fault().is_none() {
            return Err(error);
        }
        let current = self.current();
        let count_outcome = |outcome: &str| {
            // An opened turn is counted when it ends.
            if !has_opened {
                current.count_request(metrics, outcome);
            }
        };
        let is_hosted = models.hosted_models.get(&current.model).is_some();
        let Some(kind) = self.refusals.record(&error, is_hosted) else {
            count_outcome("refused");
            return Err(error);
        };
        // The other targets do not stand in for one that is only busy.
        if kind == ModelFallbackReason::MissingFeature && !self.refusals.has_busy_model() {
            self.models.extend(self.other_targets.drain(..));
        }
        if self.models.len() > 1 {
            count_outcome("passed_on");
            self.models.pop_front();
            return Ok(());
        }

        let is_busy = self.refusals.has_busy_model();
        count_outcome(if is_busy { "failed" } else { "refused" });
        Err(match &self.deferred_fallback {
            Some(model) if !is_busy => deferred_fallback_error(model),
            _ => self.refusals.client_error().unwrap_or(error),
        })
    }
}

impl ChosenRouteTarget {
    pub(crate) fn count_request(&self, metrics: &ControllerMetrics, outcome: &str) {
        let labels = [self.route.as_str(), self.model.as_str(), outcome];
        metrics.route_requests.with_labels(&labels).add(1);
    }
}

/// Whether a hosted turn that fails in this way leaves its request to a fall-back.
pub(crate) fn allows_fallback(error: &Error) -> bool {
    error.provider_fault().is_some() && ModelRouteRefusals::default().record(error, true).is_some()
}

pub(crate) fn not_ready_error(deployment: &DeploymentId) -> Error {
    let reason = format!("no replica of {deployment} is ready");
    Error::NoReplica { reason }
}

/// The caller's target and the fall-backs, as far as this site serves them and the caller's scopes allow them.
fn local_candidates(
    config: &ReplicatedConfig,
    caller: &ApiCaller,
    name: &DeploymentId,
    route: &ModelRoute,
    affinity: &rendezvous::RouteAffinity,
) -> Vec<DeploymentId> {
    ordered_candidates(name, route, affinity, |id| {
        is_usable_locally(config, caller, id)
    })
}

fn is_usable_locally(config: &ReplicatedConfig, caller: &ApiCaller, id: &DeploymentId) -> bool {
    config.deployments.contains_key(id) && models::check_scope(config, caller, id.as_str()).is_ok()
}

/// One of the usable targets, and then the usable fall-backs.
fn ordered_candidates(
    name: &DeploymentId,
    route: &ModelRoute,
    affinity: &rendezvous::RouteAffinity,
    is_usable: impl Fn(&DeploymentId) -> bool,
) -> Vec<DeploymentId> {
    let targets = route
        .targets
        .iter()
        .filter(|target| is_usable(&target.deployment));
    let first = rendezvous::choose_target(name, targets, affinity);
    let fallbacks = route
        .fallbacks
        .iter()
        .chain(&route.hosted)
        .filter(|id| is_usable(id) && Some(*id) != first);
    first.into_iter().chain(fallbacks).cloned().collect()
}

fn hosted_only_chats_error(route: &ModelRoute) -> Option<Error> {
    route.hosted_models().next().map(hosted::only_chats_error)
}

fn deferred_fallback_error(model: &DeploymentId) -> Error {
    Error::provider(
        model,
        ProviderFailureClass::Down,
        "gets a batch only in the last quarter of its window",
    )
}

fn no_model_error(route: &DeploymentId) -> Error {
    let reason = format!("route {route} has no model that this key may use at this site");
    Error::NoReplica { reason }
}
