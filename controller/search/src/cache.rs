//! An LRU cache for the ranges that were read from the segments of all indexes, up to a limit in bytes, and for their
//! open files.

use std::any::{Any, TypeId};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use izar_common::seal::file::SealedFile;
use moka::policy::EvictionPolicy;

/// The most open files, or an eighth of the process's limit. 20 million passages have about 120.
const MAX_OPEN_SEGMENT_FILES: u64 = 256;

/// The memory of an entry besides its value.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 320;

/// A handle to the cache. Cheap to clone.
#[derive(Clone)]
pub struct SegmentCache {
    ranges: moka::sync::Cache<SegmentCacheKey, SegmentCacheValue>,
    files: moka::sync::Cache<u128, Arc<SealedFile>>,
}

#[derive(PartialEq, Eq, Hash)]
struct SegmentCacheKey {
    file_id: u128,
    range: Range<usize>,
    /// What the range was parsed into.
    value_type: TypeId,
}

#[derive(Clone)]
struct SegmentCacheValue {
    value: Arc<dyn Any + Send + Sync>,
    memory_bytes: usize,
}

impl SegmentCache {
    pub fn new(max_bytes: u64) -> Self {
        let weigh = |_: &SegmentCacheKey, cached: &SegmentCacheValue| {
            u32::try_from(cached.memory_bytes + CACHE_ENTRY_OVERHEAD_BYTES).unwrap_or(u32::MAX)
        };
        Self {
            ranges: moka::sync::Cache::builder()
                .max_capacity(max_bytes)
                .weigher(weigh)
                .eviction_policy(EvictionPolicy::lru())
                .support_invalidation_closures()
                .build(),
            files: moka::sync::Cache::builder()
                .max_capacity(
                    MAX_OPEN_SEGMENT_FILES.min(izar_common::descriptors::open_file_limit() / 8),
                )
                .eviction_policy(EvictionPolicy::lru())
                .build(),
        }
    }

    /// Frees what was evicted or invalidated, and returns the bytes that remain.
    pub fn trim(&self) -> u64 {
        self.files.run_pending_tasks();
        self.ranges.run_pending_tasks();
        self.ranges.weighted_size()
    }

    /// Returns the cached value of a range, or calls `load`, which returns a value with its bytes of memory.
    pub(crate) fn get_or_load<T: Any + Send + Sync>(
        &self,
        file_id: u128,
        range: Range<usize>,
        load: impl FnOnce() -> io::Result<(T, usize)>,
    ) -> io::Result<Arc<T>> {
        let key = SegmentCacheKey {
            file_id,
            range,
            value_type: TypeId::of::<T>(),
        };
        if let Some(cached) = self.ranges.get(&key) {
            return Ok(cached.value.downcast().expect("the key has the type"));
        }
        let (value, memory_bytes) = load()?;
        let value = Arc::new(value);
        let cached = SegmentCacheValue {
            value: value.clone(),
            memory_bytes,
        };
        self.ranges.insert(key, cached);
        Ok(value)
    }

    pub(crate) fn get_or_open(
        &self,
        file_id: u128,
        open: impl FnOnce() -> io::Result<SealedFile>,
    ) -> io::Result<Arc<SealedFile>> {
        if let Some(opened) = self.files.get(&file_id) {
            return Ok(opened);
        }
        let opened = Arc::new(open()?);
        self.files.insert(file_id, opened.clone());
        Ok(opened)
    }

    pub(crate) fn invalidate(&self, file_id: u128) {
        self.files.invalidate(&file_id);
        self.ranges
            .invalidate_entries_if(move |key, _| key.file_id == file_id)
            .expect("the cache supports closures");
    }
}
