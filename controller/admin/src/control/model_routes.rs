//! `/v1/routes`: names that stand for several models. The state checks their deployments; only a controller
//! knows the hosted models.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::routes::{RouteInfo, RouteTarget, RouteTraffic, SetRoute, SetWeights};
use izar_common::id::DeploymentId;
use izar_common::wire::Tagged;
use izar_state::Config;
use izar_state::command::Command;
use izar_state::deployments::routes::{Route, Target};
use izar_state::expected::Expected;

use super::error::Error;
use super::listings::{Asked, Reading, query};
use super::orders::{JsonBody, check_name, read, repeating};
use super::{Control, Shared};
use crate::monitor::history::{Routed, Traffic};

/// How far back the traffic goes.
const WINDOW: Duration = Duration::from_secs(600);

pub(super) async fn list(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<Vec<RouteInfo>>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    let traffic = recent(&control);
    let mut names: Vec<_> = config.routes.keys().chain(config.aliases.keys()).collect();
    names.sort();
    let all = names
        .into_iter()
        .map(|name| describe(&control, &config, &traffic, name));
    all.collect::<Result<_, _>>().map(Json)
}

pub(super) async fn set(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<SetRoute>,
) -> Result<Json<RouteInfo>, Error> {
    let (name, order) = (check_name(&name)?, read(body).await?);
    let targets = order.targets.into_iter();
    let mut route = Route {
        targets: targets
            .map(|RouteTarget { deployment, weight }| Target { deployment, weight })
            .collect(),
        fallbacks: order.fallbacks,
        hosted: order.hosted,
        ..Route::default()
    };
    let config = control.current().await?;
    place_hosted(&control, &config, &mut route)
        .map_err(|reason| Error::Invalid(format!("route {name}: {reason}")))?;
    store(&control, Vec::new(), name, route).await
}

pub(super) async fn set_weights(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<SetWeights>,
) -> Result<Json<RouteInfo>, Error> {
    let (name, order) = (check_name(&name)?, read(body).await?);
    repeating(|| async {
        let mut route = find(&*control.current().await?, &name)?;
        let expected = vec![Expected::Route(name.clone(), Tagged(route.clone()))];
        for (id, weight) in &order.weights {
            let target = route.targets.iter_mut().find(|one| one.deployment == *id);
            let missing = || {
                Error::Invalid(format!(
                    "route {name} has no weighted target {id}; add it with izar routes set"
                ))
            };
            target.ok_or_else(missing)?.weight = *weight;
        }
        store(&control, expected, name.clone(), route).await
    })
    .await
}

/// Returns the route as it was.
pub(super) async fn remove(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<RouteInfo>, Error> {
    let (name, config) = (check_name(&name)?, control.current().await?);
    let removed = describe(&control, &config, &recent(&control), &name)?;
    let command = match removed.is_alias {
        true => Command::SetAlias {
            alias: name,
            deployment: None,
        },
        false => Command::SetRoute { name, route: None },
    };
    control.order(command).await?;
    log::info!(route:% = removed.name; "route removed");
    Ok(Json(removed))
}

async fn store(
    control: &Control,
    expected: Vec<Expected>,
    name: DeploymentId,
    route: Route,
) -> Result<Json<RouteInfo>, Error> {
    let command = Command::SetRoute {
        name: name.clone(),
        route: Some(Tagged(route)),
    };
    control.order_if(expected, command).await?;
    log::info!(route:% = name; "route set");
    let config = control.current().await?;
    describe(control, &config, &recent(control), &name).map(Json)
}

/// Tells the hosted models from the deployments, and checks them. A single one that is the only target, or the last
/// fall-back, gets the form that feature level 3 knows.
fn place_hosted(control: &Control, config: &Config, route: &mut Route) -> Result<(), String> {
    let known = control.parts.models.hosted();
    let is_hosted = |id: &DeploymentId| {
        let provider = id.as_str().split('/').next();
        config.any_deployment(id).is_none()
            && known
                .iter()
                .any(|model| provider == Some(model.provider.as_str()))
    };
    if route.hosted.is_none() && route.listed().filter(|id| is_hosted(id)).count() == 1 {
        route.hosted = match route.listed().count() {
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
    route.also_hosted = route.listed().filter(|id| is_hosted(id)).cloned().collect();
    match route.hosted_models().find(|id| known.get(id).is_none()) {
        Some(id) => Err(format!(
            "this controller's settings have no hosted model {id}; see izar providers list"
        )),
        None => Ok(()),
    }
}

fn find(config: &Config, name: &DeploymentId) -> Result<Route, Error> {
    config
        .route_or_alias(name)
        .ok_or_else(|| Error::NotFound(format!("there is no route {name}; see izar routes list")))
}

fn recent(control: &Control) -> Traffic {
    let snapshot = control.parts.monitor.snapshots().borrow().clone();
    snapshot.history.recent(WINDOW).unwrap_or_default().traffic
}

fn describe(
    control: &Control,
    config: &Config,
    recent: &Traffic,
    name: &DeploymentId,
) -> Result<RouteInfo, Error> {
    let route = find(config, name)?;
    let is_alias = !config.routes.contains_key(name);
    let mut traffic: Vec<RouteTraffic> = Vec::new();
    for model in route.listed().chain(&route.hosted) {
        if is_alias || traffic.iter().any(|known| known.model == *model) {
            continue;
        }
        let counted = recent
            .routed
            .get(&Routed::key(name.as_str(), model.as_str()));
        let counted = counted.cloned().unwrap_or_default();
        let quantile_ms =
            |quantile| Some((counted.first_token.quantile(quantile)? * 1e3).round() as u64);
        let ready = match control.parts.models.hosted().get(model) {
            Some(hosted) => hosted.probed().map(|result| result.is_ok()),
            None => Some(control.parts.models.is_ready(model)),
        };
        traffic.push(RouteTraffic {
            model: model.clone(),
            ready,
            requests: counted.requests,
            errors: counted.errors,
            passed_on: counted.passed_on,
            first_token_p50_ms: quantile_ms(0.5),
            first_token_p95_ms: quantile_ms(0.95),
        });
    }
    let targets = route.targets.into_iter();
    Ok(RouteInfo {
        name: name.clone(),
        is_alias,
        targets: targets
            .map(|Target { deployment, weight }| RouteTarget { deployment, weight })
            .collect(),
        fallbacks: route.fallbacks,
        hosted: route.hosted,
        also_hosted: route.also_hosted.into_iter().collect(),
        traffic,
    })
}
