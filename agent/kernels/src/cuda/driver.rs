//! What NVIDIA's driver and libraries must provide before Burn may use a GPU.

use std::sync::{LazyLock, Once};

use burn::tensor::{Device, DeviceType};
use cudarc::driver::CudaContext;
use cudarc::driver::result::device;
use cudarc::driver::sys::CUdevice_attribute::{
    CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR,
    CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH, CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE,
};
use cudarc::driver::sys::CUresult;
use izar_common::wire::agent;

use super::{Error, GpuMemoryStats};

/// A header from each of the packages that kernels need: the runtime, nvcc and CCCL.
const REQUIRED_CUDA_HEADERS: [&str; 3] = ["cuda_fp16.h", "crt/mma.h", "cuda/barrier"];

/// The major version. Data-centre GPUs before it have no f16 arithmetic.
const MIN_COMPUTE_CAPABILITY: i32 = 6;

/// Older drivers cannot capture a programmatic dependent launch in a graph.
const MIN_DEPENDENT_LAUNCH_CUDA_VERSION: i32 = 12_030;

/// By default, no thread may wait for any GPU while one captures a graph. This exempts the calling thread, because the
/// GPUs of a split model begin and end their captures at different moments.
pub fn set_thread_local_capture_mode() {
    let mut mode = cudarc::driver::sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
    // SAFETY: the driver is loaded, and only swaps the argument with the thread's own mode. If it fails, so does a
    // capture, and eager launches replace graphs.
    unsafe { cudarc::driver::sys::cuThreadExchangeStreamCaptureMode(&mut mode) };
}

pub fn open(index: u16) -> Result<Device, Error> {
    super::gpu::configure(false);
    initialize(index)?;
    let count = Device::enumerate(DeviceType::Cuda).len();
    if count == 0 {
        return Err(Error::NoDriver(index));
    }
    if usize::from(index) >= count {
        return Err(Error::NoGpu { index, count });
    }
    // SAFETY: this loads a library that the first kernel would load anyway, and whose
    // initialization has no preconditions.
    if !unsafe { cudarc::nvrtc::sys::is_culib_present() } {
        return Err(Error::NoCompiler(index));
    }
    check_architecture(index)?;
    check_versions(index)?;
    check_headers(index)?;
    static LOAD_KERNEL_CACHE_ONCE: Once = Once::new();
    LOAD_KERNEL_CACHE_ONCE
        .call_once(|| super::compiled::load(&format_version(cuda_versions().compiler)));
    Ok(Device::cuda(usize::from(index)))
}

pub fn gpus() -> agent::CudaInventory {
    if let Err(error) = initialize(0) {
        return agent::CudaInventory {
            has_driver: error != Error::NoDriver(0),
            ..agent::CudaInventory::unusable(error.to_string())
        };
    }
    let describe = |index: u16| {
        let gpu = device::get(index.into()).ok()?;
        Some(agent::CudaDeviceDescription {
            name: device::get_name(gpu).ok()?,
            // SAFETY: the driver has just returned this GPU.
            memory_bytes: unsafe { device::total_mem(gpu) }.ok()? as u64,
        })
    };
    let check = |index: u16| {
        let gpu = open(index).and_then(|_| describe(index).ok_or(Error::NoDriver(index)));
        gpu.map_err(|error| error.to_string())
    };
    let count = device::get_count().unwrap_or(0).max(1) as u16;
    // SAFETY: loading NCCL's library has no preconditions.
    let has_nccl = unsafe { cudarc::nccl::sys::is_culib_present() };
    agent::CudaInventory {
        has_driver: true,
        cards: (0..count).map(check).collect(),
        split_problem: (!has_nccl).then(|| Error::NoNccl.to_string()),
    }
}

pub fn memory_stats(index: u16) -> Option<GpuMemoryStats> {
    let context = CudaContext::new(index.into()).ok()?;
    let (free, _) = cudarc::driver::result::mem_get_info().ok()?;
    let kilohertz = context.attribute(CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE);
    let bus_bits = context.attribute(CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH);
    Some(GpuMemoryStats {
        free_bytes: free as u64,
        // Two transfers in each cycle.
        bytes_per_s: 2e3 * f64::from(kilohertz.ok()?) * f64::from(bus_bits.ok()?) / 8.0,
    })
}

/// Whether the driver lets kernels start early, once a GPU is open.
pub fn supports_dependent_launch() -> bool {
    static IS_SUPPORTED: LazyLock<bool> =
        LazyLock::new(|| cuda_versions().driver >= MIN_DEPENDENT_LAUNCH_CUDA_VERSION);
    *IS_SUPPORTED
}

/// The versions of the libraries, once a GPU is open.
pub fn library_versions() -> String {
    let CudaVersions { driver, compiler } = cuda_versions();
    let mut version = 0;
    // SAFETY: CubeCL has tried to load this library too, and the function only writes to its argument.
    let has_nccl = unsafe {
        cudarc::nccl::sys::is_culib_present()
            && cudarc::nccl::sys::ncclGetVersion(&mut version)
                .result()
                .is_ok()
    };
    let nccl = if has_nccl {
        format!(
            "NCCL {}.{}.{}",
            version / 10_000,
            version / 100 % 100,
            version % 100
        )
    } else {
        "no NCCL".to_owned()
    };
    format!(
        "driver for CUDA {}, NVRTC {}, {nccl}",
        format_version(driver),
        format_version(compiler)
    )
}

