//! What the console and `izar top` show.

use izar_common::health::gpu;
use izar_common::id::{ClusterId, DeploymentId, NodeId, ProjectId, SiteId, TenantId, WorkerId};
use izar_state::Standing;
use izar_state::cluster::alerts::AlertSilence;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alerts::AlertView;
use crate::sites::PartnerSiteReport;
use crate::{ReplicaState, TurnView};

/// The site as one controller sees it. Times are Unix milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DashboardOverview {
    pub now_ms: u64,
    pub cluster: ClusterId,
    pub site: SiteId,
    pub node: NodeId,
    pub leader: Option<NodeId>,
    pub controllers: Vec<ControllerRow>,
    pub partner: Option<PartnerSiteReport>,
    #[serde(default)]
    pub site_standing: crate::site_standing::SiteStandingReport,
    /// Whether each site could carry on alone, this one first. It can be a few seconds old.
    #[serde(default)]
    pub alone: Vec<crate::survival::SurvivalVerdict>,
    pub counts: HealthyAndTotalCounts,
    /// The last ten seconds; `None` right after the start.
    pub current: Option<TrafficPoint>,
    /// The last ten minutes, oldest first.
    pub points: Vec<TrafficPoint>,
    pub deployments: TableRowsWithTotal<DeploymentRow>,
    pub workers: TableRowsWithTotal<WorkerRow>,
    pub agents: TableRowsWithTotal<AgentRow>,
    pub gpus: TableRowsWithTotal<GpuRow>,
    /// Today's, in each tenant's time zone.
    pub usage: TableRowsWithTotal<UsageRow>,
    pub requests: TableRowsWithTotal<TurnView>,
    pub alerts: TableRowsWithTotal<AlertView>,
    /// The number of alerts that fire and are not silenced.
    pub firing: usize,
    pub silences: TableRowsWithTotal<AlertSilence>,
    pub receivers: Vec<String>,
    pub problems: Vec<String>,
}

/// The first rows of a table.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct TableRowsWithTotal<T> {
    pub rows: Vec<T>,
    /// The number of all rows that match.
    pub total: usize,
}

/// The site's traffic in one interval.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficPoint {
    pub at_ms: u64,
    /// Answers, errors and generated tokens per second.
    pub requests: f32,
    pub errors: f32,
    pub tokens: f32,
    /// Answers with a 4xx status per second.
    #[serde(default)]
    pub refusals: f32,
    /// Time to the first token, in milliseconds.
    pub p50_ms: Option<f32>,
    pub p95_ms: Option<f32>,
    pub running: u64,
    pub queued: u64,
}

/// For each kind of thing: how many are fine, and how many there are or should be.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HealthyAndTotalCounts {
    pub agents: [usize; 2],
    pub workers: [usize; 2],
    pub gpus: [usize; 2],
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerRow {
    pub node: NodeId,
    /// `leader`, `follower`, `draining` or `unreachable`.
    pub state: String,
    pub version: Option<String>,
    pub running: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentRow {
    pub name: DeploymentId,
    /// Of its model, such as `deepseek_v3` or `bert`.
    pub architecture: Option<String>,
    pub ready: u32,
    /// Replicas with old settings that serve in place of missing ones. They are not part of `ready`.
    #[serde(default)]
    pub serving_outdated: u32,
    pub wanted: u32,
    /// Whether it wants none only because it is idle.
    #[serde(default)]
    pub asleep: bool,
    pub queued: u64,
    /// Time to the first token in the last minute.
    pub p95_ms: Option<u64>,
    /// Why replicas are missing.
    pub detail: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WorkerRow {
    pub worker: WorkerId,
    pub agent: NodeId,
    pub state: ReplicaState,
    pub running: u32,
    pub max_batch: u32,
    pub restarts: u32,
    pub detail: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AgentRow {
    pub agent: NodeId,
    /// As in `izar agents list`.
    pub state: String,
    pub standing: Option<Standing>,
    pub workers: usize,
    pub running: u32,
    pub cores: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub gpus: Option<u32>,
    pub version: Option<String>,
    /// What is wrong with its GPUs as a whole.
    pub detail: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GpuRow {
    pub agent: NodeId,
    pub index: u32,
    pub name: String,
    pub state: gpu::GpuState,
    pub utilization_percent: Option<u32>,
    pub memory_used_bytes: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub temperature_c: Option<u32>,
    pub detail: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UsageRow {
    pub project: ProjectId,
    pub tenant: TenantId,
    pub calls: u64,
    pub prompt_tokens: u64,
    pub completion_tokens: u64,
    /// Its part of all tokens.
    pub percent: u64,
    /// The id and the note of the key that used the most tokens.
    pub top_key: String,
}
