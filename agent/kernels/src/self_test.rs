//! Compares a card's kernels with the CPU before any weight is read, on seeded numbers in the
//! deployment's own shapes. These kernels have no slower form, so a card that fails is refused.
//!
//! Products, graphs and tensor cores check themselves at their first use; see `cuda::check`.

#[cfg(feature = "gpu")]
pub mod card;

use izar_common::wire::agent::Device;
use izar_formats::model::config::{HyperConnections, LayerSpec};

use super::{Backend, CacheFormat, Format, Grouped, Ops, cuda};

/// What decides which kernels one card runs for a model.
#[derive(Debug, Clone)]
pub struct Shapes {
    pub hidden: usize,
    pub vocabulary: usize,
    /// With only the card's own heads.
    pub layers: Vec<LayerSpec>,
    pub streams: Option<HyperConnections>,
    pub format: Format,
    pub cache: CacheFormat,
    pub blocks: usize,
    pub context: usize,
    /// The most rows of a step.
    pub rows: usize,
}

impl Ops {
    /// Checks the kernels of `device`, which these operations run on. Only a card can fail.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn self_test(&self, device: Device, shapes: &Shapes) -> Result<(), cuda::Error> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => Ok(()),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => shapes.check(device, self).collect(),
        }
    }

    /// The same for an encoder with this attention, in steps of up to `rows` rows.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn self_test_encoder(
        &self,
        device: Device,
        shape: Grouped,
        rows: usize,
    ) -> Result<(), cuda::Error> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => Ok(()),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => card::encoder::check(device, self, shape, rows),
        }
    }

    /// Checks every kind of kernel, without a model. It goes on after a failure.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn survey(&self, device: Device, cache: CacheFormat, on_failure: impl FnMut(cuda::Error)) {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => {}
            #[cfg(feature = "gpu")]
            Backend::Card(_) => card::survey::run(device, self, cache, on_failure),
        }
    }
}
