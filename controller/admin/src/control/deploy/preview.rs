//! A dry run: says what a request to deploy would do, and whether it fits beside what runs now. It stores nothing.
//!
//! The checks and the planner are those of a real deployment, on a copy of the configuration.

use axum::Json;
use axum::extract::State;
use izar_admin_types::{DeployResult, DeploymentPlan};
use izar_common::engines::ModelEngineKind;
use izar_common::wire::Extensible;
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_scheduler::planner::{self, PlacementFeasibility};
use izar_scheduler::sizing::min_memory_bytes;
use izar_sizing::ModelFootprint;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::{Deployment, ReplicatedConfig};

use super::{Deploy, changed_options, desired_deployment, is_retry, prepare_deployment, warnings};
use crate::control::error::Error;
use crate::control::proposals::UnreadJsonBody;
use crate::control::{ControlApi, ControlApiState, redeploy};
use crate::describe;

/// `POST /v1/deployment-plan`.
pub async fn plan(
    State(control): ControlApiState,
    body: UnreadJsonBody<Deploy>,
) -> Result<Json<DeploymentPlan>, Error> {
    let request = Deploy::read(&control, body).await?;
    let fleet = prepare_deployment(&control, &request).await?;
    let config = control.linearizable_config().await?;
    let (deployment, notes) = desired_deployment(&control, &request, &config, &fleet)?;
    config.check_deployable(&deployment)?;

    let old = config.deployment_of_any_site(&deployment.id);
    let old_options = config.options_of(&deployment.id);
    let options = request.options().apply_to(&old_options)?;
    let mut changes = Vec::new();
    if let Some(old) = old {
        changes.extend(redeploy::changed_settings(old, &deployment, &config));
        changes.extend(changed_options(&old_options, &options));
    }

    let after = config_after(&control, &config, &deployment, options);
    let is_here = after.deployments.contains_key(&deployment.id);
    let mut view = describe::deployment(&deployment, &after, &fleet);

    let engine = &deployment.engine;
    let (_, model) = request.resolve_target(&config)?;
    let is_sized = engine.external.is_none() && model.manifest.engine() == ModelEngineKind::Decoder;
    let footprint = fleet
        .footprint_with_draft(&deployment.revision, engine)
        .filter(|_| is_sized);
    let fits = match is_here.then(|| planner::predict_placement(&after, &fleet, &deployment)) {
        None | Some(PlacementFeasibility::Unknown) => None,
        Some(PlacementFeasibility::Blocked(why)) => {
            view.blocked = why;
            Some(false)
        }
        Some(PlacementFeasibility::Placed) if is_sized => footprint
            .as_ref()
            .map(|footprint| can_start(footprint, engine)),
        Some(PlacementFeasibility::Placed) => Some(true),
    };
    let warnings = warnings::for_change(&config, &after, &fleet, &deployment.id);
    Ok(Json(DeploymentPlan {
        fits,
        least_bytes: footprint.map(|footprint| least_bytes(&footprint, engine)),
        outcome: DeployResult {
            deployment: view,
            created: old.is_none(),
            changes,
            notes,
            warnings,
        },
    }))
}

/// The configuration after the request.
pub(super) fn config_after(
    control: &ControlApi,
    config: &ReplicatedConfig,
    deployment: &Deployment,
    options: ServingOptions,
) -> ReplicatedConfig {
    let sites = &deployment.constraints.sites;
    let state = control.deps.raft.state();
    let is_here = sites.is_empty() || state.read(|state| sites.contains(state.site()));
    let mut after = config.clone();
    let id = &deployment.id;
    let (home, other) = if is_here {
        (&mut after.deployments, &mut after.unserved_deployments)
    } else {
        (&mut after.unserved_deployments, &mut after.deployments)
    };
    other.remove(id);
    home.insert(id.clone(), deployment.clone());
    after.reverted_deployments.remove(id);
    if is_retry(config, deployment, &options) {
        after.rollouts.remove(id);
    }
    after.revert_failed_changes();
    after.asleep.remove(id);
    after.scaled.remove(id);
    let options = DeploymentOptions {
        deployment: id.clone(),
        options: Extensible(options),
    };
    after.options.insert(id.clone(), options);
    after
}

/// The least memory of each process or GPU. Calibrating takes host memory, once for all processes of a replica.
fn least_bytes(footprint: &ModelFootprint, engine: &EngineOptions) -> u64 {
    let serving_bytes = min_memory_bytes(footprint, engine);
    if engine.device != ComputeDevice::Cpu {
        return serving_bytes;
    }
    let ranks = u64::from(engine.split);
    let calibration_bytes = footprint.calibration_bytes(engine).div_ceil(ranks);
    (serving_bytes + footprint.importance_bytes(engine)).max(calibration_bytes)
}

/// A placed worker still fails if it has more ranks than heads, or too little KV cache for the requested context.
fn can_start(footprint: &ModelFootprint, engine: &EngineOptions) -> bool {
    let holds_context = engine.max_context == 0
        || engine.kv_cache_budget() == 0
        || footprint.kv_cache(engine).tokens(engine.kv_cache_budget())
            >= footprint.max_context(engine);
    holds_context && engine.split <= footprint.max_split()
}
