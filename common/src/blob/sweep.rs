//! Removes files that nobody needs any more, but never one that is being added or read.
//!
//! Whoever adds files before they are registered as needed holds the store meanwhile. A sweep first
//! lists the existing files and only then asks which are needed, so files that are added during a
//! sweep are safe.

use std::io;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use super::Store;
use super::check::DAMAGED;
use super::sparse::PIECES;
use crate::id::Hash;

/// No file is removed while this exists.
#[derive(Debug)]
pub struct Hold {
    _shared: OwnedRwLockReadGuard<()>,
}

/// The files that were in a store when a sweep began. Nobody gets a [`Hold`] while it exists.
#[derive(Debug)]
pub struct Sweep {
    store: Store,
    found: Vec<Hash>,
    _alone: OwnedRwLockWriteGuard<()>,
}

/// What a sweep removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removed {
    pub files: u64,
    pub bytes: u64,
}

impl Store {
    /// Keeps every file until the hold is dropped.
    pub async fn hold(&self) -> Hold {
        Hold {
            _shared: self.0.held.clone().read_owned().await,
        }
    }

    /// Starts a sweep. Returns `None` if somebody holds the store; try again later. Blocks on disk
    /// I/O.
    pub fn sweep(&self) -> io::Result<Option<Sweep>> {
        let Ok(alone) = self.0.held.clone().try_write_owned() else {
            return Ok(None);
        };
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.0.dir)? {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            // A partial or damaged file is removed together with its hash.
            found.extend(
                name.trim_end_matches(PARTIAL)
                    .trim_end_matches(DAMAGED)
                    .trim_end_matches(PIECES)
                    .parse::<Hash>()
                    .ok(),
            );
        }
        found.sort_unstable();
        found.dedup();
        Ok(Some(Sweep {
            store: self.clone(),
            found,
            _alone: alone,
        }))
    }
}

/// The extension of a file that has not arrived completely.
pub(super) const PARTIAL: &str = ".partial";

impl Sweep {
    /// Removes every file of the sweep that is not `needed`. Blocks on disk I/O.
    pub fn keep_only(self, needed: impl Fn(&Hash) -> bool) -> io::Result<Removed> {
        let mut removed = Removed::default();
        for hash in self.found.iter().filter(|hash| !needed(hash)) {
            for path in [
                self.store.path(hash),
                self.store.partial(hash),
                self.store.damaged(hash),
                self.store.piece_list(hash),
            ] {
                match std::fs::metadata(&path) {
                    Ok(file) => removed.bytes += file.len(),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(error),
                }
                std::fs::remove_file(&path)?;
            }
            self.store.intact().remove(hash);
            removed.files += 1;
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
        let store = Store::open(dir.path()).unwrap();
        let (kept, old) = (
            store.add_bytes(b"kept").unwrap(),
            store.add_bytes(b"old").unwrap(),
        );
        let half = crate::blob::hash(b"half");
        std::fs::write(store.partial(&half), "ha").unwrap();
        std::fs::write(dir.path().join("notes.txt"), "not a blob").unwrap();

        let hold = store.hold().await;
        assert!(
            store.sweep().unwrap().is_none(),
            "somebody is bringing files"
        );
        drop(hold);

        let sweep = store.sweep().unwrap().unwrap();
        let late = store.add_bytes(b"came during the sweep").unwrap();
        let removed = sweep.keep_only(|hash| *hash == kept).unwrap();
        assert_eq!(removed, Removed { files: 2, bytes: 5 });
        assert!(
            store.has(&kept)
                && store.has(&late)
                && !store.has(&old)
                && !store.partial(&half).exists()
        );
        assert!(dir.path().join("notes.txt").exists());
        assert!(store.sweep().unwrap().is_some(), "the sweep is over");
    }
}
