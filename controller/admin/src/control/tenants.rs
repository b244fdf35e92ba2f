//! Creates and changes tenants and projects.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::WithDisplayName;
use izar_cluster::kms;
use izar_common::chat::Class;
use izar_common::id::{ProjectId, TenantId};
use izar_state::access::caching::Caching;
use izar_state::access::policy::Policy;
use izar_state::access::tenants::{DEADLINE_LIMIT_MS, DEFAULT, Named, WEIGHT_LIMIT};
use izar_state::command::Command;
use izar_state::expected::Expected;
use izar_state::sites::Replication;
use izar_state::{Config, Project, Tenant, calendar};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{JsonBody, in_range, read, repeating};
use super::policy::{self, Changes};
use super::{Control, Shared};

/// The longest time that conversations can be kept: ten years.
const CONTEXT_HOURS: u32 = 87_600;

#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.tenants.PutTenant")]
pub struct PutTenant {
    /// A name for people, in any script, of up to 100 characters. An empty one removes it.
    display_name: Option<String>,
    weight: Option<u32>,
    time_zone: Option<String>,
    context_hours: Option<u32>,
    context_mib: Option<u32>,
    /// An absolute path, or `default` for the data directory.
    storage: Option<String>,
    replicated: Option<Replication>,
    /// The label of a key in the KMS, or `none`.
    kms_key: Option<String>,
}

/// Missing fields stay unchanged, or get their default in a new project.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.tenants.PutProject")]
pub struct PutProject {
    /// A name for people, in any script, of up to 100 characters. An empty one removes it.
    display_name: Option<String>,
    tenant: Option<TenantId>,
    class: Option<Class>,
    deadline_ms: Option<u32>,
    available: Option<bool>,
    replicated: Option<Replication>,
    cache: Option<Caching>,
    audit_texts: Option<bool>,
    #[serde(default)]
    #[schemars(with = "Policy")]
    policy: Changes,
}

pub async fn put_tenant(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<PutTenant>,
) -> Result<Json<WithDisplayName<Tenant>>, Error> {
    let id = TenantId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let order = read(body).await?;
    control.check_replicated(order.replicated)?;
    let tenant = repeating(|| change_tenant(&control, id.clone(), order.clone())).await?;
    log::info!(tenant:% = tenant.id, weight = tenant.weight; "tenant changed");
    Ok(Json(control.tenant_view(&tenant)))
}

async fn change_tenant(control: &Control, id: TenantId, order: PutTenant) -> Result<Tenant, Error> {
    let was = control.current().await?.tenants.get(&id).cloned();
    let expected = vec![Expected::Tenant(id.clone(), was.clone().map(Box::new))];
    let mut tenant = was.unwrap_or_else(|| Tenant::new(id));
    if let Some(weight) = order.weight {
        tenant.weight = in_range("weight", weight, 1, WEIGHT_LIMIT)?;
    }
    if let Some(zone) = order.time_zone {
        let unknown = format!("time_zone: `{zone}` is unknown; use a name such as Asia/Shanghai");
        tenant.time_zone = calendar::zone_name(&zone).ok_or(Error::Invalid(unknown))?;
    }
    if let Some(hours) = order.context_hours {
        tenant.context_hours = in_range("context_hours", hours, 1, CONTEXT_HOURS)?;
    }
    if let Some(mib) = order.context_mib {
        tenant.context_mib = mib;
    }
    if let Some(storage) = order.storage {
        tenant.storage = tokio::task::block_in_place(|| check_storage(storage))?;
    }
    if let Some(label) = order.kms_key {
        in_range(
            "the length of kms_key",
            label.len() as u32,
            1,
            kms::LABEL_BYTES as u32,
        )?;
        tenant.kms_key = (label != "none").then_some(label);
        if let Some(label) = &tenant.kms_key {
            control.parts.keyring.check(label).await?;
        }
    }
    tenant.replicated = order.replicated.unwrap_or(tenant.replicated);
    let named = Named::Tenant(tenant.id.clone());
    let renaming = control.renaming(named, order.display_name.as_deref())?;
    control
        .order_if(expected, Command::PutTenant(tenant.clone()))
        .await?;
    if let Some(command) = renaming {
        control.order(command).await?;
    }
    Ok(tenant)
}

