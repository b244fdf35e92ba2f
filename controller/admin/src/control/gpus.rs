//! GPUs in the admin API: the state of each GPU, its record, and the release of a held GPU by an
//! operator.
//!
//! The state comes from the agents' last reports to this controller; the records are replicated.
//! Field names do not change, but new fields may be added.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use izar_admin_types::gpus::{GpuListing, GpuListingRow, GpuServerStatus, ReleasedGpu};
use izar_cluster::agents::AgentConnectionPool;
use izar_common::health::AssignmentGeneration;
use izar_common::health::gpu::{GpuState, MAX_GPU_HEALTH_REASON_BYTES};
use izar_common::id::{GpuId, NodeId};
use izar_scheduler::fleet::FleetView;
use izar_state::ReplicatedConfig;
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::Instant;

use super::error::Error;
use super::proposals::UnreadJsonBody;
use super::{ControlApiState, proposals};

/// How long a release waits until the agent knows about the hold, and how often it polls. Agents report every second.
const GPU_HOLD_ACK_TIMEOUT: Duration = Duration::from_secs(3);
const GPU_HOLD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `POST /v1/gpus/release`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Release {
    agent: NodeId,
    /// Index of the GPU on that agent, or its UUID.
    gpu: String,
    reason: String,
}

/// The state of every GPU. Pure.
pub fn build_listing(config: &ReplicatedConfig, fleet: &FleetView) -> GpuListing {
    let mut gpus = Vec::new();
    let mut agents = Vec::new();
    for (agent, view) in &fleet.agents {
        let Some(health) = view.report.as_ref().map(|report| &report.health) else {
            continue;
        };
        if health.gpus.is_empty() && health.fault.is_empty() {
            continue;
        }
        agents.push(GpuServerStatus {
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
            GpuListingRow {
                agent: agent.clone(),
                view: gpu.clone(),
                held,
            }
        }));
    }
    let remembered = config.gpus.values().cloned().collect();
    GpuListing {
        gpus,
        agents,
        remembered,
        repairs: config.repairs.values().cloned().collect(),
    }
}

/// The number of GPUs in each state.
pub fn count_by_state(gpus: &[GpuListingRow]) -> BTreeMap<GpuState, usize> {
    let mut states = BTreeMap::new();
    for gpu in gpus {
        *states.entry(gpu.view.state).or_default() += 1;
    }
    states
}

/// Finds a GPU of an agent by its index, its UUID or the first characters of that. Pure.
fn find_gpu(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    agent: &NodeId,
    gpu: &str,
) -> Result<GpuId, Error> {
    let reported = fleet
        .agents
        .get(agent)
        .and_then(|view| view.report.as_ref());
    let reported_gpus = reported.into_iter().flat_map(|report| {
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
    let pattern = gpu.to_ascii_lowercase();
    let is_match = |(index, id): &(Option<u32>, &GpuId)| match pattern.parse::<u32>() {
        Ok(number) => *index == Some(number),
        Err(_) => !pattern.is_empty() && id.as_str().starts_with(&pattern),
    };
    let mut found: Vec<&GpuId> = reported_gpus
        .chain(remembered)
        .filter(is_match)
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

pub async fn list(State(control): ControlApiState) -> Json<GpuListing> {
    let config = control.deps.raft.config().borrow().clone();
    Json(build_listing(&config, &control.deps.agents.fleet()))
}

pub async fn release(
    State(control): ControlApiState,
    body: UnreadJsonBody<Release>,
) -> Result<Json<ReleasedGpu>, Error> {
    let Release { agent, gpu, reason } = proposals::read_json(body).await?;
    let reason = reason.trim().to_owned();
    if reason.is_empty() || reason.len() > MAX_GPU_HEALTH_REASON_BYTES {
        return Err(Error::Invalid(format!(
            "reason: {} bytes; use 1 to {MAX_GPU_HEALTH_REASON_BYTES}",
            reason.len()
        )));
    }
    let config = control.linearizable_config().await?;
    let gpu = find_gpu(&config, &control.deps.agents.fleet(), &agent, &gpu)?;
    let record = config.gpus.get(&gpu).filter(|record| record.hold.is_some());
    if let Some(record) = record {
        let hold_generation = AssignmentGeneration {
            life_number: config.life_number,
            applied: record.index,
        };
        wait_for_hold_ack(&control.deps.agents, &agent, hold_generation).await;
    }
    let hold = record.and_then(|record| record.hold.clone());
    control
        .propose(Command::ReleaseGpu {
            gpu: gpu.clone(),
            reason: reason.clone(),
            operator: true,
        })
        .await?;
    log::warn!(gpu:%, agent:%, reason; "an operator released a GPU");
    let (quarantined, was) = hold.map_or((false, String::new()), |hold| {
        (hold.quarantined, hold.reason)
    });
    Ok(Json(ReleasedGpu {
        agent,
        gpu,
        quarantined,
        was,
    }))
}

/// Waits until a connected agent knows about the hold, because only then does it understand that a
/// missing hold is a release. A disconnected agent, or one that takes too long, learns the current
/// state when it reconnects.
async fn wait_for_hold_ack(
    agents: &AgentConnectionPool,
    agent: &NodeId,
    hold_generation: AssignmentGeneration,
) {
    let deadline = Instant::now() + GPU_HOLD_ACK_TIMEOUT;
    let is_unaware = || {
        let fleet = agents.fleet();
        let view = fleet.agents.get(agent).filter(|view| view.connected);
        view.and_then(|view| view.report.as_ref())
            .is_some_and(|report| report.generation < hold_generation)
    };
    while is_unaware() && Instant::now() < deadline {
        tokio::time::sleep(GPU_HOLD_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use izar_scheduler::fixture::{empty_report, gpu};

    use super::*;

    fn fleet() -> FleetView {
        let mut fleet = FleetView::new(0);
        for (agent, ids) in [("a1", &["gpu-aa1", "gpu-aa2"][..]), ("a2", &[])] {
            let agent: NodeId = agent.parse().unwrap();
            fleet.connect(&agent, 1);
            let mut report = empty_report();
            report.health.gpus = ids.iter().map(|id| gpu(id, GpuState::Cordoned)).collect();
            report
                .health
                .gpus
                .iter_mut()
                .zip(0..)
                .for_each(|(gpu, index)| gpu.index = index);
            fleet.handle_report(&agent, report, 1);
        }
        fleet
    }

    #[test]
    fn a_gpu_is_found_by_index_or_uuid_or_a_prefix_of_it() {
        let found = |agent: &str, gpu: &str| {
            find_gpu(
                &ReplicatedConfig::default(),
                &fleet(),
                &agent.parse().unwrap(),
                gpu,
            )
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
        let names = |fleet: &FleetView| {
            build_listing(&ReplicatedConfig::default(), fleet)
                .agents
                .len()
        };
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
            count_by_state(&build_listing(&ReplicatedConfig::default(), &fleet).gpus)
                [&GpuState::Cordoned],
            2
        );
    }
}
