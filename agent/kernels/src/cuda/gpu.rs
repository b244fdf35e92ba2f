//! An open GPU: its memory, and the conversions between Burn's tensors and the buffers of our kernels.
//!
//! All threads of a process share one CUDA stream, so work runs in the order in which it was launched. Only one thread
//! may compute on a GPU at a time, because a graph capture records whatever is launched.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, Once, OnceLock};

use burn::tensor::{Bytes, DType, Shape, Tensor};
use burn_cubecl::tensor::CubeTensor;
use burn_cubecl::{Cube, CubeDevice};
use cubecl::client::Client;
use cubecl::config::memory::CudaAllocator;
use cubecl::config::streaming::StreamPolicy;
use cubecl::config::{CubeClRuntimeConfig, RuntimeConfig};
use cubecl::prelude::*;
use cubecl::server::Handle;
use izar_common::wire::agent;

use super::Error;
use super::check::KernelCheckState;
use super::lora::LoraArena;
use super::tensor_cores::{GpuHardware, KernelLibrary};
use crate::{dry_run, gpu_counters};

/// The warps in a thread block, for all kernels whose warps work independently.
pub const WARPS_PER_BLOCK: usize = 4;

/// Stands for "no row", "no expert" or "no token" in tables on the GPU.
pub const NO_INDEX: u32 = u32::MAX;

/// Stands for minus infinity, which WGSL cannot write. Subtracting a logit from it cannot overflow.
pub const MIN_LOGIT: f32 = -1e30;

/// Weights pass through pinned memory in chunks of this size, while the next are read.
const WEIGHT_UPLOAD_CHUNK_BYTES: usize = 32 << 20;
/// The workspace for the partial results of attention and matmuls. It is a part of the memory that `izar-sizing` keeps
/// spare.
const WORKSPACE_BYTES: usize = 128 << 20;

/// A handle to a GPU.
#[derive(Clone)]
pub struct Gpu {
    pub(super) client: Client,
    pub(super) device_name: agent::ComputeDevice,
    pub(super) device: CubeDevice,
    pub(super) warp_size: usize,
    pub(super) has_bf16: bool,
    pub(super) checks: Arc<KernelCheckState>,
    pub(super) library: Arc<KernelLibrary>,
    workspace: Arc<OnceLock<GpuBuffer>>,
    counters: Arc<OnceLock<GpuBuffer>>,
    pub(super) lora_arena: Arc<Mutex<LoraArena>>,
}

/// Memory on a GPU.
#[derive(Debug, Clone)]
pub struct GpuBuffer {
    pub(super) handle: Handle,
    pub(super) bytes: usize,
}

impl Gpu {
    pub fn open(device_name: agent::ComputeDevice, uses_tensor_cores: bool) -> Result<Self, Error> {
        let device = super::open(device_name)?;
        let has_f16 = device.supports_dtype(DType::F16);
        let has_bf16 = device.supports_dtype(DType::BF16);
        let CubeTensor { client, device, .. } = into_cube_tensor(Tensor::<1>::empty([1], &device));
        let properties = client.properties();
        let warp_size = properties.hardware.plane_size_max;
        // CubeCL lists no warp operations for any device that is a CPU, although lavapipe has them.
        let has_fixed_warp_size =
            properties.hardware.plane_size_min == warp_size && warp_size <= 32;
        if !has_f16 || !has_fixed_warp_size {
            return Err(Error::UnsupportedGpu {
                device: device_name,
                name: properties.identity.name.clone(),
                shortcoming:
                    "lacks f16 or subgroups of a fixed size: deploy with --kernels reference".into(),
            });
        }
        let hardware = GpuHardware {
            architecture: super::nvidia::architecture(&properties.identity.fingerprint)
                .unwrap_or(0),
            sm_count: properties
                .hardware
                .num_streaming_multiprocessors
                .unwrap_or(1) as usize,
            shared_bytes: properties.hardware.max_shared_memory_size,
        };
        let has_tensor_cores = hardware.architecture >= 80;
        let library = KernelLibrary::of_device(device_name, hardware)
            .map_err(|error| Error::KernelFolder(format!("{error:#}")))?;
        Ok(Self {
            client,
            device,
            warp_size: warp_size as usize,
            has_bf16,
            device_name,
            checks: Arc::new(KernelCheckState::new(uses_tensor_cores && has_tensor_cores)),
            library,
            workspace: Arc::default(),
            counters: Arc::default(),
            lora_arena: Arc::default(),
        })
    }

