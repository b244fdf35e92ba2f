//! `/v1/providers`: the hosted services in this controller's settings, and the projects that may reach them.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::routes::{
    AllowProviderRequest, ProviderPermission, ProviderTestResult, ProviderView, TestProvider,
};
use izar_common::id::ProjectId;
use izar_common::wire::Extensible;
use izar_state::ReplicatedConfig;
use izar_state::access::external_services::ProviderAccess;
use izar_state::command::Command;

use super::error::Error;
use super::listings::{QueryParams, StaleReadQuery, parse_query};
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};

type ProviderListResult = Result<Json<Vec<ProviderView>>, Error>;

pub(super) async fn list(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> ProviderListResult {
    let config = control.read_config(parse_query(query)?.stale).await?;
    Ok(Json(describe(&control, &config)))
}

pub(super) async fn test(
    State(control): ControlApiState,
    body: UnreadJsonBody<TestProvider>,
) -> Result<Json<ProviderTestResult>, Error> {
    let TestProvider { model: name } = read_json(body).await?;
    let model = control
        .deps
        .models
        .hosted_models()
        .get(&name)
        .ok_or_else(|| {
            Error::NotFound(format!(
                "this controller's settings have no hosted model {name}; see izar providers list"
            ))
        })?;
    Ok(Json(model.run_provider_test().await))
}

pub(super) async fn allow(
    State(control): ControlApiState,
    Path((provider, project)): Path<(String, String)>,
    body: UnreadJsonBody<AllowProviderRequest>,
) -> ProviderListResult {
    let request: AllowProviderRequest = read_json(body).await?;
    let access = ProviderAccess {
        documents: request.documents,
        real_numbers: request.real_numbers.then_some(true),
    };
    set_access(&control, provider, &project, Some(access)).await
}

pub(super) async fn deny(
    State(control): ControlApiState,
    Path((provider, project)): Path<(String, String)>,
) -> ProviderListResult {
    set_access(&control, provider, &project, None).await
}

async fn set_access(
    control: &ControlApi,
    provider: String,
    project: &str,
    access: Option<ProviderAccess>,
) -> ProviderListResult {
    let project =
        ProjectId::new(project).map_err(|error| Error::Invalid(format!("project: {error}")))?;
    let config = control.linearizable_config().await?;
    if access.is_none() && config.provider_access_of(&project, &provider).is_none() {
        return Err(Error::NotFound(format!(
            "project {project} has no permission for {provider:.100}; see izar providers list"
        )));
    }
    if access.is_some()
        && !control
            .deps
            .models
            .hosted_models()
            .iter()
            .any(|model| model.provider == provider)
    {
        return Err(Error::NotFound(format!(
            "this controller's settings have no provider {provider:.100}; see izar providers list"
        )));
    }
    let access = access.map(Extensible);
    control
        .propose(Command::SetProviderAccess {
            project,
            provider,
            access,
        })
        .await?;
    Ok(Json(describe(
        control,
        &*control.linearizable_config().await?,
    )))
}

/// A permission stays listed after its provider has left the settings.
fn describe(control: &ControlApi, config: &ReplicatedConfig) -> Vec<ProviderView> {
    let mut providers: BTreeMap<String, ProviderView> = BTreeMap::new();
    for model in control.deps.models.hosted_models().iter() {
        let provider = providers.entry(model.provider.clone()).or_default();
        provider.url = Some(model.settings.url.clone());
        provider.models.push(model.name.clone());
        provider.allow_http = model.settings.allow_http;
        provider.probe_interval_s = model.settings.probe_interval_s;
        if let Some(Err(cause)) = model.last_probe() {
            provider
                .failing
                .insert(model.name.clone(), format!("the provider {cause}"));
        }
    }
    for ((project, provider), access) in &config.external_services.providers {
        let allowed = ProviderPermission {
            project: project.clone(),
            documents: access.documents,
            real_numbers: !access.hides_numbers(),
        };
        providers
            .entry(provider.clone())
            .or_default()
            .projects
            .push(allowed);
    }
    providers
        .into_iter()
        .map(|(name, provider)| ProviderView { name, ..provider })
        .collect()
}
