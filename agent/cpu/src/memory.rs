//! Memory for weights, KV caches and activations.
//!
//! Weights and KV caches use huge pages if the system provides them. A step reads all weights once. With pages of 4
//! KiB, a core spends as much time on TLB misses as on reading; with 2 MiB, a single stream reads almost at the
//! memory's full speed. Most matrices are smaller than a huge page, so many of them share an arena.
//!
//! Activations reuse the memory of earlier operations, because fresh memory from the system would
//! cost a tenth of a step.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::cell::{Cell, RefCell};
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use half::f16;
use half::vec::HalfBitsVecExt;

use super::isa::{F32Lanes, LANES};
use super::pool;

/// The size of a huge page.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The size of the arenas that buffers are allocated from.
const ARENA_BYTES: usize = 32 << 20;

/// The alignment of buffers.
const CACHE_LINE_BYTES: usize = 64;

/// Starts at a cache line, so that no vector in it lies across two.
#[derive(Debug, Clone, Copy)]
#[repr(C, align(64))]
pub struct CacheAligned<T>(pub T);

/// A vector that fills a cache line.
pub type CacheAlignedF32Lanes = CacheAligned<F32Lanes>;

pub fn as_bytes(vectors: &[CacheAlignedF32Lanes]) -> &[u8] {
    // SAFETY: a vector consists of its floats, without padding, and any bits are integers.
    unsafe { std::slice::from_raw_parts(vectors.as_ptr().cast(), size_of_val(vectors)) }
}

pub fn as_words(vectors: &[CacheAlignedF32Lanes]) -> &[i16] {
    // SAFETY: as above.
    unsafe { std::slice::from_raw_parts(vectors.as_ptr().cast(), size_of_val(vectors) / 2) }
}

/// Memory that consists of whole huge pages, unless it is [`HugePageArena::exact`].
#[derive(Debug)]
struct HugePageArena {
    base: NonNull<u8>,
    layout: Layout,
}

// SAFETY: an arena only owns its memory. `HugePageBuffer` controls the access to its parts.
unsafe impl Send for HugePageArena {}
// SAFETY: as above.
unsafe impl Sync for HugePageArena {}

impl HugePageArena {
    fn new(bytes: usize) -> Self {
        Self::aligned(bytes.next_multiple_of(HUGE_PAGE_BYTES), HUGE_PAGE_BYTES)
    }

    /// An arena for exactly one buffer. A memory checker sees only accesses that leave their allocation.
    fn exact(bytes: usize) -> Self {
        Self::aligned(bytes, CACHE_LINE_BYTES)
    }

    fn aligned(bytes: usize, alignment: usize) -> Self {
        let layout =
            Layout::from_size_align(bytes.max(1), alignment).expect("sizes fit an address space");
        // SAFETY: the size is not zero.
        let base = unsafe { alloc(layout) };
        let Some(base) = NonNull::new(base) else {
            handle_alloc_error(layout)
        };
        // SAFETY: the pages were just allocated and contain nothing.
        unsafe { advise_huge_pages(base, layout.size()) };
        Self { base, layout }
    }
}

impl Drop for HugePageArena {
    fn drop(&mut self) {
        // SAFETY: it was allocated with this layout, and all buffers have been dropped.
        unsafe { dealloc(self.base.as_ptr(), self.layout) }
    }
}

/// A part of an arena, with exclusive access to its bytes.
#[derive(Debug)]
pub struct HugePageBuffer {
    start: NonNull<u8>,
    bytes: usize,
    /// Keeps the memory alive.
    _arena: Arc<HugePageArena>,
}

// SAFETY: no other buffer has the same bytes.
unsafe impl Send for HugePageBuffer {}
// SAFETY: as above.
unsafe impl Sync for HugePageBuffer {}

impl HugePageBuffer {
    /// Returns zeroed memory that starts at a cache line.
    pub fn zeroed(bytes: usize) -> Self {
        // Only the build profiles for checks have debug assertions.
        let (arena, at) = if cfg!(debug_assertions) {
            (Arc::new(HugePageArena::exact(bytes)), 0)
        } else if bytes > ARENA_BYTES / 4 {
            (Arc::new(HugePageArena::new(bytes)), 0)
        } else {
            bump_allocate(bytes)
        };
        // SAFETY: the buffer is inside the arena, and no other buffer overlaps it.
        let start = unsafe { arena.base.add(at) };
        // SAFETY: as above, and these bytes need not be initialized.
        let uninitialized = unsafe {
            std::slice::from_raw_parts_mut(start.cast::<MaybeUninit<u8>>().as_ptr(), bytes)
        };
        // The first write to a page costs more than filling it, so all threads take part.
        pool::for_each_chunk(uninitialized, HUGE_PAGE_BYTES, |_, chunk| {
            chunk.fill(MaybeUninit::new(0));
        });
        Self {
            start,
            bytes,
            _arena: arena,
        }
    }
}

impl Deref for HugePageBuffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: the arena is alive, the bytes are initialized, and changing them requires a unique reference.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.bytes) }
    }
}

