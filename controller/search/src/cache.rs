//! Keeps recently used pieces of all indexes in memory, up to a limit in bytes, and their files open.

use std::any::{Any, TypeId};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use izar_common::seal::file::SealedFile;
use moka::policy::EvictionPolicy;

/// The most open files, or an eighth of the process's limit. 20 million passages have about 120.
const OPEN_FILES: u64 = 256;

/// The memory of an entry besides its value.
const ENTRY_BYTES: usize = 320;

/// A handle to the cache. Cheap to clone.
#[derive(Clone)]
pub struct Cache {
    pieces: moka::sync::Cache<Key, Piece>,
    files: moka::sync::Cache<u128, Arc<SealedFile>>,
}

/// A file, a range of it, and what that was parsed into.
type Key = (u128, Range<usize>, TypeId);

/// A value with its bytes of memory.
type Piece = (Arc<dyn Any + Send + Sync>, usize);

impl Cache {
    pub fn new(bytes: u64) -> Self {
        let weigh =
            |_: &Key, piece: &Piece| u32::try_from(piece.1 + ENTRY_BYTES).unwrap_or(u32::MAX);
        Self {
            pieces: moka::sync::Cache::builder()
                .max_capacity(bytes)
                .weigher(weigh)
                .eviction_policy(EvictionPolicy::lru())
                .support_invalidation_closures()
                .build(),
            files: moka::sync::Cache::builder()
                .max_capacity(OPEN_FILES.min(izar_common::descriptors::limit() / 8))
                .eviction_policy(EvictionPolicy::lru())
                .build(),
        }
    }

    /// Frees what was evicted or forgotten, and returns the bytes that remain.
    pub fn trim(&self) -> u64 {
        self.files.run_pending_tasks();
        self.pieces.run_pending_tasks();
        self.pieces.weighted_size()
    }

    /// `load` returns a value with its bytes of memory.
    pub(crate) fn piece<T: Any + Send + Sync>(
        &self,
        file: u128,
        range: Range<usize>,
        load: impl FnOnce() -> io::Result<(T, usize)>,
    ) -> io::Result<Arc<T>> {
        let key = (file, range, TypeId::of::<T>());
        if let Some((value, _)) = self.pieces.get(&key) {
            return Ok(value.downcast().expect("the key has the type"));
        }
        let (value, bytes) = load()?;
        let value = Arc::new(value);
        self.pieces.insert(key, (value.clone(), bytes));
        Ok(value)
    }

    pub(crate) fn file(
        &self,
        file: u128,
        open: impl FnOnce() -> io::Result<SealedFile>,
    ) -> io::Result<Arc<SealedFile>> {
        if let Some(opened) = self.files.get(&file) {
            return Ok(opened);
        }
        let opened = Arc::new(open()?);
        self.files.insert(file, opened.clone());
        Ok(opened)
    }

    pub(crate) fn forget(&self, file: u128) {
        self.files.invalidate(&file);
        self.pieces
            .invalidate_entries_if(move |key, _| key.0 == file)
            .expect("the cache supports closures");
    }
}