    /// The bytes of the largest buffer with elements of `element_bytes`. Kernels index elements with 31 bits.
    pub fn max_buffer_bytes(&self, element_bytes: u64) -> u64 {
        self.client
            .properties()
            .memory
            .max_page_size
            .min(element_bytes << 31)
    }

    /// Creates a tensor without the gaps that Burn would leave between rows.
    pub fn tensor<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Tensor<D> {
        let bytes = 4 * values.len();
        let handle = self.client.create(Bytes::from_elems(values));
        self.wrap(GpuBuffer { handle, bytes }, shape)
    }

    /// Copies token ids or indexes to the GPU.
    pub fn upload_words(&self, words: Vec<u32>) -> GpuBuffer {
        let bytes = 4 * words.len();
        let handle = self.client.create(Bytes::from_elems(words));
        GpuBuffer { handle, bytes }
    }

    /// Waits for a tensor. Panics if a kernel that it depends on has failed.
    pub fn wait_for(&self, tensor: Tensor<2>) {
        gpu_counters::record_sync(0);
        let done = self
            .client
            .sync_buffers([&GpuBuffer::from_any_tensor(tensor).handle]);
        cubecl::future::block_on(done).expect("the card works");
    }

    /// Allocates memory for `count` numbers of 32 bits, for one step.
    pub(super) fn empty(&self, count: usize) -> GpuBuffer {
        GpuBuffer {
            handle: self.client.empty(4 * count),
            bytes: 4 * count,
        }
    }

    /// Like [`Gpu::empty`], for a size that grows with the context length. The allocator replaces its pages for each
    /// new largest size and is slow to free the old ones, so sizes are rounded up to powers of two.
    pub(super) fn alloc_growing(&self, count: usize) -> GpuBuffer {
        let max_count = (self.max_buffer_bytes(4) / 4) as usize;
        self.empty(count.next_power_of_two().min(max_count).max(count))
            .slice(0, 4 * count)
    }

    /// Returns unused memory to the driver.
    pub fn release_memory(&self) {
        self.client.memory_cleanup().expect("the card works");
        cubecl::future::block_on(self.client.sync()).expect("the card works");
    }

