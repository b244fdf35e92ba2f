//! The collectives of tensor parallelism (all-reduce and gather): through host memory, or from GPU to GPU.

use std::ops::Range;

use burn::tensor::{Tensor, s};

use crate::cpu::all_reduce::SharedMemoryAllReduce;
use crate::{ComputeBackend, DeviceOps, cpu, values};

/// The numbers that one task sets to zero. Those of a single token make one task, which wakes no other thread.
const ZEROED_ELEMENTS_PER_TASK: usize = 16 << 10;

/// Runs one rank's shard of an attention or MLP block, and adds the result to its argument, `[rows, hidden]`.
pub type ShardForward<'a> = Box<dyn FnOnce(Tensor<2>) -> Tensor<2> + 'a>;

/// The collectives between the ranks of a split model.
pub trait AllReduce: std::fmt::Debug + Send + Sync {
    /// Replaces each number by its sum over all ranks. Every rank must call this. Panics if one is gone.
    fn all_reduce_in_place(&self, numbers: &mut [f32]);

    /// Like [`AllReduce::all_reduce_in_place`], for a tensor.
    fn all_reduce(&self, ops: &DeviceOps, partial: Tensor<2>) -> Tensor<2> {
        let shape = partial.dims();
        let mut sum = values(partial);
        self.all_reduce_in_place(&mut sum);
        ops.tensor(sum, shape)
    }

    /// All-reduces the output of `forward`, and adds the `residual` once. `is_first_rank` is true on exactly one rank.
    fn all_reduce_add_residual(
        &self,
        ops: &DeviceOps,
        is_first_rank: bool,
        residual: Tensor<2>,
        forward: ShardForward<'_>,
    ) -> Tensor<2> {
        let start = if is_first_rank {
            residual
        } else {
            replace_by_zeros(ops, residual)
        };
        self.all_reduce(ops, forward(start))
    }

    /// Gathers the `columns` of each rank into `[rows, width]`. On GPUs, only rank 0 gets them all.
    fn gather_columns(
        &self,
        ops: &DeviceOps,
        shard: Tensor<2>,
        columns: Range<usize>,
        width: usize,
    ) -> Tensor<2> {
        let gathered = Tensor::zeros([shard.dims()[0], width], ops.device());
        self.all_reduce(ops, gathered.slice_assign(s![.., columns], shard))
    }

    /// The NCCL communicator, if the ranks are GPUs.
    #[cfg(feature = "gpu")]
    fn communicator(&self) -> Option<&crate::cuda::NcclCommunicator> {
        None
    }
}

impl AllReduce for SharedMemoryAllReduce {
    fn all_reduce_in_place(&self, numbers: &mut [f32]) {
        self.sum_in_place(numbers)
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

/// On a CPU, this reuses the tensor's memory, and all threads clear it.
fn replace_by_zeros(ops: &DeviceOps, tensor: Tensor<2>) -> Tensor<2> {
    if !matches!(ops.backend, ComputeBackend::Cpu(_)) {
        return tensor.zeros_like();
    }
    let shape = tensor.dims();
    cpu::recycle_tensor(cpu::into_host_tensor(tensor));
    let mut zeros = cpu::memory::take_buffer(shape[0] * shape[1]);
    cpu::pool::for_each_chunk(&mut zeros, ZEROED_ELEMENTS_PER_TASK, |_, chunk| {
        chunk.fill(0.0);
    });
    ops.tensor(zeros, shape)
}
