//! The tables of the overview. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use izar_admin_types::overview::{
    AgentRow, ControllerRow, DeploymentRow, GpuRow, HealthyAndTotalCounts, TableRowsWithTotal,
    UsageRow, WorkerRow,
};
use izar_admin_types::{ReplicaState, ReplicaView, agent_state};
use izar_common::health::WorkerReport;
use izar_common::health::gpu::{self, GpuStatus};
use izar_common::id::{ApiKeyId, DeploymentId, NodeId};
use izar_scheduler::fleet::{AgentView, FleetView};
use izar_scheduler::planner;
use izar_state::calendar::ZonedDayCache;
use izar_state::turns::usage::UsageCounts;
use izar_state::{Deployment, ReplicatedConfig, ReplicatedState};

use super::OverviewRowFilter;
use crate::describe;
use crate::monitor::{ControllerHealthReading, SiteHealthSnapshot};

/// The longest explanation in a row. The planner's explanation names every agent.
const MAX_OVERVIEW_ROW_DETAIL_CHARS: usize = 300;

/// The replicas of each deployment.
pub(super) type ReplicasByDeployment<'a> = BTreeMap<&'a DeploymentId, Vec<ReplicaView>>;

/// A GPU of any agent.
struct FleetGpu<'a> {
    agent: &'a NodeId,
    gpu: &'a GpuStatus,
    /// Unknown while the agent is disconnected.
    state: gpu::GpuState,
}

pub(super) fn group_replicas<'a>(
    config: &'a ReplicatedConfig,
    fleet: &FleetView,
) -> ReplicasByDeployment<'a> {
    let mut all = ReplicasByDeployment::new();
    for (worker, placement) in &config.plan.workers {
        if let Some(deployment) = config.deployments.get(&placement.deployment) {
            let replica = describe::replica(
                worker,
                placement,
                config.saved_deployment(deployment),
                config,
                fleet,
            );
            all.entry(&placement.deployment).or_default().push(replica);
        }
    }
    all
}

pub(super) fn health_counts(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    replicas: &ReplicasByDeployment<'_>,
) -> HealthyAndTotalCounts {
    let connected = fleet.agents.values().filter(|view| view.connected);
    let healthy = all_gpus(fleet).filter(|entry| entry.state == gpu::GpuState::Healthy);
    let deployments = || config.deployments.values();
    HealthyAndTotalCounts {
        agents: [connected.count(), fleet.agents.len()],
        workers: [
            deployments()
                .map(|deployment| count_ready(deployment, replicas) as usize)
                .sum(),
            deployments()
                .map(|deployment| config.desired_replicas(deployment) as usize)
                .sum(),
        ],
        gpus: [healthy.count(), all_gpus(fleet).count()],
    }
}

pub(super) fn controllers(
    snapshot: &SiteHealthSnapshot,
    leader: Option<&NodeId>,
) -> Vec<ControllerRow> {
    let row = |(node, reading): (&NodeId, &Option<ControllerHealthReading>)| ControllerRow {
        node: node.clone(),
        state: match reading {
            None => "unreachable",
            Some(reading) if reading.draining => "draining",
            Some(_) if leader == Some(node) => "leader",
            Some(_) => "follower",
        }
        .to_owned(),
        version: reading.as_ref().map(|reading| reading.version.clone()),
        running: reading.as_ref().map(|reading| reading.running),
    };
    snapshot.controllers.iter().map(row).collect()
}

