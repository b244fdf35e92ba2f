//! Memory for weights, caches and activations.
//!
//! Weights and caches use huge pages if the system provides them. A step reads all weights once.
//! With pages of 4 KiB, a core spends as much time on finding pages as on reading them; with 2 MiB,
//! a single stream reads almost at the memory's full speed. Most matrices are smaller than a huge
//! page, so many of them share a block.
//!
//! Activations reuse the memory of earlier operations, because fresh memory from the system would
//! cost a tenth of a step.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::cell::{Cell, RefCell};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::isa::{LANES, Lanes};
use super::pool;

/// The size of a huge page.
const PAGE: usize = 2 << 20;

/// The size of the blocks that pieces are cut from.
const BLOCK: usize = 32 << 20;

/// The alignment of pieces: a cache line.
const LINE: usize = 64;

/// Starts at a cache line, so that no vector in it lies across two.
#[derive(Debug, Clone, Copy)]
#[repr(C, align(64))]
pub struct Aligned<T>(pub T);

/// A vector that fills a cache line.
pub type Line = Aligned<Lanes>;

/// Memory that consists of whole huge pages, unless it is [`Block::exact`].
#[derive(Debug)]
struct Block {
    first: NonNull<u8>,
    layout: Layout,
}

// SAFETY: a block only owns its memory. `Memory` controls the access to its parts.
unsafe impl Send for Block {}
// SAFETY: as above.
unsafe impl Sync for Block {}

impl Block {
    fn new(bytes: usize) -> Self {
        Self::aligned(bytes.next_multiple_of(PAGE), PAGE)
    }

    /// A block for one piece. A memory checker sees only accesses that leave their allocation.
    fn exact(bytes: usize) -> Self {
        Self::aligned(bytes, LINE)
    }

    fn aligned(bytes: usize, alignment: usize) -> Self {
        let layout =
            Layout::from_size_align(bytes.max(1), alignment).expect("sizes fit an address space");
        // SAFETY: the size is not zero.
        let first = unsafe { alloc(layout) };
        let Some(first) = NonNull::new(first) else {
            handle_alloc_error(layout)
        };
        // SAFETY: the pages were just allocated and contain nothing.
        unsafe { advise(first, layout.size()) };
        Self { first, layout }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // SAFETY: it was allocated with this layout, and all pieces have been dropped.
        unsafe { dealloc(self.first.as_ptr(), self.layout) }
    }
}

/// A piece of a block, with exclusive access to its bytes.
#[derive(Debug)]
pub struct Memory {
    first: NonNull<u8>,
    bytes: usize,
    /// Keeps the memory alive.
    _block: Arc<Block>,
}

// SAFETY: no other piece has the same bytes.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    /// Returns zeroed memory that starts at a cache line.
    pub fn zeroed(bytes: usize) -> Self {
        // Only the profiles for checks have debug assertions.
        let (block, at) = if cfg!(debug_assertions) {
            (Arc::new(Block::exact(bytes)), 0)
        } else if bytes > BLOCK / 4 {
            (Arc::new(Block::new(bytes)), 0)
        } else {
            cut(bytes)
        };
        // SAFETY: the piece is inside the block, and no other piece has it.
        let first = unsafe {
            let first = block.first.add(at);
            first.write_bytes(0, bytes);
            first
        };
        Self {
            first,
            bytes,
            _block: block,
        }
    }
}

impl Deref for Memory {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: the block is alive, the bytes are initialized, and changing them requires a
        // unique reference.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.bytes) }
    }
}

impl DerefMut for Memory {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above.
        unsafe { std::slice::from_raw_parts_mut(self.first.as_ptr(), self.bytes) }
    }
}

