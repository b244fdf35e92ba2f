//! All-reduce and gather over the GPUs of a split model, through NCCL.
//!
//! NCCL adds in an order that depends on an element's position in its buffer, and thus on the batch. Two terms have no
//! order, so GPUs add in pairs, then pairs of pairs, and so on (recursive doubling). Four GPUs send 4/3 of the bytes of
//! NCCL's own ring this way, and eight GPUs 12/7.
//!
//! An all-reduce kernel waits on its GPU until the other ranks have launched theirs. Meanwhile, a call such as loading
//! a kernel or pinning memory can wait for that GPU and hold up the other threads' launches: a deadlock. So the threads
//! pass a barrier before and after the launches of an all-reduce, and no other call comes between. They wait only for
//! each other, never for the GPUs.

mod check;

use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex, PoisonError};

use burn::tensor::{DType, Tensor};
use cubecl::device::DeviceId;
use cubecl::prelude::*;
use cubecl::server::ReduceOperation;
use izar_common::wire::agent::ComputeDevice;

use super::Error;
use super::gpu::{Gpu, GpuBuffer, configure, element_type};
use crate::startup;
use crate::{AllReduce, DeviceOps, ShardForward, gpu_counters, values};
pub use check::try_graphs;

/// One rank's handle to the GPUs that share a model.
#[derive(Debug, Clone)]
pub struct NcclCommunicator {
    rank: usize,
    /// The dtype in which the outputs of attention and MLP blocks are all-reduced.
    dtype: DType,
    shared: Arc<CommunicatorShared>,
}

