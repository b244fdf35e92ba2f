//! The routes that describe the models of a key, and the server.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_common::manifest::Kind;
use izar_gateway::body;
use izar_gateway::request::Taken;
use izar_gateway::response::json;
use izar_inference::error::Error;
use izar_inference::health::Health;
use izar_inference::models::{self, Models};
use izar_state::calendar::format_time;
use izar_state::{Deployment, Model};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::model_name;

/// The release of Ollama whose API this follows. Clients decide by it what they may send.
pub const VERSION: &str = "0.12.11";

/// What these routes may use.
pub struct Handles {
    pub models: Arc<Models>,
    pub health: Arc<Health>,
}

#[derive(Deserialize, JsonSchema)]
pub struct Wanted {
    model: Option<String>,
    /// Its older name.
    name: Option<String>,
}

type Answered = Result<Response<Body>, Error>;

/// `GET /api/tags`: every model that Ollama's routes can use.
pub async fn tags(handles: Arc<Handles>, taken: Taken) -> Answered {
    list(&handles, &taken, |_| true)
}

/// `GET /api/ps`: those that can answer now.
pub async fn running(handles: Arc<Handles>, taken: Taken) -> Answered {
    let ready = handles.health.readiness().deployments;
    list(&handles, &taken, |deployment| {
        ready.iter().any(|id| id == deployment.id.as_str())
    })
}

/// `POST /api/show`.
pub async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    let wanted: Wanted = body::parse(&taken.body)?;
    let name = model_name(wanted.model.or(wanted.name).as_deref())?;
    let (served, config) = (
        handles.models.find(&taken.caller, &name)?,
        handles.models.config(),
    );
    let model = config.models.get(&served.revision);
    let model = model.ok_or_else(|| models::unknown(&config, &taken.caller, &name))?;

    let (text, family) = (&served.text, &model.manifest.architecture);
    let abilities = [
        ("completion", text.has_answers()),
        // Any model with a chat template is shown tools.
        ("tools", text.has_answers() && text.has_chat()),
        ("insert", text.infill("", "").is_some()),
        ("vision", text.vision().is_some()),
        ("thinking", text.thinks()),
        (
            "embedding",
            text.dimensions().is_some() && !text.is_cross_encoder(),
        ),
    ];
    let capabilities = abilities
        .into_iter()
        .filter_map(|(name, is_able)| is_able.then_some(name));
    let mut info =
        json!({"general.architecture": family, format!("{family}.context_length"): served.context});
    if let Some(dimensions) = text.dimensions() {
        info[format!("{family}.embedding_length")] = dimensions.into();
    }
    let shown = json!({
        "modelfile": "", "parameters": "", "template": text.description().chat_template.as_deref().unwrap_or_default(),
        "details": details(model), "model_info": info, "capabilities": Value::from_iter(capabilities),
        "modified_at": format_time(model.registered.ms()),
    });
    Ok(json(shown.to_string()))
}

/// `GET /api/version`.
pub async fn version(_: Arc<Handles>, _: Taken) -> Answered {
    Ok(json(
        json!({"version": VERSION, "izar": env!("CARGO_PKG_VERSION")}).to_string(),
    ))
}

fn list(handles: &Handles, taken: &Taken, is_wanted: impl Fn(&Deployment) -> bool) -> Answered {
    let config = &*handles.models.config();
    let mut listed = Vec::new();
    for (name, deployment) in models::listed(config, &taken.caller) {
        let Some(model) = config.models.get(&deployment.revision) else {
            continue;
        };
        let manifest = &model.manifest;
        if !is_wanted(deployment) || manifest.is_speech() || manifest.is_cross_encoder() {
            continue;
        }
        // Clients add this tag to a name before they look it up.
        let name = format!("{name}:latest");
        listed.push(json!({
            "name": name, "model": name, "modified_at": format_time(model.registered.ms()),
            "size": manifest.files.iter().map(|file| file.bytes).sum::<u64>(),
            "digest": model.revision.to_string(), "details": details(model),
        }));
    }
    Ok(json(json!({"models": listed}).to_string()))
}

/// Typed clients require every field, also those that a controller does not know.
fn details(model: &Model) -> Value {
    let family = &model.manifest.architecture;
    let format = match model.manifest.kind {
        Kind::Gguf => "gguf",
        Kind::Safetensors => "safetensors",
        Kind::Echo { .. } => "",
    };
    json!({
        "parent_model": "", "format": format, "family": family, "families": [family], "parameter_size": "",
        "quantization_level": "",
    })
}