/// Starts the driver. CubeCL would too, but it takes every error for a server without GPUs.
fn initialize(index: u16) -> Result<(), Error> {
    // SAFETY: loading the driver's library has no preconditions.
    if !unsafe { cudarc::driver::sys::is_culib_present() } {
        return Err(Error::NoDriver(index));
    }
    let Err(cudarc::driver::DriverError(code)) = cudarc::driver::result::init() else {
        return Ok(());
    };
    let remedy = match code {
        CUresult::CUDA_ERROR_SYSTEM_NOT_READY => {
            "cards on an NVSwitch board need Fabric Manager in the driver's own version; install it, and run \
             `systemctl enable --now nvidia-fabricmanager`"
        }
        CUresult::CUDA_ERROR_UNKNOWN | CUresult::CUDA_ERROR_OPERATING_SYSTEM => {
            "the kernel module nvidia-uvm is probably not loaded; run `nvidia-modprobe -u -c 0` as root, and \
             restart the agent"
        }
        CUresult::CUDA_ERROR_NO_DEVICE => {
            "if `nvidia-smi` lists the card, look at CUDA_VISIBLE_DEVICES, and turn MIG off with `nvidia-smi -mig 0`"
        }
        CUresult::CUDA_ERROR_SYSTEM_DRIVER_MISMATCH
        | CUresult::CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE => {
            "libcuda.so and the kernel module have different versions; restart the server after upgrading the driver"
        }
        CUresult::CUDA_ERROR_STUB_LIBRARY => {
            "remove the toolkit's `stubs` folder from LD_LIBRARY_PATH"
        }
        _ => "look at `nvidia-smi` and the kernel log",
    };
    let error = format!("{code:?} ({})", code as u32);
    Err(Error::DriverInit {
        index,
        error,
        remedy,
    })
}

/// If the driver does not answer here, opening the GPU reports why.
fn check_architecture(index: u16) -> Result<(), Error> {
    let query = || {
        let gpu = device::get(index.into()).ok()?;
        // SAFETY: the driver has just returned this GPU.
        let attribute = |which| unsafe { device::get_attribute(gpu, which) }.ok();
        let major = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
        let minor = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
        Some((device::get_name(gpu).ok()?, major, minor))
    };
    let Some((name, major, minor)) = query() else {
        return Ok(());
    };
    if major < MIN_COMPUTE_CAPABILITY {
        return Err(Error::UnsupportedGpu {
            device: agent::ComputeDevice::Cuda(index),
            name,
            shortcoming: format!(
                "has compute capability {major}.{minor}, but the kernels need at least {MIN_COMPUTE_CAPABILITY}.0"
            ),
        });
    }
    let architecture = 10 * major + minor;
    let known = compiler_architectures();
    if known.contains(&architecture) {
        return Ok(());
    }
    let CudaVersions { driver, compiler } = cuda_versions();
    let remedy = if known.iter().all(|other| *other > architecture) {
        "install NVRTC 12 (PyPI has it as nvidia-cuda-nvrtc-cu12), and name its folder first in LD_LIBRARY_PATH".to_owned()
    } else if compiler < driver {
        format!(
            "install NVRTC {}, the newest that the driver accepts",
            format_version(driver)
        )
    } else {
        "upgrade the driver, and install the NVRTC of its CUDA version".to_owned()
    };
    Err(Error::UnknownArchitecture {
        index,
        name,
        capability: format!("{major}.{minor}"),
        compiler: format_version(compiler),
        remedy,
    })
}

/// The compute capabilities that NVRTC compiles for: 80 is 8.0.
fn compiler_architectures() -> Vec<i32> {
    let mut count = 0;
    // SAFETY: NVRTC is loaded, and the list has the length that it asks for.
    unsafe {
        cudarc::nvrtc::sys::nvrtcGetNumSupportedArchs(&mut count);
        let mut architectures = vec![0; count as usize];
        cudarc::nvrtc::sys::nvrtcGetSupportedArchs(architectures.as_mut_ptr());
        architectures
    }
}

/// CubeCL's kernels reach the driver as PTX. It accepts none from a newer CUDA than its own, not even from a
/// newer minor version.
fn check_versions(index: u16) -> Result<(), Error> {
    let CudaVersions { driver, compiler } = cuda_versions();
    if driver >= compiler {
        return Ok(());
    }
    Err(Error::OldDriver {
        index,
        driver: format_version(driver),
        compiler: format_version(compiler),
    })
}

/// The CUDA versions of the driver and of NVRTC: 12090 is 12.9.
struct CudaVersions {
    driver: i32,
    compiler: i32,
}

fn cuda_versions() -> CudaVersions {
    let mut driver = 0;
    let mut major = 0;
    let mut minor = 0;
    // SAFETY: both libraries are loaded, and both functions only write to their arguments.
    unsafe {
        cudarc::driver::sys::cuDriverGetVersion(&mut driver);
        cudarc::nvrtc::sys::nvrtcVersion(&mut major, &mut minor);
    }
    CudaVersions {
        driver,
        compiler: 1000 * major + 10 * minor,
    }
}

fn format_version(version: i32) -> String {
    format!("{}.{}", version / 1000, version % 1000 / 10)
}

fn check_headers(index: u16) -> Result<(), Error> {
    let root = cubecl_cuda::install::cuda_path().unwrap_or_else(|| "/usr/local/cuda".into());
    let include = root.join("include");
    // CUDA 13 has moved CCCL into a folder of its own.
    let exists = |header: &str| {
        include.join(header).is_file() || include.join("cccl").join(header).is_file()
    };
    match REQUIRED_CUDA_HEADERS
        .into_iter()
        .find(|header| !exists(header))
    {
        Some(header) => Err(Error::NoHeaders {
            index,
            missing: include.join(header).display().to_string(),
        }),
        None => Ok(()),
    }
}