pub async fn put_project(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<PutProject>,
) -> Result<Json<WithDisplayName<Project>>, Error> {
    let id = ProjectId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let order = read(body).await?;
    control.check_replicated(order.replicated)?;
    let project = repeating(|| change_project(&control, id.clone(), &order)).await?;
    log::info!(project:% = project.id; "project changed");
    Ok(Json(control.project_view(&project)))
}

async fn change_project(
    control: &Control,
    id: ProjectId,
    order: &PutProject,
) -> Result<Project, Error> {
    let config = control.current().await?;
    let was = config.projects.get(&id).cloned().map(Box::new);
    let expected = vec![Expected::Project(id.clone(), was)];
    let project = changed_project(id, order, &config)?;
    let named = Named::Project(project.id.clone(), project.tenant.clone());
    let renaming = control.renaming(named, order.display_name.as_deref())?;
    control
        .order_if(expected, Command::PutProject(project.clone()))
        .await?;
    if let Some(command) = renaming {
        control.order(command).await?;
    }
    Ok(project)
}

fn check_storage(storage: String) -> Result<Option<String>, Error> {
    if storage == "default" {
        return Ok(None);
    }
    if !storage.starts_with('/') {
        return Err(Error::Invalid(
            "storage: use an absolute path, or `default`".into(),
        ));
    }
    izar_consensus::texts::check_storage(storage.as_ref()).map_err(|error| Error::Invalid(format!("storage: cannot write to {storage}: {error}; create it for the controller's user on every controller, and add it to ReadWritePaths= of the unit")))?;
    Ok(Some(storage))
}

fn changed_project(id: ProjectId, order: &PutProject, config: &Config) -> Result<Project, Error> {
    let default = || TenantId::new(DEFAULT).expect("a valid name");
    let tenant = || order.tenant.clone().unwrap_or_else(default);
    let mut project = config
        .projects
        .get(&id)
        // A name that passes to another tenant begins with the defaults.
        .filter(|old| order.tenant.as_ref().is_none_or(|new| old.tenant == *new))
        .cloned()
        .unwrap_or_else(|| Project::new(id, tenant()));
    if let Some(class) = order.class {
        project.class = class;
    }
    if let Some(deadline_ms) = order.deadline_ms {
        project.deadline_ms = in_range("deadline_ms", deadline_ms, 0, DEADLINE_LIMIT_MS)?;
    }
    if let Some(available) = order.available {
        project.available = available;
    }
    project.replicated = order.replicated.unwrap_or(project.replicated);
    project.cache = order.cache.unwrap_or(project.cache);
    project.audit_texts = order.audit_texts.unwrap_or(project.audit_texts);
    project.policy = policy::changed(&project.policy, &order.policy)?;
    Ok(project)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::orders::parse;

    #[test]
    fn missing_fields_leave_a_project_unchanged() {
        let mut config = Config::default();
        let change = |json: &str, config: &Config| {
            changed_project(
                "desk".parse().unwrap(),
                &parse(json.as_bytes()).unwrap(),
                config,
            )
        };
        let new = change(r#"{"class":"urgent","deadline_ms":200}"#, &config).unwrap();
        assert_eq!(
            (
                new.tenant.as_str(),
                new.class,
                new.deadline_ms,
                new.available
            ),
            ("default", Class::Urgent, 200, false)
        );
        config.projects.insert(new.id.clone(), new.clone());
        assert_eq!(
            change(r#"{"available":true}"#, &config).unwrap(),
            Project {
                available: true,
                ..new
            }
        );
        let error = change(r#"{"deadline_ms":99999999}"#, &config)
            .unwrap_err()
            .to_string();
        assert!(error.contains("deadline_ms: 99999999"), "{error}");
    }
}
