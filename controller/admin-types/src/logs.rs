//! The last lines of a deployment's workers.

use izar_common::id::{NodeId, WorkerId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.logs.Logs")]
pub struct Logs {
    pub workers: Vec<WorkerLog>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.logs.WorkerLog")]
pub struct WorkerLog {
    pub worker: WorkerId,
    pub agent: NodeId,
    /// Oldest first.
    pub lines: Vec<String>,
    /// Why the lines could not be fetched.
    pub error: Option<String>,
}
