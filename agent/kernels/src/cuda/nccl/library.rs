//! The calls of NCCL. They only move bytes, and run on the stream of the kernels.

use std::mem::MaybeUninit;
use std::sync::{Mutex, PoisonError};

use cudarc::nccl::result::{self, NcclError};
use cudarc::nccl::sys::{self, ncclDataType_t::ncclUint8};
use izar_common::wire::agent::ComputeDevice;

use crate::cuda::gpu::{Gpu, GpuBuffer};
use crate::cuda::{Error, stream};

/// One rank's `ncclComm_t`. It is never destroyed, because graphs may still use it.
#[derive(Debug, Clone, Copy)]
pub struct NcclHandle(usize);

impl NcclHandle {
    /// Returns a handle for each GPU. The same GPUs are connected only once.
    pub fn connect(gpus: &[Gpu]) -> Result<Vec<Self>, Error> {
        static GROUPS: Mutex<Vec<(Vec<ComputeDevice>, Vec<NcclHandle>)>> = Mutex::new(Vec::new());

        // SAFETY: loading NCCL's library has no preconditions.
        if !unsafe { sys::is_culib_present() } {
            return Err(Error::NoNccl);
        }
        let devices: Vec<_> = gpus.iter().map(|gpu| gpu.device_name).collect();
        let mut groups = GROUPS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, handles)) = groups.iter().find(|(own, _)| *own == devices) {
            return Ok(handles.clone());
        }
        let handles = Self::join_all(gpus).map_err(|error| {
            Error::AllReduceFailed(devices[0], format!("the cards cannot connect: {error:?}"))
        })?;
        groups.push((devices, handles.clone()));
        Ok(handles)
    }

    /// Each rank waits for all others, so each needs a thread.
    fn join_all(gpus: &[Gpu]) -> Result<Vec<Self>, NcclError> {
        let (id, count) = (result::get_uniqueid()?, gpus.len() as i32);
        let join = move |rank: i32| {
            let mut handle = MaybeUninit::uninit();
            // SAFETY: the thread has the GPU's context, and NCCL writes the handle unless it fails.
            unsafe {
                result::comm_init_rank(handle.as_mut_ptr(), count, id, rank)?;
                Ok(Self(handle.assume_init() as usize))
            }
        };
        let (sender, results) = std::sync::mpsc::sync_channel(gpus.len());
        for (gpu, rank) in gpus.iter().cloned().zip(0..) {
            let sender = sender.clone();
            std::thread::spawn(move || sender.send((rank, gpu.run_on_gpu_thread(|| join(rank)))));
        }
        // After one rank has failed, the others may wait for ever.
        let mut handles = vec![Self(0); gpus.len()];
        for (rank, handle) in results.iter().take(gpus.len()) {
            handles[rank as usize] = handle?;
        }
        Ok(handles)
    }

    /// Gives `all` the `own` buffer of each rank, in their order.
    pub fn all_gather(self, gpu: &Gpu, own: &GpuBuffer, all: &GpuBuffer) {
        let bytes = own.bytes;
        let call = move |stream, pointers: Vec<u64>| {
            let (from, to) = (pointers[0] as _, pointers[1] as _);
            // SAFETY: `all` has room for each rank's bytes.
            unsafe { result::all_gather(from, to, bytes, ncclUint8, self.0 as _, stream as _) }
                .map(drop)
        };
        stream::submit(gpu, "NCCL's all-gather", &[Some(own)], &[Some(all)], call);
    }

    /// Sends buffers to ranks and receives others, all at once. Each peer must name a buffer of the same size.
    pub fn exchange(
        self,
        gpu: &Gpu,
        sends: &[(usize, GpuBuffer)],
        receives: &[(usize, GpuBuffer)],
    ) {
        let both = sends.iter().chain(receives);
        let transfers: Vec<_> = both
            .clone()
            .map(|(peer, buffer)| (*peer as i32, buffer.bytes))
            .collect();
        let buffers: Vec<_> = both.map(|(_, buffer)| Some(buffer)).collect();
        let send_count = sends.len();
        let call = move |stream, pointers: Vec<u64>| {
            let (handle, stream) = (self.0 as _, stream as _);
            result::group_start()?;
            let mut transfers = pointers.into_iter().zip(transfers).enumerate();
            let started = transfers.try_for_each(|(index, (at, (peer, bytes)))| {
                // SAFETY: the buffer has these bytes.
                unsafe {
                    if index < send_count {
                        result::send(at as _, bytes, ncclUint8, peer, handle, stream).map(drop)
                    } else {
                        result::recv(at as _, bytes, ncclUint8, peer, handle, stream).map(drop)
                    }
                }
            });
            started.and(result::group_end().map(drop))
        };
        let (inputs, outputs) = buffers.split_at(send_count);
        stream::submit(gpu, "NCCL's exchange", inputs, outputs, call);
    }
}
