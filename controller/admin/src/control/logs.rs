//! The last lines of a deployment's workers. Needs no quorum.

use axum::Json;
use axum::extract::{Path, State as Extract};
use futures_util::future::join_all;
use izar_admin_types::logs::{Logs, WorkerLog};
use izar_common::wire::logs::LINES;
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
