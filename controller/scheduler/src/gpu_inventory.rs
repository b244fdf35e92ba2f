//! The inventory of NVIDIA GPUs that an agent offers. CUDA knows whether a worker can open a GPU, and NVML knows its
//! health and the memory that other programs use. Either source may be missing, so this module merges what is
//! available.

use izar_common::health::gpu::{MAX_GPUS_PER_SERVER, UnhealthyGpuPolicy};

use crate::fleet::AgentView;

/// What the driver reserves on an idle GPU, at most.
const DRIVER_RESERVED_BYTES: u64 = 1 << 30;

/// The GPU memory that is never free for a worker: the driver's reservation and the worker's CUDA context.
pub const GPU_OVERHEAD_BYTES: u64 = DRIVER_RESERVED_BYTES + (512 << 20);

/// A GPU that workers can open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferedGpu<'a> {
    /// The number in a device name such as `cuda:0`.
    pub cuda_index: u16,
    pub name: &'a str,
    pub memory_bytes: Option<u64>,
    pub used_bytes: u64,
    /// The percentage of its normal work that the GPU's health allows.
    pub capacity_percent: u8,
}

/// Why an agent offers no GPU.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentWithoutGpuReason {
    #[error("has no GPU")]
    NoGpu,
    #[error("is still checking its GPUs")]
    Unchecked,
    #[error("cannot use its GPUs ({0})")]
    Unusable(String),
}

impl OfferedGpu<'_> {
    /// The memory for workers, given that the workers now on the GPU account for `worker_bytes` of its use.
    pub fn usable_bytes(&self, worker_bytes: u64) -> Option<u64> {
        let foreign_bytes = self
            .used_bytes
            .saturating_sub(worker_bytes)
            .saturating_sub(DRIVER_RESERVED_BYTES);
        Some(
            self.memory_bytes?
                .saturating_sub(GPU_OVERHEAD_BYTES)
                .saturating_sub(foreign_bytes),
        )
    }
}

/// Whether a connected agent has yet to report what CUDA offers.
pub fn is_cuda_check_pending(view: &AgentView) -> bool {
    view.cards.is_none()
}

/// Returns an agent's GPUs, sorted by CUDA index. `needs_cuda` is false for workers without our kernels.
pub fn offered_gpus(
    view: &AgentView,
    needs_cuda: bool,
) -> Result<Vec<OfferedGpu<'_>>, AgentWithoutGpuReason> {
    let (Some(report), Some(inventory)) = (&view.report, &view.cards) else {
        return Err(AgentWithoutGpuReason::Unchecked);
    };
    let health = &report.health;
    let offered = |cuda_index: u16| {
        let nvml = health.by_cuda_index(cuda_index);
        let cuda_check = inventory.cards.get(usize::from(cuda_index));
        let cuda = cuda_check.and_then(|check| check.as_ref().ok());
        let exists =
            nvml.is_some() || (health.gpus.is_empty() && u32::from(cuda_index) < report.gpus);
        let is_offered = cuda.is_some() || (exists && !needs_cuda);
        is_offered.then(|| OfferedGpu {
            cuda_index,
            name: cuda
                .map(|cuda| &cuda.name[..])
                .or(nvml.map(|nvml| &nvml.name[..]))
                .unwrap_or_default(),
            memory_bytes: nvml
                .and_then(|nvml| nvml.memory_bytes)
                .or(cuda.map(|cuda| cuda.memory_bytes)),
            used_bytes: nvml.and_then(|nvml| nvml.memory_used_bytes).unwrap_or(0),
            capacity_percent: nvml
                .filter(|_| health.mode != UnhealthyGpuPolicy::Observe)
                .map_or(100, |nvml| nvml.state.work_share_percent()),
        })
    };
    let gpus: Vec<OfferedGpu<'_>> = (0..MAX_GPUS_PER_SERVER as u16)
        .filter_map(offered)
        .collect();
    match inventory.cards.first() {
        _ if !gpus.is_empty() => Ok(gpus),
        Some(Err(reason)) if report.gpus > 0 || inventory.has_driver => {
            Err(AgentWithoutGpuReason::Unusable(reason.clone()))
        }
        _ => Err(AgentWithoutGpuReason::NoGpu),
    }
}
