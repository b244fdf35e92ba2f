//! The kernels for cards, written in CubeCL for the tensors of Burn's CUDA backend.
//!
//! Only builds with the feature `cuda` or `wgpu` have them. `wgpu` runs the same kernels through
//! Vulkan, which lets Mesa's lavapipe test them without a card.
//!
//! A *plane* is CubeCL's word for a warp, and a *cube* for a thread block. Activations and sums are
//! f32. Each of our kernels adds in an order that depends only on the row itself, so a row has the
//! same bits in any batch. On NVIDIA's cards, `tensor_cores` takes over the products and the attention.
//!
//! CubeCL's autotuning stays off, because it might choose a different algorithm at every start.
#![cfg_attr(
    feature = "gpu",
    allow(
        unsafe_code,
        clippy::too_many_arguments,
        clippy::needless_range_loop,
        reason = "kernels take their buffers one by one and index them, and the fastest skip bounds checks"
    )
)]

#[cfg(feature = "gpu")]
mod attention;
#[cfg(feature = "gpu")]
mod cache;
#[cfg(feature = "gpu")]
mod card;
#[cfg(feature = "gpu")]
pub mod check;
#[cfg(feature = "cuda-tests")]
pub(crate) mod choices;
#[cfg(feature = "cuda")]
mod compiled;
#[cfg(feature = "cuda")]
mod driver;
#[cfg(feature = "gpu")]
mod encoder;
pub mod exit;
#[cfg(feature = "gpu")]
mod experts;
#[cfg(feature = "gpu")]
mod gates;
#[cfg(feature = "gpu")]
mod inputs;
#[cfg(feature = "gpu")]
mod kept;
#[cfg(feature = "gpu")]
mod linear;
#[cfg(feature = "gpu")]
mod low_rank;
#[cfg(feature = "gpu")]
mod matrix;
#[cfg(feature = "gpu")]
mod nvidia;
#[cfg(feature = "gpu")]
mod product_check;
#[cfg(feature = "gpu")]
mod radix;
#[cfg(feature = "gpu")]
mod recurrent;
pub mod refusals;
#[cfg(feature = "gpu")]
mod ring;
#[cfg(feature = "gpu")]
mod rows;
#[cfg(feature = "gpu")]
mod sampler;
#[cfg(feature = "gpu")]
mod sparse;
#[cfg(feature = "gpu")]
mod step;
#[cfg(feature = "gpu")]
mod streams;
#[cfg(feature = "gpu")]
mod tensor_cores;
#[cfg(all(test, feature = "wgpu-tests"))]
mod tests;
#[cfg(feature = "gpu")]
mod windowed;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use izar_common::wire::agent::{Cards, Device};

use crate::AllReduce;

#[cfg(feature = "gpu")]
pub use {
    self::ring::Ring,
    attention::thresholds as attention_thresholds,
    cache::{Cache, Keys},
    card::{Buffer, Card, configure},
    experts::Experts,
    inputs::{Inputs, Staged, Table},
    linear::Epilogue,
    matrix::{Coding, Matrix, Stack},
    recurrent::{Recurrence, Routes},
    step::{Plan, Steps, bucket},
    windowed::Turn,
};

/// Whether this build can use NVIDIA cards.
pub const IS_BUILT: bool = cfg!(feature = "cuda");

