//! The last lines of a worker's log, on a stream that a controller opens to its agent. Needs level 2.

use serde::{Deserialize, Serialize};

use super::{Tagged, Wire};
use crate::id::WorkerId;

/// How many lines an agent keeps for each worker, and how much of each.
pub const LINES: usize = 200;
pub const LINE_BYTES: usize = 2048;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest(pub Tagged<Wanted>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub worker: WorkerId,
}

/// Oldest first; none if the agent does not have the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLines(pub Vec<String>);

impl Wire for LogRequest {
    const TYPE: u16 = 30;
    const LIMIT: usize = 1 << 10;
}

impl Wire for LogLines {
    const TYPE: u16 = 31;
    const LIMIT: usize = 2 * LINES * LINE_BYTES;
}
