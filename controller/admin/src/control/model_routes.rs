//! `/v1/routes`: names that stand for several models. The state checks their deployments; only a controller
//! knows the hosted models.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::routes::{RouteTarget, RouteTraffic, RouteView, SetRouteRequest, SetWeights};
use izar_common::id::DeploymentId;
use izar_common::wire::Extensible;
use izar_state::ReplicatedConfig;
use izar_state::command::Command;
use izar_state::deployments::routes::{ModelRoute, WeightedRouteTarget};
use izar_state::preconditions::CommandPrecondition;

use super::error::Error;
use super::listings::{QueryParams, StaleReadQuery, parse_query};
use super::proposals::{UnreadJsonBody, parse_deployment_name, read_json, retry_on_conflict};
use super::{ControlApi, ControlApiState};
use crate::monitor::history::{RouteTargetCounters, TrafficCounters};

/// How far back the traffic goes.
const ROUTE_TRAFFIC_WINDOW: Duration = Duration::from_secs(600);

pub(super) async fn list(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<Vec<RouteView>>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let traffic = recent_traffic(&control);
    let mut names: Vec<_> = config.routes.keys().chain(config.aliases.keys()).collect();
    names.sort();
    let all = names
        .into_iter()
        .map(|name| describe(&control, &config, &traffic, name));
    all.collect::<Result<_, _>>().map(Json)
}

pub(super) async fn set(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<SetRouteRequest>,
) -> Result<Json<RouteView>, Error> {
    let name = parse_route_name(&name)?;
    let request = read_json(body).await?;
    let config = control.linearizable_config().await?;
    let old = config.routes.get(&name).map(|old| &old.0);
    let old = old.cloned().unwrap_or_default();
    let fallbacks = request.fallbacks.unwrap_or_else(|| {
        // Without other targets, the hosted model is the target.
        let keeps_hosted = !old.targets.is_empty() && request.hosted.is_none();
        let hosted = old.hosted.filter(|_| keeps_hosted);
        old.fallbacks.into_iter().chain(hosted).collect()
    });
    let targets = request.targets.into_iter();
    let mut route = ModelRoute {
        targets: targets
            .map(|RouteTarget { deployment, weight }| WeightedRouteTarget { deployment, weight })
            .collect(),
        fallbacks,
        hosted: request.hosted,
        truncate_inputs: request.truncate_inputs.unwrap_or(old.truncate_inputs),
        ..ModelRoute::default()
    };
    classify_hosted_models(&control, &config, &mut route)
        .map_err(|reason| Error::Invalid(format!("route {name}: {reason}")))?;
    propose_route(&control, Vec::new(), name, route).await
}

pub(super) async fn set_weights(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<SetWeights>,
) -> Result<Json<RouteView>, Error> {
    let name = parse_route_name(&name)?;
    let request = read_json(body).await?;
    change(&control, &name, |route| {
        for (id, weight) in &request.weights {
            let target = route.targets.iter_mut().find(|one| one.deployment == *id);
            let missing = || {
                Error::Invalid(format!(
                    "route {name} has no weighted target {id}; add it with izar routes set"
                ))
            };
            target.ok_or_else(missing)?.weight = *weight;
        }
        Ok(())
    })
    .await
}

/// Changes a part of a route, and keeps the rest.
pub(super) async fn change(
    control: &ControlApi,
    name: &DeploymentId,
    edit: impl Fn(&mut ModelRoute) -> Result<(), Error>,
) -> Result<Json<RouteView>, Error> {
    retry_on_conflict(|| async {
        let mut route = find_route(&*control.linearizable_config().await?, name)?;
        let preconditions = vec![CommandPrecondition::Route(
            name.clone(),
            Extensible(route.clone()),
        )];
        edit(&mut route)?;
        propose_route(control, preconditions, name.clone(), route).await
    })
    .await
}

