//! Warns of changes that make requests fail or slow. It refuses nothing, because the operator may mean them.

use izar_common::id::DeploymentId;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::{self, rollouts};
use izar_state::items::{ItemKind, ItemKindDiscriminant};
use izar_state::{Deployment, ReplicatedConfig, ReplicatedState};

/// The warnings for the change of one deployment between two configurations.
pub fn for_change(
    before: &ReplicatedConfig,
    after: &ReplicatedConfig,
    fleet: &FleetView,
    id: &DeploymentId,
) -> Vec<String> {
    let old = before
        .deployments
        .get(id)
        .or(before.unserved_deployments.get(id));
    let new = after
        .deployments
        .get(id)
        .or(after.unserved_deployments.get(id));
    let kind_warning = old
        .zip(new)
        .and_then(|(old, new)| for_model_kind(before, id, old, new));

    let has_replicas = |config: &ReplicatedConfig| {
        config
            .deployments
            .get(id)
            .is_some_and(|one| one.replicas > 0)
    };
    let outage = match after.deployments.get(id) {
        _ if !has_replicas(before) => None,
        Some(new) if has_replicas(after) => rollouts::causes_downtime(after, fleet, new).then(|| format!(
            "this stops the only replica of {id}, because there is no room for a second; requests are refused while the old worker finishes its answers, for up to 15 minutes, and until the new worker is ready"
        )),
        _ => Some(format!("this stops every replica of {id}")),
    };
    let tables = after
        .deployments
        .get(id)
        .and_then(|new| for_ngram_tables(after, fleet, new));
    let warnings = [kind_warning, outage, tables];
    warnings.into_iter().flatten().collect()
}

/// Warns if reservations leave a replica too little host memory for its n-gram tables. The worker decides by the
/// memory that is really free.
fn for_ngram_tables(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> Option<String> {
    let shortfall = planner::ngram_table_shortfall(config, fleet, deployment)?;
    Some(format!(
        "the n-gram tables need {} MiB of host memory on {}, but {} MiB are free, so they may stay on disk, and then the disk sets the speed",
        shortfall.needed_bytes.div_ceil(1 << 20),
        shortfall.agent,
        shortfall.free_bytes >> 20
    ))
}

/// Warns if a deployment with adapters gets another revision. Workers refuse an adapter only if the weights of the last
/// norm have changed, and merging a LoRA into a model leaves those alone.
pub fn for_adapters(
    state: &ReplicatedState,
    before: &ReplicatedConfig,
    desired: &Deployment,
) -> Option<String> {
    let id = &desired.id;
    let old = before
        .deployments
        .get(id)
        .or(before.unserved_deployments.get(id));
    if old.is_some_and(|old| old.revision == desired.revision) {
        return None;
    }
    let projects = before.projects.keys();
    let mut adapters =
        projects.flat_map(|project| state.items(project, ItemKindDiscriminant::Adapter, ..));
    let has_any =
        adapters.any(|item| matches!(&item.kind, ItemKind::Adapter { base, .. } if base == id));
    has_any.then(|| format!(
        "there are adapters for the model that {id} served before; unless this one has the same weights, they will fail or answer poorly, so give a merged or retrained model its own --name"
    ))
}

/// Warns if `name` comes to stand for a model that serves another kind of request.
pub fn for_model_kind(
    config: &ReplicatedConfig,
    name: &DeploymentId,
    old: &Deployment,
    new: &Deployment,
) -> Option<String> {
    let has_vision = |deployment: &Deployment| {
        Some(
            config
                .models
                .get(&deployment.revision)?
                .manifest
                .has_vision(),
        )
    };
    let old_kind = match (has_vision(old)?, has_vision(new)?) {
        (true, false) => "a model with vision",
        _ => config.describe_model_kind(old.revision),
    };
    let new_kind = config.describe_model_kind(new.revision);
    (old_kind != new_kind).then(|| {
        format!("{name} changes from {old_kind} to {new_kind}; requests that need the old kind will fail")
    })
}
