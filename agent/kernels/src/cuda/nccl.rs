//! All-reduce and gather over the GPUs of a split model, through NCCL.
//!
//! NCCL adds in an order that depends on an element's position in its buffer, and thus on the batch. So it only moves the
//! terms, and a kernel adds them in the order of the ranks. For a small sum, each rank gathers all terms. For a large one,
//! each adds up one slice, and then gathers the other slices. Both ways give the same bits.
//!
//! A kernel of NCCL waits on its GPU until the other ranks have launched theirs. Meanwhile, a call such as loading
//! a kernel or pinning memory can wait for that GPU and hold up the other threads' launches: a deadlock. So the threads
//! pass a barrier before and after each of NCCL's calls, and no other call comes between. They wait only for
//! each other, never for the GPUs.

mod check;
#[cfg_attr(not(feature = "cuda"), path = "nccl/absent.rs")]
mod library;

use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex, PoisonError};

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;
use izar_common::wire::agent::ComputeDevice;

use super::Error;
use super::gpu::{Gpu, GpuBuffer, configure, element_type};
use crate::startup;
use crate::{AllReduce, DeviceOps, ShardForward, gpu_counters, values};
pub use check::try_graphs;
use library::NcclHandle;

/// A sum is small if its terms of all ranks, in f32, take no more than this. Its time is then mostly latency.
const MAX_SMALL_SUM_BYTES: usize = 2 << 20;

/// The slices of a large sum are multiples of this many elements, so that NCCL can move them as vectors.
const SLICE_ALIGNMENT: usize = 128;

/// One rank's handle to the GPUs that share a model.
#[derive(Debug, Clone)]
pub struct NcclCommunicator {
    rank: usize,
    handle: NcclHandle,
    /// The dtype in which the outputs of attention and MLP blocks are all-reduced.
    dtype: DType,
    shared: Arc<CommunicatorShared>,
}

/// The inputs of [`add_terms`].
struct Terms<'a> {
    /// `[ranks, count]`.
    buffer: &'a GpuBuffer,
    dtype: DType,
    ranks: usize,
    count: usize,
}

impl<'a> Terms<'a> {
    /// With one term, a sum only converts it.
    fn single(buffer: &'a GpuBuffer, dtype: DType, count: usize) -> Self {
        Self {
            buffer,
            dtype,
            ranks: 1,
            count,
        }
    }
}

/// The state that all ranks share.
#[derive(Debug)]
struct CommunicatorShared {
    gpus: Vec<Gpu>,
    barrier: Barrier,
    /// Why each GPU has failed at its last piece of work, if it has.
    failures: Mutex<Vec<Option<String>>>,
    /// The columns that each rank contributes to a gather.
    gather_columns: Mutex<Vec<Range<usize>>>,
}

impl NcclCommunicator {
    /// Connects GPUs of one type, and checks their all-reduce. Returns a communicator for each.
    pub fn connect(devices: &[ComputeDevice], reduce_in_bf16: bool) -> Result<Vec<Self>, Error> {
        let gpus = open_all(devices)?;
        let stage = startup::ALL_REDUCE_CHECK_STAGE_NAME;
        let action = format!("{stage} between {} cards", devices.len());
        let _step = startup::begin_stage(devices[0], &action);
        let handles = NcclHandle::connect(&gpus)?;
        let dtype = if reduce_in_bf16 && gpus[0].has_bf16 {
            DType::BF16
        } else {
            DType::F32
        };
        let members = Arc::new(CommunicatorShared {
            barrier: Barrier::new(gpus.len()),
            failures: Mutex::new(vec![None; gpus.len()]),
            gather_columns: Mutex::new(vec![0..0; gpus.len()]),
            gpus,
        });
        let for_rank = |rank: usize| Self {
            rank,
            handle: handles[rank],
            dtype,
            shared: members.clone(),
        };
        let communicators: Vec<_> = (0..devices.len()).map(for_rank).collect();
        check::check_collectives(&communicators)?;
        Ok(communicators)
    }

    /// All-reduces the output of an attention or MLP block, without waiting. The `residual` is added afterwards, in
    /// f32. Each rank's thread must call this.
    pub fn all_reduce_output(&self, partial: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        self.all_reduce_as(self.dtype, partial, residual)
    }

