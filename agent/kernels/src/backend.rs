//! What computes a model: Burn's own operations, our kernels for CPUs, or those for GPUs.
//!
//! A caller names a device and a [`BackendPreference`], and [`DeviceOps::open`] turns the two into a [`ComputeBackend`].
//! Operations match on it without a wildcard, so one that has no kernel on a GPU must say what runs instead.

use burn::tensor::Device;
use izar_common::wire::agent;

use crate::cpu::isa::Isa;
use crate::{DeviceOps, cuda};

/// Which kernels a caller wants on a device that is not open yet. No operation reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendPreference {
    /// Burn's own operations.
    Reference,
    /// Our own kernels. The instruction set applies to whatever runs on the CPU.
    Kernels(Isa),
}

/// The implementation of the operations.
#[derive(Debug, Clone)]
pub(crate) enum ComputeBackend {
    /// Burn's own operations in f32, on the CPU or on a GPU.
    Reference,
    /// Our kernels for CPUs.
    Cpu(Isa),
    /// Our kernels for GPUs.
    #[cfg(feature = "gpu")]
    Gpu(cuda::Gpu),
}

impl DeviceOps {
    /// Computes on the CPU, with Burn's operations or with our kernels.
    pub fn cpu(kernel_choice: BackendPreference) -> Self {
        let backend = match kernel_choice {
            BackendPreference::Reference => ComputeBackend::Reference,
            BackendPreference::Kernels(isa) => ComputeBackend::Cpu(isa),
        };
        let device = Device::flex();
        Self { backend, device }
    }

    /// Computes on any device. Only a GPU can have `tensor_cores`.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn open(
        device_name: agent::ComputeDevice,
        kernel_choice: BackendPreference,
        tensor_cores: bool,
    ) -> Result<Self, cuda::Error> {
        if device_name == agent::ComputeDevice::Cpu {
            return Ok(Self::cpu(kernel_choice));
        }
        let device = cuda::open(device_name)?;
        let backend = match kernel_choice {
            BackendPreference::Reference => ComputeBackend::Reference,
            #[cfg(feature = "gpu")]
            BackendPreference::Kernels(_) => {
                ComputeBackend::Gpu(cuda::Gpu::open(device_name, tensor_cores)?)
            }
            #[cfg(not(feature = "gpu"))]
            BackendPreference::Kernels(_) => unreachable!("this build opens no GPU"),
        };
        Ok(Self { backend, device })
    }

    /// The GPU, if its kernels are used.
    #[cfg(feature = "gpu")]
    pub fn gpu(&self) -> Option<&cuda::Gpu> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => None,
            ComputeBackend::Gpu(gpu) => Some(gpu),
        }
    }

    /// Whether the kernels of a GPU are used.
    pub fn has_gpu(&self) -> bool {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => false,
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => true,
        }
    }

    /// Where Burn keeps the tensors.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// The same operations, with only the portable kernels of a GPU.
    #[cfg(feature = "gpu")]
    pub(crate) fn without_tensor_cores(&self) -> Self {
        let backend = match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => self.backend.clone(),
            ComputeBackend::Gpu(gpu) => ComputeBackend::Gpu(gpu.without_tensor_cores()),
        };
        let device = self.device.clone();
        Self { backend, device }
    }
}
