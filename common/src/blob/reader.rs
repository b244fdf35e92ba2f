//! Reads ranges of a file, whether it is in the store's folder or in an object store.

use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};

use super::BlobStore;
use crate::id::Hash;
use crate::read_at::ReadAt;

/// An object store that holds files in place of the folder. No method blocks.
pub trait RemoteBlobStore: Send + Sync {
    /// Returns `None` unless the object store has the whole file.
    fn open(&self, hash: &Hash) -> Option<Arc<dyn ReadAt>>;

    /// Whether new files move there, so that nodes need not copy them from each other.
    fn accepts_new_files(&self) -> bool;
}

impl BlobStore {
    /// Sets the object store that has the files that the folder lacks. Only the first call has an effect.
    pub fn set_remote(&self, remote: Weak<dyn RemoteBlobStore>) {
        self.0.remote.get_or_init(|| remote);
    }

    /// Opens a file, wherever it is. Blocks on disk I/O.
    pub fn reader(&self, hash: &Hash) -> io::Result<Arc<dyn ReadAt>> {
        match File::open(self.path(hash)) {
            Ok(file) => Ok(Arc::new(file)),
            Err(error) => self.open_remote(hash).ok_or(error),
        }
    }

    /// Whether the object store has a file.
    pub fn is_remote(&self, hash: &Hash) -> bool {
        self.open_remote(hash).is_some()
    }

    /// See [`RemoteBlobStore::accepts_new_files`].
    pub fn moves_files_to_remote(&self) -> bool {
        self.remote()
            .is_some_and(|remote| remote.accepts_new_files())
    }

    /// Like [`BlobStore::received_bytes`], but a file in the object store counts in full.
    pub fn available_bytes(&self, hash: &Hash) -> u64 {
        let remote = self.open_remote(hash).and_then(|file| file.length().ok());
        remote.unwrap_or_else(|| self.received_bytes(hash))
    }

    fn open_remote(&self, hash: &Hash) -> Option<Arc<dyn ReadAt>> {
        self.remote()?.open(hash)
    }

    fn remote(&self) -> Option<Arc<dyn RemoteBlobStore>> {
        self.0.remote.get()?.upgrade()
    }
}
