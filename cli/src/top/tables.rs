//! The tabs of `izar top`, as rows of text. Pure.

use izar_admin_types::ReplicaState;
use izar_admin_types::alerts::AlertStatus;
use izar_admin_types::overview::{DashboardOverview, TableRowsWithTotal};
use izar_common::health::gpu;
use izar_common::id::{NodeId, TurnId};

use crate::alerts;
use crate::listings::format_prompt_tokens;
use crate::show::{bytes, or_dash, outdated_note, time};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopTab {
    Agents,
    Workers,
    Models,
    Gpus,
    Requests,
    Usage,
    Alerts,
}

/// The table of a tab.
pub struct TopTable {
    pub headers: &'static [&'static str],
    pub rows: Vec<TopTableRow>,
    /// Includes the rows that were not fetched.
    pub total: usize,
}

pub struct TopTableRow {
    pub cells: Vec<String>,
    pub needs_attention: bool,
    pub target: Option<TopRowTarget>,
}

/// What keys act on when a row is selected.
#[derive(Clone)]
pub enum TopRowTarget {
    Agent(NodeId),
    Request(TurnId),
}

/// Converts each value to text.
macro_rules! cells {
    ($($value:expr),* $(,)?) => { vec![$($value.to_string()),*] };
}

impl TopTab {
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

    pub fn table(self, overview: &DashboardOverview) -> TopTable {
        match self {
            Self::Agents => agents_table(overview),
            Self::Workers => workers_table(overview),
            Self::Models => deployments_table(overview),
            Self::Gpus => gpus_table(overview),
            Self::Requests => requests_table(overview),
            Self::Usage => usage_table(overview),
            Self::Alerts => {
                TopTable::from_truncated(&overview.alerts, &alerts::ALERT_TABLE_HEADERS, |alert| {
                    TopTableRow {
                        cells: alerts::alert_row(alert, overview.now_ms),
                        needs_attention: alert.status == AlertStatus::Firing,
                        target: None,
                    }
                })
            }
        }
    }
}

impl TopTable {
    /// A row in full, with a line for each cell.
    pub fn describe_row(&self, index: usize) -> Option<String> {
        let cells = self.headers.iter().zip(&self.rows.get(index)?.cells);
        let lines: Vec<_> = cells
            .map(|(name, cell)| format!("{name:<14}{cell}"))
            .collect();
        Some(lines.join("\n"))
    }

    fn from_truncated<T>(
        table: &TableRowsWithTotal<T>,
        headers: &'static [&'static str],
        row: impl Fn(&T) -> TopTableRow,
    ) -> Self {
        Self {
            headers,
            rows: table.rows.iter().map(row).collect(),
            total: table.total,
        }
    }
}

fn agents_table(overview: &DashboardOverview) -> TopTable {
    let headers = &[
        "AGENT", "STATE", "WORKERS", "RUNNING", "CORES", "MEMORY", "GPUS", "DETAIL",
    ];
    TopTable::from_truncated(&overview.agents, headers, |agent| TopTableRow {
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
        target: Some(TopRowTarget::Agent(agent.agent.clone())),
    })
}

fn workers_table(overview: &DashboardOverview) -> TopTable {
    let headers = &["WORKER", "AGENT", "STATE", "BATCH", "RESTARTS", "DETAIL"];
    TopTable::from_truncated(&overview.workers, headers, |worker| TopTableRow {
        cells: cells![
            worker.worker,
            worker.agent,
            worker.state,
            format!("{}/{}", worker.running, worker.max_batch),
            worker.restarts,
            worker.detail,
        ],
        needs_attention: worker.state != ReplicaState::Ready,
        target: Some(TopRowTarget::Agent(worker.agent.clone())),
    })
}

fn deployments_table(overview: &DashboardOverview) -> TopTable {
    let headers = &["DEPLOYMENT", "READY", "QUEUED", "TTFT P95 MS", "DETAIL"];
    TopTable::from_truncated(&overview.deployments, headers, |deployment| TopTableRow {
        cells: cells![
            deployment.name,
            format!(
                "{}/{}{}",
                deployment.ready + deployment.serving_outdated,
                deployment.wanted,
                outdated_note(deployment.serving_outdated)
            ),
            deployment.queued,
            or_dash(deployment.p95_ms),
            deployment.detail,
        ],
        needs_attention: deployment.ready < deployment.wanted,
        target: None,
    })
}

fn gpus_table(overview: &DashboardOverview) -> TopTable {
    let headers = &[
        "GPU", "STATE", "BUSY %", "USED", "MEMORY", "°C", "MODEL", "DETAIL",
    ];
    TopTable::from_truncated(&overview.gpus, headers, |gpu| TopTableRow {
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
        needs_attention: gpu.state != gpu::GpuState::Healthy,
        target: Some(TopRowTarget::Agent(gpu.agent.clone())),
    })
}

fn requests_table(overview: &DashboardOverview) -> TopTable {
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
    TopTable::from_truncated(&overview.requests, headers, |turn| TopTableRow {
        cells: cells![
            turn.turn,
            turn.outcome,
            or_dash(turn.duration_ms),
            format_prompt_tokens(turn),
            turn.completion_tokens,
            turn.deployment,
            turn.project,
            time(turn.arrived_ms),
        ],
        needs_attention: matches!(turn.outcome.as_str(), "failed" | "abandoned"),
        target: Some(TopRowTarget::Request(turn.turn)),
    })
}

fn usage_table(overview: &DashboardOverview) -> TopTable {
    let headers = &[
        "PROJECT",
        "TENANT",
        "CALLS TODAY",
        "TOKENS IN",
        "TOKENS OUT",
        "SHARE",
        "TOP KEY",
    ];
    TopTable::from_truncated(&overview.usage, headers, |usage| TopTableRow {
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
