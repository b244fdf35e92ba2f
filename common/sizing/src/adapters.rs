//! The memory that a worker may use for LoRA adapters.
//!
//! It is a part of what every model leaves spare, so it takes nothing from the weights or the cache.

use izar_common::wire::agent::{Device, EngineOptions};
use izar_formats::adapter::CARD_BYTES;

use crate::{Footprint, SPARE_BYTES};

// Half of the spare memory is for the driver, and a quarter stays free.
const _: () = assert!(CARD_BYTES as u64 <= SPARE_BYTES / 4);

/// The budget of each card or process. On a host, it is part of the system's share.
pub fn adapter_budget(engine: &EngineOptions) -> u64 {
    match (engine.device, engine.split) {
        (Device::Cpu, 0 | 1) => 2 * CARD_BYTES as u64,
        _ => CARD_BYTES as u64,
    }
}

impl Footprint {
    /// The [`adapter_budget`], or 0 if the model takes no adapters.
    pub fn adapter_bytes(&self, engine: &EngineOptions) -> u64 {
        match self.config.takes_adapters() {
            true => adapter_budget(engine),
            false => 0,
        }
    }
}
