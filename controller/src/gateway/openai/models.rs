//! `GET /v1/models` and `GET /v1/models/{id}`: the deployed models.

use izar_common::id::DeploymentId;
use serde::Serialize;

use crate::gateway::auth::Caller;
use crate::gateway::error::Error;
use crate::gateway::models;
use crate::state::{Config, Deployment};

#[derive(Serialize)]
struct List {
    object: &'static str,
    data: Vec<Model>,
}

#[derive(Serialize)]
struct Model {
    id: String,
    object: &'static str,
    /// When its revision was registered, in Unix seconds.
    created: u64,
    owned_by: &'static str,
    /// The context length. OpenAI does not have this field, but other servers of open models do.
    max_model_len: u32,
}

fn model(config: &Config, name: &DeploymentId, deployment: &Deployment) -> Option<Model> {
    let revision = config.models.get(&deployment.revision)?;
    Some(Model {
        id: name.to_string(),
        object: "model",
        created: revision.registered.ms() / 1000,
        owned_by: "izar",
        max_model_len: models::context(revision, deployment),
    })
}

/// Lists every name that the caller can use.
pub fn list(config: &Config, caller: &Caller) -> Vec<u8> {
    let data = models::listed(config, caller)
        .into_iter()
        .filter_map(|(name, deployment)| model(config, name, deployment))
        .collect();
    serde_json::to_vec(&List {
        object: "list",
        data,
    })
    .expect("strings and numbers are JSON")
}

/// Describes one deployment or alias.
pub fn one(config: &Config, caller: &Caller, name: &str) -> Result<Vec<u8>, Error> {
    models::check_scope(config, caller, name)?;
    let named = name.parse().ok().zip(models::look_up(config, name));
    let found = named.and_then(|(name, deployment)| model(config, &name, deployment));
    let model = found.ok_or_else(|| models::unknown(config, name))?;
    Ok(serde_json::to_vec(&model).expect("strings and numbers are JSON"))
}
