//! A partial file whose pieces arrive in any order. Its user checks their hashes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use tokio::sync::OwnedMutexGuard;

use super::Store;
use super::transfer::blocking;
use crate::id::Hash;

pub(super) const PIECES: &str = ".pieces";

/// Nobody else fetches the file while this exists. All methods block on disk I/O.
pub struct Sparse {
    store: Store,
    hash: Hash,
    file: File,
    _alone: OwnedMutexGuard<()>,
}

impl Store {
    /// Waits for other fetches of a file, and opens what they left. `None` if the file is complete.
    pub async fn sparse(&self, hash: Hash, bytes: u64) -> io::Result<Option<Sparse>> {
        let alone = self.fetch_lock(&hash).lock_owned().await;
        let store = self.clone();
        blocking(move || {
            if store.has(&hash) {
                return Ok(None);
            }
            let path = store.partial(&hash);
            store.check_room(bytes.saturating_sub(store.allocated(&hash)))?;

            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            if file.metadata()?.len() > bytes {
                file.set_len(bytes)?;
            }
            Ok(Some(Sparse {
                store,
                hash,
                file,
                _alone: alone,
            }))
        })
        .await
    }

    /// Where the hashes of a file's pieces may be kept. A sweep removes them with the file.
    pub fn piece_list(&self, hash: &Hash) -> PathBuf {
        self.0.dir.join(format!("{hash}{PIECES}"))
    }
}

impl Sparse {
    pub fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    pub fn write(&self, piece: &[u8], offset: u64) -> io::Result<()> {
        // Others write to this disk meanwhile.
        self.store.check_room(piece.len() as u64)?;
        self.file.write_all_at(piece, offset)
    }

    /// Gives the file its name. Every piece must have been checked.
    pub fn complete(&self) -> io::Result<()> {
        self.store.name(&self.store.partial(&self.hash), &self.hash)
    }
}
