//! The all-reduce among the processes of a split model, through memory that all of them map.
//!
//! Each rank copies its numbers to its slot, waits for the others, and adds all slots in the order of the ranks. So
//! every rank gets the same bits, with any number of threads. The sockets only signal that the slots are ready, or
//! that a rank has died.

use std::fs::File;
use std::io::{self, Read, Write};
use std::num::NonZeroUsize;
use std::os::unix::net::UnixStream;
use std::ptr::NonNull;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Mutex, PoisonError};

use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::pool::{self, DisjointSlice};

/// The numbers that a rank contributes at once: 4 MiB.
const SLOT_ELEMENTS: usize = 1 << 20;

/// Rounds alternate between two slots, because a slow rank may still be reading those of the last round.
const SLOTS_PER_RANK: usize = 2;

/// The numbers that one task copies or adds. Those of a single token make one task, which wakes no other thread.
const ALL_REDUCE_ELEMENTS_PER_TASK: usize = 16 << 10;

/// One rank's end of the all-reduce.
#[derive(Debug)]
pub struct SharedMemoryAllReduce {
    rank: usize,
    size: usize,
    memory: File,
    sockets: Vec<UnixStream>,
    /// Mapped by the first sum, and locked during each.
    slots: Mutex<Option<MappedSlots>>,
}

/// `[ranks, SLOTS_PER_RANK, SLOT_ELEMENTS]`.
#[derive(Debug)]
struct MappedSlots {
    start: NonNull<f32>,
    bytes: usize,
    /// Which of each rank's slots the current round uses.
    current: usize,
}

// SAFETY: a mapping belongs to no thread.
unsafe impl Send for MappedSlots {}

impl SharedMemoryAllReduce {
    /// All `size` ranks have the same `memory`, which nothing else uses. Rank 0 has a socket to each other rank, and
    /// each of those has one to rank 0.
    pub fn new(rank: usize, size: usize, memory: File, sockets: Vec<UnixStream>) -> Self {
        assert!(rank < size, "a rank belongs to its group");
        Self {
            rank,
            size,
            memory,
            sockets,
            slots: Mutex::new(None),
        }
    }

    /// Replaces each number by its sum over all ranks. Every rank must call this, with as many numbers.
    pub fn sum_in_place(&self, numbers: &mut [f32]) -> io::Result<()> {
        let mut mapped = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        if mapped.is_none() {
            *mapped = Some(MappedSlots::new(&self.memory, self.size)?);
        }
        let slots = mapped.as_mut().expect("they were just mapped");
        numbers
            .chunks_mut(SLOT_ELEMENTS)
            .try_for_each(|piece| self.run_round(slots, piece))
    }

    fn run_round(&self, slots: &mut MappedSlots, numbers: &mut [f32]) -> io::Result<()> {
        let count = numbers.len();
        // SAFETY: the slot is inside the mapping, and only this rank writes it. The others last read it two rounds ago,
        // before they joined the wait of the last round.
        let own = unsafe { std::slice::from_raw_parts_mut(slots.slot_of(self.rank), count) };
        let own = DisjointSlice::new(own);
        pool::run(count.div_ceil(ALL_REDUCE_ELEMENTS_PER_TASK), &|task| {
            let first = task * ALL_REDUCE_ELEMENTS_PER_TASK;
            let len = ALL_REDUCE_ELEMENTS_PER_TASK.min(count - first);
            // SAFETY: each task has its own numbers.
            let part = unsafe { own.slice_mut(first, len) };
            part.copy_from_slice(&numbers[first..][..len]);
        });

        fence(Ordering::Release);
        self.wait_for_all_ranks().map_err(|error| {
            io::Error::other(format!(
                "another process of the split model is gone: {error}"
            ))
        })?;
        fence(Ordering::Acquire);

        // SAFETY: all ranks have filled these slots. None writes them again before this rank joins the next wait.
        let part_of = |rank| unsafe { std::slice::from_raw_parts(slots.slot_of(rank), count) };
        let parts: Vec<&[f32]> = (0..self.size).map(part_of).collect();
        pool::for_each_chunk(numbers, ALL_REDUCE_ELEMENTS_PER_TASK, |task, sums| {
            sums.fill(0.0);
            for part in &parts {
                let part = &part[task * ALL_REDUCE_ELEMENTS_PER_TASK..];
                for (sum, number) in sums.iter_mut().zip(part) {
                    *sum += number;
                }
            }
        });
        slots.current = (slots.current + 1) % SLOTS_PER_RANK;
        Ok(())
    }

