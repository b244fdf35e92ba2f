//! Reads ranges of a segment's sealed file, and remembers whether it is damaged.

use std::any::Any;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use izar_common::seal::DataKey;
use izar_common::seal::file::SealedFile;

use crate::cache::SegmentCache;

/// `EIO`, which a bad sector gives. It has no [`ErrorKind`].
const EIO_ERRNO: i32 = 5;

/// How much [`SegmentFile::verify`] reads at once.
const VERIFY_CHUNK_BYTES: usize = 1 << 20;

pub struct SegmentFile {
    pub path: PathBuf,
    id: u128,
    key: DataKey,
    cache: SegmentCache,
    is_damaged: AtomicBool,
}

impl SegmentFile {
    /// Does not touch the disk.
    pub fn new(id: u128, path: PathBuf, key: DataKey, cache: SegmentCache) -> Self {
        Self {
            path,
            id,
            key,
            cache,
            is_damaged: AtomicBool::new(false),
        }
    }

    /// Reads past the cache.
    pub fn read_uncached(&self, range: Range<usize>) -> io::Result<Vec<u8>> {
        let open = || SealedFile::open(std::fs::File::open(&self.path)?, &self.key);
        self.cache
            .get_or_open(self.id, open)
            .and_then(|file| file.read(range.start as u64, range.len() as u64))
            .inspect_err(|error| self.record_if_damage(error))
    }

    /// Reads through the cache.
    pub fn read_cached(&self, range: Range<usize>) -> io::Result<Arc<[u8]>> {
        let load = || {
            Ok((
                Arc::<[u8]>::from(self.read_uncached(range.clone())?),
                range.len(),
            ))
        };
        self.get_or_load(&range, load).map(Arc::unwrap_or_clone)
    }

    /// Caches what `load` makes of a range. It also returns the value's bytes of memory.
    pub fn get_or_load<T: Any + Send + Sync>(
        &self,
        range: &Range<usize>,
        load: impl FnOnce() -> io::Result<(T, usize)>,
    ) -> io::Result<Arc<T>> {
        self.cache.get_or_load(self.id, range.clone(), load)
    }

    /// Reads all `len` bytes of the file, to find damage.
    pub fn verify(&self, len: usize) {
        for start in (0..len).step_by(VERIFY_CHUNK_BYTES) {
            if self
                .read_uncached(start..len.min(start + VERIFY_CHUNK_BYTES))
                .is_err()
            {
                return;
            }
        }
    }

    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Removes all of the file from the cache.
    pub fn evict_from_cache(&self) {
        self.cache.invalidate(self.id);
    }

    fn record_if_damage(&self, error: &io::Error) {
        use ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        let is_damage = matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
            || error.raw_os_error() == Some(EIO_ERRNO);
        if is_damage && !self.is_damaged.swap(true, Ordering::Relaxed) {
            log::warn!(path:% = self.path.display(), error:%; "a file of a search index is damaged; indexing its documents again");
            izar_common::incidents::record_damage(&self.path);
        }
    }
}

impl std::fmt::Debug for SegmentFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

/// Adds a section to the content of a file, and returns its range.
pub fn append_section(content: &mut Vec<u8>, section: &[u8]) -> Range<usize> {
    content.extend_from_slice(section);
    content.len() - section.len()..content.len()
}
