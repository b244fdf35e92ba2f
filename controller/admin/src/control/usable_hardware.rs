//! The hardware that a plan for Izar's own engine may count on.
//!
//! An agent reports the GPUs that NVML shows even if its workers cannot open them, as in a build without CUDA. An
//! external engine can still use those GPUs, so its plans count all hardware.

use std::sync::Arc;

use izar_scheduler::fleet::FleetView;
use izar_scheduler::gpu_inventory::{self, AgentWithoutGpuReason};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;

/// A large fleet with one cause would otherwise bury the plan.
const MAX_NAMED_AGENTS: usize = 16;

/// The kinds of connected servers, without the GPUs of agents that can open none.
pub struct UsableHardware {
    pub servers: Vec<ServerDeviceGroup>,
    /// For each of the first agents whose GPUs are left out, its name and the cause.
    pub unusable_gpus: Vec<String>,
}

impl UsableHardware {
    pub fn of_fleet(mut fleet: FleetView) -> Self {
        let mut unusable_gpus = Vec::new();
        for (agent, view) in fleet.agents.iter_mut().filter(|(_, view)| view.connected) {
            let refusal = gpu_inventory::offered_gpus(view, true).err();
            let Some(why @ AgentWithoutGpuReason::Unusable(_)) = refusal else {
                continue;
            };
            unusable_gpus.push(format!("{agent}: {why}"));

            // Its processor still counts.
            if let Some(report) = view.report.as_mut().map(Arc::make_mut) {
                report.gpus = 0;
                report.health.gpus.clear();
            }
        }
        unusable_gpus.truncate(MAX_NAMED_AGENTS);
        Self {
            servers: ServerDeviceGroup::of_fleet(&fleet),
            unusable_gpus,
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::health::gpu::GpuState;
    use izar_common::wire::agent::CudaInventory;
    use izar_scheduler::fixture;

    use super::*;
    use crate::control::sizing::tests::fleet_with_gpus;

    fn gpu_counts(servers: &[ServerDeviceGroup]) -> Vec<u32> {
        servers.iter().map(|server| server.gpus).collect()
    }

    #[test]
    fn gpus_that_only_nvml_shows_are_left_out_with_the_cause() {
        let mut fleet = fleet_with_gpus(&mut fixture::config("m 1", ""), &[80]);
        let with_cuda = UsableHardware::of_fleet(fleet.clone());
        assert_eq!(gpu_counts(&with_cuda.servers), [1, 0]);
        assert!(with_cuda.unusable_gpus.is_empty());

        let mut gpu = fixture::gpu("gpu-0", GpuState::Healthy);
        gpu.memory_bytes = Some(80 << 30);
        let agent = fleet.agents.values_mut().next().unwrap();
        agent.cards = Some(CudaInventory::unusable("built without CUDA".into()));
        let report = Arc::make_mut(agent.report.as_mut().unwrap());
        report.gpus = 1;
        report.health.gpus.push(gpu);
        assert_eq!(gpu_counts(&ServerDeviceGroup::of_fleet(&fleet)), [1, 0]);

        let without_cuda = UsableHardware::of_fleet(fleet);
        assert_eq!(gpu_counts(&without_cuda.servers), [0]);
        assert_eq!(
            without_cuda.unusable_gpus,
            ["a0: cannot use its GPUs (built without CUDA)"]
        );
    }
}
