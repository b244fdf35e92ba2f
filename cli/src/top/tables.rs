//! The tabs of `izar top`, as rows of text. Pure.

use izar_admin_types::ReplicaState;
use izar_admin_types::alerts::Status;
use izar_admin_types::overview::{Overview, Table};
use izar_common::health::gpu;
use izar_common::id::{NodeId, TurnId};

use crate::alerts;
use crate::listings::tokens_in;
use crate::show::{bytes, or_dash, time};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tab {
    Agents,
    Workers,
    Models,
    Gpus,
    Requests,
    Usage,
    Alerts,
}

/// The table of a tab.
pub struct Sheet {
    pub headers: &'static [&'static str],
    pub rows: Vec<Row>,
    /// Includes the rows that were not fetched.
    pub total: usize,
}

pub struct Row {
    pub cells: Vec<String>,
    pub needs_attention: bool,
    pub target: Option<Target>,
}

/// What keys act on when a row is selected.
#[derive(Clone)]
pub enum Target {
    Agent(NodeId),
    Request(TurnId),
}

/// Converts each value to text.
macro_rules! cells {
    ($($value:expr),* $(,)?) => { vec![$($value.to_string()),*] };
}

impl Tab {
    pub const ALL: [Self; 7] = [
        Self::Agents,
        Self::Workers,
        Self::Models,
        Self::Gpus,
        Self::Requests,
        Self::Usage,
        Self::Alerts,
    ];

    pub fn title(self) -> &'static str {
        [
            "Agents", "Workers", "Models", "GPUs", "Requests", "Usage", "Alerts",
        ][self as usize]
    }

    pub fn sheet(self, site: &Overview) -> Sheet {
        match self {
            Self::Agents => agents(site),
            Self::Workers => workers(site),
            Self::Models => deployments(site),
            Self::Gpus => gpus(site),
            Self::Requests => requests(site),
            Self::Usage => usage(site),
            Self::Alerts => Sheet::of(&site.alerts, &alerts::HEADERS, |alert| Row {
                cells: alerts::row(alert, site.now_ms),
                needs_attention: alert.status == Status::Firing,
                target: None,
            }),
        }
    }
}

impl Sheet {
    /// A row in full, with a line for each cell.
    pub fn describe(&self, index: usize) -> Option<String> {
        let cells = self.headers.iter().zip(&self.rows.get(index)?.cells);
        let lines: Vec<_> = cells
            .map(|(name, cell)| format!("{name:<14}{cell}"))
            .collect();
        Some(lines.join("\n"))
    }

    fn of<T>(table: &Table<T>, headers: &'static [&'static str], row: impl Fn(&T) -> Row) -> Self {
        Self {
            headers,
            rows: table.rows.iter().map(row).collect(),
            total: table.total,
        }
    }
}

fn agents(site: &Overview) -> Sheet {
    let headers = &[
        "AGENT", "STATE", "WORKERS", "RUNNING", "CORES", "MEMORY", "GPUS", "DETAIL",
    ];
    Sheet::of(&site.agents, headers, |agent| Row {
        cells: cells![
            agent.agent,
            agent.state,
            agent.workers,
            agent.running,
            or_dash(agent.cores),
            or_dash(agent.memory_bytes.map(bytes)),
            or_dash(agent.gpus),
            agent.detail,
        ],
        needs_attention: agent.state != "connected" || !agent.detail.is_empty(),
        target: Some(Target::Agent(agent.agent.clone())),
    })
}

fn workers(site: &Overview) -> Sheet {
    let headers = &["WORKER", "AGENT", "STATE", "BATCH", "RESTARTS", "DETAIL"];
    Sheet::of(&site.workers, headers, |worker| Row {
        cells: cells![
            worker.worker,
            worker.agent,
            worker.state,
            format!("{}/{}", worker.running, worker.max_batch),
            worker.restarts,
            worker.detail,
        ],
        needs_attention: worker.state != ReplicaState::Ready,
        target: Some(Target::Agent(worker.agent.clone())),
    })
}

fn deployments(site: &Overview) -> Sheet {
    let headers = &["DEPLOYMENT", "READY", "QUEUED", "TTFT P95 MS", "DETAIL"];
    Sheet::of(&site.deployments, headers, |one| Row {
        cells: cells![
            one.name,
            format!("{}/{}", one.ready, one.wanted),
            one.queued,
            or_dash(one.p95_ms),
            one.detail,
        ],
        needs_attention: one.ready < one.wanted,
        target: None,
    })
}

fn gpus(site: &Overview) -> Sheet {
    let headers = &[
        "GPU", "STATE", "BUSY %", "USED", "MEMORY", "°C", "MODEL", "DETAIL",
    ];
    Sheet::of(&site.gpus, headers, |gpu| Row {
        cells: cells![
            format!("{}/gpu{}", gpu.agent, gpu.index),
            gpu.state.as_str(),
            or_dash(gpu.utilization_percent),
            or_dash(gpu.memory_used_bytes.map(bytes)),
            or_dash(gpu.memory_bytes.map(bytes)),
            or_dash(gpu.temperature_c),
            gpu.name,
            gpu.detail,
        ],
        needs_attention: gpu.state != gpu::State::Healthy,
        target: Some(Target::Agent(gpu.agent.clone())),
    })
}

fn requests(site: &Overview) -> Sheet {
    let headers = &[
        "REQUEST",
        "OUTCOME",
        "MS",
        "IN",
        "OUT",
        "DEPLOYMENT",
        "PROJECT",
        "ARRIVED (UTC)",
    ];
    Sheet::of(&site.requests, headers, |turn| Row {
        cells: cells![
            turn.turn,
            turn.outcome,
            or_dash(turn.duration_ms),
            tokens_in(turn),
            turn.completion_tokens,
            turn.deployment,
            turn.project,
            time(turn.arrived_ms),
        ],
        needs_attention: matches!(turn.outcome.as_str(), "failed" | "abandoned"),
        target: Some(Target::Request(turn.turn)),
    })
}

fn usage(site: &Overview) -> Sheet {
    let headers = &[
        "PROJECT",
        "TENANT",
        "CALLS TODAY",
        "TOKENS IN",
        "TOKENS OUT",
        "SHARE",
        "TOP KEY",
    ];
    Sheet::of(&site.usage, headers, |usage| Row {
        cells: cells![
            usage.project,
            usage.tenant,
            usage.calls,
            usage.prompt_tokens,
            usage.completion_tokens,
            format!("{} %", usage.percent),
            usage.top_key,
        ],
        needs_attention: false,
        target: None,
    })
}
