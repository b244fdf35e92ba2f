//! Compares a GPU's kernels with the CPU before any weight is read, on seeded numbers in the
//! deployment's own shapes. These kernels have no slower form, so a GPU that fails is refused.
//!
//! Matmuls, CUDA graphs and tensor cores check themselves at their first use; see `cuda::check`.

#[cfg(feature = "gpu")]
pub mod gpu;

use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::config::{HyperConnectionSpec, LayerSpec};

use super::{ComputeBackend, DeviceOps, GqaShape, KvCacheFormat, PackedWeightFormat, cuda};

/// The sizes and formats that decide which kernels one GPU runs for a model.
#[derive(Debug, Clone)]
pub struct SelfTestShapes {
    pub hidden_size: usize,
    pub vocab_size: usize,
    /// With only the GPU's own heads.
    pub layers: Vec<LayerSpec>,
    pub streams: Option<HyperConnectionSpec>,
    pub weight_format: PackedWeightFormat,
    pub cache_format: KvCacheFormat,
    pub kv_blocks: usize,
    pub max_context: usize,
    /// The most rows of a step.
    pub max_rows: usize,
}

impl DeviceOps {
    /// Checks the kernels of `device`, which these operations run on. Only a GPU can fail.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn self_test(
        &self,
        device: ComputeDevice,
        shapes: &SelfTestShapes,
    ) -> Result<(), cuda::Error> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => Ok(()),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => shapes.run_checks(device, self).collect(),
        }
    }

    /// Like [`DeviceOps::self_test`], for an encoder with this attention, in steps of up to `max_rows` rows.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn self_test_encoder(
        &self,
        device: ComputeDevice,
        shape: GqaShape,
        max_rows: usize,
    ) -> Result<(), cuda::Error> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => Ok(()),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => gpu::encoder::check(device, self, shape, max_rows),
        }
    }

    /// Checks every kind of kernel, without a model. It goes on after a failure.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn self_test_all_kernels(
        &self,
        device: ComputeDevice,
        cache_format: KvCacheFormat,
        on_failure: impl FnMut(cuda::Error),
    ) {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {}
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => gpu::all_kernels::run(device, self, cache_format, on_failure),
        }
    }
}
