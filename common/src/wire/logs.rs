//! The last lines of a worker's log, on a stream that a controller opens to its agent. Needs level 2.
//! Its part of a support bundle has those of all its workers, and needs level 4.

use serde::{Deserialize, Serialize};

use super::{Tagged, Wire};
use crate::id::WorkerId;

/// How many lines an agent keeps for each worker, and how much of each.
pub const LINES: usize = 200;
pub const LINE_BYTES: usize = 2048;
/// How many workers' lines, and how much of the kernels' report, an agent adds to a bundle.
pub const WORKERS: usize = 32;
pub const REPORT_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest(pub Tagged<Wanted>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub worker: WorkerId,
}

/// Oldest first; none if the agent does not have the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLines(pub Vec<String>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportRequest(pub Tagged<Collect>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collect {
    /// Also the lines that may quote requests.
    pub with_engine_output: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportReply(pub Tagged<Collected>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collected {
    /// Removed workers come first, then those that have restarted.
    pub workers: Vec<WorkerLines>,
    /// How many were left out.
    pub more_workers: u32,
    pub kernel_report: Result<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLines {
    pub worker: WorkerId,
    pub lines: Vec<String>,
}

impl Wire for SupportRequest {
    const TYPE: u16 = 38;
    const LIMIT: usize = 1 << 10;
}

impl Wire for SupportReply {
    const TYPE: u16 = 39;
    const LIMIT: usize = WORKERS * LINES * (LINE_BYTES + 64) + 4 * REPORT_BYTES;
}

impl Wire for LogRequest {
    const TYPE: u16 = 30;
    const LIMIT: usize = 1 << 10;
}

impl Wire for LogLines {
    const TYPE: u16 = 31;
    const LIMIT: usize = 2 * LINES * LINE_BYTES;
}