    /// Gathers the `columns` of all ranks into `[rows, width]` on rank 0. The others get their own shard back.
    fn gather(&self, shard: Tensor<2>, columns: Range<usize>, width: usize) -> Tensor<2> {
        let gpu = self.gpu();
        let rows = shard.dims()[0];
        let own = GpuBuffer::from_tensor(shard.clone()).slice(0, 4 * rows * columns.len());
        let all_columns = || {
            let all = self.shared.gather_columns.lock();
            all.unwrap_or_else(PoisonError::into_inner)
        };
        all_columns()[self.rank] = columns;
        self.barrier();
        let all_columns = all_columns().clone();
        if self.rank > 0 {
            self.in_lockstep(|| self.handle.exchange(gpu, &[(0, own)], &[]));
            return shard;
        }

        let allocate = |rank: usize| (rank, gpu.empty(rows * all_columns[rank].len()));
        let others: Vec<_> = (1..self.world_size()).map(allocate).collect();
        self.in_lockstep(|| self.handle.exchange(gpu, &[], &others));
        let all = gpu.empty(rows * width);
        gpu_counters::record_traffic(all.bytes, 2 * all.bytes);
        for (rank, shard) in [(0, own)].into_iter().chain(others) {
            let columns = &all_columns[rank];
            place_columns::launch(
                &gpu.client,
                gpu.grid_over([rows, columns.len()]),
                gpu.block_dim(),
                shard.arg(),
                all.arg(),
                columns.start,
                columns.len(),
                width,
            );
        }
        gpu.wrap(all, [rows, width])
    }

    /// Waits for the other ranks. If any has a failure, all return one: their own, or the first rank's.
    pub(super) fn share_result<T>(&self, local_result: Result<T, String>) -> Result<T, String> {
        let failures = &self.shared.failures;
        let failures = || failures.lock().unwrap_or_else(PoisonError::into_inner);
        let with_device = |reason| format!("on {}, {reason}", self.gpu().device_name);
        failures()[self.rank] = local_result.as_ref().err().map(with_device);
        self.flush_and_barrier();
        let first = failures().iter().flatten().next().cloned();
        self.barrier();
        first.map_or(Ok(local_result?), Err)
    }

    pub fn gpu(&self) -> &Gpu {
        &self.shared.gpus[self.rank]
    }

    fn world_size(&self) -> usize {
        self.shared.gpus.len()
    }

    fn all_reduce_as(
        &self,
        dtype: DType,
        partial: Tensor<2>,
        residual: Option<Tensor<2>>,
    ) -> Tensor<2> {
        let (gpu, ranks) = (self.gpu(), self.world_size());
        let shape @ [rows, width] = partial.dims();
        let count = rows * width;
        let partial = GpuBuffer::from_tensor(partial).slice(0, 4 * count);
        let residual = residual.map(GpuBuffer::from_tensor);
        let gathered;
        let terms = if ranks * partial.bytes <= MAX_SMALL_SUM_BYTES {
            gathered = self.all_gather(&partial);
            Terms {
                ranks,
                ..Terms::single(&gathered, DType::F32, count)
            }
        } else {
            gathered = self.all_gather(&self.reduce_scatter(partial, dtype));
            Terms::single(&gathered, dtype, count)
        };
        let sum = gpu.empty(count);
        self.add(terms, dtype, residual.as_ref(), &sum, DType::F32);
        gpu.wrap(sum, shape)
    }

    /// Returns this rank's slice of the sum, as `dtype`. The last slices are padded with arbitrary numbers.
    fn reduce_scatter(&self, partial: GpuBuffer, dtype: DType) -> GpuBuffer {
        let (gpu, ranks) = (self.gpu(), self.world_size());
        let count = partial.bytes / 4;
        let slice_count = count.div_ceil(ranks).next_multiple_of(SLICE_ALIGNMENT);
        let slice_bytes = slice_count * dtype.size();
        let allocate = |slices: usize| gpu.empty(slices * slice_bytes / 4);
        let sent = allocate(ranks);
        let unrounded = Terms::single(&partial, DType::F32, count);
        self.add(unrounded, dtype, None, &sent, dtype);
        drop(partial);

        let received = allocate(ranks);
        let [sends, receives] = [&sent, &received].map(|all| {
            let slice = |rank| (rank, all.slice(rank * slice_bytes, slice_bytes));
            (0..ranks).map(slice).collect::<Vec<_>>()
        });
        gpu_counters::record_traffic(sent.bytes, received.bytes);
        self.in_lockstep(|| self.handle.exchange(gpu, &sends, &receives));
        let terms = Terms {
            ranks,
            ..Terms::single(&received, dtype, slice_count)
        };
        let sum = allocate(1);
        self.add(terms, dtype, None, &sum, dtype);
        sum
    }

    /// Returns the `own` buffer of each rank, one after the other.
    fn all_gather(&self, own: &GpuBuffer) -> GpuBuffer {
        let all = self.gpu().empty(self.world_size() * own.bytes / 4);
        gpu_counters::record_traffic(own.bytes, all.bytes);
        self.in_lockstep(|| self.handle.all_gather(self.gpu(), own, &all));
        all
    }