/// Cuts a piece from the current block, or from a new one if it is full. Only its pieces keep a
/// block alive.
fn cut(bytes: usize) -> (Arc<Block>, usize) {
    static FILLED: Mutex<(Weak<Block>, usize)> = Mutex::new((Weak::new(), 0));
    let mut filled = FILLED.lock().unwrap_or_else(PoisonError::into_inner);
    let block = filled
        .0
        .upgrade()
        .filter(|block| filled.1 + bytes <= block.layout.size());
    let block = block.unwrap_or_else(|| {
        let block = Arc::new(Block::new(BLOCK));
        *filled = (Arc::downgrade(&block), 0);
        block
    });
    let at = filled.1;
    filled.1 = (at + bytes).next_multiple_of(LINE);
    (block, at)
}

/// Requests huge pages for memory that has been allocated but not used yet. Errors are ignored:
/// normal pages are only slower.
///
/// # Safety
/// The memory belongs to the caller.
unsafe fn advise(first: NonNull<u8>, bytes: usize) {
    #[cfg(target_os = "linux")]
    {
        let into = first.as_ptr().align_offset(4096);
        if let Some(rest) = bytes.checked_sub(into) {
            // SAFETY: the caller owns these pages, and the advice does not change their content.
            let advice = nix::sys::mman::MmapAdvise::MADV_HUGEPAGE;
            let _ = unsafe {
                nix::sys::mman::madvise(first.add(into).cast(), rest / 4096 * 4096, advice)
            };
        }
    }
}

/// Returns a vector of zeros, on huge pages where it covers whole ones.
pub fn zeros<T: Copy + Default>(count: usize) -> Vec<T> {
    let mut out: Vec<T> = Vec::with_capacity(count);
    if let Some(first) = NonNull::new(out.as_mut_ptr()) {
        // SAFETY: the vector owns this memory, which contains nothing yet.
        unsafe { advise(first.cast(), count * size_of::<T>()) };
    }
    out.resize(count, T::default());
    out
}

/// Most vectors that a thread keeps for later operations, unless it asks for more with [`keep`].
const SPARE: usize = 16;

/// The bytes that a thread fills at once.
const FILL_BYTES: usize = 64 << 10;

/// Memory for the length of one operation, with arbitrary values. Its thread keeps it for the next one.
pub struct Scratch {
    lines: Vec<Line>,
    count: usize,
}

