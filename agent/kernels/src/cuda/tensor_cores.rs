//! The kernels for the tensor cores of NVIDIA's GPUs, from the A100 on.
//!
//! They are CUDA C++ with inline PTX, because they depend on which lane holds which number. CubeCL cannot give such
//! kernels dynamic shared memory or dependent launches, so `library` compiles them, and `launch` puts them on its stream.
//!
//! Each adds in an order that follows from the type of GPU, the model's shapes and the row alone, never from the batch.
//! Each has a portable counterpart, which replaces it if it fails its check.

mod activations;
mod attention;
mod indexer;
#[cfg(feature = "cuda")]
mod launch;
mod library;
mod matmul;
mod tiles;

pub(crate) use activations::CastInputs;
pub(super) use attention::AttentionPlans;
pub(super) use library::{GpuHardware, KernelLibrary};
pub(super) use matmul::{ColumnMode, RopeAndStore};

use burn::tensor::DType;

use super::gpu::{Gpu, GpuBuffer};

/// One kernel of the `.cu` files, with the macros that it is compiled with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CudaKernel {
    /// Also a macro, which selects the kernel in a file with several.
    name: &'static str,
    /// The files that follow `instructions.cu`.
    files: &'static [&'static str],
    threads: usize,
    defines: Vec<(&'static str, usize)>,
}

/// The threads that only copy, in a kernel that has a producer; see `pipeline.cu`.
const PRODUCER_THREADS: usize = 128;
/// The room for the barriers between those threads and the others.
const BARRIER_BYTES: usize = 256;

/// The kernel's parameters are the `inputs`, the `outputs`, a struct of `scalars`, and a struct of `tensor_maps` if it has
/// any. An absent buffer is null.
#[derive(Default)]
struct KernelLaunch<'a> {
    grid: [usize; 2],
    /// So many consecutive blocks run at the same time, and can read each other's shared memory. Only on Hopper.
    cluster_blocks: Option<usize>,
    shared_bytes: usize,
    inputs: &'a [Option<&'a GpuBuffer>],
    outputs: &'a [Option<&'a GpuBuffer>],
    scalars: &'a [usize],
    tensor_maps: &'a [TensorMap],
    /// Whether it may start while earlier kernels run. It must then call `wait_for_earlier_kernels`.
    may_start_early: bool,
}

/// Describes an input of `[rows, matrices, stride]` bytes to Hopper's copy engine, the TMA. It copies boxes from one matrix
/// into `swizzled` tiles, and fills in zeros for what lies outside.
#[derive(Debug, Clone, Copy)]
struct TensorMap {
    /// Its place among the `inputs`.
    input: usize,
    rows: usize,
    matrices: usize,
    stride: usize,
    row_bytes: usize,
    box_rows: usize,
    /// 64 or 128.
    box_bytes: usize,
}

impl CudaKernel {
    /// Compiles the kernel at its first use, and launches it without waiting. Panics if it does not compile.
    ///
    /// # Safety
    /// The kernel checks no bounds: the buffers must have what its scalars, constants and tables say.
    #[cfg_attr(not(feature = "cuda"), allow(unused_variables))]
    unsafe fn launch(self, gpu: &Gpu, arguments: KernelLaunch<'_>) {
        #[cfg(feature = "cuda")]
        // SAFETY: the caller's.
        unsafe {
            launch::submit(gpu, gpu.library.function(gpu, self), arguments);
        }
        #[cfg(not(feature = "cuda"))]
        unreachable!("only CUDA has tensor cores");
    }
}

/// The number of a dtype in `ElementType` of `instructions.cu`.
fn element_type_id(dtype: DType) -> usize {
    match dtype {
        DType::F16 => 1,
        DType::BF16 => 2,
        _ => 0,
    }
}

/// A float as one of a launch's scalars.
fn float_bits(number: f32) -> usize {
    number.to_bits() as usize
}