    fn in_lockstep(&self, call_nccl: impl FnOnce()) {
        self.flush_and_barrier();
        call_nccl();
        self.flush_and_barrier();
    }

    /// Waits until every GPU's calls have passed through CubeCL's queue to the driver.
    fn flush_and_barrier(&self) {
        self.gpu().client.exclusive(|| ()).expect("the card works");
        self.barrier();
    }

    fn barrier(&self) {
        gpu_counters::update(|total| total.barriers += 1);
        self.shared.barrier.wait();
    }

    fn add(
        &self,
        terms: Terms<'_>,
        rounding: DType,
        residual: Option<&GpuBuffer>,
        out: &GpuBuffer,
        out_dtype: DType,
    ) {
        let gpu = self.gpu();
        let residual_bytes = residual.map_or(0, |residual| residual.bytes);
        gpu_counters::record_traffic(terms.buffer.bytes + residual_bytes, out.bytes);
        add_terms::launch(
            &gpu.client,
            gpu.grid_over([1, terms.count]),
            gpu.block_dim(),
            terms.buffer.sized_arg(terms.dtype.size()),
            residual.map(GpuBuffer::arg).into(),
            out.sized_arg(out_dtype.size()),
            terms.count,
            terms.ranks,
            [terms.dtype, rounding, out_dtype].map(element_type),
        );
    }
}

impl AllReduce for NcclCommunicator {
    fn all_reduce_in_place(&self, numbers: &mut [f32]) {
        let partial = self.gpu().tensor(numbers.to_vec(), [1, numbers.len()]);
        numbers.copy_from_slice(&values(self.all_reduce_as(DType::F32, partial, None)));
    }

    fn all_reduce(&self, _ops: &DeviceOps, partial: Tensor<2>) -> Tensor<2> {
        self.all_reduce_as(DType::F32, partial, None)
    }

    fn all_reduce_add_residual(
        &self,
        _ops: &DeviceOps,
        _is_first_rank: bool,
        residual: Tensor<2>,
        forward: ShardForward<'_>,
    ) -> Tensor<2> {
        // GPUs may round what they all-reduce, so the residual stays out of it.
        self.all_reduce_output(forward(self.gpu().zeros(residual.dims())), Some(residual))
    }

    fn gather_columns(
        &self,
        _ops: &DeviceOps,
        shard: Tensor<2>,
        columns: Range<usize>,
        width: usize,
    ) -> Tensor<2> {
        self.gather(shard, columns, width)
    }

    fn communicator(&self) -> Option<&NcclCommunicator> {
        Some(self)
    }
}

fn open_all(devices: &[ComputeDevice]) -> Result<Vec<Gpu>, Error> {
    configure(true);
    let mut gpus = Vec::new();
    for device in devices {
        let _step = startup::begin_stage(*device, "opening the card");
        let first = super::gpu_name(devices[0])?;
        let other = super::gpu_name(*device)?;
        if other != first {
            let first = format!("{} is {first}", devices[0]);
            return Err(Error::MixedGpus(first, format!("{device} is {other}")));
        }
        let gpu = Gpu::open(*device, false)?;
        #[cfg(feature = "cuda")]
        gpu.client
            .exclusive(super::driver::set_thread_local_capture_mode)
            .expect("the card works");
        gpus.push(gpu);
    }
    Ok(gpus)
}

/// Adds the terms in f32, in the order of the ranks. Each term and the sum are rounded to `R`, but not the residual.
#[cube(launch)]
fn add_terms<T: Float, R: Float, O: Float>(
    terms: &[T],
    residual: ComptimeOption<&[f32]>,
    out: &mut [O],
    count: usize,
    #[comptime] ranks: usize,
    #[define(T, R, O)] _types: [ElemType; 3],
) {
    let at = ABSOLUTE_POS_X as usize;
    if at < count {
        let mut sum = f32::cast_from(R::cast_from(terms[at]));
        #[unroll]
        for rank in 1..ranks {
            sum += f32::cast_from(R::cast_from(terms[rank * count + at]));
        }
        sum = f32::cast_from(R::cast_from(sum));
        #[comptime]
        if let ComptimeOption::Some(residual) = residual {
            sum += residual[at];
        }
        out[at] = O::cast_from(sum);
    }
}

#[cube(launch)]
fn place_columns(shard: &[f32], all: &mut [f32], first: usize, width: usize, total: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        all[row * total + first + column] = shard[row * width + column];
    }
}
