//! Reports of loading, which tell a slow load of a model from one that hangs.
//!
//! The agent measures the times, so they depend on no wall clock, and a controller that has just started knows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Extensible;
use crate::id::WorkerId;

/// From an agent, when it changes. It precedes the report, so that a ready worker's load time is known at once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentLoadingReport {
    pub workers: BTreeMap<WorkerId, Extensible<LoadingStatus>>,
}

/// How a worker gets on with loading its model. Fetching the files does not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadingStatus {
    /// How long it has loaded since it was last ready, including the attempts that failed.
    pub loading_ms: u64,
    /// How long its present attempt has shown no progress.
    pub stalled_ms: u64,
    /// How long its last successful load took.
    pub last_load_ms: Option<u64>,
}
