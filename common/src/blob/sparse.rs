//! A partial file whose pieces arrive in any order. The caller checks their hashes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use tokio::sync::OwnedMutexGuard;

use super::BlobStore;
use super::transfer::blocking_io;
use crate::id::Hash;

pub(super) const PIECE_LIST_SUFFIX: &str = ".pieces";

/// A partial file that is written by offset. Nobody else fetches the file while this exists. All methods block on disk
/// I/O.
pub struct RandomAccessBlobWriter {
    store: BlobStore,
    hash: Hash,
    file: File,
    _fetch_guard: OwnedMutexGuard<()>,
}

impl BlobStore {
    /// Waits for other fetches of a file, and opens what they left. `None` if the file is complete.
    pub async fn open_sparse(
        &self,
        hash: Hash,
        bytes: u64,
    ) -> io::Result<Option<RandomAccessBlobWriter>> {
        let fetch_guard = self.fetch_lock(&hash).lock_owned().await;
        let store = self.clone();
        blocking_io(move || {
            if store.has(&hash) {
                return Ok(None);
            }
            let path = store.partial_path(&hash);
            store.check_free_space(bytes.saturating_sub(store.allocated_bytes(&hash)))?;

            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            if file.metadata()?.len() > bytes {
                file.set_len(bytes)?;
            }
            Ok(Some(RandomAccessBlobWriter {
                store,
                hash,
                file,
                _fetch_guard: fetch_guard,
            }))
        })
        .await
    }

    /// Where the hashes of a file's pieces may be kept. A sweep removes them with the file.
    pub fn piece_list_path(&self, hash: &Hash) -> PathBuf {
        self.0.dir.join(format!("{hash}{PIECE_LIST_SUFFIX}"))
    }
}

impl RandomAccessBlobWriter {
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    pub fn write(&self, piece: &[u8], offset: u64) -> io::Result<()> {
        // Other writers may fill this disk meanwhile.
        self.store.check_free_space(piece.len() as u64)?;
        self.file.write_all_at(piece, offset)
    }

    /// Publishes the file under its hash. Every piece must have been checked.
    pub fn complete(&self) -> io::Result<()> {
        self.store
            .publish(&self.store.partial_path(&self.hash), &self.hash)
    }
}