/// One round of an all-reduce, as one rank sees it.
struct ReduceRound {
    /// Before the round, groups of this many ranks have the same sum; afterwards, groups of twice as many.
    group_size: usize,
    /// See [`partners`].
    ranks: Vec<usize>,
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
            dtype,
            shared: members.clone(),
        };
        let communicators: Vec<_> = (0..devices.len()).map(for_rank).collect();
        check::check_collectives(&communicators)?;
        Ok(communicators)
    }

    /// All-reduces the output of an attention or MLP block, without waiting. The `residual` is added afterwards, in
    /// f32. Each rank's thread must call this. `partial` may be overwritten.
    pub fn all_reduce_output(&self, partial: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        self.all_reduce_as(self.dtype, partial, residual)
    }

    /// Gathers the `columns` of all ranks into `[rows, width]` on rank 0. The others get their own shard back.
    ///
    /// The shards lie one after the other, and each rank has zeros in place of the others'. So all-reduces join them,
    /// and only those that lead to rank 0 are needed.
    fn gather(&self, shard: Tensor<2>, columns: Range<usize>, width: usize) -> Tensor<2> {
        let gpu = self.gpu();
        let rows = shard.dims()[0];
        let shards = gpu.empty(rows * width);
        gpu_counters::record_traffic(4 * rows * columns.len(), shards.bytes);
        surround_with_zeros::launch(
            &gpu.client,
            gpu.grid_over([rows, width]),
            gpu.block_dim(),
            GpuBuffer::from_tensor(shard.clone()).arg(),
            shards.arg(),
            rows * columns.start,
            width,
        );
        let zeros = self.zeros_for(&shards);
        let all_columns = || {
            let all = self.shared.gather_columns.lock();
            all.unwrap_or_else(PoisonError::into_inner)
        };
        all_columns()[self.rank] = columns;

        self.flush_and_barrier();
        let all_columns = all_columns().clone();
        let slice_of_ranks = |all: &GpuBuffer, ranks: Range<usize>| {
            let start = all_columns[ranks.start].start;
            let end = all_columns[ranks.end - 1].end;
            all.slice(4 * rows * start, 4 * rows * (end - start))
        };
        let rounds = self
            .rounds()
            .filter(|round| round.ranks[0] % round.group_size == 0);
        for ReduceRound { group_size, ranks } in rounds {
            let group = ranks[0]..self.world_size().min(ranks[0] + 2 * group_size);
            let [sum, zeros] = [&shards, &zeros].map(|all| slice_of_ranks(all, group.clone()));
            self.reduce_round(&ranks, &sum, &zeros, DType::F32);
        }
        self.sync_collectives();
        if self.rank > 0 {
            return shard;
        }

        let all = gpu.empty(rows * width);
        gpu_counters::record_traffic(all.bytes, all.bytes);
        for (rank, columns) in all_columns.iter().enumerate() {
            place_columns::launch(
                &gpu.client,
                gpu.grid_over([rows, columns.len()]),
                gpu.block_dim(),
                slice_of_ranks(&shards, rank..rank + 1).arg(),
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
        let shape = partial.dims();
        let mut sum = GpuBuffer::from_tensor(partial);
        if dtype != DType::F32 {
            sum = self.cast_and_add(&sum, None, shape, [DType::F32, dtype]);
        }
        let zeros = self.zeros_for(&sum);
        self.flush_and_barrier();
        for round in self.rounds() {
            self.reduce_round(&round.ranks, &sum, &zeros, dtype);
        }
        self.sync_collectives();
        if dtype != DType::F32 || residual.is_some() {
            sum = self.cast_and_add(
                &sum,
                residual.map(GpuBuffer::from_tensor),
                shape,
                [dtype, DType::F32],
            );
        }
        self.gpu().wrap(sum, shape)
    }

    /// What a rank without a partner adds to `sum`. If all have partners, that is never read.
    fn zeros_for(&self, sum: &GpuBuffer) -> GpuBuffer {
        if self.world_size().is_power_of_two() {
            sum.clone()
        } else {
            GpuBuffer::from_tensor(self.gpu().zeros([1, sum.bytes / 4]))
        }
    }

    /// The rounds in which this rank takes part.
    fn rounds(&self) -> impl Iterator<Item = ReduceRound> {
        let sizes = (0..self.world_size().next_power_of_two().ilog2()).map(|round| 1 << round);
        sizes
            .map(|group_size| ReduceRound {
                group_size,
                ranks: partners(self.rank, self.world_size(), group_size),
            })
            .filter(|round| round.ranks.len() > 1)
    }

    /// Lets NCCL allocate for all rounds while no all-reduce is under way.
    fn init_collectives(&self) {
        for round in self.rounds() {
            let mut client = self.gpu().client.clone();
            client.ensure_init_collective(self.device_ids(&round.ranks));
        }
    }

    fn reduce_round(&self, ranks: &[usize], sum: &GpuBuffer, zeros: &GpuBuffer, dtype: DType) {
        let has_term = self.rank == ranks[0] || self.rank == ranks[ranks.len() - 1];
        gpu_counters::record_traffic(sum.bytes, sum.bytes);
        self.gpu().client.clone().all_reduce(
            if has_term { sum } else { zeros }.handle.clone(),
            sum.handle.clone(),
            element_type(dtype),
            self.device_ids(ranks),
            ReduceOperation::Sum,
        );
    }

    fn device_ids(&self, ranks: &[usize]) -> Vec<DeviceId> {
        let id = |rank: &usize| self.shared.gpus[*rank].device.to_id();
        ranks.iter().map(id).collect()
    }

    /// Makes the GPU's next kernels wait for its all-reduces.
    fn sync_collectives(&self) {
        self.gpu().client.sync_collective();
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

    fn cast_and_add(
        &self,
        x: &GpuBuffer,
        residual: Option<GpuBuffer>,
        shape @ [rows, width]: [usize; 2],
        types @ [from, to]: [DType; 2],
    ) -> GpuBuffer {
        let gpu = self.gpu();
        let out = gpu.empty((rows * width * to.size()).div_ceil(4));
        let residual_bytes = residual.as_ref().map_or(0, |residual| residual.bytes);
        gpu_counters::record_traffic(x.bytes + residual_bytes, out.bytes);
        convert_terms::launch(
            &gpu.client,
            gpu.grid_over(shape),
            gpu.block_dim(),
            x.sized_arg(from.size()),
            residual.as_ref().map(GpuBuffer::arg).into(),
            out.sized_arg(to.size()),
            width,
            types.map(element_type),
        );
        out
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
    if gpus[0].client.has_device_transport() {
        Ok(gpus)
    } else {
        Err(Error::NoNccl)
    }
}

/// The ranks with which `rank` reduces when two groups of `group_size` ranks are joined. The first and the last have
/// the terms. If the second group is short, ranks without a partner are in between, and only receive.
fn partners(rank: usize, world_size: usize, group_size: usize) -> Vec<usize> {
    let first = rank - rank % (2 * group_size);
    let second = first + group_size;
    let pairs = world_size.saturating_sub(second).min(group_size);
    if pairs == 0 {
        return vec![rank];
    }
    let pair = rank % group_size % pairs;
    let early = (first + pair..second).step_by(pairs);
    early.chain([second + pair]).collect()
}

#[cube(launch)]
fn convert_terms<A: Float, B: Float>(
    x: &[A],
    residual: ComptimeOption<&[f32]>,
    out: &mut [B],
    width: usize,
    #[define(A, B)] _types: [ElemType; 2],
) {
    if (ABSOLUTE_POS_X as usize) < width {
        let at = CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize;
        let mut value = f32::cast_from(x[at]);
        #[comptime]
        if let ComptimeOption::Some(residual) = residual {
            value += residual[at];
        }
        out[at] = B::cast_from(value);
    }
}

#[cube(launch)]
fn surround_with_zeros(shard: &[f32], all: &mut [f32], first: usize, width: usize) {
    if (ABSOLUTE_POS_X as usize) < width {
        let at = CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize;
        let mut value = 0.0f32;
        if at >= first && at < first + shard.len() {
            value = shard[at - first];
        }
        all[at] = value;
    }
}

#[cube(launch)]
fn place_columns(shard: &[f32], all: &mut [f32], first: usize, width: usize, total: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        all[row * total + first + column] = shard[row * width + column];
    }
}

#[cfg(test)]
mod tests {
    use super::partners;

    #[test]
    fn any_number_of_gpus_adds_each_term_once() {
        for count in 2..=64_usize {
            let mut sums: Vec<Vec<usize>> = (0..count).map(|rank| vec![rank]).collect();
            for group_size in (0..count.next_power_of_two().ilog2()).map(|round| 1 << round) {
                let add = |rank: usize| {
                    let ranks = partners(rank, count, group_size);
                    assert!(ranks.contains(&rank));
                    assert!(
                        ranks
                            .iter()
                            .all(|at| partners(*at, count, group_size) == ranks)
                    );
                    match ranks[..] {
                        [first, .., last] => [&sums[first][..], &sums[last]].concat(),
                        _ => sums[rank].clone(),
                    }
                };
                sums = (0..count).map(add).collect();
            }
            assert!(sums.into_iter().all(|sum| sum.into_iter().eq(0..count)));
        }
    }
}
