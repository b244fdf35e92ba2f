//! An open card: its memory, and the way between Burn's tensors and the buffers of our kernels.
//!
//! All threads of a process share one stream, so work runs in the order in which it was launched.
//! Only one thread may compute on a card at a time, because a graph records whatever is launched.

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
use super::check::Trust;
use super::low_rank::Arena;
use crate::{dry_run, ledger};

/// Planes in a cube, for all kernels whose planes work alone.
pub const PLANES: usize = 4;

/// Stands for "no row", "no expert" or "no token" in tables on the card.
pub const NONE: u32 = u32::MAX;

/// Stands for minus infinity, which WGSL cannot write. Subtracting a logit from it cannot overflow.
pub const LOWEST: f32 = -1e30;

/// Weights pass through pinned memory in pieces of this size, while the next are read.
const PIECE_BYTES: usize = 32 << 20;
/// For the partial results of attention. It is a part of the memory that `izar-sizing` keeps spare.
const SCRATCH_BYTES: usize = 128 << 20;

/// A handle to a card.
#[derive(Clone)]
pub struct Card {
    pub(super) client: Client,
    pub(super) name: agent::Device,
    pub(super) device: CubeDevice,
    /// Threads in a plane.
    pub(super) lanes: usize,
    pub(super) has_bf16: bool,
    pub(super) trust: Arc<Trust>,
    scratch: Arc<OnceLock<Buffer>>,
    pub(super) adapters: Arc<Mutex<Arena>>,
}

/// Memory on a card.
#[derive(Debug, Clone)]
pub struct Buffer {
    pub(super) handle: Handle,
    pub(super) bytes: usize,
}

impl Card {
    pub fn open(name: agent::Device, uses_tensor_cores: bool) -> Result<Self, Error> {
        let device = super::open(name)?;
        let (has_f16, has_bf16) = (
            device.supports_dtype(DType::F16),
            device.supports_dtype(DType::BF16),
        );
        let CubeTensor { client, device, .. } = primitive(Tensor::<1>::empty([1], &device));
        let properties = client.properties();
        let lanes = properties.hardware.plane_size_max;
        // CubeCL lists no plane operations for any device that is a CPU, although lavapipe has them.
        let has_planes = properties.hardware.plane_size_min == lanes && lanes <= 32;
        if !has_f16 || !has_planes {
            return Err(Error::Unsuited {
                device: name,
                name: properties.identity.name.clone(),
                lacks: "lacks f16 or subgroups of a fixed size: deploy with --kernels reference"
                    .into(),
            });
        }
        let architecture = properties.identity.fingerprint.strip_prefix("ptx_sm");
        let has_tensor_cores = architecture.and_then(|number| number.parse().ok()) >= Some(80);
        Ok(Self {
            client,
            device,
            lanes: lanes as usize,
            has_bf16,
            name,
            trust: Arc::new(Trust::new(uses_tensor_cores && has_tensor_cores)),
            scratch: Arc::default(),
            adapters: Arc::default(),
        })
    }

    /// The bytes of the largest buffer with numbers of `size` bytes. Kernels count them in 31 bits.
    pub fn buffer_limit(&self, size: u64) -> u64 {
        self.client
            .properties()
            .memory
            .max_page_size
            .min(size << 31)
    }

    /// Creates a tensor without the gaps that Burn would leave between rows.
    pub fn tensor<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Tensor<D> {
        let bytes = 4 * values.len();
        let handle = self.client.create(Bytes::from_elems(values));
        self.wrap(Buffer { handle, bytes }, shape)
    }

    /// Copies token ids or indexes to the card.
    pub fn words(&self, words: Vec<u32>) -> Buffer {
        let bytes = 4 * words.len();
        let handle = self.client.create(Bytes::from_elems(words));
        Buffer { handle, bytes }
    }

    /// Waits for a tensor. Panics if a kernel that it depends on has failed.
    pub fn check(&self, tensor: Tensor<2>) {
        ledger::waited(0);
        let done = self.client.sync_buffers([&Buffer::of(tensor).handle]);
        cubecl::future::block_on(done).expect("the card works");
    }

    /// Allocates memory for `count` numbers of 32 bits, for one step.
    pub(super) fn empty(&self, count: usize) -> Buffer {
        Buffer {
            handle: self.client.empty(4 * count),
            bytes: 4 * count,
        }
    }

    /// Like [`Card::empty`], for a size that grows with the context. The allocator replaces its pages
    /// for each new largest size and is slow to free the old ones, so it gets powers of two.
    pub(super) fn growing(&self, count: usize) -> Buffer {
        let most = (self.buffer_limit(4) / 4) as usize;
        self.empty(count.next_power_of_two().min(most).max(count))
            .part(0, 4 * count)
    }

    /// Returns unused memory to the driver.
    pub fn release_memory(&self) {
        self.client.memory_cleanup().expect("the card works");
        cubecl::future::block_on(self.client.sync()).expect("the card works");
    }