    /// Runs `work` on CubeCL's thread for this GPU, where each call reaches the driver at once. From any other thread a
    /// call passes through a queue, which a split model would have to drain at every all-reduce.
    pub(crate) fn run_on_gpu_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send,
    ) -> T {
        let is_ignored = gpu_counters::is_thread_ignored();
        let work = move || {
            gpu_counters::ignore_thread(is_ignored);
            catch_unwind(AssertUnwindSafe(work))
        };
        let result = self.client.exclusive(work).expect("the card works");
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Allocates memory outside of Burn's pages, which would grow to its size. Once dropped, it serves
    /// allocations of the same size until [`Gpu::release_memory`].
    pub(super) fn alloc_persistent(&self, bytes: usize) -> GpuBuffer {
        let limit = self.client.properties().memory.max_page_size;
        assert!(
            bytes as u64 <= limit,
            "a tensor needs {bytes} bytes, but a buffer of this device holds {limit}; use a smaller quant"
        );
        let client = &self.client;
        let bytes = bytes.next_multiple_of(4).max(4);
        // CubeCL would search all of its "dedicated" buffers at every other allocation.
        let handle = client.memory_persistent_allocation(bytes, |bytes| client.empty(bytes));
        GpuBuffer { handle, bytes }
    }

    /// Copies weights to the GPU. Their size is a multiple of 4.
    pub(super) fn upload(&self, bytes: &[u8]) -> GpuBuffer {
        let buffer = self.alloc_persistent(bytes.len());
        let bytes = if dry_run::is_on() { &[] } else { bytes };
        for (index, chunk) in bytes.chunks(WEIGHT_UPLOAD_CHUNK_BYTES).enumerate() {
            let mut chunk = Bytes::from_bytes_vec(chunk.to_vec());
            self.client.staging(std::iter::once(&mut chunk), false);
            let at = (index * WEIGHT_UPLOAD_CHUNK_BYTES) as u64;
            self.client
                .write(&buffer.handle.clone().offset_start(at), chunk);
        }
        crate::startup::record_upload();
        buffer
    }

    /// Waits for a buffer and returns it. Panics if the GPU has failed.
    pub(super) fn read(&self, buffer: &GpuBuffer) -> Vec<u32> {
        self.start_read(buffer)()
    }

    /// Queues the copy of [`Gpu::read`], and returns the function that waits for it.
    pub(super) fn start_read(&self, buffer: &GpuBuffer) -> impl FnOnce() -> Vec<u32> {
        gpu_counters::record_sync(buffer.bytes);
        let copy = self.client.read_async(vec![buffer.handle.clone()]);
        move || {
            let copies = cubecl::future::block_on(copy).expect("the card works");
            let words = copies[0][..buffer.bytes].as_chunks().0.iter();
            words.map(|word| u32::from_ne_bytes(*word)).collect()
        }
    }

    /// Like [`Gpu::read`], for a part of a buffer.
    pub(super) fn read_bytes(&self, buffer: &GpuBuffer, start: usize, count: usize) -> Vec<u8> {
        if count == 0 {
            return Vec::new();
        }
        let before = start % 4;
        let words = self.read(&buffer.slice(start - before, (before + count).next_multiple_of(4)));
        u32::as_bytes(&words)[before..][..count].to_vec()
    }

    /// The workspace, which all layers and graphs share.
    pub(super) fn workspace(&self) -> GpuBuffer {
        self.workspace
            .get_or_init(|| self.alloc_persistent(WORKSPACE_BYTES))
            .clone()
    }

    /// Counters that all layers and graphs share, and that every kernel leaves at zero. `count` is always the same.
    pub(super) fn zeroed_counters(&self, count: usize) -> GpuBuffer {
        let zeros = || self.upload(&vec![0; 4 * count]);
        self.counters.get_or_init(zeros).clone()
    }

    pub(super) fn wrap<const D: usize>(&self, buffer: GpuBuffer, shape: [usize; D]) -> Tensor<D> {
        self.wrap_as(buffer, shape, DType::F32)
    }

    pub(super) fn wrap_as<const D: usize>(
        &self,
        buffer: GpuBuffer,
        shape: [usize; D],
        dtype: DType,
    ) -> Tensor<D> {
        Tensor::from_primitive::<Cube>(self.wrap_typed(buffer, shape, dtype))
    }

    pub(super) fn wrap_typed<const D: usize>(
        &self,
        buffer: GpuBuffer,
        shape: [usize; D],
        dtype: DType,
    ) -> CubeTensor {
        let client = self.client.clone();
        let device = self.device.clone();
        CubeTensor::new_contiguous(client, device, Shape::from(shape), buffer.handle, dtype)
    }

    /// The size of a thread block of [`WARPS_PER_BLOCK`] warps.
    pub(super) fn block_dim(&self) -> CubeDim {
        CubeDim::new_1d((WARPS_PER_BLOCK * self.warp_size) as u32)
    }
}

impl std::fmt::Debug for Gpu {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.device.fmt(f)
    }
}

