//! The tables of the overview. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use izar_admin_types::overview::{
    AgentRow, ControllerRow, Counts, DeploymentRow, GpuRow, Table, UsageRow, WorkerRow,
};
use izar_admin_types::{self as view, ReplicaState, ReplicaView};
use izar_common::health::WorkerReport;
use izar_common::health::gpu::{self, View};
use izar_common::id::{DeploymentId, KeyId, NodeId};
use izar_scheduler::fleet::{AgentView, Fleet};
use izar_scheduler::planner;
use izar_state::calendar::Calendar;
use izar_state::turns::usage::Spent;
use izar_state::{Config, Deployment, State};

use super::Filter;
use crate::describe;
use crate::monitor::{Reading, Snapshot};

/// The longest explanation in a row. The planner's names every agent.
const DETAIL_CHARACTERS: usize = 300;

/// The replicas of each deployment.
pub(super) type Replicas<'a> = BTreeMap<&'a DeploymentId, Vec<ReplicaView>>;

pub(super) fn replicas<'a>(config: &'a Config, fleet: &Fleet) -> Replicas<'a> {
    let mut all = Replicas::new();
    for (worker, place) in &config.plan.workers {
        if let Some(wanted) = config.deployments.get(&place.deployment) {
            let replica = describe::replica(worker, place, config.saved(wanted), fleet);
            all.entry(&place.deployment).or_default().push(replica);
        }
    }
    all
}

pub(super) fn counts(config: &Config, fleet: &Fleet, replicas: &Replicas<'_>) -> Counts {
    let connected = fleet.agents.values().filter(|view| view.connected);
    let healthy = all_gpus(fleet).filter(|(.., state)| *state == gpu::State::Healthy);
    let deployments = || config.deployments.values();
    Counts {
        agents: [connected.count(), fleet.agents.len()],
        workers: [
            deployments().map(|one| ready(one, replicas) as usize).sum(),
            deployments().map(|one| config.replicas(one) as usize).sum(),
        ],
        gpus: [healthy.count(), all_gpus(fleet).count()],
    }
}

