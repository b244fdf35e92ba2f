//! The last log lines of a deployment's workers, or of an agent's.

use izar_common::id::{NodeId, WorkerId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WorkerLogList {
    pub workers: Vec<WorkerLog>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WorkerLog {
    pub worker: WorkerId,
    pub agent: NodeId,
    /// Oldest first.
    pub lines: Vec<String>,
    /// Why the lines could not be fetched.
    pub error: Option<String>,
}

/// An agent's part of a support bundle.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AgentSupportBundle {
    /// Also some that were removed after they had failed.
    pub workers: Vec<WorkerLog>,
    /// How many workers were left out.
    pub more_workers: u32,
    /// The saved output of `izar-agent probe --kernels`.
    pub kernel_report: Option<String>,
    pub kernel_report_error: Option<String>,
}
