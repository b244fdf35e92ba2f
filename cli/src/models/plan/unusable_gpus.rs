//! The GPUs that take no new replica. A plan leaves out those that their agent cannot open, and counts those that are
//! only cordoned or unhealthy. It warns of both.

use izar_admin_types::AgentList;
use izar_admin_types::gpus::GpuListing;
use izar_client::admin::AdminClient;
use izar_common::health::gpu::UnhealthyGpuPolicy;

use super::hardware::HardwareListing;

/// A line for each connected server with such GPUs. A plan is of use without them, so errors give no lines.
pub async fn fetch_warnings(admin: &AdminClient) -> String {
    let Ok(gpus) = admin.get::<GpuListing>("/v1/gpus").await else {
        return String::new();
    };
    let Ok(agents) = admin.get::<AgentList>("/v1/agents").await else {
        return String::new();
    };
    let Ok(hardware) = HardwareListing::fetch(admin).await else {
        return String::new();
    };

    let mut text = String::new();
    for cause in &hardware.unusable_gpus {
        text += &format!("warning: {cause}\n");
    }
    for server in gpus.agents.iter().filter(|server| server.connected) {
        let agent = &server.agent;
        let is_cordoned = agents
            .agents
            .iter()
            .any(|one| one.agent == *agent && one.standing.is_some());
        let unhealthy_count = gpus
            .gpus
            .iter()
            .filter(|gpu| gpu.agent == *agent && gpu.view.state.work_share_percent() == 0)
            .count();
        if is_cordoned {
            text += &format!(
                "warning: the GPUs of {agent} cannot be used now, because it is cordoned or draining\n"
            );
        } else if unhealthy_count > 0 && server.mode != UnhealthyGpuPolicy::Observe {
            text += &format!(
                "warning: {unhealthy_count} of the GPUs of {agent} cannot be used now; see izar gpus list\n"
            );
        }
    }
    text
}
