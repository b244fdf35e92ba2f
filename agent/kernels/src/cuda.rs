//! The kernels for GPUs, written in CubeCL for the tensors of Burn's CUDA backend.
//!
//! Only builds with the feature `cuda` or `wgpu` have them. `wgpu` runs the same kernels through
//! Vulkan, which lets Mesa's lavapipe test them without a GPU.
//!
//! CubeCL calls a warp a *plane*, a thread block a *cube*, and a thread a *unit*. Our portable kernels compute in f32.
//! All kernels are batch-invariant: each adds in an order that depends only on the row itself, so a row has the same
//! bits in any batch. On NVIDIA's GPUs, `tensor_cores` takes over the matmuls and the attention.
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
pub mod check;
#[cfg(feature = "cuda")]
mod compiled;
#[cfg(feature = "cuda")]
mod driver;
#[cfg(feature = "gpu")]
mod encoder;
mod environment;
pub mod exit;
#[cfg(feature = "gpu")]
mod experts;
#[cfg(feature = "gpu")]
mod gates;
#[cfg(feature = "gpu")]
mod gpu;
#[cfg(feature = "gpu")]
mod inputs;
#[cfg(feature = "cuda-tests")]
pub mod kernel_bench;
#[cfg(feature = "gpu")]
mod kv_cache;
#[cfg(feature = "gpu")]
mod latent;
pub mod launch_errors;
#[cfg(feature = "gpu")]
mod linear;
#[cfg(feature = "gpu")]
mod lora;
#[cfg(feature = "gpu")]
mod matmul_check;
#[cfg(feature = "gpu")]
mod matrix;
#[cfg(feature = "gpu")]
mod nccl;
#[cfg(feature = "gpu")]
mod nvidia;
#[cfg(feature = "gpu")]
mod prequantized;
#[cfg(feature = "gpu")]
mod radix;
#[cfg(feature = "gpu")]
mod recurrent;
#[cfg(feature = "gpu")]
mod residual_streams;
#[cfg(feature = "gpu")]
mod rows;
#[cfg(feature = "gpu")]
mod sampler;
#[cfg(feature = "cuda-tests")]
pub(crate) mod score_replay;
#[cfg(feature = "gpu")]
mod sparse;
#[cfg(feature = "gpu")]
mod step;
#[cfg(feature = "cuda")]
mod stream;
#[cfg(feature = "gpu")]
mod tensor_cores;
#[cfg(all(test, feature = "wgpu-tests"))]
mod tests;
#[cfg(feature = "gpu")]
mod windowed;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use izar_common::wire::agent::{ComputeDevice, CudaInventory};

use crate::AllReduce;

pub use environment::set_environment;
#[cfg(feature = "gpu")]
pub(crate) use tensor_cores::CastInputs;
#[cfg(feature = "gpu")]
pub use {
    self::nccl::NcclCommunicator,
    attention::row_thresholds as attention_thresholds,
    encoder::VarlenSegment,
    experts::GpuExperts,
    gpu::{Gpu, GpuBuffer, configure},
    inputs::{GpuStepInputs, HostBlockTable, HostStepInputs},
    kv_cache::{BlockTable, GpuKvCache},
    linear::MatmulEpilogue,
    matrix::{GpuMatrix, MatrixStackBuilder, WeightEncoding},
    recurrent::{GpuDeltaRule, GpuStateSlotTable},
    sampler::PendingTokens,
    step::{GpuAttentionMetadata, GpuStepRunner, bucket_rows},
    windowed::InPlaceRopeOp,
};

/// Without GPUs, no tokens are ever pending.
#[cfg(not(feature = "gpu"))]
#[derive(Debug, Clone)]
pub struct PendingTokens(pub(crate) std::convert::Infallible);

#[cfg(not(feature = "gpu"))]
impl PendingTokens {
    pub fn select(&self, _indexes: &[usize]) -> Self {
        match self.0 {}
    }
}

/// Whether this build can use NVIDIA GPUs.
pub const IS_CUDA_BUILT: bool = cfg!(feature = "cuda");

