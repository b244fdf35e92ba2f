//! Says what an order to deploy would do, and whether it fits beside what runs now. It stores nothing.
//!
//! The checks and the planner are those of a real deployment, on a copy of the configuration.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::{Deployed, DeploymentPlan};
use izar_common::engines::EngineKind;
use izar_common::wire::Tagged;
use izar_common::wire::agent::EngineOptions;
use izar_scheduler::planner::{self, Prospect};
use izar_scheduler::sizing::least_bytes;
use izar_sizing::Footprint;
use izar_state::deployments::options::{DeploymentOptions, Options};
use izar_state::{Config, Deployment};

use super::{Deploy, changed_options, check_deployment, is_retry, prepare, warnings};
use crate::control::error::Error;
use crate::control::orders::{JsonBody, read};
use crate::control::{Control, Shared, redeploy};
use crate::describe;

/// `POST /v1/deployment-plan`.
pub async fn plan(
    Extract(control): Shared,
    body: JsonBody<Deploy>,
) -> Result<Json<DeploymentPlan>, Error> {
    let order = read(body).await?;
    let (fleet, level) = prepare(&control, &order).await?;
    let config = control.current().await?;
    let (deployment, notes) = check_deployment(&order, &config, &fleet, level)?;
    config.check_deployable(&deployment)?;

    let was = config.any_deployment(&deployment.id);
    let old_options = config.options_of(&deployment.id);
    let options = order.options().over(&old_options)?;
    let mut changes = Vec::new();
    if let Some(was) = was {
        changes.extend(redeploy::between(was, &deployment, &config));
        changes.extend(changed_options(&old_options, &options));
    }

    let after = with(&control, &config, &deployment, options);
    let is_here = after.deployments.contains_key(&deployment.id);
    let mut view = describe::deployment(&deployment, &after, &fleet);

    let engine = &deployment.engine;
    let (_, model) = order.subject(&config)?;
    let is_sized = engine.external.is_none() && model.manifest.engine() == EngineKind::Decoder;
    let footprint = fleet
        .footprint_with(&deployment.revision, engine)
        .filter(|_| is_sized);
    let fits = match is_here.then(|| planner::prospect(&after, &fleet, &deployment)) {
        None | Some(Prospect::Unknown) => None,
        Some(Prospect::Blocked(why)) => {
            view.blocked = why;
            Some(false)
        }
        Some(Prospect::Placed) if is_sized => footprint
            .as_ref()
            .map(|footprint| can_start(footprint, engine)),
        Some(Prospect::Placed) => Some(true),
    };
    Ok(Json(DeploymentPlan {
        fits,
        least_bytes: footprint.map(|footprint| least_bytes(&footprint, engine)),
        outcome: Deployed {
            deployment: view,
            created: was.is_none(),
            changes,
            notes,
            warnings: warnings::between(&config, &after, &fleet, &deployment.id),
        },
    }))
}

/// The configuration after the order.
pub(super) fn with(
    control: &Control,
    config: &Config,
    deployment: &Deployment,
    options: Options,
) -> Config {
    let sites = &deployment.constraints.sites;
    let state = control.parts.raft.state();
    let is_here = sites.is_empty() || state.read(|state| sites.contains(state.site()));
    let mut after = config.clone();
    let id = &deployment.id;
    let (home, other) = match is_here {
        true => (&mut after.deployments, &mut after.elsewhere),
        false => (&mut after.elsewhere, &mut after.deployments),
    };
    other.remove(id);
    home.insert(id.clone(), deployment.clone());
    after.reverted.remove(id);
    if is_retry(config, deployment, &options) {
        after.rollouts.remove(id);
    }
    after.revert_failed_changes();
    after.asleep.remove(id);
    after.scaled.remove(id);
    let options = DeploymentOptions {
        deployment: id.clone(),
        options: Tagged(options),
    };
    after.options.insert(id.clone(), options);
    after
}

/// A worker with a place still fails if it has more parts than heads, or no cache for the context that was asked for.
fn can_start(footprint: &Footprint, engine: &EngineOptions) -> bool {
    let holds_context = engine.max_context == 0
        || engine.cache_budget() == 0
        || footprint.cache(engine).tokens(engine.cache_budget()) >= footprint.context(engine);
    holds_context && engine.split <= footprint.max_split()
}
