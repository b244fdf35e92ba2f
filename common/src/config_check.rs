//! What `izar-agent --check-config --json` prints and `izar doctor` reads: the parts of an agent's
//! configuration that the doctor checks, and how many GPUs the NVIDIA library reports. This way the
//! doctor need not parse that file itself.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::health::gpu::UnhealthyGpuPolicy;

/// The result of checking an agent's configuration. Fields are never renamed; new ones may be added.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentConfigCheckReport {
    /// The identity that the certificate must state.
    pub identity: String,
    pub data_dir: PathBuf,
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub controllers: Vec<SocketAddr>,
    /// Why the agent could not start with these certificates, as far as the calling user may read
    /// them.
    pub unusable: Option<String>,
    pub gpu: GpuConfigCheckReport,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GpuConfigCheckReport {
    pub mode: UnhealthyGpuPolicy,
    pub expected: Option<u32>,
    pub helper: PathBuf,
    /// How many GPUs the library reports; 0 if it is not installed.
    pub found: Option<u32>,
    /// Why the library reports none.
    pub reason: Option<String>,
}
