//! Garbage collection: removes files that nobody needs any more, but never one that is being added or read.
//!
//! Whoever adds files before they are registered as needed has a [`BlobSweepPauseGuard`] meanwhile. A sweep first lists the
//! existing files and only then asks which are needed, so files that are added during a sweep are safe.

use std::io;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use super::BlobStore;
use super::check::DAMAGED_BLOB_SUFFIX;
use super::sparse::PIECE_LIST_SUFFIX;
use crate::id::Hash;

/// No file is removed while this exists.
#[derive(Debug)]
pub struct BlobSweepPauseGuard {
    _read_guard: OwnedRwLockReadGuard<()>,
}

/// The files that were in a store when a sweep began. Nobody gets a [`BlobSweepPauseGuard`] while it exists.
#[derive(Debug)]
pub struct BlobSweep {
    store: BlobStore,
    hashes: Vec<Hash>,
    _write_guard: OwnedRwLockWriteGuard<()>,
}

/// What a sweep removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BlobSweepStats {
    pub files: u64,
    pub bytes: u64,
}

impl BlobStore {
    /// Keeps every file until the returned guard is dropped.
    pub async fn block_sweeps(&self) -> BlobSweepPauseGuard {
        BlobSweepPauseGuard {
            _read_guard: self.0.sweep_lock.clone().read_owned().await,
        }
    }

    /// Starts a sweep. Returns `None` if somebody blocks sweeps; try again later. Blocks on disk I/O.
    pub fn start_sweep(&self) -> io::Result<Option<BlobSweep>> {
        let Ok(write_guard) = self.0.sweep_lock.clone().try_write_owned() else {
            return Ok(None);
        };
        let mut hashes = Vec::new();
        for entry in std::fs::read_dir(&self.0.dir)? {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            // A partial or damaged file is removed together with its hash.
            hashes.extend(
                name.trim_end_matches(PARTIAL_BLOB_SUFFIX)
                    .trim_end_matches(DAMAGED_BLOB_SUFFIX)
                    .trim_end_matches(PIECE_LIST_SUFFIX)
                    .parse::<Hash>()
                    .ok(),
            );
        }
        hashes.sort_unstable();
        hashes.dedup();
        Ok(Some(BlobSweep {
            store: self.clone(),
            hashes,
            _write_guard: write_guard,
        }))
    }
}

/// The extension of a file that has not arrived completely.
pub(super) const PARTIAL_BLOB_SUFFIX: &str = ".partial";

impl BlobSweep {
    /// Removes every file of the sweep that is not `needed`, and what was derived from it. Blocks on disk I/O.
    pub fn keep_only(self, needed: impl Fn(&Hash) -> bool) -> io::Result<BlobSweepStats> {
        let mut removed = BlobSweepStats::default();
        for hash in self.hashes.iter().filter(|hash| !needed(hash)) {
            for path in [
                self.store.path(hash),
                self.store.partial_path(hash),
                self.store.damaged_path(hash),
                self.store.piece_list_path(hash),
            ] {
                match std::fs::metadata(&path) {
                    Ok(file) => removed.bytes += file.len(),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(error),
                }
                std::fs::remove_file(&path)?;
            }
            self.store.intact_files().remove(hash);
            removed.files += 1;
        }
        for file in self.store.derived_files()? {
            if needed(&file.source) {
                continue;
            }
            match std::fs::remove_file(&file.path) {
                Ok(()) => removed.bytes += file.bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_unneeded_files_are_removed_and_none_while_the_store_is_held() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let kept = store.add_bytes(b"kept").unwrap();
        let old = store.add_bytes(b"old").unwrap();
        let half = crate::blob::hash(b"half");
        std::fs::write(store.partial_path(&half), "ha").unwrap();
        std::fs::write(dir.path().join("notes.txt"), "not a blob").unwrap();

        let hold = store.block_sweeps().await;
        assert!(
            store.start_sweep().unwrap().is_none(),
            "somebody is bringing files"
        );
        drop(hold);

        let sweep = store.start_sweep().unwrap().unwrap();
        let late = store.add_bytes(b"came during the sweep").unwrap();
        let removed = sweep.keep_only(|hash| *hash == kept).unwrap();
        assert_eq!(removed, BlobSweepStats { files: 2, bytes: 5 });
        assert!(
            store.has(&kept)
                && store.has(&late)
                && !store.has(&old)
                && !store.partial_path(&half).exists()
        );
        assert!(dir.path().join("notes.txt").exists());
        assert!(store.start_sweep().unwrap().is_some(), "the sweep is over");
    }
}