/// Why a GPU cannot be used. Each message says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "device {device}: this izar-agent is built without {feature}: build it with `--features izar-agent/{feature}`, \
         or deploy with the device cpu"
    )]
    NotBuilt {
        device: ComputeDevice,
        feature: &'static str,
    },
    #[error(
        "device cuda:{0}: no card answers: install NVIDIA's driver until `nvidia-smi` lists the card (and look at \
         CUDA_VISIBLE_DEVICES), or deploy with the device cpu"
    )]
    NoDriver(u16),
    #[error("device cuda: only a deployment chooses its cards; name one, such as cuda:0")]
    NoDeviceIndex,
    #[error("device cuda:{index}: the driver does not start, with {error}: {remedy}")]
    DriverInit {
        index: u16,
        error: String,
        remedy: &'static str,
    },
    #[error("device cuda:{index}: this server's last card is cuda:{}", count - 1)]
    NoGpu { index: u16, count: usize },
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
        "device cuda:{index}: {name} has compute capability {capability}, which NVRTC {compiler} does not know: {remedy}"
    )]
    UnknownArchitecture {
        index: u16,
        name: String,
        capability: String,
        compiler: String,
        remedy: String,
    },
    #[error("IZAR_KERNELS: {0}")]
    KernelFolder(String),
    #[error(
        "split: libnccl.so cannot be loaded, which connects the cards: install NCCL (PyPI has it as \
         nvidia-nccl-cu12), link libnccl.so to its libnccl.so.2, and name the folder in LD_LIBRARY_PATH"
    )]
    NoNccl,
    #[error("split: {0}, but {1}: choose cards of one type with --device and --split")]
    MixedGpus(String, String),
    #[error(
        "device wgpu: no Vulkan device answers: install a driver, such as Debian's mesa-vulkan-drivers, or deploy \
         with the device cpu"
    )]
    NoVulkan,
    #[error(
        "device {device}: {subject} failed the check against the CPU: {reason}; use another card, and send the report of \
         `izar-agent probe --kernels --device {device}` to Izar's maintainers"
    )]
    CheckFailed {
        device: ComputeDevice,
        subject: String,
        reason: String,
    },
    #[error(
        "device {0}: a known sum over NCCL failed: {1}; NCCL's reasons are in the worker's log, and a probe \
         prints them with NCCL_DEBUG=WARN"
    )]
    AllReduceFailed(ComputeDevice, String),
    #[error("a card's driver has refused some work: {0}; look at `nvidia-smi` and the kernel log")]
    DriverRefused(String),
    #[error("device {device}: {name} {shortcoming}")]
    UnsupportedGpu {
        device: ComputeDevice,
        name: String,
        shortcoming: String,
    },
}

/// Opens a GPU for Burn. This checks everything that it needs, because Burn panics if a library
/// is missing.
pub fn open(device: ComputeDevice) -> Result<burn::tensor::Device, Error> {
    match device {
        ComputeDevice::Cpu => Ok(burn::tensor::Device::flex()),
        ComputeDevice::AnyCuda => Err(Error::NoDeviceIndex),
        #[cfg(feature = "cuda")]
        ComputeDevice::Cuda(index) => driver::open(index),
        #[cfg(feature = "wgpu")]
        ComputeDevice::Wgpu => gpu::open_vulkan(),
        #[cfg(not(feature = "cuda"))]
        ComputeDevice::Cuda(_) => Err(Error::NotBuilt {
            device,
            feature: "cuda",
        }),
        #[cfg(not(feature = "wgpu"))]
        ComputeDevice::Wgpu => Err(Error::NotBuilt {
            device,
            feature: "wgpu",
        }),
    }
}

/// The GPUs of a split model, once they are connected.
pub struct NcclGroup {
    /// The communicator of each rank.
    pub communicators: Vec<Arc<dyn AllReduce>>,
    /// The measured GPU memory that one all-reduce takes in a CUDA graph. `None` if the GPUs must run without graphs.
    pub graph_all_reduce_bytes: Option<u64>,
}

