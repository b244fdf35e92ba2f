//! Removes empty tenants and projects. It never revokes or erases anything.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_state::access::removals::Removal;
use izar_state::access::tenants::DEFAULT;
use izar_state::command::Command;
use izar_state::expected::Expected;
use izar_state::{Config, Project, State};
use schemars::JsonSchema;
use serde::Serialize;

use super::error::Error;
use super::{Control, Shared};

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Removed {
    removed: String,
}

pub async fn tenant(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Removed>, Error> {
    let config = control.current().await?;
    let tenant = config
        .tenants
        .get(name.as_str())
        .filter(|tenant| !config.is_tenant_removed(&tenant.id))
        .ok_or_else(|| Error::NotFound(format!("there is no tenant {name}")))?;
    let obstacle = config
        .any_project_of(&tenant.id)
        .map(|Project { id, .. }| format!("it has projects; run izar projects remove {id}"));
    remove(
        &control,
        &name,
        Removal::Tenant(tenant.id.clone()),
        obstacle,
    )
    .await
}

pub async fn project(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Removed>, Error> {
    let config = control.current().await?;
    let project = config
        .projects
        .get(name.as_str())
        .filter(|project| !config.is_project_removed(&project.id))
        .ok_or_else(|| Error::NotFound(format!("there is no project {name}")))?;
    let obstacle = control
        .parts
        .raft
        .state()
        .read(|state| obstacle(project, &config, state));
    remove(
        &control,
        &name,
        Removal::Project(project.id.clone()),
        obstacle,
    )
    .await
}

fn obstacle(
    Project { id, tenant, .. }: &Project,
    config: &Config,
    state: &State,
) -> Option<String> {
    // Files come first, because deleting them takes a key.
    if state.has_items(id) {
        return Some(format!(
            "it has files, knowledge bases, batches or tuning jobs; delete them with one of its keys, or erase all of its data with izar projects erase {id}"
        ));
    }
    if state.erasable(tenant, id) > 0 {
        return Some(format!(
            "it has conversations; run izar contexts remove {id} --all"
        ));
    }
    config
        .any_key_of(id)
        .map(|key| format!("it has keys; run izar keys revoke {}", key.id))
}

async fn remove(
    control: &Control,
    name: &str,
    removal: Removal,
    obstacle: Option<String>,
) -> Result<Json<Removed>, Error> {
    let is_default =
        (name == DEFAULT).then(|| "commands use it when they name no other".to_owned());
    if let Some(reason) = is_default.or(obstacle) {
        return Err(Error::Conflict(format!("cannot remove {name}: {reason}")));
    }
    let expected = vec![Expected::Empty(removal.clone())];
    control.order_if(expected, Command::Remove(removal)).await?;
    Ok(Json(Removed {
        removed: name.to_owned(),
    }))
}