pub(super) fn controllers(snapshot: &Snapshot, leader: Option<&NodeId>) -> Vec<ControllerRow> {
    let row = |(node, reading): (&NodeId, &Option<Reading>)| ControllerRow {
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
    config: &Config,
    snapshot: &Snapshot,
    replicas: &Replicas<'_>,
    filter: &Filter,
) -> Table<DeploymentRow> {
    let recent = snapshot.history.recent(std::time::Duration::from_secs(60));
    let queued = |name: &str| -> u64 {
        let readings = snapshot.readings();
        readings.filter_map(|(_, one)| one.queued.get(name)).sum()
    };
    let why = |wanted: &Deployment| {
        let mut all = replicas.get(&wanted.id).into_iter().flatten();
        let failing = all.find(|one| one.state != ReplicaState::Ready);
        let failing = failing.map(|one| format!("{}: {}; {}", one.worker, one.state, one.detail));
        let change = config
            .failed_change(&wanted.id)
            .map(|failure| failure.reason.clone());
        let why = failing
            .or(change)
            .or_else(|| planner::unmet(config, &snapshot.fleet, wanted));
        shorten(why.unwrap_or_default().trim_end_matches("; "))
    };
    let row = |wanted: &Deployment| {
        let (name, ready) = (wanted.id.as_str(), ready(wanted, replicas));
        let first_tokens = recent
            .as_ref()
            .and_then(|one| one.traffic.first_token.get(name));
        let p95 = first_tokens.and_then(|latencies| latencies.quantile(0.95));
        DeploymentRow {
            name: wanted.id.clone(),
            architecture: config
                .models
                .get(&wanted.revision)
                .map(|model| model.manifest.architecture.clone()),
            ready,
            wanted: config.replicas(wanted),
            queued: queued(name),
            p95_ms: p95.map(|seconds| (seconds * 1000.0).round() as u64),
            detail: if ready < config.replicas(wanted) {
                why(wanted)
            } else {
                String::new()
            },
        }
    };
    let all = config.deployments.values();
    filter.top(
        all.filter(|one| filter.matches(&[one.id.as_str()])),
        |one| {
            (
                ready(one, replicas) >= config.replicas(one),
                Reverse(queued(one.id.as_str())),
            )
        },
        row,
    )
}

pub(super) fn workers(fleet: &Fleet, replicas: &Replicas<'_>, filter: &Filter) -> Table<WorkerRow> {
    let row = |replica: &ReplicaView| {
        let agent = fleet.agents.get(&replica.agent);
        let mut reports = agent.into_iter().flat_map(AgentView::workers);
        let report = reports.find(|report| report.worker == replica.worker);
        let slow = agent.and_then(|agent| agent.slow.get(&replica.worker));
        WorkerRow {
            worker: replica.worker.clone(),
            agent: replica.agent.clone(),
            state: replica.state,
            running: report.map_or(0, |report| report.load.running),
            max_batch: report.map_or(0, WorkerReport::places),
            restarts: replica.restarts,
            detail: shorten(slow.unwrap_or(&replica.detail)),
        }
    };
    let matches = |one: &&ReplicaView| {
        filter.matches(&[one.worker.as_str(), one.agent.as_str(), one.state.as_str()])
    };
    let all = replicas.values().flatten().filter(matches);
    filter.top(all, |one| one.state == ReplicaState::Ready, row)
}

pub(super) fn agents(config: &Config, fleet: &Fleet, filter: &Filter) -> Table<AgentRow> {
    let all = fleet.agents.iter().map(|(agent, seen)| {
        let (standing, repair) = (
            config.standings.get(agent).copied(),
            config.repair_of(agent),
        );
        (
            agent,
            seen,
            view::agent_state(seen.connected, standing, repair),
        )
    });
    let fault = |seen: &AgentView| {
        let report = seen.report.as_ref();
        report.map_or_else(String::new, |report| shorten(&report.health.fault))
    };
    let row = |(agent, seen, state): (&NodeId, &AgentView, &str)| {
        let report = seen.report.as_ref();
        AgentRow {
            agent: agent.clone(),
            state: state.to_owned(),
            standing: config.standings.get(agent).copied(),
            workers: seen.workers().len(),
            running: seen
                .workers()
                .iter()
                .map(|worker| worker.load.running)
                .sum(),
            cores: report.map(|report| report.cores),
            memory_bytes: report.map(|report| report.memory_bytes),
            gpus: report.map(|report| report.gpus),
            version: report.map(|report| report.version.clone()),
            detail: fault(seen),
        }
    };
    filter.top(
        all.filter(|(agent, _, state)| filter.matches(&[agent.as_str(), state])),
        |(_, seen, state)| *state == "connected" && fault(seen).is_empty(),
        row,
    )
}

pub(super) fn gpus(fleet: &Fleet, filter: &Filter) -> Table<GpuRow> {
    let row = |(agent, gpu, state): (&NodeId, &View, gpu::State)| GpuRow {
        agent: agent.clone(),
        index: gpu.index,
        name: gpu.name.clone(),
        state,
        utilization_percent: gpu.utilization_percent,
        memory_used_bytes: gpu.memory_used_bytes,
        memory_bytes: gpu.memory_bytes,
        temperature_c: gpu.temperature_c,
        detail: shorten(&gpu.reason),
    };
    filter.top(
        all_gpus(fleet)
            .filter(|(agent, _, state)| filter.matches(&[agent.as_str(), state.as_str()])),
        |(.., state)| *state == gpu::State::Healthy,
        row,
    )
}

pub(super) fn usage(
    state: &State,
    config: &Config,
    calendar: &Calendar,
    now_ms: u64,
    filter: &Filter,
) -> Table<UsageRow> {
    let today = |tenant: &izar_state::Tenant| calendar.today(&tenant.time_zone, now_ms).day;
    let days: BTreeMap<_, _> = config
        .tenants
        .iter()
        .map(|(id, one)| (id, today(one)))
        .collect();
    let first = days.values().min().copied().unwrap_or_default();
    let last = days.values().max().copied().unwrap_or_default();

    let mut projects = BTreeMap::<_, (Spent, BTreeMap<_, u64>)>::new();
    for tally in state.tallies(first..=last) {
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
    let top_key = |keys: BTreeMap<&KeyId, u64>| {
        let (id, _) = keys.into_iter().max_by_key(|(_, tokens)| *tokens)?;
        let note = config.keys.get(id).map_or("", |key| &key.note);
        Some(format!("{id} {note}").trim_end().to_owned())
    };
    let all = projects.into_iter();
    filter.top(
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

fn ready(wanted: &Deployment, replicas: &Replicas<'_>) -> u32 {
    let all = replicas.get(&wanted.id).into_iter().flatten();
    all.filter(|one| one.is_current() && one.state == ReplicaState::Ready)
        .count() as u32
}

/// Every GPU with its state, which is unknown while its agent is disconnected.
fn all_gpus(fleet: &Fleet) -> impl Iterator<Item = (&NodeId, &View, gpu::State)> {
    fleet.agents.iter().flat_map(|(agent, seen)| {
        let gpus = seen.report.iter().flat_map(|report| &report.health.gpus);
        gpus.map(move |gpu| match seen.connected {
            true => (agent, gpu, gpu.state),
            false => (agent, gpu, gpu::State::Unknown),
        })
    })
}

fn shorten(text: &str) -> String {
    text.chars().take(DETAIL_CHARACTERS).collect()
}
