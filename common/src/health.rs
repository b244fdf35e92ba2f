//! What an agent reports about itself: its workers, their load, its machine and its GPUs. Reports
//! are never replicated.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::id::{DeploymentId, Hash, NumericsId, WorkerId};

pub mod gpu;
pub mod gpu_settings;

/// Orders assignments: the highest wins, and a newer cluster incarnation beats every index of an
/// older one.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
pub struct AssignmentGeneration {
    #[serde(rename = "incarnation")]
    pub life_number: u64,
    pub applied: u64,
}

/// Where a worker is in its life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    /// Its model's files are being fetched.
    Fetching,
    /// The process runs and loads the model.
    Loading,
    Ready,
    /// It died or could not load, and waits to be restarted.
    Backoff,
    /// It is ready, but must not be used, because its GPU or the whole server is faulty.
    Fenced,
}

/// A worker's current load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct WorkerLoad {
    /// Sequences in the batch, and jobs waiting for a place in it.
    pub running: u32,
    pub waiting: u32,
    /// Blocks of the cache that sequences use, and the total number. Blocks that are kept for later
    /// prompts do not count as used.
    pub blocks_used: u32,
    pub blocks: u32,
}

impl WorkerLoad {
    /// Jobs on the worker, running and waiting.
    pub fn jobs(self) -> u32 {
        self.running + self.waiting
    }
}

/// One worker as its agent sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkerReport {
    pub worker: WorkerId,
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub state: WorkerState,
    /// The process id, while there is a process.
    pub pid: Option<u32>,
    pub load: WorkerLoad,
    /// The most sequences a batch can hold.
    pub max_batch: u32,
    /// How often it was restarted since the agent started.
    pub restarts: u32,
    /// The numerics it computes with, once it is ready.
    pub numerics: Option<NumericsId>,
    /// Why it is not ready, for people.
    pub detail: String,
    /// Percentage of the normal work that it should get, given the health of its GPU; 100 if the
    /// GPU is healthy.
    pub share: u8,
}

impl WorkerReport {
    /// How many sequences the worker should compute at once: its batch size, reduced if its GPU is not healthy.
    pub fn batch_slots(&self) -> u32 {
        (u64::from(self.max_batch) * u64::from(self.share.min(100)) / 100).max(1) as u32
    }
}

/// What an agent reports about its machine: problems that an operator must solve before they stop
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineStatus {
    /// When the first of the certificates in use expires, Unix seconds.
    pub certificate_expires: i64,
    /// Free and total space of the disk with the data directory; both 0 before the first check.
    pub disk_free_bytes: u64,
    pub disk_bytes: u64,
}

/// An agent's whole report; the newest replaces all older ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The assignment that the agent is carrying out.
    pub generation: AssignmentGeneration,
    pub pid: u32,
    pub version: String,
    pub cores: u32,
    pub memory_bytes: u64,
    /// Number of GPUs in the server.
    pub gpus: u32,
    /// Labels from the agent's configuration.
    pub labels: BTreeMap<String, String>,
    pub workers: Vec<WorkerReport>,
    pub health: gpu::ServerGpuHealth,
}
