//! Compiles CUDA C++ with NVRTC, and launches it through the driver.

use std::ffi::{CStr, CString, c_void};
use std::mem::MaybeUninit;

use anyhow::{Context, bail};
use cudarc::driver::sys::{self, CUfunction_attribute, CUresult};
use cudarc::driver::{DriverError, result};
use cudarc::nvrtc;
use izar_common::blob::hash;

use super::{CudaKernel, KernelLaunch, TensorMap};
use crate::cuda::gpu::Gpu;
use crate::cuda::{compiled, driver, stream};
use crate::gpu_counters;

/// A kernel in a GPU's context. Its module is never unloaded.
#[derive(Debug, Clone, Copy)]
pub struct LoadedFunction {
    name: &'static str,
    threads: usize,
    /// A `CUfunction`.
    handle: usize,
}

impl LoadedFunction {
    pub(super) fn new(gpu: &Gpu, kernel: &CudaKernel, source: &str) -> anyhow::Result<Self> {
        let hardware = gpu.library.hardware;
        // Only the target with `a` has `wgmma`.
        let suffix = if hardware.architecture == 90 { "a" } else { "" };
        let target = format!("--gpu-architecture=sm_{}{suffix}", hardware.architecture);
        let key = hash(format!("{target}\n{source}").as_bytes()).to_string();
        // Profilers tell the variants apart by the end of their names.
        let entry = format!("{}_{}", kernel.name, &key[..8]);
        let images = compiled::get_or_compile(&key, || {
            // Warnings would come before an error in the log.
            compile(source, &[target, format!("-DNAME={entry}"), "-w".into()])
        })?;
        let entry = CString::new(entry)?;
        let handle = gpu.run_on_gpu_thread(|| load(&images, entry, hardware.shared_bytes));
        Ok(Self {
            name: kernel.name,
            threads: kernel.threads,
            handle: handle.context("load it")?,
        })
    }
}

/// Queues a launch.
///
/// # Safety
/// See [`CudaKernel::launch`].
pub(super) unsafe fn submit(gpu: &Gpu, function: LoadedFunction, launch: KernelLaunch<'_>) {
    let call = DriverCall {
        function,
        grid: launch.grid,
        cluster_blocks: launch.cluster_blocks,
        tensor_maps: launch.tensor_maps.to_vec(),
        shared_bytes: launch.shared_bytes,
        scalars: launch.scalars.iter().map(|scalar| *scalar as u32).collect(),
        starts_early: launch.may_start_early
            && gpu.library.tiles.dependent_launch
            && driver::supports_dependent_launch(),
    };
    gpu_counters::record_launch(function.name);
    // SAFETY: the caller's.
    let call = move |stream, pointers| unsafe { call.launch(stream, pointers) };
    stream::submit(gpu, function.name, launch.inputs, launch.outputs, call);
}

/// A launch without its buffers.
struct DriverCall {
    function: LoadedFunction,
    grid: [usize; 2],
    cluster_blocks: Option<usize>,
    tensor_maps: Vec<TensorMap>,
    shared_bytes: usize,
    scalars: Vec<u32>,
    starts_early: bool,
}

impl DriverCall {
    unsafe fn launch(
        mut self,
        stream: sys::CUstream,
        mut pointers: Vec<u64>,
    ) -> Result<(), DriverError> {
        let encode = |map: &TensorMap| map.encode(pointers[map.input]);
        let mut maps: Vec<_> = self
            .tensor_maps
            .iter()
            .map(encode)
            .collect::<Result<_, _>>()?;
        let pointers = pointers.iter_mut().map(|at| std::ptr::from_mut(at).cast());
        let structs = [self.scalars.as_mut_ptr().cast(), maps.as_mut_ptr().cast()];
        let mut parameters: Vec<*mut c_void> = pointers.chain(structs).collect();
        let start_early = self.starts_early.then_some(sys::CUlaunchAttribute {
            id: sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION,
            pad: [0; 4],
            value: sys::CUlaunchAttributeValue {
                programmaticStreamSerializationAllowed: 1,
            },
        });
        let cluster = self.cluster_blocks.map(|blocks| sys::CUlaunchAttribute {
            id: sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_CLUSTER_DIMENSION,
            pad: [0; 4],
            value: sys::CUlaunchAttributeValue {
                clusterDim: sys::CUlaunchAttributeValue_union__bindgen_ty_1 {
                    x: blocks as u32,
                    y: 1,
                    z: 1,
                },
            },
        });
        let mut attributes: Vec<_> = start_early.into_iter().chain(cluster).collect();
        let config = sys::CUlaunchConfig {
            gridDimX: self.grid[0] as u32,
            gridDimY: self.grid[1] as u32,
            gridDimZ: 1,
            blockDimX: self.function.threads as u32,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: self.shared_bytes as u32,
            hStream: stream,
            attrs: attributes.as_mut_ptr(),
            numAttrs: attributes.len() as u32,
        };
        let function = self.function.handle as sys::CUfunction;
        // SAFETY: the driver copies the parameters before it returns. The caller answers for what the kernel does.
        unsafe {
            sys::cuLaunchKernelEx(
                &config,
                function,
                parameters.as_mut_ptr(),
                std::ptr::null_mut(),
            )
        }
        .result()
    }
}

