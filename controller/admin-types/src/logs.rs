//! The last lines of a deployment's workers.

use izar_common::id::{NodeId, WorkerId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct Logs {
    pub workers: Vec<WorkerLog>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerLog {
    pub worker: WorkerId,
    pub agent: NodeId,
    /// Oldest first.
    pub lines: Vec<String>,
    /// Why the lines could not be fetched.
    pub error: Option<String>,
}