    /// Runs `work` on CubeCL's thread for this card, where each call reaches the driver at once. From any other
    /// thread it passes through a queue, which a split model would have to drain at every sum.
    pub(super) fn directly<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send) -> T {
        let is_ignored = ledger::is_thread_ignored();
        let work = move || {
            ledger::ignore_thread(is_ignored);
            catch_unwind(AssertUnwindSafe(work))
        };
        let result = self.client.exclusive(work).expect("the card works");
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Allocates memory outside of Burn's pages, which would grow to its size. Once dropped, it serves
    /// allocations of the same size until [`Card::release_memory`].
    pub(super) fn lasting(&self, bytes: usize) -> Buffer {
        let limit = self.client.properties().memory.max_page_size;
        assert!(
            bytes as u64 <= limit,
            "a tensor needs {bytes} bytes, but a buffer of this device holds {limit}; use a smaller quant"
        );
        let (client, bytes) = (&self.client, bytes.next_multiple_of(4).max(4));
        // CubeCL would search all of its "dedicated" buffers at every other allocation.
        let handle = client.memory_persistent_allocation(bytes, |bytes| client.empty(bytes));
        Buffer { handle, bytes }
    }

    /// Copies weights to the card. Their size is a multiple of 4.
    pub(super) fn upload(&self, bytes: &[u8]) -> Buffer {
        let buffer = self.lasting(bytes.len());
        let bytes = if dry_run::is_on() { &[] } else { bytes };
        for (index, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            let mut piece = Bytes::from_bytes_vec(piece.to_vec());
            self.client.staging(std::iter::once(&mut piece), false);
            let at = (index * PIECE_BYTES) as u64;
            self.client
                .write(&buffer.handle.clone().offset_start(at), piece);
        }
        crate::startup::uploaded();
        buffer
    }

    /// Waits for a buffer and returns it. Panics if the card has failed.
    pub(super) fn read(&self, buffer: &Buffer) -> Vec<u32> {
        ledger::waited(buffer.bytes);
        let bytes = self.client.read_one(buffer.handle.clone());
        let bytes = bytes.expect("the card works");
        let words = bytes[..buffer.bytes].as_chunks().0.iter();
        words.map(|word| u32::from_ne_bytes(*word)).collect()
    }

    /// Like [`Card::read`], for a part of a buffer.
    pub(super) fn read_bytes(&self, buffer: &Buffer, start: usize, count: usize) -> Vec<u8> {
        if count == 0 {
            return Vec::new();
        }
        let before = start % 4;
        let words = self.read(&buffer.part(start - before, (before + count).next_multiple_of(4)));
        u32::as_bytes(&words)[before..][..count].to_vec()
    }

    /// Memory that all layers and graphs use in turn.
    pub(super) fn scratch(&self) -> Buffer {
        self.scratch
            .get_or_init(|| self.lasting(SCRATCH_BYTES))
            .clone()
    }

    pub(super) fn wrap<const D: usize>(&self, buffer: Buffer, shape: [usize; D]) -> Tensor<D> {
        Tensor::from_primitive::<Cube>(self.typed(buffer, shape, DType::F32))
    }

    pub(super) fn typed<const D: usize>(
        &self,
        buffer: Buffer,
        shape: [usize; D],
        dtype: DType,
    ) -> CubeTensor {
        let (client, device) = (self.client.clone(), self.device.clone());
        CubeTensor::new_contiguous(client, device, Shape::from(shape), buffer.handle, dtype)
    }

    /// The size of a cube of [`PLANES`] planes.
    pub(super) fn cube(&self) -> CubeDim {
        CubeDim::new_1d((PLANES * self.lanes) as u32)
    }
}

impl std::fmt::Debug for Card {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.device.fmt(f)
    }
}

impl Buffer {
    /// The numbers of a tensor, in row-major order.
    pub(super) fn of<const D: usize>(tensor: Tensor<D>) -> Self {
        let bytes = 4 * tensor.shape().num_elements();
        let handle = burn_cubecl::kernel::into_contiguous(primitive(tensor)).handle;
        Self { handle, bytes }
    }

    pub(super) fn part(&self, start: usize, bytes: usize) -> Self {
        let rest = self.handle.clone().offset_start(start as u64);
        let beyond = rest.size_in_used() - bytes as u64;
        Self {
            handle: rest.offset_end(beyond),
            bytes,
        }
    }

    /// The buffer as an argument with numbers of 32 bits.
    pub(super) fn arg(&self) -> BufferArg {
        self.arg_of(4)
    }

    /// The buffer as an argument with numbers of `size` bytes.
    pub(super) fn arg_of(&self, size: usize) -> BufferArg {
        // SAFETY: the handle has at least `bytes` bytes.
        unsafe { BufferArg::from_raw_parts(self.handle.clone(), self.bytes / size) }
    }
}

/// Opens the best Vulkan device. Without a card, that is lavapipe.
#[cfg(feature = "wgpu")]
pub fn open_vulkan() -> Result<burn::tensor::Device, Error> {
    use burn::tensor::{Device, DeviceKind, DeviceType};

    configure(false);
    match Device::enumerate(DeviceType::Wgpu).len() {
        0 => Err(Error::NoVulkan),
        _ => Ok(Device::wgpu(DeviceKind::DefaultDevice)),
    }
}

/// Sets up CubeCL for this process, before its first work: one stream, and the ledger. Only the
/// first call counts.
pub fn configure(is_split: bool) {
    struct Counter;
    impl cubecl::logging::LaunchObserver for Counter {
        fn launched(&self, _kernel: &'static str) {
            ledger::count(|total| {
                total.kernels += 1;
                total.launches += 1;
            });
        }
    }

    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        super::refusals::watch();
        let mut config = CubeClRuntimeConfig::default();
        config.streaming.policy = StreamPolicy::Single;
        if is_split {
            // The default allocator can wait for another card, which NCCL has made wait for this one.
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
        std::mem::forget(cubecl::logging::LaunchObservation::new(Arc::new(Counter)));
    });
}

/// A grid with these numbers of cubes.
pub fn grid(x: usize, y: usize, z: usize) -> CubeCount {
    CubeCount::Static(x as u32, y as u32, z as u32)
}

/// CubeCL's name for a type of numbers.
pub fn element(dtype: DType) -> ElemType {
    burn::backend::cubecl::dtype_to_storage_type(dtype)
}

fn primitive<const D: usize>(tensor: Tensor<D>) -> CubeTensor {
    let primitive = tensor.try_into_primitive::<Cube>();
    primitive.expect("the tensor is on a card")
}
