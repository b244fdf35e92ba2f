//! The routes that describe the models of a key, and the server.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_common::manifest::ModelFormat;
use izar_gateway::body;
use izar_gateway::request::AuthorizedRequest;
use izar_gateway::response::json_response;
use izar_inference::error::Error;
use izar_inference::health::ControllerReadinessService;
use izar_inference::models::{self, ModelResolver};
use izar_state::calendar::format_time;
use izar_state::{Deployment, RegisteredModel};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::parse_model_name;

/// The release of Ollama whose API this follows. Clients decide by it what they may send.
pub const OLLAMA_API_VERSION: &str = "0.12.11";

/// What these routes may use.
pub struct OllamaModelRouteDeps {
    pub models: Arc<ModelResolver>,
    pub health: Arc<ControllerReadinessService>,
}

#[derive(Deserialize, JsonSchema)]
pub struct OllamaShowRequest {
    model: Option<String>,
    /// Its older name.
    name: Option<String>,
}

type OllamaHandlerResult = Result<Response<Body>, Error>;

/// `GET /api/tags`: every model that Ollama's routes can use.
pub async fn list_all(
    deps: Arc<OllamaModelRouteDeps>,
    request: AuthorizedRequest,
) -> OllamaHandlerResult {
    list_matching(&deps, &request, |_| true)
}

/// `GET /api/ps`: the models that can answer now.
pub async fn list_ready(
    deps: Arc<OllamaModelRouteDeps>,
    request: AuthorizedRequest,
) -> OllamaHandlerResult {
    let ready = deps.health.readiness().deployments;
    list_matching(&deps, &request, |deployment| {
        ready.iter().any(|id| id == deployment.id.as_str())
    })
}

/// `POST /api/show`.
pub async fn show(
    deps: Arc<OllamaModelRouteDeps>,
    request: AuthorizedRequest,
) -> OllamaHandlerResult {
    let show_request: OllamaShowRequest = body::parse_json(&request.body)?;
    let name = parse_model_name(show_request.model.or(show_request.name).as_deref())?;
    let resolved_model = deps.models.resolve(&request.caller, &name)?;
    let config = deps.models.config();
    let model = config.models.get(&resolved_model.revision);
    let model =
        model.ok_or_else(|| models::unknown_model_error(&config, &request.caller, &name))?;

    let tokenizer = &resolved_model.tokenizer;
    let family = &model.manifest.architecture;
    let abilities = [
        ("completion", tokenizer.generates_text()),
        // Any model with a chat template is shown tools.
        (
            "tools",
            tokenizer.generates_text() && tokenizer.supports_chat(),
        ),
        ("insert", tokenizer.infill_prompt("", "").is_some()),
        ("vision", tokenizer.image_processor().is_some()),
        ("thinking", tokenizer.thinks()),
        (
            "embedding",
            tokenizer.embedding_dimensions().is_some() && !tokenizer.is_cross_encoder(),
        ),
    ];
    let capabilities = abilities
        .into_iter()
        .filter_map(|(name, is_able)| is_able.then_some(name));
    let mut model_info = json!({"general.architecture": family, format!("{family}.context_length"): resolved_model.context_len});
    if let Some(dimensions) = tokenizer.embedding_dimensions() {
        model_info[format!("{family}.embedding_length")] = dimensions.into();
    }
    let response_body = json!({
        "modelfile": "", "parameters": "", "template": tokenizer.prompt_format().chat_template.as_deref().unwrap_or_default(),
        "details": details_json(model), "model_info": model_info, "capabilities": Value::from_iter(capabilities),
        "modified_at": format_time(model.registered.ms()),
    });
    Ok(json_response(response_body.to_string()))
}

/// `GET /api/version`.
pub async fn version(_: Arc<OllamaModelRouteDeps>, _: AuthorizedRequest) -> OllamaHandlerResult {
    Ok(json_response(
        json!({"version": OLLAMA_API_VERSION, "izar": env!("CARGO_PKG_VERSION")}).to_string(),
    ))
}

fn list_matching(
    deps: &OllamaModelRouteDeps,
    request: &AuthorizedRequest,
    is_included: impl Fn(&Deployment) -> bool,
) -> OllamaHandlerResult {
    let config = &*deps.models.config();
    let mut listed = Vec::new();
    for (name, deployment) in models::list_deployments(config, &request.caller) {
        let Some(model) = config.models.get(&deployment.revision) else {
            continue;
        };
        let manifest = &model.manifest;
        if !is_included(deployment) || manifest.is_speech() || manifest.is_cross_encoder() {
            continue;
        }
        // Clients add this tag to a name before they look it up.
        let name = format!("{name}:latest");
        listed.push(json!({
            "name": name, "model": name, "modified_at": format_time(model.registered.ms()),
            "size": manifest.files.iter().map(|file| file.bytes).sum::<u64>(),
            "digest": model.revision.to_string(), "details": details_json(model),
        }));
    }
    Ok(json_response(json!({"models": listed}).to_string()))
}

/// A model's `details`. Typed clients require every field, also those that a controller does not know.
fn details_json(model: &RegisteredModel) -> Value {
    let family = &model.manifest.architecture;
    let format = match model.manifest.kind {
        ModelFormat::Gguf => "gguf",
        ModelFormat::Safetensors => "safetensors",
        ModelFormat::Echo { .. } => "",
    };
    json!({
        "parent_model": "", "format": format, "family": family, "families": [family], "parameter_size": "",
        "quantization_level": "",
    })
}
