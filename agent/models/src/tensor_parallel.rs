//! A model that is split over several processes (tensor parallelism): which shard each rank computes, and the
//! all-reduce that joins their results. `izar_engine::split` starts the processes.
//!
//! Each rank has some heads, a shard of the experts (`izar_sizing::ExpertWidth`) and a shard of the vocabulary. After
//! every block, the all-reduce adds the results in the order of the ranks. So all ranks continue with the same bits, on
//! every run. On NVIDIA GPUs the ranks are threads of one process, and add in pairs
//! (`izar_kernels::cuda::NcclCommunicator`).
//!
//! Source: Shoeybi et al. 2019, "Megatron-LM", section 3.

use std::fs::File;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_kernels::cpu::all_reduce::SharedMemoryAllReduce;
use izar_kernels::cpu::isa::QUANT_BLOCK_SIZE;
use izar_kernels::{AllReduce, DeviceOps};

use super::Error;

/// One rank's view of its group. The default is a process that computes the whole model.
#[derive(Debug, Clone)]
pub struct TensorParallelGroup {
    rank: usize,
    size: usize,
    communicator: Option<Arc<dyn AllReduce>>,
}

/// A rank's attention heads, and the groups (such as KV heads) that they belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadShard {
    pub groups: Range<usize>,
    pub heads: Range<usize>,
}

impl Default for TensorParallelGroup {
    fn default() -> Self {
        Self {
            rank: 0,
            size: 1,
            communicator: None,
        }
    }
}

impl TensorParallelGroup {
    /// Rank 0 has a socket to each other rank, and each of those has one to rank 0.
    pub fn new(rank: usize, size: usize, memory: File, sockets: Vec<UnixStream>) -> Self {
        let communicator = SharedMemoryAllReduce::new(rank, size, memory, sockets);
        Self::with_communicator(rank, size, Arc::new(communicator))
    }

    /// A rank that reaches the others through `communicator`, such as NCCL.
    pub fn with_communicator(rank: usize, size: usize, communicator: Arc<dyn AllReduce>) -> Self {
        Self {
            rank,
            size,
            communicator: Some(communicator),
        }
    }

    /// All ranks of a group without communicators, to find out which shard each computes.
    pub fn all_ranks(size: usize) -> impl Iterator<Item = Self> {
        (0..size).map(move |rank| Self {
            rank,
            size,
            communicator: None,
        })
    }

    pub fn rank(&self) -> usize {
        self.rank
    }

    pub fn communicator(&self) -> Option<&dyn AllReduce> {
        self.communicator.as_deref()
    }

    pub fn size(&self) -> usize {
        self.size
    }

    pub fn is_first_rank(&self) -> bool {
        self.rank == 0
    }

    pub fn is_single_rank(&self) -> bool {
        self.size == 1
    }

    /// This rank's shard of `count` things. It may be empty.
    pub fn shard_range(&self, count: usize) -> Range<usize> {
        self.rank * count / self.size..(self.rank + 1) * count / self.size
    }

    /// This rank's shard of `dim` channels, in whole blocks of quantized weights if there are enough.
    pub fn shard_channels(&self, dim: usize) -> Result<Range<usize>, Error> {
        let unit = if dim >= QUANT_BLOCK_SIZE * self.size {
            QUANT_BLOCK_SIZE
        } else {
            1
        };
        let units = self.shard_range(dim.div_ceil(unit));
        if dim >= self.size {
            Ok(units.start * unit..dim.min(units.end * unit))
        } else {
            Err(self.too_many_ranks(format!("{dim} channels")))
        }
    }

    /// Returns this rank's shard of heads that form `groups`: whole groups, or a part of one group that several ranks
    /// divide.
    pub fn shard_heads(&self, groups: usize, heads: usize) -> Result<HeadShard, Error> {
        let heads_per_group = heads / groups;
        if groups >= self.size {
            let groups = self.shard_range(groups);
            return Ok(HeadShard {
                heads: channel_range(&groups, heads_per_group),
                groups,
            });
        }
        if self.size > heads {
            return Err(self.too_many_ranks(format!("{heads} heads")));
        }
        let group = self.rank * groups / self.size;
        let [first, end] = [group, group + 1].map(|group| (group * self.size).div_ceil(groups));
        let first_head_of =
            |rank| group * heads_per_group + (rank - first) * heads_per_group / (end - first);
        Ok(HeadShard {
            groups: group..group + 1,
            heads: first_head_of(self.rank)..first_head_of(self.rank + 1),
        })
    }

    /// Replaces each number by its sum over all ranks. Panics if a rank is gone, which ends this worker too.
    pub fn all_reduce_in_place(&self, numbers: &mut [f32]) {
        if let Some(communicator) = &self.communicator {
            communicator.all_reduce_in_place(numbers);
        }
    }

    /// Adds the all-reduced result of a block to `residual`. `block` adds this rank's partial result to its argument.
    pub fn all_reduce_add_residual(
        &self,
        ops: &DeviceOps,
        residual: Tensor<2>,
        block: impl FnOnce(Tensor<2>) -> Tensor<2>,
    ) -> Tensor<2> {
        match &self.communicator {
            Some(communicator) => communicator.all_reduce_add_residual(
                ops,
                self.is_first_rank(),
                residual,
                Box::new(block),
            ),
            None => block(residual),
        }
    }

    /// Sums a tensor over all ranks, in f32.
    pub fn all_reduce(&self, ops: &DeviceOps, partial: Tensor<2>) -> Tensor<2> {
        match &self.communicator {
            Some(communicator) => communicator.all_reduce(ops, partial),
            None => partial,
        }
    }

    /// Gathers the `columns` of each rank into `[rows, total_columns]`. Among GPUs, only the first rank gets them all.
    pub fn gather_columns(
        &self,
        ops: &DeviceOps,
        shard: Tensor<2>,
        columns: Range<usize>,
        total_columns: usize,
    ) -> Tensor<2> {
        match &self.communicator {
            Some(communicator) => communicator.gather_columns(ops, shard, columns, total_columns),
            None => shard,
        }
    }

    fn too_many_ranks(&self, description: String) -> Error {
        Error::Split(format!(
            "{} processes cannot share {description}; use fewer",
            self.size
        ))
    }
}

/// The channels of a range of heads, each of which has `head_dim` channels.
pub fn channel_range(heads: &Range<usize>, head_dim: usize) -> Range<usize> {
    heads.start * head_dim..heads.end * head_dim
}