thread_local! {
    /// As many as were in use at the same time.
    static SCRATCHES: RefCell<Vec<Vec<Line>>> = const { RefCell::new(Vec::new()) };
    static SPARES: RefCell<Vec<Vec<f32>>> = const { RefCell::new(Vec::new()) };
    static KEPT_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Returns a vector of `count` numbers with arbitrary values. The caller must write all of them.
pub fn room(count: usize) -> Vec<f32> {
    let fitting = SPARES.with_borrow_mut(|spares| {
        let fitting = spares
            .iter()
            .enumerate()
            .filter(|(_, spare)| spare.capacity() >= count);
        let best = fitting
            .min_by_key(|(_, spare)| (spare.len() != count, spare.capacity()))
            .map(|(at, _)| at);
        best.map(|at| spares.swap_remove(at))
    });
    let mut room = fitting.unwrap_or_default();
    resize(&mut room, count, 0.0);
    room
}

/// Like [`Vec::resize`], on all threads.
pub fn resize<T: Copy + Send + Sync>(vector: &mut Vec<T>, count: usize, value: T) {
    let (added, each) = (
        count.saturating_sub(vector.len()),
        FILL_BYTES / size_of::<T>(),
    );
    if added <= each {
        return vector.resize(count, value);
    }
    vector.reserve(added);
    pool::chunks(
        &mut vector.spare_capacity_mut()[..added],
        each,
        |_, items| {
            items.fill(std::mem::MaybeUninit::new(value));
        },
    );
    // SAFETY: all added items were just written.
    unsafe { vector.set_len(count) };
}

impl Scratch {
    pub fn new(count: usize) -> Self {
        let mut lines = SCRATCHES.with_borrow_mut(Vec::pop).unwrap_or_default();
        if lines.capacity() < count {
            // Growing would copy the old values. The next step probably needs a little more.
            lines = Vec::with_capacity(2 * count);
        }
        if lines.len() < count {
            resize(&mut lines, count, Aligned([0.0; LANES]));
        }
        Self { lines, count }
    }

    /// Has at least `count` [`Scratch::numbers`].
    pub fn of_numbers(count: usize) -> Self {
        Self::new(count.div_ceil(LANES))
    }

    pub fn numbers(&mut self) -> &mut [f32] {
        // SAFETY: a line consists of its numbers, without padding.
        unsafe { std::slice::from_raw_parts_mut(self.as_mut_ptr().cast(), self.count * LANES) }
    }
}

impl Deref for Scratch {
    type Target = [Line];
    fn deref(&self) -> &[Line] {
        &self.lines[..self.count]
    }
}

impl DerefMut for Scratch {
    fn deref_mut(&mut self) -> &mut [Line] {
        &mut self.lines[..self.count]
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        SCRATCHES.with_borrow_mut(|all| all.push(std::mem::take(&mut self.lines)));
    }
}

/// Keeps the memory of a vector that is no longer needed, for later operations.
pub fn spare(vector: Vec<f32>) {
    SPARES.with_borrow_mut(|spares| {
        spares.push(vector);
        while spares.len() > SPARE && bytes_of(spares) > KEPT_BYTES.get() {
            let smallest = (0..spares.len()).min_by_key(|at| spares[*at].capacity());
            spares.swap_remove(smallest.expect("there are spares"));
        }
    });
}

/// Frees this thread's vectors, and lets it keep any number of them from now on, up to these bytes in
/// all. A pass of training frees hundreds, and the next one needs them again.
pub fn keep(bytes: usize) {
    KEPT_BYTES.set(bytes);
    SPARES.take();
}

/// The bytes that this thread keeps for later operations.
pub fn kept() -> usize {
    SPARES.with_borrow(|spares| bytes_of(spares))
}

fn bytes_of(spares: &[Vec<f32>]) -> usize {
    spares.iter().map(Vec::capacity).sum::<usize>() * size_of::<f32>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_zero_aligned_and_apart() {
        let sizes = [1, 64, 1000, 3 << 20, BLOCK / 4, BLOCK / 4 + 1, 5];
        let mut pieces = sizes.map(Memory::zeroed);
        for (i, piece) in pieces.iter_mut().enumerate() {
            assert!(piece.iter().all(|byte| *byte == 0) && piece.as_ptr().align_offset(LINE) == 0);
            piece.fill(i as u8 + 1);
        }
        assert!(
            pieces
                .iter()
                .enumerate()
                .all(|(i, piece)| piece.iter().all(|byte| usize::from(*byte) == i + 1))
        );
        assert_eq!(pieces.iter().map(|p| p.len()).collect::<Vec<_>>(), sizes);
    }

    #[test]
    fn rooms_are_used_again() {
        let first = room(1000);
        let at = first.as_ptr();
        spare(first);
        let small = room(10);
        assert_eq!((small.as_ptr(), small.len()), (at, 10));
        spare(small);
        (0..40).for_each(|_| spare(vec![1.0; 4]));
        let (again, new) = (room(1000), room(5000));
        assert_eq!((again.as_ptr(), new.len()), (at, 5000));
    }

    #[test]
    fn zeros_are_as_many_as_wanted() {
        assert_eq!(zeros::<u16>(3 << 20), vec![0; 3 << 20]);
        assert!(zeros::<f32>(0).is_empty());
    }

    #[test]
    fn a_thread_keeps_more_vectors_only_up_to_its_limit() {
        let kept_of_100 = |bytes| {
            keep(bytes);
            (0..100).for_each(|_| spare(vec![0.0; 256]));
            kept()
        };
        assert_eq!(kept_of_100(50 << 10), 50 << 10);
        assert_eq!(kept_of_100(0), SPARE << 10);
    }
}