impl TensorMap {
    fn encode(&self, address: u64) -> Result<sys::CUtensorMap, DriverError> {
        let sizes = [self.row_bytes, self.matrices, self.rows].map(|size| size as u64);
        let strides = [self.stride, self.matrices * self.stride].map(|bytes| bytes as u64);
        let box_sizes = [self.box_bytes, 1, self.box_rows].map(|size| size as u32);
        let swizzle = match self.box_bytes {
            64 => sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_64B,
            _ => sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_128B,
        };
        let mut map = MaybeUninit::uninit();
        // SAFETY: the arrays have three dimensions, and the driver fills the map unless it fails.
        unsafe {
            sys::cuTensorMapEncodeTiled(
                map.as_mut_ptr(),
                sys::CUtensorMapDataType::CU_TENSOR_MAP_DATA_TYPE_UINT8,
                3,
                address as *mut c_void,
                sizes.as_ptr(),
                strides.as_ptr(),
                box_sizes.as_ptr(),
                [1; 3].as_ptr(),
                sys::CUtensorMapInterleave::CU_TENSOR_MAP_INTERLEAVE_NONE,
                swizzle,
                sys::CUtensorMapL2promotion::CU_TENSOR_MAP_L2_PROMOTION_L2_256B,
                sys::CUtensorMapFloatOOBfill::CU_TENSOR_MAP_FLOAT_OOB_FILL_NONE,
            )
            .result()?;
            Ok(map.assume_init())
        }
    }
}

/// Returns the cubin and the PTX.
fn compile(source: &str, options: &[String]) -> anyhow::Result<[Vec<u8>; 2]> {
    let source = CString::new(source)?;
    let program = nvrtc::result::create_program(&source, None)?;
    // SAFETY: the program exists until the end of this block, and the cubin gets the room that NVRTC asks for.
    unsafe {
        let compile_and_read = || {
            if nvrtc::result::compile_program(program, options).is_err() {
                let log = nvrtc::result::get_program_log(program)?;
                bail!("{}", CStr::from_ptr(log.as_ptr()).to_string_lossy());
            }
            let mut size = 0;
            nvrtc::sys::nvrtcGetCUBINSize(program, &mut size).result()?;
            let mut cubin = vec![0_u8; size];
            nvrtc::sys::nvrtcGetCUBIN(program, cubin.as_mut_ptr().cast()).result()?;
            let ptx = nvrtc::result::get_ptx(program)?;
            Ok([
                cubin,
                CStr::from_ptr(ptx.as_ptr()).to_bytes_with_nul().to_vec(),
            ])
        };
        let images = compile_and_read();
        nvrtc::result::destroy_program(program)?;
        images
    }
}

/// Runs on the GPU's thread. As with a fat binary, the driver gets the PTX if it cannot run the cubin.
fn load(
    [cubin, ptx]: &[Vec<u8>; 2],
    entry: CString,
    shared_bytes: usize,
) -> Result<usize, DriverError> {
    // SAFETY: NVRTC has made both images, and the thread has the GPU's context.
    unsafe {
        let module = match result::module::load_data(cubin.as_ptr().cast()) {
            Err(DriverError(CUresult::CUDA_ERROR_NO_BINARY_FOR_GPU)) => {
                result::module::load_data(ptx.as_ptr().cast())
            }
            module => module,
        };
        let function = result::module::get_function(module?, entry)?;
        let set =
            |attribute, value| result::function::set_function_attribute(function, attribute, value);
        let static_bytes = result::function::get_function_attribute(
            function,
            CUfunction_attribute::CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES,
        )?;
        set(
            CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES,
            shared_bytes as i32 - static_bytes,
        )?;
        // Kernels can share an SM only if they divide its memory alike between the cache and shared memory.
        set(
            CUfunction_attribute::CU_FUNC_ATTRIBUTE_PREFERRED_SHARED_MEMORY_CARVEOUT,
            100,
        )?;
        Ok(function as usize)
    }
}
