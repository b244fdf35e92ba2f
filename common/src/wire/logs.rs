//! The last lines of a worker's log, on a stream that a controller opens to its agent. An agent's part
//! of a support bundle has the lines of all its workers.

use serde::{Deserialize, Serialize};

use super::{Extensible, WireMessage};
use crate::id::WorkerId;

/// How many lines an agent keeps for each worker, and how much of each.
pub const MAX_WORKER_LOG_LINES: usize = 200;
pub const MAX_WORKER_LOG_LINE_BYTES: usize = 2048;
/// How many workers' lines, and how much of the kernels' report, an agent adds to a bundle.
pub const MAX_SUPPORT_BUNDLE_WORKERS: usize = 32;
pub const MAX_GPU_KERNEL_REPORT_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLogRequest(pub Extensible<WorkerLogQuery>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLogQuery {
    pub worker: WorkerId,
}

/// Oldest first; none if the agent does not have the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLogResponse(pub Vec<String>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportBundleRequest(pub Extensible<SupportBundleOptions>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportBundleOptions {
    /// Also the lines that may quote requests.
    pub with_engine_output: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportBundleResponse(pub Extensible<AgentSupportBundle>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSupportBundle {
    /// Removed workers come first, then those that have restarted.
    pub workers: Vec<WorkerLogLines>,
    /// How many were left out.
    pub more_workers: u32,
    pub kernel_report: Result<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLogLines {
    pub worker: WorkerId,
    pub lines: Vec<String>,
}

impl WireMessage for SupportBundleRequest {
    const MESSAGE_TYPE: u16 = 38;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

impl WireMessage for SupportBundleResponse {
    const MESSAGE_TYPE: u16 = 39;
    const MAX_PAYLOAD_BYTES: usize =
        MAX_SUPPORT_BUNDLE_WORKERS * MAX_WORKER_LOG_LINES * (MAX_WORKER_LOG_LINE_BYTES + 64)
            + 4 * MAX_GPU_KERNEL_REPORT_BYTES;
}

impl WireMessage for WorkerLogRequest {
    const MESSAGE_TYPE: u16 = 30;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

impl WireMessage for WorkerLogResponse {
    const MESSAGE_TYPE: u16 = 31;
    const MAX_PAYLOAD_BYTES: usize = 2 * MAX_WORKER_LOG_LINES * MAX_WORKER_LOG_LINE_BYTES;
}
