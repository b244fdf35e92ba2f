//! The last lines of a deployment's workers, or of an agent's. Needs no quorum.

use axum::Json;
use axum::extract::{Path, State as Extract};
use futures_util::future::join_all;
use izar_admin_types::logs::{AgentSupport, Logs, WorkerLog};
use izar_common::id::NodeId;
use izar_common::wire::logs::{Collect, LINES};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::error::Error;
use super::listings::{Asked, query};
use super::orders::in_range;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Length {
    lines: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Extent {
    /// Include what external engines have written after their first request.
    #[serde(default)]
    engine_output: bool,
}

/// `name` is a deployment, an alias or one worker.
pub async fn show(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<Length>,
) -> Result<Json<Logs>, Error> {
    let most = LINES as u32;
    let count = in_range("lines", query(asked)?.lines.unwrap_or(most), 1, most)? as usize;
    let config = control.config(true).await?;
    let deployment = config
        .aliases
        .get(name.as_str())
        .map_or(name.as_str(), |id| id.as_str());
    let agents = &control.parts.agents;
    let asking = config
        .plan
        .workers
        .iter()
        .filter(|(worker, place)| {
            worker.as_str() == name || place.deployment.as_str() == deployment
        })
        .flat_map(|(worker, place)| place.agents().map(|agent| (worker.clone(), agent.clone())))
        .map(|(worker, agent)| async move {
            let (mut lines, error) = match agents.last_lines(&agent, worker.clone()).await {
                Ok(lines) => (lines, None),
                Err(error) => (Vec::new(), Some(format!("{error:#}"))),
            };
            lines.drain(..lines.len().saturating_sub(count));
            WorkerLog {
                worker,
                agent,
                lines,
                error,
            }
        });
    let workers = join_all(asking).await;
    if workers.is_empty() {
        return Err(Error::NotFound(match config.asleep.contains(deployment) {
            true => format!(
                "{name} is asleep and has no workers; its agents' journals have their last lines"
            ),
            false => format!("no worker of {name} runs at this site; see izar models list"),
        }));
    }
    Ok(Json(Logs { workers }))
}

pub async fn support(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Asked<Extent>,
) -> Result<Json<AgentSupport>, Error> {
    let agent = NodeId::new(&name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let wanted = Collect {
        with_engine_output: query(asked)?.engine_output,
    };
    let collected = control.parts.agents.collect(&agent, wanted).await;
    let collected = collected.map_err(|error| Error::Conflict(format!("{error:#}")))?;
    let workers = collected.workers.into_iter().map(|one| WorkerLog {
        worker: one.worker,
        agent: agent.clone(),
        lines: one.lines,
        error: None,
    });
    Ok(Json(AgentSupport {
        workers: workers.collect(),
        more_workers: collected.more_workers,
        kernel_report_error: collected.kernel_report.as_ref().err().cloned(),
        kernel_report: collected.kernel_report.ok(),
    }))
}
