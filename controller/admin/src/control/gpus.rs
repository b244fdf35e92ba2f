//! GPUs in the admin API: the state of each GPU, its record, and the release of a held GPU by an
//! operator.
//!
//! The state comes from the agents' last reports to this controller; the records are replicated.
//! Field names do not change, but new fields may be added.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::WithOldNames;
use izar_admin_types::gpus::{Gpu, Gpus, Released, Server};
use izar_cluster::agents::Agents;
use izar_common::health::Generation;
use izar_common::health::gpu::{REASON, State};
use izar_common::id::{GpuId, NodeId};
use izar_scheduler::fleet::Fleet;
use izar_state::Config;
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::Instant;

use super::error::Error;
use super::orders::JsonBody;
use super::{Shared, orders};

/// How long a release waits until the agent knows about the hold, and how often it checks. Agents
/// report every second.
const TOLD_LIMIT: Duration = Duration::from_secs(3);
const TOLD_LOOK: Duration = Duration::from_millis(50);

/// `POST /v1/gpus/release`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.gpus.Release")]
pub struct Release {
    agent: NodeId,
    /// Index of the GPU on that agent, or its UUID.
    gpu: String,
    reason: String,
}

/// The state of every GPU. Pure.
pub fn show(config: &Config, fleet: &Fleet) -> Gpus {
    let (mut gpus, mut agents) = (Vec::new(), Vec::new());
    for (agent, view) in &fleet.agents {
        let Some(health) = view.report.as_ref().map(|report| &report.health) else {
            continue;
        };
        if health.gpus.is_empty() && health.fault.is_empty() {
            continue;
        }
        agents.push(Server {
            agent: agent.clone(),
            connected: view.connected,
            last_report_ms: view.last_report_ms,
            mode: health.mode,
            fault: health.fault.clone(),
            driver: health.driver.clone(),
        });
        gpus.extend(health.gpus.iter().map(|gpu| {
            let held = config
                .gpus
                .get(&gpu.id)
                .is_some_and(|record| record.hold.is_some());
            Gpu {
                agent: agent.clone(),
                view: gpu.clone(),
                held,
            }
        }));
    }
    let remembered = config.gpus.values().cloned().collect();
    Gpus {
        gpus,
        agents,
        remembered,
        repairs: config.repairs.values().cloned().collect(),
    }
}

/// The number of GPUs in each state.
pub fn count(gpus: &[Gpu]) -> BTreeMap<State, usize> {
    let mut states = BTreeMap::new();
    for gpu in gpus {
        *states.entry(gpu.view.state).or_default() += 1;
    }
    states
}

/// Finds a GPU of an agent by its index, its UUID or the first characters of that. Pure.
fn find(config: &Config, fleet: &Fleet, agent: &NodeId, gpu: &str) -> Result<GpuId, Error> {
    let reported = fleet
        .agents
        .get(agent)
        .and_then(|view| view.report.as_ref());
    let seen = reported.into_iter().flat_map(|report| {
        report
            .health
            .gpus
            .iter()
            .map(|gpu| (Some(gpu.index), &gpu.id))
    });
    let remembered = config
        .gpus
        .values()
        .filter(|record| record.agent == *agent)
        .map(|record| (None, &record.gpu));
    let wanted = gpu.to_ascii_lowercase();
    let means = |(index, id): &(Option<u32>, &GpuId)| match wanted.parse::<u32>() {
        Ok(number) => *index == Some(number),
        Err(_) => !wanted.is_empty() && id.as_str().starts_with(&wanted),
    };
    let mut found: Vec<&GpuId> = seen
        .chain(remembered)
        .filter(means)
        .map(|(_, id)| id)
        .collect();
    found.sort_unstable();
    found.dedup();
    match found[..] {
        [id] => Ok(id.clone()),
        [] => Err(Error::NotFound(format!(
            "agent {agent} has no GPU {gpu}; see izar gpus"
        ))),
        _ => Err(Error::Invalid(format!(
            "gpu: `{gpu}` matches {} GPUs of agent {agent}",
            found.len()
        ))),
    }
}

pub async fn list(Extract(control): Shared) -> Json<WithOldNames<Gpus>> {
    let config = control.parts.raft.config().borrow().clone();
    Json(WithOldNames(show(&config, &control.parts.agents.fleet())))
}