/// Connects the GPUs of a split model. Checks their all-reduce, and with `use_graphs` also in a CUDA graph.
#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
pub fn connect(
    devices: &[ComputeDevice],
    reduce_in_bf16: bool,
    use_graphs: bool,
) -> Result<NcclGroup, Error> {
    #[cfg(feature = "gpu")]
    return NcclCommunicator::connect(devices, reduce_in_bf16).and_then(|communicators| {
        Ok(NcclGroup {
            graph_all_reduce_bytes: if use_graphs {
                nccl::try_graphs(&communicators)?
            } else {
                None
            },
            communicators: communicators
                .into_iter()
                .map(|communicator| Arc::new(communicator) as _)
                .collect(),
        })
    });
    #[cfg(not(feature = "gpu"))]
    Err(Error::NotBuilt {
        device: devices[0],
        feature: "cuda",
    })
}

/// Without kernels for GPUs, there is nothing to set up.
#[cfg(not(feature = "gpu"))]
pub fn configure(_is_split: bool) {}

/// Checks every NVIDIA GPU as [`open`] does, without taking any of its memory.
pub fn gpus() -> CudaInventory {
    #[cfg(feature = "cuda")]
    return driver::gpus();
    #[cfg(not(feature = "cuda"))]
    CudaInventory::unusable("its izar-agent is built without CUDA; install a release, or build with `--features izar-agent/cuda`".into())
}

/// Returns a GPU's name and the architecture that its kernels are compiled for.
pub fn gpu_name(device: ComputeDevice) -> Result<String, Error> {
    let _opened = open(device)?;
    #[cfg(feature = "gpu")]
    if let Some(gpu) = _opened.identity() {
        return Ok(format!("{} {}", gpu.name, gpu.fingerprint));
    }
    Ok(device.to_string())
}

/// Describes a GPU and its libraries, for a report.
pub fn describe(device: ComputeDevice) -> Result<String, Error> {
    let name = gpu_name(device)?;
    #[cfg(feature = "cuda")]
    if let Some(memory) = memory_stats(device) {
        return Ok(format!(
            "{name}, {} MiB free; {}",
            memory.free_bytes >> 20,
            driver::library_versions()
        ));
    }
    Ok(name)
}

/// Whether a GPU of this process has stopped using its tensor cores, which changes its results.
pub fn has_fallen_back() -> bool {
    #[cfg(feature = "gpu")]
    return check::ARE_TENSOR_CORES_DISABLED.load(std::sync::atomic::Ordering::Relaxed);
    #[cfg(not(feature = "gpu"))]
    false
}

/// Writes the kernels that were compiled so far to the disk cache, for the next start.
pub fn save_kernel_cache() {
    #[cfg(feature = "cuda")]
    compiled::save();
}

/// Computes a step, and returns the error of a kernel that is refused or fails its check on the way.
pub fn catch_gpu_errors<T>(step: impl FnOnce() -> T) -> Result<T, Error> {
    let result = catch_unwind(AssertUnwindSafe(step));
    let result = result.map_err(|panic| {
        *panic
            .downcast::<Error>()
            .unwrap_or_else(|other| resume_unwind(other))
    })?;
    launch_errors::check().map(|()| result)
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

/// What the driver says about a GPU's memory.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GpuMemoryStats {
    pub free_bytes: u64,
    /// The peak bandwidth, from the memory clock and the width of the bus.
    pub bytes_per_s: f64,
}

/// Queries the driver of an open GPU. Returns `None` for any device but a CUDA GPU.
pub fn memory_stats(device: ComputeDevice) -> Option<GpuMemoryStats> {
    match device {
        #[cfg(feature = "cuda")]
        ComputeDevice::Cuda(index) => driver::memory_stats(index),
        _ => None,
    }
}

#[cfg(test)]
mod unusable {
    use super::*;

    #[test]
    fn a_gpu_that_cannot_be_used_is_refused_with_what_to_do() {
        // No machine has that many GPUs. The error depends on the driver and on the feature
        // `cuda`.
        let error = open(ComputeDevice::Cuda(999)).unwrap_err();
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
        assert_eq!(gpu_name(ComputeDevice::Cuda(999)).unwrap_err(), error);
    }
}