impl GpuBuffer {
    /// The numbers of a tensor in f32, in row-major order. It has 16 bits only if it was made for tensor cores that
    /// have since failed their check.
    pub(super) fn from_tensor<const D: usize>(tensor: Tensor<D>) -> Self {
        match tensor.dtype() {
            DType::F32 => Self::from_any_tensor(tensor),
            _ => Self::from_any_tensor(tensor.cast(burn::tensor::FloatDType::F32)),
        }
    }

    /// The numbers of a tensor in their own type, in row-major order.
    pub(super) fn from_any_tensor<const D: usize>(tensor: Tensor<D>) -> Self {
        let bytes = tensor.dtype().size() * tensor.shape().num_elements();
        let handle = burn_cubecl::kernel::into_contiguous(into_cube_tensor(tensor)).handle;
        Self { handle, bytes }
    }

    pub(super) fn slice(&self, start: usize, bytes: usize) -> Self {
        let rest = self.handle.clone().offset_start(start as u64);
        let trailing_bytes = rest.size_in_used() - bytes as u64;
        Self {
            handle: rest.offset_end(trailing_bytes),
            bytes,
        }
    }

    /// The buffer as a kernel argument with 32-bit elements.
    pub(super) fn arg(&self) -> BufferArg {
        self.sized_arg(4)
    }

    /// The buffer as a kernel argument with elements of `element_bytes`.
    pub(super) fn sized_arg(&self, element_bytes: usize) -> BufferArg {
        // SAFETY: the handle has at least `bytes` bytes.
        unsafe { BufferArg::from_raw_parts(self.handle.clone(), self.bytes / element_bytes) }
    }
}

/// Opens the best Vulkan device. Without a GPU, that is lavapipe.
#[cfg(feature = "wgpu")]
pub fn open_vulkan() -> Result<burn::tensor::Device, Error> {
    use burn::tensor::{Device, DeviceKind, DeviceType};

    configure(false);
    match Device::enumerate(DeviceType::Wgpu).len() {
        0 => Err(Error::NoVulkan),
        _ => Ok(Device::wgpu(DeviceKind::DefaultDevice)),
    }
}

/// Sets up CubeCL for this process, before its first work: one stream, and the counter of launches. Only the first call
/// has an effect.
pub fn configure(is_split: bool) {
    struct LaunchCounter;
    impl cubecl::logging::LaunchObserver for LaunchCounter {
        fn launched(&self, kernel: &'static str) {
            gpu_counters::record_launch(kernel);
        }
    }

    static CONFIGURE_CUBECL_ONCE: Once = Once::new();
    CONFIGURE_CUBECL_ONCE.call_once(|| {
        super::launch_errors::watch_log();
        let mut config = CubeClRuntimeConfig::default();
        config.streaming.policy = StreamPolicy::Single;
        if is_split {
            // The default allocator can wait for another GPU, which NCCL has made wait for this one.
            config.memory.cuda.allocator = CudaAllocator::Async;
        }
        #[cfg(feature = "cuda")]
        {
            config.compilation.cache = true;
            config.environment.records.level = cubecl::records::RecordLevel::Off;
            // CubeCL creates this folder for a database that it does not have here; see `compiled`.
            config.environment.path = cubecl::config::cache::CacheConfig::Directory("/".into());
        }
        CubeClRuntimeConfig::set(config);
        // Dropping it would end the counting.
        std::mem::forget(cubecl::logging::LaunchObservation::new(Arc::new(
            LaunchCounter,
        )));
    });
}

/// A grid with these numbers of thread blocks.
pub fn grid(x: usize, y: usize, z: usize) -> CubeCount {
    CubeCount::Static(x as u32, y as u32, z as u32)
}

/// CubeCL's element type for a dtype.
pub fn element_type(dtype: DType) -> ElemType {
    burn::backend::cubecl::dtype_to_storage_type(dtype)
}

fn into_cube_tensor<const D: usize>(tensor: Tensor<D>) -> CubeTensor {
    let primitive = tensor.try_into_primitive::<Cube>();
    primitive.expect("the tensor is on a GPU")
}
