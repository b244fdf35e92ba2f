//! Cordons, drains and forgets agents.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::AgentDetail;
use izar_common::id::NodeId;
use izar_state::Standing;
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ControlApiState;
use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use crate::describe;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetStanding {
    /// `null` returns the agent to normal service.
    standing: Option<Standing>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct EvictWorkersResponse {
    stopped: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ForgetAgentResponse {
    agent: String,
}

pub async fn set_cordon_state(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<SetStanding>,
) -> Result<Json<AgentDetail>, Error> {
    let agent = NodeId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let SetStanding {
        standing: cordon_state,
    } = read_json(body).await?;
    if let Some(Standing::Draining { within_ms }) = cordon_state
        && within_ms > Standing::MAX_WITHIN_MS
    {
        return Err(Error::Invalid(format!(
            "standing.draining.within_ms: {within_ms} is more than {}",
            Standing::MAX_WITHIN_MS
        )));
    }
    let config = control.linearizable_config().await?;
    let is_known = control.deps.agents.fleet().agents.contains_key(&agent)
        || config.cordon_states.contains_key(&agent)
        || config.plan.agents().any(|planned| *planned == agent);
    if !is_known {
        return Err(Error::NotFound(format!(
            "there is no agent {agent}; see izar agents list"
        )));
    }
    control
        .propose(Command::SetStanding {
            agent: agent.clone(),
            standing: cordon_state,
        })
        .await?;
    log::info!(agent:%, standing:? = cordon_state; "changed the standing of an agent");
    let config = control.deps.raft.config().borrow().clone();
    let fleet = control.deps.agents.fleet();
    let view = fleet.agents.get(&agent).cloned().unwrap_or_default();
    Ok(Json(describe::agent(&agent, &view, &config)))
}

/// Stops the workers of a draining agent, without waiting for their replacements.
pub async fn evict(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<EvictWorkersResponse>, Error> {
    let config = control.linearizable_config().await?;
    let Some(Standing::Draining { .. }) = config.cordon_states.get(name.as_str()) else {
        return Err(Error::Conflict(format!(
            "agent {name} is not being drained"
        )));
    };
    let mut plan = config.plan.clone();
    let on_agent = plan.workers.extract_if(.., |_, placement| {
        placement.agents().any(|agent| agent.as_str() == name)
    });
    let stopped: Vec<_> = on_agent.map(|(worker, _)| worker.to_string()).collect();
    control
        .propose(Command::SetPlan {
            based_on: plan.version,
            plan,
        })
        .await?;
    Ok(Json(EvictWorkersResponse { stopped }))
}

/// Removes an agent from this controller's list. Each controller has its own list.
pub async fn forget_agent(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<ForgetAgentResponse>, Error> {
    let agent = NodeId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let config = control.linearizable_config().await?;
    let fleet = control.deps.agents.fleet();
    let view = fleet.agents.get(&agent);
    // After a restart, only its alerts remember an agent that is gone.
    if view.is_none() && control.deps.alerts.resolve_agent_alerts(&agent).await {
        control.try_record_local_act("alerting", "removed").await;
        return Ok(Json(ForgetAgentResponse {
            agent: agent.into(),
        }));
    }
    let view = view.ok_or_else(|| {
        Error::NotFound(format!("there is no agent {agent}; see izar agents list"))
    })?;
    if config.plan.agents().any(|planned| *planned == agent) {
        return Err(Error::Conflict(format!(
            "agent {agent} still has replicas; first move them with izar agents drain {agent}"
        )));
    }
    if view.connected || !control.deps.agents.forget_agent(&agent) {
        return Err(Error::Conflict(format!(
            "agent {agent} is connected; stop it first"
        )));
    }
    control.deps.alerts.resolve_agent_alerts(&agent).await;
    control.try_record_local_act("listed", "removed").await;
    log::info!(agent:%; "removed an agent from the list");
    Ok(Json(ForgetAgentResponse {
        agent: agent.into(),
    }))
}
