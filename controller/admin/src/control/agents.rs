//! Cordons, drains and forgets agents.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::AgentDetail;
use izar_common::id::NodeId;
use izar_state::Standing;
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::error::Error;
use super::orders::{JsonBody, read};
use crate::describe;

/// Longest time that answers on a draining agent may take to finish: a day.
const MAX_DRAIN_MS: u64 = 86_400_000;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.agents.SetStanding")]
pub struct SetStanding {
    /// `null` returns the agent to normal service.
    standing: Option<Standing>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Evicted {
    stopped: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Forgotten {
    agent: String,
}

pub async fn set_standing(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<SetStanding>,
) -> Result<Json<AgentDetail>, Error> {
    let agent = NodeId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let SetStanding { standing } = read(body).await?;
    if let Some(Standing::Draining { within_ms }) = standing
        && within_ms > MAX_DRAIN_MS
    {
        return Err(Error::Invalid(format!(
            "standing.draining.within_ms: {within_ms} is more than {MAX_DRAIN_MS}"
        )));
    }
    let config = control.current().await?;
    let known = control.parts.agents.fleet().agents.contains_key(&agent)
        || config.standings.contains_key(&agent)
        || config.plan.agents().any(|planned| *planned == agent);
    if !known {
        return Err(Error::NotFound(format!(
            "there is no agent {agent}; see izar agents list"
        )));
    }
    control
        .order(Command::SetStanding {
            agent: agent.clone(),
            standing,
        })
        .await?;
    log::info!(agent:%, standing:?; "changed the standing of an agent");
    let (config, fleet) = (
        control.parts.raft.config().borrow().clone(),
        control.parts.agents.fleet(),
    );
    let view = fleet.agents.get(&agent).cloned().unwrap_or_default();
    Ok(Json(describe::agent(&agent, &view, &config)))
}

/// Stops the workers of a draining agent, without waiting for their replacements.
pub async fn evict(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Evicted>, Error> {
    let config = control.current().await?;
    let Some(Standing::Draining { .. }) = config.standings.get(name.as_str()) else {
        return Err(Error::Conflict(format!(
            "agent {name} is not being drained"
        )));
    };
    let mut plan = config.plan.clone();
    let on_agent = plan.workers.extract_if(.., |_, place| {
        place.agents().any(|agent| agent.as_str() == name)
    });
    let stopped: Vec<_> = on_agent.map(|(worker, _)| worker.to_string()).collect();
    control
        .order(Command::SetPlan {
            based_on: plan.version,
            plan,
        })
        .await?;
    Ok(Json(Evicted { stopped }))
}

/// Removes an agent from this controller's list. Each controller has its own list.
pub async fn forget_agent(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Forgotten>, Error> {
    let agent = NodeId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let config = control.current().await?;
    let fleet = control.parts.agents.fleet();
    let view = fleet.agents.get(&agent);
    // After a restart, only its alerts remember an agent that is gone.
    if view.is_none() && control.parts.alerts.forget(&agent).await {
        control.note_local("alerting", "removed").await;
        return Ok(Json(Forgotten {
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
    if view.connected || !control.parts.agents.forget(&agent) {
        return Err(Error::Conflict(format!(
            "agent {agent} is connected; stop it first"
        )));
    }
    control.parts.alerts.forget(&agent).await;
    control.note_local("listed", "removed").await;
    log::info!(agent:%; "removed an agent from the list");
    Ok(Json(Forgotten {
        agent: agent.into(),
    }))
}