    fn wait_for_all_ranks(&self) -> io::Result<()> {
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
            0 => wait().and_then(|()| signal()),
            _ => signal().and_then(|()| wait()),
        }
    }
}

impl MappedSlots {
    fn new(memory: &File, ranks: usize) -> io::Result<Self> {
        let bytes = ranks * SLOTS_PER_RANK * SLOT_ELEMENTS * size_of::<f32>();
        let length = NonZeroUsize::new(bytes).expect("a group has a rank");
        let map = || {
            // Every rank sets the same length, so none takes anything away from another.
            memory.set_len(bytes as u64)?;
            let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
            // SAFETY: the kernel chooses addresses that are not in use.
            let start = unsafe { mmap(None, length, access, MapFlags::MAP_SHARED, memory, 0) }?;
            io::Result::Ok(start.cast::<f32>())
        };
        let start = map().map_err(|error| {
            io::Error::other(format!(
                "cannot map the shared memory of the split model: {error}"
            ))
        })?;
        Ok(Self {
            start,
            bytes,
            current: 0,
        })
    }

    /// The slot of a rank in the current round.
    fn slot_of(&self, rank: usize) -> *mut f32 {
        let slot = rank * SLOTS_PER_RANK + self.current;
        self.start.as_ptr().wrapping_add(slot * SLOT_ELEMENTS)
    }
}

impl Drop for MappedSlots {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no slice of it outlives a round.
        let _ = unsafe { munmap(self.start.cast(), self.bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::numbers;

    fn group(size: usize) -> Vec<SharedMemoryAllReduce> {
        let memory = tempfile::tempfile().unwrap();
        let (first, others): (Vec<_>, Vec<_>) =
            (1..size).map(|_| UnixStream::pair().unwrap()).unzip();
        let sockets = [first]
            .into_iter()
            .chain(others.into_iter().map(|socket| vec![socket]));
        let member = |(rank, sockets)| {
            SharedMemoryAllReduce::new(rank, size, memory.try_clone().unwrap(), sockets)
        };
        sockets.enumerate().map(member).collect()
    }

    #[test]
    fn every_rank_gets_the_sum_in_the_order_of_the_ranks() {
        let counts = [
            1,
            ALL_REDUCE_ELEMENTS_PER_TASK + 1,
            0,
            SLOT_ELEMENTS + 5,
            7168,
        ];
        let parts = [1, 2, 3].map(|seed| numbers(SLOT_ELEMENTS + 10, seed));
        let [a, b, c] = &parts;
        let expected: Vec<f32> = (0..a.len()).map(|at| a[at] + b[at] + c[at]).collect();
        std::thread::scope(|scope| {
            for (member, part) in group(3).into_iter().zip(&parts) {
                let expected = &expected;
                scope.spawn(move || {
                    // Each call begins elsewhere, so that numbers left from an earlier one are wrong.
                    for (start, count) in counts.into_iter().enumerate() {
                        let mut sums = part[start..][..count].to_vec();
                        member.sum_in_place(&mut sums).unwrap();
                        assert!(sums == expected[start..][..count], "{count} numbers");
                    }
                });
            }
        });
    }

    #[test]
    fn a_rank_that_is_gone_is_an_error_instead_of_a_wait() {
        for gone in 0..2 {
            let mut members = group(2);
            members.remove(gone);
            let error = members[0].sum_in_place(&mut [1.0]).unwrap_err();
            assert!(error.to_string().contains("is gone"), "{error}");
        }
    }
}
