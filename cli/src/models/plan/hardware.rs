//! The cluster's hardware, as a plan counts it.

use izar_client::admin::AdminClient;
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use serde::Deserialize;

/// The part of `GET /v1/hardware` that says what Izar's own engine can use.
#[derive(Debug, Deserialize)]
pub struct HardwareListing {
    servers: Vec<ServerDeviceGroup>,
    /// Controllers before version 0.5.0 send neither this nor the causes.
    usable_servers: Option<Vec<ServerDeviceGroup>>,
    /// Each agent whose GPUs are left out, with the cause.
    #[serde(default)]
    pub unusable_gpus: Vec<String>,
}

impl HardwareListing {
    pub async fn fetch(admin: &AdminClient) -> anyhow::Result<Self> {
        admin.get("/v1/hardware").await
    }

    pub fn usable_servers(&self) -> Vec<ServerDeviceGroup> {
        self.usable_servers
            .as_ref()
            .unwrap_or(&self.servers)
            .clone()
    }
}
