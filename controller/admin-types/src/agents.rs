//! Agents and their workers, as they last reported.

use std::collections::BTreeMap;

use izar_common::health::{AssignmentGeneration, MachineStatus, WorkerReport};
use izar_common::id::{NodeId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::external::ExternalEngineOffer;
pub use izar_state::Standing;
use izar_state::deployments::repairs::OpenGpuRepair;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AgentDetail {
    pub agent: NodeId,
    pub connected: bool,
    /// A second agent keeps connecting under its name, and is refused.
    #[serde(default)]
    pub cloned: bool,
    /// When it last reported or connected.
    pub last_report_ms: u64,
    pub pid: Option<u32>,
    pub version: Option<String>,
    pub cores: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub gpus: Option<u32>,
    pub labels: BTreeMap<String, String>,
    /// When its certificates expire, and its free disk space.
    pub machine: Option<MachineStatus>,
    /// Set by an operator: `cordoned` or `draining`.
    pub standing: Option<Standing>,
    /// A repair of its GPUs, for which its workers move away.
    pub repair: Option<OpenGpuRepair>,
    /// Number of workers that the plan places on it.
    pub planned: usize,
    /// The assignment that it has applied.
    pub generation: Option<AssignmentGeneration>,
    /// Number of jobs that this controller has sent to it.
    pub jobs: u32,
    pub workers: Vec<WorkerReport>,
    /// Why workers use slower kernels.
    #[serde(default)]
    #[serde(rename = "fall_backs")]
    pub kernel_fallbacks: BTreeMap<WorkerId, Vec<String>>,
    /// Its external engines.
    #[serde(default)]
    pub engines: BTreeMap<String, Extensible<ExternalEngineOffer>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AgentList {
    pub agents: Vec<AgentDetail>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AgentSummary {
    pub agent: NodeId,
    pub connected: bool,
    pub workers: usize,
    pub ready: usize,
}

/// The state of an agent in one word.
pub fn agent_state(
    connected: bool,
    cordon_state: Option<Standing>,
    repair: Option<&OpenGpuRepair>,
) -> &'static str {
    match (connected, cordon_state) {
        (false, _) => "disconnected",
        (true, None) if repair.is_some() => "repairing",
        (true, None) => "connected",
        (true, Some(Standing::Cordoned)) => "cordoned",
        (true, Some(Standing::Draining { .. })) => "draining",
    }
}
