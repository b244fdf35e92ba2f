//! Warns of changes that make requests fail. It refuses nothing, because the operator may mean them.

use izar_common::id::DeploymentId;
use izar_scheduler::fleet::Fleet;
use izar_scheduler::planner::rollouts;
use izar_state::items::{Class, Kind};
use izar_state::{Config, Deployment, State};

/// The warnings for the change of one deployment between two configurations.
pub fn between(before: &Config, after: &Config, fleet: &Fleet, id: &DeploymentId) -> Vec<String> {
    let was = before.deployments.get(id).or(before.elsewhere.get(id));
    let now = after.deployments.get(id).or(after.elsewhere.get(id));
    let kind = was
        .zip(now)
        .and_then(|(was, now)| other_kind(before, id, was, now));

    let runs = |config: &Config| {
        config
            .deployments
            .get(id)
            .is_some_and(|one| one.replicas > 0)
    };
    let outage = match after.deployments.get(id) {
        _ if !runs(before) => None,
        Some(now) if runs(after) => rollouts::interrupts(after, fleet, now).then(|| format!(
            "this stops the only replica of {id}, because there is no room for a second; it is unavailable until the new worker is ready"
        )),
        _ => Some(format!("this stops every replica of {id} at this site")),
    };
    kind.into_iter().chain(outage).collect()
}

/// Warns if a deployment with adapters gets another revision. Workers refuse an adapter only if the weights of the last
/// norm have changed, and merging a LoRA into a model leaves those alone.
pub fn other_weights(state: &State, before: &Config, wanted: &Deployment) -> Option<String> {
    let id = &wanted.id;
    let was = before.deployments.get(id).or(before.elsewhere.get(id));
    if was.is_some_and(|was| was.revision == wanted.revision) {
        return None;
    }
    let projects = before.projects.keys();
    let mut adapters = projects.flat_map(|project| state.items(project, Class::Adapter, ..));
    let has_any =
        adapters.any(|item| matches!(&item.kind, Kind::Adapter { base, .. } if base == id));
    has_any.then(|| format!(
        "there are adapters for the model that {id} served before; unless this one has the same weights, they will fail or answer poorly, so give a merged or retrained model its own --name"
    ))
}

/// Warns if `name` comes to stand for a model that answers other requests.
pub fn other_kind(
    config: &Config,
    name: &DeploymentId,
    was: &Deployment,
    now: &Deployment,
) -> Option<String> {
    let has_vision =
        |one: &Deployment| Some(config.models.get(&one.revision)?.manifest.has_vision());
    let old = match (has_vision(was)?, has_vision(now)?) {
        (true, false) => "a model with vision",
        _ => config.kind_of(was.revision),
    };
    let new = config.kind_of(now.revision);
    (old != new).then(|| {
        format!("{name} changes from {old} to {new}; requests that need the old kind will fail")
    })
}