pub(super) fn deployments(
    config: &ReplicatedConfig,
    snapshot: &SiteHealthSnapshot,
    replicas: &ReplicasByDeployment<'_>,
    filter: &OverviewRowFilter,
) -> TableRowsWithTotal<DeploymentRow> {
    let recent = snapshot.history.recent(std::time::Duration::from_secs(60));
    let queued = |name: &str| -> u64 {
        let readings = snapshot.readings();
        readings.filter_map(|(_, one)| one.queued.get(name)).sum()
    };
    let why = |deployment: &Deployment| {
        let mut all = replicas.get(&deployment.id).into_iter().flatten();
        let failing = all.find(|one| one.state != ReplicaState::Ready);
        let failing = failing.map(|one| format!("{}: {}; {}", one.worker, one.state, one.detail));
        let change = config
            .failed_change(&deployment.id)
            .map(|failure| failure.reason.clone());
        let why = failing
            .or(change)
            .or_else(|| planner::unplaced_reason(config, &snapshot.fleet, deployment));
        truncate_detail(why.unwrap_or_default().trim_end_matches("; "))
    };
    let row = |deployment: &Deployment| {
        let name = deployment.id.as_str();
        let ready = count_ready(deployment, replicas);
        let wanted = config.desired_replicas(deployment);
        let own_replicas = replicas.get(&deployment.id).into_iter().flatten();
        let outdated = own_replicas.filter(|one| one.serves_outdated()).count() as u32;
        let first_tokens = recent
            .as_ref()
            .and_then(|one| one.traffic.first_token.get(name));
        let p95 = first_tokens.and_then(|latencies| latencies.quantile(0.95));
        DeploymentRow {
            name: deployment.id.clone(),
            architecture: config
                .models
                .get(&deployment.revision)
                .map(|model| model.manifest.architecture.clone()),
            ready,
            serving_outdated: outdated.min(wanted.saturating_sub(ready)),
            wanted,
            asleep: config.asleep.contains(&deployment.id) && deployment.replicas > 0,
            queued: queued(name),
            p95_ms: p95.map(|seconds| (seconds * 1000.0).round() as u64),
            detail: if ready < wanted {
                why(deployment)
            } else {
                String::new()
            },
        }
    };
    let all = config.deployments.values();
    filter.top_rows(
        all.filter(|one| filter.matches(&[one.id.as_str()])),
        |one| {
            (
                count_ready(one, replicas) >= config.desired_replicas(one),
                Reverse(queued(one.id.as_str())),
            )
        },
        row,
    )
}

pub(super) fn workers(
    fleet: &FleetView,
    replicas: &ReplicasByDeployment<'_>,
    filter: &OverviewRowFilter,
) -> TableRowsWithTotal<WorkerRow> {
    let row = |replica: &ReplicaView| {
        let agent = fleet.agents.get(&replica.agent);
        let mut reports = agent.into_iter().flat_map(AgentView::workers);
        let report = reports.find(|report| report.worker == replica.worker);
        let slow = agent.and_then(|agent| agent.slow_workers.get(&replica.worker));
        WorkerRow {
            worker: replica.worker.clone(),
            agent: replica.agent.clone(),
            state: replica.state,
            running: report.map_or(0, |report| report.load.running),
            max_batch: report.map_or(0, WorkerReport::batch_slots),
            restarts: replica.restarts,
            detail: truncate_detail(slow.unwrap_or(&replica.detail)),
        }
    };
    let matches = |replica: &&ReplicaView| {
        filter.matches(&[
            replica.worker.as_str(),
            replica.agent.as_str(),
            replica.state.as_str(),
        ])
    };
    let all = replicas.values().flatten().filter(matches);
    filter.top_rows(all, |replica| replica.state == ReplicaState::Ready, row)
}

pub(super) fn agents(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    filter: &OverviewRowFilter,
) -> TableRowsWithTotal<AgentRow> {
    let all = fleet.agents.iter().map(|(agent, agent_view)| {
        let cordon_state = config.cordon_states.get(agent).copied();
        let repair = config.repair_of(agent);
        (
            agent,
            agent_view,
            agent_state(agent_view.connected, cordon_state, repair),
        )
    });
    let fault = |agent_view: &AgentView| {
        let report = agent_view.report.as_ref();
        report.map_or_else(String::new, |report| truncate_detail(&report.health.fault))
    };
    let row = |(agent, agent_view, state): (&NodeId, &AgentView, &str)| {
        let report = agent_view.report.as_ref();
        AgentRow {
            agent: agent.clone(),
            state: state.to_owned(),
            standing: config.cordon_states.get(agent).copied(),
            workers: agent_view.workers().len(),
            running: agent_view
                .workers()
                .iter()
                .map(|worker| worker.load.running)
                .sum(),
            cores: report.map(|report| report.cores),
            memory_bytes: report.map(|report| report.memory_bytes),
            gpus: report.map(|report| report.gpus),
            version: report.map(|report| report.version.clone()),
            detail: fault(agent_view),
        }
    };
    filter.top_rows(
        all.filter(|(agent, _, state)| filter.matches(&[agent.as_str(), state])),
        |(_, agent_view, state)| *state == "connected" && fault(agent_view).is_empty(),
        row,
    )
}

