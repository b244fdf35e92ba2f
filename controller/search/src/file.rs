//! Reads ranges of a segment's sealed file, and remembers whether it is damaged.

use std::any::Any;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use izar_common::seal::DataKey;
use izar_common::seal::file::SealedFile;

use crate::cache::Cache;

/// `EIO`, which a bad sector gives. It has no [`ErrorKind`].
const MEDIA_ERROR: i32 = 5;

/// How much a check reads at once.
const CHECK_BYTES: usize = 1 << 20;

pub struct File {
    pub path: PathBuf,
    id: u128,
    key: DataKey,
    cache: Cache,
    is_damaged: AtomicBool,
}

impl File {
    /// Does not touch the disk.
    pub fn new(id: u128, path: PathBuf, key: DataKey, cache: Cache) -> Self {
        Self {
            path,
            id,
            key,
            cache,
            is_damaged: AtomicBool::new(false),
        }
    }

    /// Reads past the cache.
    pub fn read(&self, range: Range<usize>) -> io::Result<Vec<u8>> {
        let open = || SealedFile::open(std::fs::File::open(&self.path)?, &self.key);
        self.cache
            .file(self.id, open)
            .and_then(|file| file.read(range.start as u64, range.len() as u64))
            .inspect_err(|error| self.note(error))
    }

    /// Reads through the cache.
    pub fn bytes(&self, range: Range<usize>) -> io::Result<Arc<[u8]>> {
        let load = || Ok((Arc::<[u8]>::from(self.read(range.clone())?), range.len()));
        self.cached(&range, load).map(Arc::unwrap_or_clone)
    }

    /// Caches what `load` makes of a range. It also returns the value's bytes of memory.
    pub fn cached<T: Any + Send + Sync>(
        &self,
        range: &Range<usize>,
        load: impl FnOnce() -> io::Result<(T, usize)>,
    ) -> io::Result<Arc<T>> {
        self.cache.piece(self.id, range.clone(), load)
    }

    /// Reads all of its `bytes`, to find damage.
    pub fn check(&self, bytes: usize) {
        for start in (0..bytes).step_by(CHECK_BYTES) {
            if self.read(start..bytes.min(start + CHECK_BYTES)).is_err() {
                return;
            }
        }
    }

    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Takes all of it out of the cache.
    pub fn forget(&self) {
        self.cache.forget(self.id);
    }

    fn note(&self, error: &io::Error) {
        use ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        let is_damage = matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
            || error.raw_os_error() == Some(MEDIA_ERROR);
        if is_damage && !self.is_damaged.swap(true, Ordering::Relaxed) {
            log::warn!(path:% = self.path.display(), error:%; "a file of a search index is damaged; indexing its documents again");
            izar_common::incidents::damaged(&self.path);
        }
    }
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

/// Adds a section to the content of a file, and returns its range.
pub fn append(content: &mut Vec<u8>, section: &[u8]) -> Range<usize> {
    content.extend_from_slice(section);
    content.len() - section.len()..content.len()
}
