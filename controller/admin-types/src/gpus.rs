//! The GPUs of a site, and their repairs.

use izar_common::health::gpu::{GpuStatus, UnhealthyGpuPolicy};
use izar_common::id::{GpuId, NodeId};
pub use izar_state::GpuHealthRecord;
use izar_state::deployments::repairs::OpenGpuRepair;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/gpus`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GpuListing {
    /// Sorted by agent, then by index.
    pub gpus: Vec<GpuListingRow>,
    /// Agents that have GPUs, or should.
    pub agents: Vec<GpuServerStatus>,
    /// Records of GPUs, including disconnected ones.
    pub remembered: Vec<GpuHealthRecord>,
    /// Repairs that are not finished.
    pub repairs: Vec<OpenGpuRepair>,
}

/// One GPU, as its agent reports it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GpuListingRow {
    pub agent: NodeId,
    #[serde(flatten)]
    pub view: GpuStatus,
    /// The GPU stays in this state until it is repaired or released.
    pub held: bool,
}

/// A server with GPUs.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GpuServerStatus {
    pub agent: NodeId,
    pub connected: bool,
    pub last_report_ms: u64,
    pub mode: UnhealthyGpuPolicy,
    /// Why the agent gets no work at all. Empty if it does.
    pub fault: String,
    pub driver: String,
}

/// The released GPU, and why it was held.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReleasedGpu {
    pub agent: NodeId,
    pub gpu: GpuId,
    pub quarantined: bool,
    pub was: String,
}
