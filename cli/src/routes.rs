//! `izar routes`: names that stand for several models.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use clap::Subcommand;
use izar_admin_types::routes::{RouteInfo, RouteTarget, SetRoute, SetWeights};
use izar_client::admin::escape;
use izar_common::id::DeploymentId;

use crate::names::Kind;
use crate::{Common, show};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List routes and aliases, with this site's traffic of the last ten minutes
    List,
    /// Create a route, or replace a route or an alias as a whole
    Set {
        /// The name that clients send as the model
        name: String,
        /// Deployments or hosted models with their weights, such as `prod=90 next=10`, or one model without a weight
        #[arg(required = true)]
        targets: Vec<String>,
        /// A model that takes the requests which a target cannot; repeat it for more
        #[arg(long, value_name = "MODEL", value_delimiter = ',')]
        fallback: Vec<DeploymentId>,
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
    },
}

pub async fn run(command: Option<Command>, common: &Common) -> anyhow::Result<()> {
    let path = |name: &str| format!("/v1/routes/{}", escape(name));
    let (route, outcome) = match command.unwrap_or(Command::List) {
        Command::List => {
            let all: Vec<RouteInfo> = common.admin().get(&common.listing("/v1/routes")).await?;
            return show::print(common.json, &all, |all| table(all));
        }
        Command::Remove { name } => {
            let removed: RouteInfo = common.admin().delete(&path(&name)).await?;
            return show::print(common.json, &removed, |_| format!("removed route {name}\n"));
        }
        Command::Set {
            name,
            targets,
            fallback,
        } => {
            let targets = match &targets[..] {
                [only] if !only.contains('=') => vec![RouteTarget {
                    deployment: only.parse()?,
                    weight: 1,
                }],
                all => weighted(all)?,
            };
            let order = SetRoute {
                targets,
                fallbacks: fallback,
                hosted: None,
            };
            let before = Kind::ROUTE.list(&common.admin()).await;
            let route: RouteInfo = common.admin().put(&path(&name), &order).await?;
            before.warn_if_similar(&name);
            let outcome = before.outcome(&name, &route);
            (route, outcome)
        }
        Command::Weights { name, targets } => {
            let mut weights = BTreeMap::new();
            for RouteTarget { deployment, weight } in weighted(&targets)? {
                ensure!(
                    weights.insert(deployment.clone(), weight).is_none(),
                    "{deployment} is named twice"
                );
            }
            let path = format!("{}/weights", path(&name));
            let route: RouteInfo = common.admin().put(&path, &SetWeights { weights }).await?;
            (route, format!("changed route {name}\n"))
        }
    };
    show::print(common.json, &route, |one| {
        outcome + &table(std::slice::from_ref(one))
    })
}

fn weighted(targets: &[String]) -> anyhow::Result<Vec<RouteTarget>> {
    let parse = |text: &String| {
        let parts = text.split_once('=');
        let parts = parts.and_then(|(name, weight)| Some((name, weight.parse::<u32>().ok()?)));
        let (name, weight) = parts.with_context(|| {
            format!("{text:?} is not a target with a weight; write NAME=NUMBER with a whole number, as in prod=90 next=10")
        })?;
        anyhow::Ok(RouteTarget {
            deployment: name.parse()?,
            weight,
        })
    };
    targets.iter().map(parse).collect()
}

fn table(routes: &[RouteInfo]) -> String {
    let mut rows = Vec::new();
    for route in routes {
        let name = route.name.to_string();
        for target in route.targets.iter().filter(|_| route.is_alias) {
            let mut row = vec![
                name.clone(),
                target.deployment.to_string(),
                "all (alias)".into(),
            ];
            row.resize(HEADERS.len(), "-".into());
            rows.push(row);
        }
        rows.extend(route.traffic.iter().map(|one| {
            vec![
                name.clone(),
                one.model.to_string(),
                share(route, &one.model),
                one.ready
                    .map_or("hosted", |ready| if ready { "yes" } else { "no" })
                    .into(),
                one.requests.to_string(),
                one.passed_on.to_string(),
                one.errors.to_string(),
                show::or_dash(one.first_token_p95_ms.map(show::latency)),
            ]
        }));
    }
    show::table(&HEADERS, &rows)
}

const HEADERS: [&str; 8] = [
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
fn share(route: &RouteInfo, model: &DeploymentId) -> String {
    let total: u64 = route.targets.iter().map(|one| u64::from(one.weight)).sum();
    if total == 0 {
        return "all".into();
    }
    let target = route.targets.iter().find(|one| one.deployment == *model);
    let weight = target.map(|one| format!("{} of {total}", one.weight));
    let place = route
        .fallbacks
        .iter()
        .chain(&route.hosted)
        .position(|one| one == model);
    let fallback = place.map(|at| format!("fall-back {}", at + 1));
    Vec::from_iter(weight.into_iter().chain(fallback)).join(", ")
}
