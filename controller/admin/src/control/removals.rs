//! Removes empty tenants and projects. It never revokes or erases anything.

use axum::Json;
use axum::extract::{Path, State};
use izar_state::access::removals::RemovedTenantOrProjectId;
use izar_state::access::tenants::DEFAULT_TENANT_AND_PROJECT;
use izar_state::command::Command;
use izar_state::preconditions::CommandPrecondition;
use izar_state::{Project, ReplicatedConfig, ReplicatedState};
use schemars::JsonSchema;
use serde::Serialize;

use super::error::Error;
use super::{ControlApi, ControlApiState};

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct TenantOrProjectRemovalResponse {
    removed: String,
}

pub async fn remove_tenant(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<TenantOrProjectRemovalResponse>, Error> {
    let config = control.linearizable_config().await?;
    let tenant = config
        .tenants
        .get(name.as_str())
        .filter(|tenant| !config.is_tenant_removed(&tenant.id))
        .ok_or_else(|| Error::NotFound(format!("there is no tenant {name}")))?;
    let blocker = config
        .any_remaining_project(&tenant.id)
        .map(|Project { id, .. }| format!("it has projects; run izar projects remove {id}"));
    propose_removal(
        &control,
        &name,
        RemovedTenantOrProjectId::Tenant(tenant.id.clone()),
        blocker,
    )
    .await
}

pub async fn remove_project(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<TenantOrProjectRemovalResponse>, Error> {
    let config = control.linearizable_config().await?;
    let project = config
        .projects
        .get(name.as_str())
        .filter(|project| !config.is_project_removed(&project.id))
        .ok_or_else(|| Error::NotFound(format!("there is no project {name}")))?;
    let blocker = control
        .deps
        .raft
        .state()
        .read(|state| project_removal_blocker(project, &config, state));
    propose_removal(
        &control,
        &name,
        RemovedTenantOrProjectId::Project(project.id.clone()),
        blocker,
    )
    .await
}

fn project_removal_blocker(
    Project { id, tenant, .. }: &Project,
    config: &ReplicatedConfig,
    state: &ReplicatedState,
) -> Option<String> {
    // Files come first, because deleting them needs an API key.
    if state.has_items(id) {
        return Some(format!(
            "it has files, knowledge bases, batches or tuning jobs; delete them with one of its keys, or erase all of its data with izar projects erase {id}"
        ));
    }
    if state.count_erasable(tenant, id) > 0 {
        return Some(format!(
            "it has conversations; run izar contexts remove {id} --all"
        ));
    }
    config
        .any_active_key(id)
        .map(|key| format!("it has keys; run izar keys revoke {}", key.id))
}

async fn propose_removal(
    control: &ControlApi,
    name: &str,
    removal: RemovedTenantOrProjectId,
    blocker: Option<String>,
) -> Result<Json<TenantOrProjectRemovalResponse>, Error> {
    let is_default = (name == DEFAULT_TENANT_AND_PROJECT)
        .then(|| "commands use it when they name no other".to_owned());
    if let Some(reason) = is_default.or(blocker) {
        return Err(Error::Conflict(format!("cannot remove {name}: {reason}")));
    }
    let preconditions = vec![CommandPrecondition::Empty(removal.clone())];
    control
        .propose_if_unchanged(preconditions, Command::Remove(removal))
        .await?;
    Ok(Json(TenantOrProjectRemovalResponse {
        removed: name.to_owned(),
    }))
}