impl DerefMut for HugePageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.bytes) }
    }
}

/// Allocates a buffer from the current arena, or from a new one if it is full. Only its buffers keep an arena alive.
fn bump_allocate(bytes: usize) -> (Arc<HugePageArena>, usize) {
    static CURRENT_HUGE_PAGE_ARENA: Mutex<(Weak<HugePageArena>, usize)> =
        Mutex::new((Weak::new(), 0));
    let mut current = CURRENT_HUGE_PAGE_ARENA
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let arena = current
        .0
        .upgrade()
        .filter(|arena| current.1 + bytes <= arena.layout.size());
    let arena = arena.unwrap_or_else(|| {
        let arena = Arc::new(HugePageArena::new(ARENA_BYTES));
        *current = (Arc::downgrade(&arena), 0);
        arena
    });
    let at = current.1;
    current.1 = (at + bytes).next_multiple_of(CACHE_LINE_BYTES);
    (arena, at)
}

/// Requests huge pages for memory that has been allocated but not used yet. Errors are ignored:
/// normal pages are only slower.
///
/// # Safety
/// The memory belongs to the caller.
unsafe fn advise_huge_pages(start: NonNull<u8>, bytes: usize) {
    #[cfg(target_os = "linux")]
    {
        let page_offset = start.as_ptr().align_offset(4096);
        if let Some(rest) = bytes.checked_sub(page_offset) {
            // SAFETY: the caller owns these pages, and the advice does not change their content.
            let advice = nix::sys::mman::MmapAdvise::MADV_HUGEPAGE;
            let _ = unsafe {
                nix::sys::mman::madvise(start.add(page_offset).cast(), rest / 4096 * 4096, advice)
            };
        }
    }
}

/// A number whose vectors of zeros the allocator provides without writing them.
pub trait ZeroAllocated: Sized {
    fn allocate_zeros(count: usize) -> Vec<Self>;
}

impl ZeroAllocated for f32 {
    fn allocate_zeros(count: usize) -> Vec<Self> {
        vec![0.0; count]
    }
}

impl ZeroAllocated for u64 {
    fn allocate_zeros(count: usize) -> Vec<Self> {
        vec![0; count]
    }
}

impl ZeroAllocated for f16 {
    fn allocate_zeros(count: usize) -> Vec<Self> {
        // `vec!` writes each element, unless it has a primitive type.
        vec![0_u16; count].reinterpret_into()
    }
}

/// Returns a vector of zeros, on huge pages where it covers whole ones. A large one takes memory only as it is
/// written, so a KV cache of many GiB delays no start.
pub fn zeros<T: ZeroAllocated>(count: usize) -> Vec<T> {
    let mut out = T::allocate_zeros(count);
    if let Some(first) = NonNull::new(out.as_mut_ptr()) {
        // SAFETY: the vector owns this memory, which has not been used yet.
        unsafe { advise_huge_pages(first.cast(), count * size_of::<T>()) };
    }
    out
}

/// The maximum number of free buffers that a thread keeps for reuse, unless [`set_reuse_budget`] allows more.
const MAX_REUSABLE_BUFFERS_PER_THREAD: usize = 16;

/// The bytes that one task of [`parallel_resize`] fills.
const FILL_BYTES_PER_TASK: usize = 64 << 10;

/// Memory for the duration of one operation, with arbitrary values. Its thread reuses it for the next one.
pub struct ScratchBuffer {
    vectors: Vec<CacheAlignedF32Lanes>,
    count: usize,
}