/// Returns the route as it was.
pub(super) async fn remove(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<RouteView>, Error> {
    let name = parse_route_name(&name)?;
    let config = control.linearizable_config().await?;
    let removed = describe(&control, &config, &recent_traffic(&control), &name)?;
    let command = if removed.is_alias {
        Command::SetAlias {
            alias: name,
            deployment: None,
        }
    } else {
        Command::SetRoute { name, route: None }
    };
    control.propose(command).await?;
    log::info!(route:% = removed.name; "route removed");
    Ok(Json(removed))
}

async fn propose_route(
    control: &ControlApi,
    preconditions: Vec<CommandPrecondition>,
    name: DeploymentId,
    route: ModelRoute,
) -> Result<Json<RouteView>, Error> {
    let command = Command::SetRoute {
        name: name.clone(),
        route: Some(Extensible(route)),
    };
    control.propose_if_unchanged(preconditions, command).await?;
    log::info!(route:% = name; "route set");
    let config = control.linearizable_config().await?;
    describe(control, &config, &recent_traffic(control), &name).map(Json)
}

/// Separates the hosted models from the deployments, and checks them. A single one that is the only target, or the last
/// fall-back, is stored as `hosted`.
fn classify_hosted_models(
    control: &ControlApi,
    config: &ReplicatedConfig,
    route: &mut ModelRoute,
) -> Result<(), String> {
    let hosted_models = control.deps.models.hosted_models();
    let is_hosted = |id: &DeploymentId| {
        let provider = id.as_str().split('/').next();
        config.deployment_of_any_site(id).is_none()
            && hosted_models
                .iter()
                .any(|model| provider == Some(model.provider.as_str()))
    };
    if route.hosted.is_none()
        && route
            .targets_and_fallbacks()
            .filter(|id| is_hosted(id))
            .count()
            == 1
    {
        route.hosted = match route.targets_and_fallbacks().count() {
            1 => route
                .targets
                .pop_if(|only| is_hosted(&only.deployment) && only.weight > 0)
                .map(|only| only.deployment),
            _ => route.fallbacks.pop_if(|last| is_hosted(last)),
        };
    }
    if let Some(id) = route
        .hosted
        .as_ref()
        .filter(|id| route.fallbacks.contains(id))
    {
        return Err(format!("it names {id} twice"));
    }
    route.also_hosted = route
        .targets_and_fallbacks()
        .filter(|id| is_hosted(id))
        .cloned()
        .collect();
    match route
        .hosted_models()
        .find(|id| hosted_models.get(id).is_none())
    {
        Some(id) => Err(format!(
            "this controller's settings have no hosted model {id}; see izar providers list"
        )),
        None => Ok(()),
    }
}

/// Routes have the names of models, but the refusal has to say which of a request's names is meant.
fn parse_route_name(name: &str) -> Result<DeploymentId, Error> {
    if DeploymentId::new(name).is_err() {
        return Err(Error::Invalid(format!(
            "name: `{name}` cannot name a route; use at most 96 of a-z A-Z 0-9 . _ - and begin with a letter or digit"
        )));
    }
    parse_deployment_name(name)
}

fn find_route(config: &ReplicatedConfig, name: &DeploymentId) -> Result<ModelRoute, Error> {
    config
        .route_or_alias(name)
        .ok_or_else(|| Error::NotFound(format!("there is no route {name}; see izar routes list")))
}

fn recent_traffic(control: &ControlApi) -> TrafficCounters {
    let snapshot = control.deps.monitor.snapshots().borrow().clone();
    snapshot
        .history
        .recent(ROUTE_TRAFFIC_WINDOW)
        .unwrap_or_default()
        .traffic
}

fn describe(
    control: &ControlApi,
    config: &ReplicatedConfig,
    recent: &TrafficCounters,
    name: &DeploymentId,
) -> Result<RouteView, Error> {
    let route = find_route(config, name)?;
    let is_alias = !config.routes.contains_key(name);
    let mut traffic: Vec<RouteTraffic> = Vec::new();
    for model in route.targets_and_fallbacks().chain(&route.hosted) {
        if is_alias || traffic.iter().any(|known| known.model == *model) {
            continue;
        }
        let counters = recent
            .routed
            .get(&RouteTargetCounters::key(name.as_str(), model.as_str()));
        let counters = counters.cloned().unwrap_or_default();
        let quantile_ms =
            |quantile| Some((counters.first_token.quantile(quantile)? * 1e3).round() as u64);
        let ready = match control.deps.models.hosted_models().get(model) {
            Some(hosted) => hosted.last_probe().map(|result| result.is_ok()),
            None => Some(control.deps.models.is_ready(model)),
        };
        traffic.push(RouteTraffic {
            model: model.clone(),
            ready,
            requests: counters.requests,
            errors: counters.errors,
            passed_on: counters.passed_on,
            first_token_p50_ms: quantile_ms(0.5),
            first_token_p95_ms: quantile_ms(0.95),
        });
    }
    let targets = route.targets.into_iter();
    Ok(RouteView {
        name: name.clone(),
        is_alias,
        targets: targets
            .map(|WeightedRouteTarget { deployment, weight }| RouteTarget { deployment, weight })
            .collect(),
        fallbacks: route.fallbacks,
        hosted: route.hosted,
        also_hosted: route.also_hosted.into_iter().collect(),
        truncate_inputs: route.truncate_inputs,
        traffic,
    })
}
