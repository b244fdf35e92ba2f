//! What NVIDIA's driver and libraries must provide before Burn may use a card.

use burn::tensor::{Device, DeviceType};
use cudarc::driver::CudaContext;
use cudarc::driver::sys::CUdevice_attribute::{
    CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH, CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE,
};

use super::{Error, Memory};

/// A header from each of the packages that kernels need: the runtime, nvcc and CCCL.
const HEADERS: [&str; 3] = ["cuda_fp16.h", "crt/mma.h", "cuda/barrier"];

pub fn open(index: u16) -> Result<Device, Error> {
    super::card::configure(false);
    // The list is empty without a driver.
    let count = Device::enumerate(DeviceType::Cuda).len();
    if count == 0 {
        return Err(Error::NoDriver(index));
    }
    if usize::from(index) >= count {
        return Err(Error::NoCard { index, count });
    }
    // SAFETY: this loads a library that the first kernel would load anyway, and whose
    // initialization has no preconditions.
    if !unsafe { cudarc::nvrtc::sys::is_culib_present() } {
        return Err(Error::NoCompiler(index));
    }
    check_versions(index)?;
    check_headers(index)?;
    Ok(Device::cuda(usize::from(index)))
}

pub fn memory(index: u16) -> Option<Memory> {
    let context = CudaContext::new(index.into()).ok()?;
    let (free, _) = cudarc::driver::result::mem_get_info().ok()?;
    let kilohertz = context.attribute(CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE);
    let bits = context.attribute(CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH);
    Some(Memory {
        free_bytes: free as u64,
        // Two transfers in each cycle.
        bytes_per_s: 2e3 * f64::from(kilohertz.ok()?) * f64::from(bits.ok()?) / 8.0,
    })
}

/// Kernels reach the driver as PTX. It accepts none from a newer CUDA than its own, not even from a
/// newer minor version.
fn check_versions(index: u16) -> Result<(), Error> {
    let (mut driver, mut major, mut minor) = (0, 0, 0);
    // SAFETY: both libraries are loaded, and both functions only write to their arguments.
    unsafe {
        cudarc::driver::sys::cuDriverGetVersion(&mut driver);
        cudarc::nvrtc::sys::nvrtcVersion(&mut major, &mut minor);
    }
    if driver >= 1000 * major + 10 * minor {
        return Ok(());
    }
    Err(Error::OldDriver {
        index,
        driver: format!("{}.{}", driver / 1000, driver % 1000 / 10),
        compiler: format!("{major}.{minor}"),
    })
}

fn check_headers(index: u16) -> Result<(), Error> {
    let root = cubecl_cuda::install::cuda_path().unwrap_or_else(|| "/usr/local/cuda".into());
    let include = root.join("include");
    // CUDA 13 has moved CCCL into a folder of its own.
    let exists = |header: &str| {
        include.join(header).is_file() || include.join("cccl").join(header).is_file()
    };
    match HEADERS.into_iter().find(|header| !exists(header)) {
        Some(header) => Err(Error::NoHeaders {
            index,
            missing: include.join(header).display().to_string(),
        }),
        None => Ok(()),
    }
}