thread_local! {
    /// Holds as many scratch buffers as were in use at the same time.
    static FREE_SCRATCH_BUFFERS: RefCell<Vec<Vec<CacheAlignedF32Lanes>>> = const { RefCell::new(Vec::new()) };
    static FREE_BUFFERS: RefCell<Vec<Vec<f32>>> = const { RefCell::new(Vec::new()) };
    static BUFFER_REUSE_BUDGET_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Returns a buffer of `count` arbitrary values, reusing a free one if possible. The caller must write all of them.
pub fn take_buffer(count: usize) -> Vec<f32> {
    let fitting = FREE_BUFFERS.with_borrow_mut(|free_buffers| {
        let fitting = free_buffers
            .iter()
            .enumerate()
            .filter(|(_, buffer)| buffer.capacity() >= count);
        let best = fitting
            .min_by_key(|(_, buffer)| (buffer.len() != count, buffer.capacity()))
            .map(|(at, _)| at);
        best.map(|at| free_buffers.swap_remove(at))
    });
    let mut buffer = fitting.unwrap_or_default();
    parallel_resize(&mut buffer, count, 0.0);
    buffer
}

/// Like [`Vec::resize`], on all threads.
pub fn parallel_resize<T: Copy + Send + Sync>(vector: &mut Vec<T>, count: usize, value: T) {
    let added = count.saturating_sub(vector.len());
    let chunk_len = FILL_BYTES_PER_TASK / size_of::<T>();
    if added <= chunk_len {
        return vector.resize(count, value);
    }
    vector.reserve(added);
    pool::for_each_chunk(
        &mut vector.spare_capacity_mut()[..added],
        chunk_len,
        |_, items| {
            items.fill(MaybeUninit::new(value));
        },
    );
    // SAFETY: all added items were just written.
    unsafe { vector.set_len(count) };
}

impl ScratchBuffer {
    pub fn new(count: usize) -> Self {
        let mut vectors = FREE_SCRATCH_BUFFERS
            .with_borrow_mut(Vec::pop)
            .unwrap_or_default();
        if vectors.capacity() < count {
            // Growing would copy the old values. The next step probably needs a little more.
            vectors = Vec::with_capacity(2 * count);
        }
        if vectors.len() < count {
            parallel_resize(&mut vectors, count, CacheAligned([0.0; LANES]));
        }
        Self { vectors, count }
    }

    /// Creates a buffer with at least `count` floats; see [`ScratchBuffer::floats`].
    pub fn with_floats(count: usize) -> Self {
        Self::new(count.div_ceil(LANES))
    }

    pub fn floats(&mut self) -> &mut [f32] {
        // SAFETY: an `CacheAlignedF32Lanes` consists of its floats, without padding.
        unsafe { std::slice::from_raw_parts_mut(self.as_mut_ptr().cast(), self.count * LANES) }
    }
}

impl Deref for ScratchBuffer {
    type Target = [CacheAlignedF32Lanes];
    fn deref(&self) -> &[CacheAlignedF32Lanes] {
        &self.vectors[..self.count]
    }
}

impl DerefMut for ScratchBuffer {
    fn deref_mut(&mut self) -> &mut [CacheAlignedF32Lanes] {
        &mut self.vectors[..self.count]
    }
}

impl Drop for ScratchBuffer {
    fn drop(&mut self) {
        FREE_SCRATCH_BUFFERS.with_borrow_mut(|all| all.push(std::mem::take(&mut self.vectors)));
    }
}

/// Keeps a buffer that is no longer needed, for reuse by later operations.
pub fn recycle_buffer(buffer: Vec<f32>) {
    FREE_BUFFERS.with_borrow_mut(|free_buffers| {
        free_buffers.push(buffer);
        while free_buffers.len() > MAX_REUSABLE_BUFFERS_PER_THREAD
            && bytes_of(free_buffers) > BUFFER_REUSE_BUDGET_BYTES.get()
        {
            let smallest = (0..free_buffers.len()).min_by_key(|at| free_buffers[*at].capacity());
            free_buffers.swap_remove(smallest.expect("there are spares"));
        }
    });
}

/// Drops this thread's free buffers, and lets it keep any number of them from now on, up to `bytes` in all. A training
/// pass frees hundreds, and the next one needs them again.
pub fn set_reuse_budget(bytes: usize) {
    BUFFER_REUSE_BUDGET_BYTES.set(bytes);
    FREE_BUFFERS.take();
}

/// The bytes that this thread keeps for later operations.
pub fn free_buffer_bytes() -> usize {
    FREE_BUFFERS.with_borrow(|free_buffers| bytes_of(free_buffers))
}

fn bytes_of(free_buffers: &[Vec<f32>]) -> usize {
    free_buffers.iter().map(Vec::capacity).sum::<usize>() * size_of::<f32>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_zero_aligned_and_apart() {
        let sizes = [
            1,
            64,
            1000,
            3 << 20,
            ARENA_BYTES / 4,
            ARENA_BYTES / 4 + 1,
            5,
        ];
        let mut pieces = sizes.map(HugePageBuffer::zeroed);
        for (i, piece) in pieces.iter_mut().enumerate() {
            assert!(
                piece.iter().all(|byte| *byte == 0)
                    && piece.as_ptr().align_offset(CACHE_LINE_BYTES) == 0
            );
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
        let first = take_buffer(1000);
        let at = first.as_ptr();
        recycle_buffer(first);
        let small = take_buffer(10);
        assert_eq!((small.as_ptr(), small.len()), (at, 10));
        recycle_buffer(small);
        (0..40).for_each(|_| recycle_buffer(vec![1.0; 4]));
        let again = take_buffer(1000);
        let new = take_buffer(5000);
        assert_eq!((again.as_ptr(), new.len()), (at, 5000));
    }

    #[test]
    fn zeros_are_as_many_as_wanted() {
        assert_eq!(zeros::<f16>(3 << 20), vec![f16::ZERO; 3 << 20]);
        assert!(zeros::<f32>(0).is_empty());
    }

    #[test]
    fn a_thread_keeps_more_vectors_only_up_to_its_limit() {
        let kept_of_100 = |bytes| {
            set_reuse_budget(bytes);
            (0..100).for_each(|_| recycle_buffer(vec![0.0; 256]));
            free_buffer_bytes()
        };
        assert_eq!(kept_of_100(50 << 10), 50 << 10);
        assert_eq!(kept_of_100(0), MAX_REUSABLE_BUFFERS_PER_THREAD << 10);
    }
}
