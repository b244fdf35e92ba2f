//! The last log lines of a deployment's workers, or of an agent's workers. Needs no quorum.

use axum::Json;
use axum::extract::{Path, State};
use futures_util::future::join_all;
use izar_admin_types::logs::{AgentSupportBundle, WorkerLog, WorkerLogList};
use izar_common::id::NodeId;
use izar_common::wire::logs::{MAX_WORKER_LOG_LINES, SupportBundleOptions};
use schemars::JsonSchema;
use serde::Deserialize;

use super::ControlApiState;
use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::proposals::check_range;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkerLogLinesQuery {
    lines: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SupportBundleQuery {
    /// Include what external engines have written after their first request.
    #[serde(default)]
    engine_output: bool,
}

/// `name` is a deployment, an alias or one worker.
pub async fn show(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<WorkerLogLinesQuery>,
) -> Result<Json<WorkerLogList>, Error> {
    let max_lines = MAX_WORKER_LOG_LINES as u32;
    let count = check_range(
        "lines",
        parse_query(query)?.lines.unwrap_or(max_lines),
        1,
        max_lines,
    )? as usize;
    let config = control.read_config(true).await?;
    let deployment = config
        .aliases
        .get(name.as_str())
        .map_or(name.as_str(), |id| id.as_str());
    let agents = &control.deps.agents;
    let fetches = config
        .plan
        .workers
        .iter()
        .filter(|(worker, placement)| {
            worker.as_str() == name || placement.deployment.as_str() == deployment
        })
        .flat_map(|(worker, placement)| {
            placement
                .agents()
                .map(|agent| (worker.clone(), agent.clone()))
        })
        .map(|(worker, agent)| async move {
            let (mut lines, error) = match agents.fetch_worker_log(&agent, worker.clone()).await {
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
    let workers = join_all(fetches).await;
    if workers.is_empty() {
        return Err(Error::NotFound(if config.asleep.contains(deployment) {
            format!(
                "{name} is asleep and has no workers; its agents' journals have their last lines"
            )
        } else {
            format!("no worker of {name} runs at this site; see izar models list")
        }));
    }
    Ok(Json(WorkerLogList { workers }))
}

pub async fn support_bundle(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<SupportBundleQuery>,
) -> Result<Json<AgentSupportBundle>, Error> {
    let agent = NodeId::new(&name).map_err(|error| Error::Invalid(format!("name: {error}")))?;
    let options = SupportBundleOptions {
        with_engine_output: parse_query(query)?.engine_output,
    };
    let collected = control
        .deps
        .agents
        .collect_support_bundle(&agent, options)
        .await;
    let collected = collected.map_err(|error| Error::Conflict(format!("{error:#}")))?;
    let workers = collected.workers.into_iter().map(|worker_log| WorkerLog {
        worker: worker_log.worker,
        agent: agent.clone(),
        lines: worker_log.lines,
        error: None,
    });
    Ok(Json(AgentSupportBundle {
        workers: workers.collect(),
        more_workers: collected.more_workers,
        kernel_report_error: collected.kernel_report.as_ref().err().cloned(),
        kernel_report: collected.kernel_report.ok(),
    }))
}
