//! Changes the options of a deployment (`state/deployments/options`). No worker restarts for them.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_common::id::DeploymentId;
use izar_common::wire::Tagged;
use izar_state::command::Command;
use izar_state::deployments::options::{DeploymentOptions, Options};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{JsonBody, check_name, read};
use super::{Control, Shared};

/// Missing fields stay unchanged.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.options.SetOptions")]
pub struct SetOptions {
    /// 0 removes the limit.
    max_answer_tokens: Option<u32>,
    exact_prompt: Option<bool>,
    /// 0 keeps the model loaded.
    idle_after_s: Option<u32>,
    truncate_inputs: Option<bool>,
}

/// `PUT /v1/deployments/{name}/options`. The name may be an alias.
pub async fn set(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<SetOptions>,
) -> Result<Json<DeploymentOptions>, Error> {
    let name = check_name(&name)?;
    change(&control, name, read(body).await?).await.map(Json)
}

/// Changes only after how long a deployment is unloaded.
pub(super) async fn set_idle_after(
    control: &Control,
    name: DeploymentId,
    seconds: u32,
) -> Result<Options, Error> {
    let order = SetOptions {
        idle_after_s: Some(seconds),
        ..SetOptions::default()
    };
    Ok(change(control, name, order).await?.options.0)
}

async fn change(
    control: &Control,
    name: DeploymentId,
    order: SetOptions,
) -> Result<DeploymentOptions, Error> {
    let config = control.current().await?;
    let deployment = config.aliases.get(&name).cloned().unwrap_or(name);

    let was = config.options_of(&deployment);
    let max_answer_tokens = order.max_answer_tokens.or(was.max_answer_tokens);
    let options = Tagged(Options {
        max_answer_tokens: max_answer_tokens.filter(|tokens| *tokens > 0),
        exact_prompt: order
            .exact_prompt
            .or(was.exact_prompt)
            .filter(|exact| *exact),
        idle_after_s: order
            .idle_after_s
            .or(was.idle_after_s)
            .filter(|seconds| *seconds > 0),
        truncate_inputs: order
            .truncate_inputs
            .or(was.truncate_inputs)
            .filter(|truncates| *truncates),
    });
    let new = DeploymentOptions {
        deployment,
        options,
    };
    control
        .order(Command::SetOptions {
            was,
            new: new.clone(),
        })
        .await?;
    log::info!(deployment:% = new.deployment; "deployment options changed");
    Ok(new)
}
