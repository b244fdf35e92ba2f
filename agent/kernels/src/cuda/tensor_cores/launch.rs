//! Compiles CUDA C++ with NVRTC, and launches it on CubeCL's stream, in order with CubeCL's own work.
//!
//! A launch keeps CubeCL's books as one of its own would: a captured graph holds on to the buffers, and a refusal marks
//! the outputs and is logged. That relies on CubeCL's internals, which is why its version is pinned.

use std::ffi::{CStr, CString, c_void};

use anyhow::{Context, bail};
use cubecl::device_handle::DeviceHandle;
use cubecl::prelude::KernelId;
use cubecl::server::{BufferBinding, ServerError};
use cubecl_cuda::CudaRuntime;
use cubecl_environment::backtrace::BackTrace;
use cubecl_environment::stream::StreamId;
use cubecl_server::stream::{ExecuteScope, WriteScoped};
use cudarc::driver::sys::{self, CUfunction_attribute, CUresult};
use cudarc::driver::{DriverError, result};
use cudarc::nvrtc;
use izar_common::blob::hash;

use super::{CudaKernel, KernelLaunch};
use crate::cuda::gpu::{Gpu, GpuBuffer};
use crate::cuda::{compiled, driver};
use crate::gpu_counters;

type CudaServer = <CudaRuntime as cubecl::__private::Runtime>::Server;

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
    let bind = |buffer: &Option<&GpuBuffer>| buffer.map(|buffer| buffer.handle.clone().binding());
    let buffers: Vec<_> = launch
        .inputs
        .iter()
        .chain(launch.outputs)
        .map(bind)
        .collect();
    let input_count = launch.inputs.len();
    let call = DriverCall {
        function,
        grid: launch.grid,
        shared_bytes: launch.shared_bytes,
        scalars: launch.scalars.iter().map(|scalar| *scalar as u32).collect(),
        starts_early: launch.may_start_early
            && gpu.library.tiles.dependent_launch
            && driver::supports_dependent_launch(),
    };
    let stream_id = StreamId::current();
    gpu_counters::record_launch(function.name);
    DeviceHandle::<CudaServer>::new(gpu.client.service_id().device).submit(move |server| {
        let (inputs, outputs) = buffers.split_at(input_count);
        let mut written = server.write_set();
        written.extend(outputs.iter().flatten().cloned());
        let id = KernelId::new::<LoadedFunction>();
        let scope =
            ExecuteScope::launching(server, id, stream_id, inputs.iter().flatten(), written);
        // The scope deals with a failure.
        let _ = scope.execute(|server| {
            let (stream, pointers) = resolve(server, stream_id, &buffers)?;
            // SAFETY: the caller's.
            unsafe { call.launch(stream, pointers) }.map_err(|error| ServerError::Generic {
                reason: format!("the launch of {} failed: {error:?}", function.name),
                backtrace: BackTrace::capture(),
            })
        });
    });
}

/// A launch without its buffers.
struct DriverCall {
    function: LoadedFunction,
    grid: [usize; 2],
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
        let pointers = pointers.iter_mut().map(|at| std::ptr::from_mut(at).cast());
        let mut parameters: Vec<*mut c_void> =
            pointers.chain([self.scalars.as_mut_ptr().cast()]).collect();
        let mut start_early = sys::CUlaunchAttribute {
            id: sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION,
            pad: [0; 4],
            value: sys::CUlaunchAttributeValue {
                programmaticStreamSerializationAllowed: 1,
            },
        };
        let config = sys::CUlaunchConfig {
            gridDimX: self.grid[0] as u32,
            gridDimY: self.grid[1] as u32,
            gridDimZ: 1,
            blockDimX: self.function.threads as u32,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: self.shared_bytes as u32,
            hStream: stream,
            attrs: &raw mut start_early,
            numAttrs: self.starts_early.into(),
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

/// Returns the stream and the addresses of the buffers. A graph that is being captured keeps them where they are.
fn resolve(
    server: &mut CudaServer,
    stream_id: StreamId,
    buffers: &[Option<BufferBinding>],
) -> Result<(sys::CUstream, Vec<u64>), ServerError> {
    let mut streams = server
        .write_streams()
        .resolve(stream_id, buffers.iter().flatten())?;
    let mut pointers = vec![0; buffers.len()];
    for (pointer, buffer) in pointers.iter_mut().zip(buffers) {
        let Some(buffer) = buffer else { continue };
        let location = buffer.memory.descriptor().location();
        streams.current().capturing.touch(buffer.stream, location);
        let memory = &mut streams.get(&buffer.stream).memory_management_gpu;
        let resource = memory.get_resource(
            buffer.memory.clone(),
            buffer.offset_start,
            buffer.offset_end,
        )?;
        *pointer = resource.ptr;
    }
    Ok((streams.current().sys, pointers))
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
