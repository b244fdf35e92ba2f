//! Changes the options of a deployment (`state/deployments/options`). No worker restarts for them.

use axum::Json;
use axum::extract::{Path, State};
use izar_common::id::DeploymentId;
use izar_common::wire::Extensible;
use izar_state::MAX_DEPLOYMENT_REPLICAS;
use izar_state::command::Command;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::deployments::routes::ModelRoute;
use izar_state::preconditions::CommandPrecondition;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::proposals::{
    UnreadJsonBody, check_range, parse_deployment_name, read_json, retry_on_conflict,
};
use super::{ControlApi, ControlApiState, model_routes};

/// The longest time before a replica is added or drained. Loads repeat daily.
const MAX_AUTOSCALE_DELAY_S: u32 = 86_400;

/// Missing fields stay unchanged.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetOptions {
    /// 0 removes the limit.
    pub max_answer_tokens: Option<u32>,
    pub exact_prompt: Option<bool>,
    /// 0 keeps the model loaded.
    pub idle_after_s: Option<u32>,
    /// Cut conversations and texts that are too long, instead of refusing them. A route has only this option.
    pub truncate_inputs: Option<bool>,
    /// The token ids that clients send for embeddings are those of this model's tokenizer.
    pub trust_token_ids: Option<bool>,
    /// The load may raise the number of replicas up to this; 0 turns that off.
    pub max_replicas: Option<u32>,
    /// How long requests must keep waiting before a replica is added; 0 means the default, 60.
    pub scale_up_after_s: Option<u32>,
    /// How long a replica must be unneeded before it is drained; 0 means the default, 900.
    pub scale_down_after_s: Option<u32>,
}

impl SetOptions {
    /// The options after this change.
    pub(super) fn apply_to(&self, current: &ServingOptions) -> Result<ServingOptions, Error> {
        for (field, value, limit) in [
            ("max_replicas", self.max_replicas, MAX_DEPLOYMENT_REPLICAS),
            (
                "scale_up_after_s",
                self.scale_up_after_s,
                MAX_AUTOSCALE_DELAY_S,
            ),
            (
                "scale_down_after_s",
                self.scale_down_after_s,
                MAX_AUTOSCALE_DELAY_S,
            ),
        ] {
            check_range(field, value.unwrap_or(0), 0, limit)?;
        }
        let number = |new: Option<u32>, old| new.or(old).filter(|number| *number > 0);
        let switch = |new: Option<bool>, old| new.or(old).filter(|is_on| *is_on);
        Ok(ServingOptions {
            max_answer_tokens: number(self.max_answer_tokens, current.max_answer_tokens),
            exact_prompt: switch(self.exact_prompt, current.exact_prompt),
            idle_after_s: number(self.idle_after_s, current.idle_after_s),
            truncate_inputs: switch(self.truncate_inputs, current.truncate_inputs),
            trust_token_ids: switch(self.trust_token_ids, current.trust_token_ids),
            max_replicas: number(self.max_replicas, current.max_replicas),
            scale_up_after_s: number(self.scale_up_after_s, current.scale_up_after_s),
            scale_down_after_s: number(self.scale_down_after_s, current.scale_down_after_s),
        })
    }
}

/// `PUT /v1/deployments/{name}/options`. The name may be an alias or a route.
pub async fn set(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<SetOptions>,
) -> Result<Json<DeploymentOptions>, Error> {
    let name = parse_deployment_name(&name)?;
    let request = read_json(body).await?;
    let changed = if control
        .linearizable_config()
        .await?
        .routes
        .contains_key(&name)
    {
        change_route(&control, name, request).await
    } else {
        change(&control, name, request).await
    };
    changed.map(Json)
}

/// Clients see no difference between a route and a deployment, so an error's advice must work for both.
async fn change_route(
    control: &ControlApi,
    name: DeploymentId,
    mut request: SetOptions,
) -> Result<DeploymentOptions, Error> {
    let truncates = request.truncate_inputs.take();
    let Some(truncates) = truncates.filter(|_| request == SetOptions::default()) else {
        return Err(Error::Invalid(format!(
            "{name} is a route, which has only the option truncate_inputs; set others on its deployments"
        )));
    };
    let edit = |route: &mut ModelRoute| {
        route.truncate_inputs = truncates;
        Ok(())
    };
    let Json(route) = model_routes::change(control, &name, edit).await?;
    Ok(DeploymentOptions {
        deployment: name,
        options: Extensible(ServingOptions {
            truncate_inputs: route.truncate_inputs.then_some(true),
            ..ServingOptions::default()
        }),
    })
}

/// Refuses a minimum above the maximum.
pub(super) fn check_replica_bounds(replicas: u32, options: &ServingOptions) -> Result<(), Error> {
    match options.max_replicas {
        Some(max) if max < replicas => Err(Error::Invalid(format!(
            "replicas ({replicas}) is more than max_replicas ({max}); raise the maximum with izar models set --max-replicas, or remove it with 0"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn change(
    control: &ControlApi,
    name: DeploymentId,
    request: SetOptions,
) -> Result<DeploymentOptions, Error> {
    retry_on_conflict(|| try_change(control, name.clone(), &request)).await
}

async fn try_change(
    control: &ControlApi,
    name: DeploymentId,
    request: &SetOptions,
) -> Result<DeploymentOptions, Error> {
    let config = control.linearizable_config().await?;
    let deployment = config.aliases.get(&name).cloned().unwrap_or(name);

    let old = config.options_of(&deployment);
    let options = Extensible(request.apply_to(&old)?);
    let deployed = config
        .deployment_of_any_site(&deployment)
        .cloned()
        .map(Box::new);
    if let Some(deployed) = &deployed {
        check_replica_bounds(deployed.replicas, &options)?;
    }
    let preconditions = vec![
        CommandPrecondition::Deployment(deployment.clone(), deployed),
        CommandPrecondition::Options(deployment.clone(), old.clone()),
    ];
    let new = DeploymentOptions {
        deployment,
        options,
    };
    let command = Command::SetOptions {
        was: old,
        new: new.clone(),
    };
    control.propose_if_unchanged(preconditions, command).await?;
    log::info!(deployment:% = new.deployment; "deployment options changed");
    Ok(new)
}
