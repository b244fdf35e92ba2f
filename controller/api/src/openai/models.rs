//! `GET /v1/models` and `GET /v1/models/{id}`: the deployed models.

use std::sync::Arc;

use izar_common::id::DeploymentId;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::health::ControllerReadinessService;
use izar_inference::models;
use izar_inference::models::ModelResolver;
use izar_state::items::{ItemKind, ProjectItem};
use izar_state::{Deployment, ReplicatedConfig};
use serde::Serialize;

/// The dependencies of the `/v1/models` routes.
pub struct ModelRouteDeps {
    pub models: Arc<ModelResolver>,
    pub health: Arc<ControllerReadinessService>,
}

#[derive(Serialize)]
struct OpenAiModelList {
    object: &'static str,
    data: Vec<OpenAiModelObject>,
}

#[derive(Serialize)]
pub struct OpenAiModelObject {
    id: String,
    object: &'static str,
    /// When its revision was registered, in Unix seconds.
    created: u64,
    owned_by: &'static str,
    /// The context length. OpenAI does not have this field, but other servers of open models do.
    max_model_len: u32,
    /// The base model of an adapter, as in vLLM.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<DeploymentId>,
    /// How many examples an adapter was trained on, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    examples: Option<u64>,
    /// Whether a language model has a replica that can answer now.
    #[serde(skip_serializing_if = "Option::is_none")]
    ready: Option<bool>,
    /// The purpose of a model other than a language model: `embedding`, `rerank` or `speech`.
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<&'static str>,
    /// Whether such a model can answer now. It has no `ready`, because clients find language models by that field.
    #[serde(skip_serializing_if = "Option::is_none")]
    available: Option<bool>,
    /// The kinds of input that the model accepts. OpenAI does not have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    input_modalities: Option<&'static [&'static str]>,
}

fn model_object(
    config: &ReplicatedConfig,
    name: &DeploymentId,
    deployment: &Deployment,
) -> Option<OpenAiModelObject> {
    let revision = config.models.get(&deployment.revision)?;
    Some(OpenAiModelObject {
        id: name.to_string(),
        object: "model",
        created: revision.registered.ms() / 1000,
        owned_by: "izar",
        max_model_len: models::context_len(revision, deployment),
        parent: None,
        examples: None,
        ready: None,
        task: None,
        available: None,
        input_modalities: None,
    })
}

/// Like [`model_object`], but also with readiness and input modalities.
fn model_object_with_readiness(
    deps: &ModelRouteDeps,
    caller: &ApiCaller,
    config: &ReplicatedConfig,
    ready_deployments: &[String],
    name: &DeploymentId,
    deployment: &Deployment,
) -> Option<OpenAiModelObject> {
    let manifest = &config.models.get(&deployment.revision)?.manifest;
    let is_ready = ready_deployments
        .iter()
        .any(|id| id == deployment.id.as_str())
        || deps.models.is_route_ready(caller, name);
    let task = if manifest.is_language_model() {
        None
    } else if manifest.is_speech() {
        Some("speech")
    } else if manifest.is_cross_encoder() {
        Some("rerank")
    } else {
        Some("embedding")
    };
    Some(OpenAiModelObject {
        ready: manifest.is_language_model().then_some(is_ready),
        task,
        available: task.is_some().then_some(is_ready),
        input_modalities: Some(deps.models.input_modalities(deployment)),
        ..model_object(config, name, deployment)?
    })
}

/// The routes that lead only to a hosted model.
fn hosted_models(
    deps: &ModelRouteDeps,
    caller: &ApiCaller,
) -> impl Iterator<Item = OpenAiModelObject> {
    let routes = deps.models.list_hosted_routes(caller).into_iter();
    routes.map(|(name, model)| OpenAiModelObject {
        id: name.to_string(),
        object: "model",
        created: 0,
        owned_by: "hosted",
        max_model_len: model.settings.context,
        parent: None,
        examples: None,
        ready: Some(true),
        task: None,
        available: None,
        input_modalities: Some(model.modalities()),
    })
}

/// Describes an item, if it is an adapter whose base model is deployed.
pub fn adapter_object(config: &ReplicatedConfig, item: &ProjectItem) -> Option<OpenAiModelObject> {
    let ItemKind::Adapter {
        name,
        base,
        training,
    } = &item.kind
    else {
        return None;
    };
    Some(OpenAiModelObject {
        created: item.id.0.ms() / 1000,
        parent: Some(base.clone()),
        examples: training.as_ref().map(|training| training.examples),
        ..model_object(
            config,
            name,
            models::find_deployment(config, base.as_str())?,
        )?
    })
}

/// Lists every name that the caller can use.
pub fn list(deps: &ModelRouteDeps, caller: &ApiCaller) -> Vec<u8> {
    let config = &*deps.models.config();
    let items = deps.models.list_adapters(&caller.project.id);
    let mut adapters: Vec<OpenAiModelObject> = items
        .filter_map(|item| adapter_object(config, &item))
        .collect();
    adapters.retain(|model| {
        model
            .parent
            .iter()
            .all(|base| models::check_scope(config, caller, base.as_str()).is_ok())
    });
    let ready_deployments = deps.health.readiness().deployments;
    let data = models::list_deployments(config, caller)
        .into_iter()
        .filter_map(|(name, deployment)| {
            model_object_with_readiness(deps, caller, config, &ready_deployments, name, deployment)
        })
        .chain(hosted_models(deps, caller))
        .chain(adapters)
        .collect();
    serde_json::to_vec(&OpenAiModelList {
        object: "list",
        data,
    })
    .expect("strings and numbers are JSON")
}

/// Describes one deployment, alias, route or adapter.
pub fn show(deps: &ModelRouteDeps, caller: &ApiCaller, name: &str) -> Result<Vec<u8>, Error> {
    let config = &*deps.models.config();
    let adapter = deps
        .models
        .find_adapter(caller, name)
        .and_then(|item| adapter_object(config, &item));
    let base = adapter.as_ref().and_then(|model| model.parent.as_ref());
    models::check_scope(config, caller, base.map_or(name, DeploymentId::as_str))?;
    let ready_deployments = deps.health.readiness().deployments;
    let named_deployment = name
        .parse()
        .ok()
        .zip(models::listed_deployment(config, caller, name));
    let deployed = named_deployment.and_then(|(name, deployment)| {
        model_object_with_readiness(deps, caller, config, &ready_deployments, &name, deployment)
    });
    let model = adapter
        .or(deployed)
        .or_else(|| hosted_models(deps, caller).find(|hosted| hosted.id == name))
        .ok_or_else(|| models::unknown_model_error(config, caller, name))?;
    Ok(serde_json::to_vec(&model).expect("strings and numbers are JSON"))
}
