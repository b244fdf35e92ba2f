//! A model that is split over several processes (tensor parallelism): which part each one computes, and the
//! all-reduce that joins the parts. `izar_engine::split` starts the processes.
//!
//! Each member has some heads, some experts and a part of the vocabulary. After every block, all members add
//! up their results in the order of their ranks. So they all continue with the same bits, on every run. On
//! NVIDIA cards the members are threads of one process, and add in pairs (`izar_kernels::cuda::Ring`).
//!
//! Source: Shoeybi et al. 2019, "Megatron-LM", section 3.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_kernels::cpu::isa::BLOCK;
use izar_kernels::{AllReduce, Ops};

use super::Error;

/// Numbers that a member contributes at once: 4 MiB. It has two such slots in shared memory.
const SLOT: usize = 1 << 20;

/// One member's view of its group. The default is a process that computes the whole model.
#[derive(Debug, Clone)]
pub struct Group {
    rank: usize,
    size: usize,
    link: Option<Arc<dyn AllReduce>>,
}

/// The numbers pass through shared memory. The sockets only signal that they are ready, or that a member died.
#[derive(Debug)]
struct SharedMemory {
    rank: usize,
    size: usize,
    memory: File,
    sockets: Vec<UnixStream>,
    rounds: AtomicU64,
}

/// A member's heads, and the groups of heads that they belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heads {
    pub groups: Range<usize>,
    pub heads: Range<usize>,
}

impl Default for Group {
    fn default() -> Self {
        Self {
            rank: 0,
            size: 1,
            link: None,
        }
    }
}

impl Group {
    /// Rank 0 has a socket to each other member, and each of those has one to rank 0.
    pub fn new(rank: usize, size: usize, memory: File, sockets: Vec<UnixStream>) -> Self {
        let link = SharedMemory {
            rank,
            size,
            memory,
            sockets,
            rounds: AtomicU64::new(0),
        };
        Self::linked(rank, size, Arc::new(link))
    }

    /// A member that reaches the others through `link`, such as NCCL.
    pub fn linked(rank: usize, size: usize, link: Arc<dyn AllReduce>) -> Self {
        Self {
            rank,
            size,
            link: Some(link),
        }
    }

    /// The members of a group without their links, to find out what each computes.
    pub fn members(size: usize) -> impl Iterator<Item = Self> {
        (0..size).map(move |rank| Self {
            rank,
            size,
            link: None,
        })
    }

    pub fn rank(&self) -> usize {
        self.rank
    }

    pub fn link(&self) -> Option<&dyn AllReduce> {
        self.link.as_deref()
    }

    pub fn size(&self) -> usize {
        self.size
    }

    pub fn is_first(&self) -> bool {
        self.rank == 0
    }

    pub fn is_alone(&self) -> bool {
        self.size == 1
    }

    /// This member's part of `count` things. It may be empty.
    pub fn part(&self, count: usize) -> Range<usize> {
        self.rank * count / self.size..(self.rank + 1) * count / self.size
    }

    /// This member's part of a width, in whole blocks of quantized weights if there are enough.
    pub fn channels(&self, width: usize) -> Result<Range<usize>, Error> {
        let unit = if width >= BLOCK * self.size { BLOCK } else { 1 };
        let units = self.part(width.div_ceil(unit));
        match width >= self.size {
            true => Ok(units.start * unit..width.min(units.end * unit)),
            false => Err(self.too_many(format!("{width} channels"))),
        }
    }

    /// Divides heads that form `groups`: into whole groups, or each group among several members.
    pub fn heads(&self, groups: usize, heads: usize) -> Result<Heads, Error> {
        let each = heads / groups;
        if groups >= self.size {
            let groups = self.part(groups);
            return Ok(Heads {
                heads: scaled(&groups, each),
                groups,
            });
        }
        if self.size > heads {
            return Err(self.too_many(format!("{heads} heads")));
        }
        let group = self.rank * groups / self.size;
        let [first, end] = [group, group + 1].map(|group| (group * self.size).div_ceil(groups));
        let head = |rank| group * each + (rank - first) * each / (end - first);
        Ok(Heads {
            groups: group..group + 1,
            heads: head(self.rank)..head(self.rank + 1),
        })
    }

    /// Replaces each number by its sum over all members. Panics if one is gone, which ends this worker too.
    pub fn all_reduce(&self, numbers: &mut [f32]) {
        if let Some(link) = &self.link {
            link.sum_in_place(numbers);
        }
    }

    /// Sums a block over all members. `block` adds this member's part to its argument.
    pub fn sum_onto(
        &self,
        ops: &Ops,
        residual: Tensor<2>,
        block: impl FnOnce(Tensor<2>) -> Tensor<2>,
    ) -> Tensor<2> {
        match &self.link {
            Some(link) => link.sum_onto(ops, self.is_first(), residual, Box::new(block)),
            None => block(residual),
        }
    }

    /// Sums a tensor over all members, in f32.
    pub fn sum(&self, ops: &Ops, part: Tensor<2>) -> Tensor<2> {
        match &self.link {
            Some(link) => link.sum_tensor(ops, part),
            None => part,
        }
    }

    /// Joins the `columns` of each member to `[rows, width]`. Among cards, only the first gets them all.
    pub fn gather(
        &self,
        ops: &Ops,
        own: Tensor<2>,
        columns: Range<usize>,
        width: usize,
    ) -> Tensor<2> {
        match &self.link {
            Some(link) => link.join_columns(ops, own, columns, width),
            None => own,
        }
    }

    fn too_many(&self, what: String) -> Error {
        Error::Split(format!(
            "{} processes cannot share {what}; use fewer",
            self.size
        ))
    }
}

impl AllReduce for SharedMemory {
    fn sum_in_place(&self, numbers: &mut [f32]) {
        for piece in numbers.chunks_mut(SLOT) {
            self.reduce(piece).unwrap_or_else(|error| {
                panic!("another process of the split model is gone: {error}")
            });
        }
    }
}

impl SharedMemory {
    fn reduce(&self, numbers: &mut [f32]) -> io::Result<()> {
        // Slots alternate, because a slow member may still be reading those of the last round.
        let half = self.rounds.fetch_add(1, Relaxed) % 2;
        let slot = |rank| (2 * rank as u64 + half) * 4 * SLOT as u64;
        let mut bytes: Vec<_> = numbers.iter().map(|number| number.to_ne_bytes()).collect();
        self.memory
            .write_all_at(bytes.as_flattened(), slot(self.rank))?;

        let wait = || {
            self.sockets
                .iter()
                .try_for_each(|mut socket| socket.read_exact(&mut [0]))
        };
        let signal = || {
            self.sockets
                .iter()
                .try_for_each(|mut socket| socket.write_all(&[0]))
        };
        match self.rank {
            0 => wait().and_then(|()| signal())?,
            _ => signal().and_then(|()| wait())?,
        }

        numbers.fill(0.0);
        for rank in 0..self.size {
            self.memory
                .read_exact_at(bytes.as_flattened_mut(), slot(rank))?;
            numbers
                .iter_mut()
                .zip(&bytes)
                .for_each(|(sum, part)| *sum += f32::from_ne_bytes(*part));
        }
        Ok(())
    }
}

/// The channels of a range of heads that are `width` wide.
pub fn scaled(heads: &Range<usize>, width: usize) -> Range<usize> {
    heads.start * width..heads.end * width
}