/// Why a card cannot be used. Each message says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "device {device}: this izar-agent is built without {feature}: build it with `--features izar-agent/{feature}`, \
         or deploy with the device cpu"
    )]
    NotBuilt {
        device: Device,
        feature: &'static str,
    },
    #[error(
        "device cuda:{0}: no card answers: install NVIDIA's driver until `nvidia-smi` lists the card (and look at \
         CUDA_VISIBLE_DEVICES), or deploy with the device cpu"
    )]
    NoDriver(u16),
    #[error("device cuda: only a deployment chooses its cards; name one, such as cuda:0")]
    Unnamed,
    #[error("device cuda:{index}: the driver does not start, with {error}: {remedy}")]
    Init {
        index: u16,
        error: String,
        remedy: &'static str,
    },
    #[error("device cuda:{index}: this server's last card is cuda:{}", count - 1)]
    NoCard { index: u16, count: usize },
    #[error(
        "device cuda:{0}: libnvrtc.so cannot be loaded, which compiles the kernels: install CUDA's runtime compiler \
         (PyPI has it as nvidia-cuda-nvrtc-cu12), and name the library's folder in LD_LIBRARY_PATH"
    )]
    NoCompiler(u16),
    #[error(
        "device cuda:{index}: {missing} is missing, which kernels include: install CUDA's headers (docs/gpu-setup.md says \
         how), and name the folder above their `include` in CUDA_PATH"
    )]
    NoHeaders { index: u16, missing: String },
    #[error(
        "device cuda:{index}: the driver supports CUDA {driver}, but libnvrtc compiles the kernels for CUDA {compiler}: \
         upgrade the driver, or install NVRTC {driver}"
    )]
    OldDriver {
        index: u16,
        driver: String,
        compiler: String,
    },
    #[error(
        "split: libnccl.so cannot be loaded, which connects the cards: install NCCL (PyPI has it as \
         nvidia-nccl-cu12), link libnccl.so to its libnccl.so.2, and name the folder in LD_LIBRARY_PATH"
    )]
    NoNccl,
    #[error("split: {0}, but {1}: choose cards of one type with --device and --split")]
    MixedCards(String, String),
    #[error(
        "device wgpu: no Vulkan device answers: install a driver, such as Debian's mesa-vulkan-drivers, or deploy \
         with the device cpu"
    )]
    NoVulkan,
    #[error(
        "device {device}: {what} failed the check against the CPU: {why}; use another card, and send the report of \
         `izar-agent probe --kernels --device {device}` to Izar's maintainers"
    )]
    Wrong {
        device: Device,
        what: String,
        why: String,
    },
    #[error(
        "device {0}: a known sum over NCCL failed: {1}; set NCCL_DEBUG=WARN to see NCCL's reasons"
    )]
    Sum(Device, String),
    #[error("a card's driver has refused some work: {0}; look at `nvidia-smi` and the kernel log")]
    Refused(String),
    #[error("device {device}: {name} {lacks}")]
    Unsuited {
        device: Device,
        name: String,
        lacks: String,
    },
}

/// Opens a card for Burn. This checks everything that it needs, because Burn panics if a library
/// is missing.
pub fn open(device: Device) -> Result<burn::tensor::Device, Error> {
    match device {
        Device::Cpu => Ok(burn::tensor::Device::flex()),
        Device::AnyCuda => Err(Error::Unnamed),
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => driver::open(index),
        #[cfg(feature = "wgpu")]
        Device::Wgpu => card::open_vulkan(),
        #[cfg(not(feature = "cuda"))]
        Device::Cuda(_) => Err(Error::NotBuilt {
            device,
            feature: "cuda",
        }),
        #[cfg(not(feature = "wgpu"))]
        Device::Wgpu => Err(Error::NotBuilt {
            device,
            feature: "wgpu",
        }),
    }
}

/// The cards of a split model, once they are connected.
pub struct Connection {
    /// Each card's end.
    pub links: Vec<Arc<dyn AllReduce>>,
    /// The memory that a sum in a graph takes of a card, as measured. `None` if they must do without graphs.
    pub graph_sum_bytes: Option<u64>,
}

/// Connects the cards of a split model. Checks that they sum correctly, and, if `graphs` are wanted, in a graph too.
#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
pub fn connect(devices: &[Device], sums_in_bf16: bool, graphs: bool) -> Result<Connection, Error> {
    #[cfg(feature = "gpu")]
    return Ring::connect(devices, sums_in_bf16).and_then(|rings| {
        Ok(Connection {
            graph_sum_bytes: match graphs {
                true => ring::try_graphs(&rings)?,
                false => None,
            },
            links: rings.into_iter().map(|ring| Arc::new(ring) as _).collect(),
        })
    });
    #[cfg(not(feature = "gpu"))]
    Err(Error::NotBuilt {
        device: devices[0],
        feature: "cuda",
    })
}

