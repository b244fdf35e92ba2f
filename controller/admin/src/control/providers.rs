//! `/v1/providers`: the hosted services in this controller's settings, and the projects that may reach them.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::routes::{
    AllowProvider, ProviderInfo, ProviderProject, ProviderTrial, TestProvider,
};
use izar_common::id::ProjectId;
use izar_common::wire::Tagged;
use izar_state::Config;
use izar_state::access::controls::Access;
use izar_state::command::Command;

use super::error::Error;
use super::listings::{Asked, Reading, query};
use super::orders::{JsonBody, read};
use super::{Control, Shared};

type Listed = Result<Json<Vec<ProviderInfo>>, Error>;

pub(super) async fn list(Extract(control): Shared, asked: Asked<Reading>) -> Listed {
    let config = control.config(query(asked)?.stale).await?;
    Ok(Json(describe(&control, &config)))
}

pub(super) async fn test(
    Extract(control): Shared,
    body: JsonBody<TestProvider>,
) -> Result<Json<ProviderTrial>, Error> {
    let TestProvider { model: name } = read(body).await?;
    let model = control.parts.models.hosted().get(&name).ok_or_else(|| {
        Error::NotFound(format!(
            "this controller's settings have no hosted model {name}; see izar providers list"
        ))
    })?;
    Ok(Json(model.trial().await))
}

pub(super) async fn allow(
    Extract(control): Shared,
    Path((provider, project)): Path<(String, String)>,
    body: JsonBody<AllowProvider>,
) -> Listed {
    let AllowProvider { documents } = read(body).await?;
    set(&control, provider, &project, Some(Access { documents })).await
}

pub(super) async fn deny(
    Extract(control): Shared,
    Path((provider, project)): Path<(String, String)>,
) -> Listed {
    set(&control, provider, &project, None).await
}

async fn set(control: &Control, provider: String, project: &str, access: Option<Access>) -> Listed {
    let project =
        ProjectId::new(project).map_err(|error| Error::Invalid(format!("project: {error}")))?;
    let config = control.current().await?;
    if access.is_none() && config.access_of(&project, &provider).is_none() {
        return Err(Error::NotFound(format!(
            "project {project} has no permission for {provider:.100}; see izar providers list"
        )));
    }
    if access.is_some()
        && !control
            .parts
            .models
            .hosted()
            .iter()
            .any(|model| model.provider == provider)
    {
        return Err(Error::NotFound(format!(
            "this controller's settings have no provider {provider:.100}; see izar providers list"
        )));
    }
    let access = access.map(Tagged);
    control
        .order(Command::SetProviderAccess {
            project,
            provider,
            access,
        })
        .await?;
    Ok(Json(describe(control, &*control.current().await?)))
}

/// A permission stays listed after its provider has left the settings.
fn describe(control: &Control, config: &Config) -> Vec<ProviderInfo> {
    let mut all: BTreeMap<String, ProviderInfo> = BTreeMap::new();
    for model in control.parts.models.hosted().iter() {
        let provider = all.entry(model.provider.clone()).or_default();
        provider.url = Some(model.settings.url.clone());
        provider.models.push(model.name.clone());
        provider.allow_http = model.settings.allow_http;
        provider.probe_interval_s = model.settings.probe_interval_s;
        if let Some(Err(cause)) = model.probed() {
            provider
                .failing
                .insert(model.name.clone(), format!("the provider {cause}"));
        }
    }
    for ((project, provider), access) in &config.controls.providers {
        let allowed = ProviderProject {
            project: project.clone(),
            documents: access.documents,
        };
        all.entry(provider.clone())
            .or_default()
            .projects
            .push(allowed);
    }
    all.into_iter()
        .map(|(name, provider)| ProviderInfo { name, ..provider })
        .collect()
}
