//! The cluster's hardware, as a plan counts it.

use izar_client::admin::AdminClient;
use izar_scheduler::disks::ModelDiskSpace;
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use serde::Deserialize;

/// `GET /v1/hardware`.
#[derive(Debug, Deserialize)]
pub struct HardwareListing {
    /// The kinds of servers that are connected.
    pub servers: Vec<ServerDeviceGroup>,
    /// The same without the GPUs that Izar's own engine cannot use.
    pub usable_servers: Vec<ServerDeviceGroup>,
    /// Each agent whose GPUs are left out, with the cause.
    pub unusable_gpus: Vec<String>,
    pub disks: Vec<ModelDiskSpace>,
}

impl HardwareListing {
    pub async fn fetch(admin: &AdminClient) -> anyhow::Result<Self> {
        admin.get("/v1/hardware").await
    }
}