/// Without kernels for cards, there is nothing to set up.
#[cfg(not(feature = "gpu"))]
pub fn configure(_is_split: bool) {}

/// Checks every NVIDIA card as [`open`] does, without taking any of its memory.
pub fn cards() -> Cards {
    #[cfg(feature = "cuda")]
    return driver::cards();
    #[cfg(not(feature = "cuda"))]
    Cards::unusable("its izar-agent is built without CUDA; install a release, or build with `--features izar-agent/cuda`".into())
}

/// Returns a card's name and the architecture that its kernels are compiled for.
pub fn name(device: Device) -> Result<String, Error> {
    let _opened = open(device)?;
    #[cfg(feature = "gpu")]
    if let Some(card) = _opened.identity() {
        return Ok(format!("{} {}", card.name, card.fingerprint));
    }
    Ok(device.to_string())
}

/// Describes a card and its libraries, for a report.
pub fn describe(device: Device) -> Result<String, Error> {
    let name = name(device)?;
    #[cfg(feature = "cuda")]
    if let Some(memory) = memory(device) {
        return Ok(format!(
            "{name}, {} MiB free; {}",
            memory.free_bytes >> 20,
            driver::libraries()
        ));
    }
    Ok(name)
}

/// Sets the defaults of NVIDIA's libraries. Call it before the process starts a thread.
pub fn set_environment() {
    #[cfg(feature = "cuda")]
    driver::set_environment();
}

/// Whether a card of this process has stopped using its tensor cores, which changes its results.
pub fn has_fallen_back() -> bool {
    #[cfg(feature = "gpu")]
    return check::HAS_FALLEN_BACK.load(std::sync::atomic::Ordering::Relaxed);
    #[cfg(not(feature = "gpu"))]
    false
}

/// Keeps the kernels that were compiled so far for the next start.
pub fn save_kernels() {
    #[cfg(feature = "cuda")]
    compiled::save();
}

/// Computes a step, and returns the error of a kernel that is refused or fails its check on the way.
pub fn checked<T>(step: impl FnOnce() -> T) -> Result<T, Error> {
    let result = catch_unwind(AssertUnwindSafe(step));
    let result = result.map_err(|panic| {
        *panic
            .downcast::<Error>()
            .unwrap_or_else(|other| resume_unwind(other))
    })?;
    refusals::check().map(|()| result)
}

/// The message of a panic, which is how the faults of a device appear.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let error = panic.downcast_ref().map(Error::to_string);
    error
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| {
            panic
                .downcast_ref::<&str>()
                .unwrap_or(&"panicked")
                .to_string()
        })
}

/// What the driver says about a card's memory.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Memory {
    pub free_bytes: u64,
    /// The peak, from the clock and the width of the bus.
    pub bytes_per_s: f64,
}

/// Asks the driver of an open card. Only CUDA answers.
pub fn memory(device: Device) -> Option<Memory> {
    match device {
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => driver::memory(index),
        _ => None,
    }
}

#[cfg(test)]
mod unusable {
    use super::*;

    #[test]
    fn a_card_that_cannot_be_used_is_refused_with_what_to_do() {
        // No machine has that many cards. The error depends on the driver and on the feature
        // `cuda`.
        let error = open(Device::Cuda(999)).unwrap_err();
        let expected = match &error {
            Error::NotBuilt { .. } => "--features izar-agent/cuda",
            Error::NoDriver(_) => "nvidia-smi",
            _ => "last card",
        };
        assert!(
            error.to_string().starts_with("device cuda:999: ")
                && error.to_string().contains(expected),
            "{error}"
        );
        assert_eq!(
            cfg!(feature = "cuda"),
            !matches!(error, Error::NotBuilt { .. })
        );
        assert_eq!(name(Device::Cuda(999)).unwrap_err(), error);
    }
}
