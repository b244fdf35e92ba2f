//! The memory that a worker may use for LoRA adapters.
//!
//! It is a part of the headroom that every model leaves free, so it takes nothing from the weights or the KV cache.

use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_formats::adapter::GPU_ADAPTER_POOL_BYTES;

use crate::{GPU_HEADROOM_BYTES, ModelFootprint};

// Half of the headroom is for the driver, and a quarter stays free.
const _: () = assert!(GPU_ADAPTER_POOL_BYTES as u64 <= GPU_HEADROOM_BYTES / 4);

/// The adapter memory of each GPU or process. On a host, it is part of the operating system's share.
pub fn adapter_budget(engine: &EngineOptions) -> u64 {
    match (engine.device, engine.split) {
        (ComputeDevice::Cpu, 0 | 1) => 2 * GPU_ADAPTER_POOL_BYTES as u64,
        _ => GPU_ADAPTER_POOL_BYTES as u64,
    }
}

impl ModelFootprint {
    /// The [`adapter_budget`], or 0 if the model takes no adapters.
    pub fn adapter_bytes(&self, engine: &EngineOptions) -> u64 {
        if self.config.supports_adapters() {
            adapter_budget(engine)
        } else {
            0
        }
    }
}