pub(super) fn gpus(fleet: &FleetView, filter: &OverviewRowFilter) -> TableRowsWithTotal<GpuRow> {
    let row = |FleetGpu { agent, gpu, state }| GpuRow {
        agent: agent.clone(),
        index: gpu.index,
        name: gpu.name.clone(),
        state,
        utilization_percent: gpu.utilization_percent,
        memory_used_bytes: gpu.memory_used_bytes,
        memory_bytes: gpu.memory_bytes,
        temperature_c: gpu.temperature_c,
        detail: truncate_detail(&gpu.reason),
    };
    filter.top_rows(
        all_gpus(fleet)
            .filter(|entry| filter.matches(&[entry.agent.as_str(), entry.state.as_str()])),
        |entry| entry.state == gpu::GpuState::Healthy,
        row,
    )
}

pub(super) fn usage(
    state: &ReplicatedState,
    config: &ReplicatedConfig,
    calendar: &ZonedDayCache,
    now_ms: u64,
    filter: &OverviewRowFilter,
) -> TableRowsWithTotal<UsageRow> {
    let today = |tenant: &izar_state::Tenant| calendar.today(&tenant.time_zone, now_ms).day;
    let days: BTreeMap<_, _> = config
        .tenants
        .iter()
        .map(|(id, tenant)| (id, today(tenant)))
        .collect();
    let first_day = days.values().min().copied().unwrap_or_default();
    let last_day = days.values().max().copied().unwrap_or_default();

    let mut projects = BTreeMap::<_, (UsageCounts, BTreeMap<_, u64>)>::new();
    for tally in state.tallies(first_day..=last_day) {
        if days.get(&tally.tenant) == Some(&tally.day) {
            let (sum, keys) = projects.entry((&tally.project, &tally.tenant)).or_default();
            *sum = sum.plus(tally.spent);
            *keys.entry(&tally.key).or_default() += tally.spent.used_tokens();
        }
    }
    let all_tokens: u64 = projects
        .values()
        .map(|(spent, _)| spent.used_tokens())
        .sum();
    let top_key = |keys: BTreeMap<&ApiKeyId, u64>| {
        let (id, _) = keys.into_iter().max_by_key(|(_, tokens)| *tokens)?;
        let note = config.keys.get(id).map_or("", |key| &key.note);
        Some(format!("{id} {note}").trim_end().to_owned())
    };
    let all = projects.into_iter();
    filter.top_rows(
        all.filter(|((project, tenant), _)| filter.matches(&[project.as_str(), tenant.as_str()])),
        |(_, (spent, _))| Reverse(spent.used_tokens()),
        |((project, tenant), (spent, keys))| UsageRow {
            project: project.clone(),
            tenant: tenant.clone(),
            calls: spent.calls,
            prompt_tokens: spent.prompt_tokens,
            completion_tokens: spent.completion_tokens,
            percent: (100 * spent.used_tokens() + all_tokens / 2) / all_tokens.max(1),
            top_key: top_key(keys).unwrap_or_default(),
        },
    )
}

fn count_ready(deployment: &Deployment, replicas: &ReplicasByDeployment<'_>) -> u32 {
    let own_replicas = replicas.get(&deployment.id).into_iter().flatten();
    own_replicas
        .filter(|replica| replica.is_current() && replica.state == ReplicaState::Ready)
        .count() as u32
}

fn all_gpus(fleet: &FleetView) -> impl Iterator<Item = FleetGpu<'_>> {
    fleet.agents.iter().flat_map(|(agent, agent_view)| {
        let gpus = agent_view
            .report
            .iter()
            .flat_map(|report| &report.health.gpus);
        gpus.map(move |gpu| {
            let state = if agent_view.connected {
                gpu.state
            } else {
                gpu::GpuState::Unknown
            };
            FleetGpu { agent, gpu, state }
        })
    })
}

fn truncate_detail(text: &str) -> String {
    text.chars().take(MAX_OVERVIEW_ROW_DETAIL_CHARS).collect()
}
