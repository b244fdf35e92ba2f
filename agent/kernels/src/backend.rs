//! What computes a model: Burn's own operations, our kernels for CPUs, or those for cards.
//!
//! A caller asks for a device and a [`Path`], and [`Ops::open`] turns the two into a [`Backend`]. Operations
//! match on it without a wildcard, so one that has no kernel on a card must say what runs instead.

use burn::tensor::Device;
use izar_common::wire::agent;

use crate::cpu::isa::Isa;
use crate::{Ops, cuda};

/// What a caller asks of a device that is not open yet. No operation reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// Burn's own operations.
    Reference,
    /// Our own kernels. The instruction set applies to whatever runs on the CPU.
    Kernels(Isa),
}

/// The implementation of the operations.
#[derive(Debug, Clone)]
pub(crate) enum Backend {
    /// Burn's own operations in f32, on the CPU or on a card.
    Reference,
    /// Our kernels for CPUs.
    Cpu(Isa),
    /// Our kernels for cards.
    #[cfg(feature = "gpu")]
    Card(cuda::Card),
}

impl Ops {
    /// Computes on the CPU, with either path.
    pub fn cpu(path: Path) -> Self {
        let backend = match path {
            Path::Reference => Backend::Reference,
            Path::Kernels(isa) => Backend::Cpu(isa),
        };
        let device = Device::flex();
        Self { backend, device }
    }

    /// Computes on any device. Only a card can have `tensor_cores`.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn open(name: agent::Device, path: Path, tensor_cores: bool) -> Result<Self, cuda::Error> {
        if name == agent::Device::Cpu {
            return Ok(Self::cpu(path));
        }
        let device = cuda::open(name)?;
        let backend = match path {
            Path::Reference => Backend::Reference,
            #[cfg(feature = "gpu")]
            Path::Kernels(_) => Backend::Card(cuda::Card::open(name, tensor_cores)?),
            #[cfg(not(feature = "gpu"))]
            Path::Kernels(_) => unreachable!("this build opens no card"),
        };
        Ok(Self { backend, device })
    }

    /// The card, if its kernels are used.
    #[cfg(feature = "gpu")]
    pub fn card(&self) -> Option<&cuda::Card> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => None,
            Backend::Card(card) => Some(card),
        }
    }

    /// Whether the kernels of a card are used.
    pub fn has_card(&self) -> bool {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => false,
            #[cfg(feature = "gpu")]
            Backend::Card(_) => true,
        }
    }

    /// Where Burn keeps the tensors.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// The same operations, with only the portable kernels of a card.
    #[cfg(feature = "gpu")]
    pub(crate) fn without_tensor_cores(&self) -> Self {
        let backend = match &self.backend {
            Backend::Reference | Backend::Cpu(_) => self.backend.clone(),
            Backend::Card(card) => Backend::Card(card.without_tensor_cores()),
        };
        let device = self.device.clone();
        Self { backend, device }
    }
}
