//! `izar routes`: names that stand for several models.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use clap::Subcommand;
use izar_admin_types::DeploymentList;
use izar_admin_types::routes::{RouteTarget, RouteView, SetRouteRequest, SetWeights};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::id::DeploymentId;

use crate::consent::ConsentArgs;
use crate::models::dependents::require_consent_for_alias;
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum RoutesCommand {
    /// List routes and aliases, with this site's traffic of the last ten minutes
    List,
    /// Create a route, or give a route or an alias new targets; options that are not given stay unchanged
    Set {
        /// The name that clients send as the model
        name: String,
        /// Deployments or hosted models with their weights, such as `prod=90 next=10`, or one model without a weight
        #[arg(required = true)]
        targets: Vec<String>,
        /// A model that takes the requests which a target cannot; repeatable, replaces earlier ones
        #[arg(long, value_name = "MODEL", value_delimiter = ',')]
        fallback: Vec<DeploymentId>,
        /// Remove all fall-backs
        #[arg(long, conflicts_with = "fallback")]
        no_fallback: bool,
        /// Cut conversations and texts that are too long, instead of refusing them
        #[arg(long, value_name = "BOOL")]
        truncate_inputs: Option<bool>,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Change the weights of some targets, and keep the rest of the route
    Weights {
        /// Name of the route
        name: String,
        /// Targets with their new weights, such as `prod=50 next=50`
        #[arg(required = true)]
        targets: Vec<String>,
    },
    /// Remove a route or an alias; its deployments stay
    Remove {
        /// Name of the route
        name: String,
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

pub async fn run(command: Option<RoutesCommand>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = |name: &str| format!("/v1/routes/{}", percent_encode(name));
    let (route, outcome) = match command.unwrap_or(RoutesCommand::List) {
        RoutesCommand::List => {
            let routes: Vec<RouteView> = globals.get_listing("/v1/routes").await?;
            return show::print(globals.json, &routes, |routes| format_routes(routes));
        }
        RoutesCommand::Remove { name, consent } => {
            require_consent_for_alias(&name, "removes", consent, globals).await?;
            let removed: RouteView = globals.admin().delete(&path(&name)).await?;
            return show::print(globals.json, &removed, |_| {
                format!("removed route {name}\n")
            });
        }
        RoutesCommand::Set {
            name,
            targets,
            fallback,
            no_fallback,
            truncate_inputs,
            consent,
        } => {
            check_name_is_no_target(&name)?;
            let targets = match &targets[..] {
                [only] if !only.contains('=') => vec![RouteTarget {
                    deployment: parse_target(only)?,
                    weight: 1,
                }],
                weighted => parse_weighted_targets(weighted)?,
            };
            let request = SetRouteRequest {
                targets,
                fallbacks: (no_fallback || !fallback.is_empty()).then_some(fallback),
                hosted: None,
                truncate_inputs,
            };
            let routes_before = ResourceKind::ROUTE.read(&globals.admin()).await?;
            if let Some(loss) = routes_before.loss_by_typo(&name) {
                consent.require(loss, globals.json).await?;
            }
            require_consent_for_alias(&name, "replaces", consent, globals).await?;
            let route: RouteView = globals.admin().put(&path(&name), &request).await?;
            let outcome = routes_before.describe_outcome(&name, &route);
            (route, outcome)
        }
        RoutesCommand::Weights { name, targets } => {
            check_name_is_no_target(&name)?;
            let mut weights = BTreeMap::new();
            for RouteTarget { deployment, weight } in parse_weighted_targets(&targets)? {
                ensure!(
                    weights.insert(deployment.clone(), weight).is_none(),
                    "{deployment} is named twice"
                );
            }
            let path = format!("{}/weights", path(&name));
            let route: RouteView = globals.admin().put(&path, &SetWeights { weights }).await?;
            (route, format!("changed route {name}\n"))
        }
    };
    show::print(globals.json, &route, |one| {
        outcome + &format_routes(std::slice::from_ref(one))
    })
}

fn check_name_is_no_target(name: &str) -> anyhow::Result<()> {
    ensure!(
        !name.contains('='),
        "the route's name is missing before {name}; write it first, as in: chat prod=90 next=10"
    );
    Ok(())
}

fn parse_target(name: &str) -> anyhow::Result<DeploymentId> {
    DeploymentId::new(name).context("a target of the route")
}

fn parse_weighted_targets(targets: &[String]) -> anyhow::Result<Vec<RouteTarget>> {
    let parse = |text: &String| {
        let parts = text.split_once('=');
        let parts = parts.and_then(|(name, weight)| Some((name, weight.parse::<u32>().ok()?)));
        let (name, weight) = parts.with_context(|| {
            format!("{text:?} is not a target with a weight; write NAME=NUMBER with a whole number, as in prod=90 next=10")
        })?;
        anyhow::Ok(RouteTarget {
            deployment: parse_target(name)?,
            weight,
        })
    };
    targets.iter().map(parse).collect()
}

fn format_routes(routes: &[RouteView]) -> String {
    let mut rows = Vec::new();
    for route in routes {
        let name = route.name.to_string();
        for target in route.targets.iter().filter(|_| route.is_alias) {
            let mut row = vec![
                name.clone(),
                target.deployment.to_string(),
                "all (alias)".into(),
            ];
            row.resize(ROUTE_TABLE_HEADERS.len(), "-".into());
            rows.push(row);
        }
        rows.extend(route.traffic.iter().map(|traffic| {
            vec![
                name.clone(),
                traffic.model.to_string(),
                describe_share(route, &traffic.model),
                traffic
                    .ready
                    .map_or("hosted", |ready| if ready { "yes" } else { "no" })
                    .into(),
                traffic.requests.to_string(),
                traffic.passed_on.to_string(),
                traffic.errors.to_string(),
                show::or_dash(traffic.first_token_p95_ms.map(show::latency)),
            ]
        }));
    }
    let truncating = routes.iter().filter(|route| route.truncate_inputs);
    let notes: String = truncating
        .map(|route| describe_cutting(route.name.as_str()))
        .collect();
    show::table(&ROUTE_TABLE_HEADERS, &rows) + &notes
}

/// Says what a new value of `--truncate-inputs` means for a route or a deployment. A route that does not truncate
/// leaves that to the setting of each of its deployments.
pub async fn describe_truncation(
    admin: &AdminClient,
    name: &str,
    truncates: bool,
) -> anyhow::Result<String> {
    if truncates {
        return Ok(describe_cutting(name));
    }
    let routes: Vec<RouteView> = admin.get("/v1/routes").await?;
    let list: DeploymentList = admin.get("/v1/deployments").await?;
    let route = routes.iter().find(|route| route.name.as_str() == name);
    let is_reached = |model: &DeploymentId| {
        route.is_some_and(|route| {
            let mut targets = route.targets.iter();
            route.fallbacks.contains(model) || targets.any(|target| target.deployment == *model)
        })
    };
    let cutting: Vec<_> = (list.deployments.iter())
        .filter(|it| it.options.truncate_inputs == Some(true) && is_reached(&it.name))
        .map(|it| it.name.as_str())
        .collect();
    if cutting.is_empty() {
        return Ok(format!("texts that are too long for {name} are refused\n"));
    }
    let cutting = cutting.join(", ");
    Ok(format!(
        "texts that are too long for {name} are still cut by {cutting}; to refuse them, turn --truncate-inputs off there too\n"
    ))
}

fn describe_cutting(name: &str) -> String {
    format!("texts that are too long for {name} are cut\n")
}

const ROUTE_TABLE_HEADERS: [&str; 8] = [
    "ROUTE",
    "MODEL",
    "GETS",
    "READY",
    "REQUESTS",
    "PASSED ON",
    "ERRORS",
    "FIRST TOKEN P95",
];

/// Which requests of a route go to a model.
fn describe_share(route: &RouteView, model: &DeploymentId) -> String {
    let total: u64 = route.targets.iter().map(|one| u64::from(one.weight)).sum();
    if total == 0 {
        return "all".into();
    }
    let target = route.targets.iter().find(|one| one.deployment == *model);
    let weight = target.map(|one| format!("{} of {total}", one.weight));
    let fallback_index = route
        .fallbacks
        .iter()
        .chain(&route.hosted)
        .position(|one| one == model);
    let fallback = fallback_index.map(|at| format!("fall-back {}", at + 1));
    Vec::from_iter(weight.into_iter().chain(fallback)).join(", ")
}