pub async fn release(
    Extract(control): Shared,
    body: JsonBody<Release>,
) -> Result<Json<Released>, Error> {
    let Release { agent, gpu, reason } = orders::read(body).await?;
    let reason = reason.trim().to_owned();
    if reason.is_empty() || reason.len() > REASON {
        return Err(Error::Invalid(format!(
            "reason: {} bytes; use 1 to {REASON}",
            reason.len()
        )));
    }
    let config = control.current().await?;
    let gpu = find(&config, &control.parts.agents.fleet(), &agent, &gpu)?;
    let record = config.gpus.get(&gpu).filter(|record| record.hold.is_some());
    if let Some(record) = record {
        let known = Generation {
            incarnation: config.incarnation,
            applied: record.index,
        };
        wait_until_known(&control.parts.agents, &agent, known).await;
    }
    let hold = record.and_then(|record| record.hold.clone());
    control
        .order(Command::ReleaseGpu {
            gpu: gpu.clone(),
            reason: reason.clone(),
            operator: true,
        })
        .await?;
    log::warn!(gpu:%, agent:%, reason; "an operator released a GPU");
    let (quarantined, was) = hold.map_or((false, String::new()), |hold| {
        (hold.quarantined, hold.reason)
    });
    Ok(Json(Released {
        agent,
        gpu,
        quarantined,
        was,
    }))
}

/// Waits until a connected agent knows about the hold, because only then does it understand that a
/// missing hold is a release. A disconnected agent, or one that takes too long, learns the current
/// state when it reconnects.
async fn wait_until_known(agents: &Agents, agent: &NodeId, known: Generation) {
    let limit = Instant::now() + TOLD_LIMIT;
    let unaware = || {
        let fleet = agents.fleet();
        let view = fleet.agents.get(agent).filter(|view| view.connected);
        view.and_then(|view| view.report.as_ref())
            .is_some_and(|report| report.generation < known)
    };
    while unaware() && Instant::now() < limit {
        tokio::time::sleep(TOLD_LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use izar_scheduler::fixture::{empty_report, gpu};

    use super::*;

    fn fleet() -> Fleet {
        let mut fleet = Fleet::new(0);
        for (agent, ids) in [("a1", &["gpu-aa1", "gpu-aa2"][..]), ("a2", &[])] {
            let agent: NodeId = agent.parse().unwrap();
            fleet.connect(&agent, 1);
            let mut report = empty_report();
            report.health.gpus = ids.iter().map(|id| gpu(id, State::Cordoned)).collect();
            report
                .health
                .gpus
                .iter_mut()
                .zip(0..)
                .for_each(|(gpu, index)| gpu.index = index);
            fleet.report(&agent, report, 1);
        }
        fleet
    }

    #[test]
    fn a_gpu_is_found_by_index_or_uuid_or_a_prefix_of_it() {
        let found = |agent: &str, gpu: &str| {
            find(&Config::default(), &fleet(), &agent.parse().unwrap(), gpu)
        };
        for (word, expected) in [
            ("1", "gpu-aa2"),
            ("gpu-aa1", "gpu-aa1"),
            ("GPU-AA2", "gpu-aa2"),
        ] {
            assert_eq!(found("a1", word).unwrap().as_str(), expected);
        }
        for (agent, word, expected) in [
            ("a1", "7", "agent a1 has no GPU 7"),
            ("a2", "0", "agent a2 has no GPU 0"),
            ("a1", "gpu-aa", "matches 2 GPUs"),
            ("a1", "", "has no GPU"),
        ] {
            let error = found(agent, word).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_servers_that_have_or_should_have_gpus_are_listed() {
        let mut fleet = fleet();
        let names = |fleet: &Fleet| show(&Config::default(), fleet).agents.len();
        assert_eq!(names(&fleet), 1);
        fleet
            .agents
            .get_mut("a2")
            .unwrap()
            .report
            .as_mut()
            .map(std::sync::Arc::make_mut)
            .unwrap()
            .health
            .fault = "0 GPUs of 2".into();
        assert_eq!(names(&fleet), 2);
        assert_eq!(
            count(&show(&Config::default(), &fleet).gpus)[&State::Cordoned],
            2
        );
    }
}
