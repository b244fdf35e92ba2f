//! Calls of NVIDIA's libraries on CubeCL's stream, in order with CubeCL's own work.
//!
//! A call keeps CubeCL's books as one of its own launches would: a captured graph holds on to the buffers, and a refusal
//! marks the outputs and is logged. That relies on CubeCL's internals, which is why its version is pinned.

use std::fmt::Debug;

use cubecl::device_handle::DeviceHandle;
use cubecl::prelude::KernelId;
use cubecl::server::{BufferBinding, ServerError};
use cubecl_cuda::CudaRuntime;
use cubecl_environment::backtrace::BackTrace;
use cubecl_environment::stream::StreamId;
use cubecl_server::stream::{ExecuteScope, WriteScoped};
use cudarc::driver::sys::CUstream;

use super::gpu::{Gpu, GpuBuffer};

type CudaServer = <CudaRuntime as cubecl::__private::Runtime>::Server;

/// Queues `call` for the GPU's thread. It gets the stream, and the addresses of the inputs and then of the outputs. An
/// absent buffer is null.
pub(super) fn submit<E: Debug>(
    gpu: &Gpu,
    name: &'static str,
    inputs: &[Option<&GpuBuffer>],
    outputs: &[Option<&GpuBuffer>],
    call: impl FnOnce(CUstream, Vec<u64>) -> Result<(), E> + Send + 'static,
) {
    let bind = |buffer: &Option<&GpuBuffer>| buffer.map(|buffer| buffer.handle.clone().binding());
    let buffers: Vec<_> = inputs.iter().chain(outputs).map(bind).collect();
    let input_count = inputs.len();
    let stream_id = StreamId::current();
    DeviceHandle::<CudaServer>::new(gpu.client.service_id().device).submit(move |server| {
        let (inputs, outputs) = buffers.split_at(input_count);
        let mut written = server.write_set();
        written.extend(outputs.iter().flatten().cloned());
        let id = KernelId::new::<GpuBuffer>();
        let scope =
            ExecuteScope::launching(server, id, stream_id, inputs.iter().flatten(), written);
        // The scope deals with a failure.
        let _ = scope.execute(|server| {
            let (stream, pointers) = resolve(server, stream_id, &buffers)?;
            call(stream, pointers).map_err(|error| ServerError::Generic {
                reason: format!("the launch of {name} failed: {error:?}"),
                backtrace: BackTrace::capture(),
            })
        });
    });
}

/// Returns the stream and the addresses of the buffers. A graph that is being captured keeps them where they are.
fn resolve(
    server: &mut CudaServer,
    stream_id: StreamId,
    buffers: &[Option<BufferBinding>],
) -> Result<(CUstream, Vec<u64>), ServerError> {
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
