//! Finds out which local files a store has already, without writing anything.
//!
//! A file is compared with the stored files of the same size, up to the first difference. So another model of the same
//! shape costs almost nothing, and a damaged copy is never mistaken for the original.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::{BlobStore, IO_PIECE_BYTES, Sha256Hasher, hash_file};
use crate::id::Hash;

impl BlobStore {
    /// The hash of each file that needs no copy. `on_progress` gets the bytes of the files that were found so far.
    pub(super) fn find_stored(
        &self,
        paths: &[PathBuf],
        on_progress: &dyn Fn(u64),
    ) -> anyhow::Result<Vec<Option<Hash>>> {
        let stored_sizes = self.file_sizes()?;
        let mut done = 0;
        let mut find = |path: &PathBuf| -> io::Result<Option<Hash>> {
            let bytes = path.metadata()?.len();
            let same_size = stored_sizes.iter().filter(|(_, size)| **size == bytes);
            let mut found = same_size
                .map(|(hash, _)| *hash)
                .find(|hash| self.has_intact(path, hash));
            if found.is_none() && self.moves_files_to_remote() {
                let (hash, _) = hash_file(path)?;
                // An operator repairs the object store by importing again.
                found = self.has_intact(path, &hash).then_some(hash);
            }
            done += found.map_or(0, |_| bytes);
            on_progress(done);
            Ok(found)
        };
        paths
            .iter()
            .map(|path| find(path).with_context(|| format!("read {}", path.display())))
            .collect()
    }

    /// Whether the file at `path` is stored under this hash. A stored file that cannot be read is not.
    fn has_intact(&self, path: &Path, hash: &Hash) -> bool {
        self.hash_if_equal(path, hash)
            .is_ok_and(|shared| shared == Some(*hash))
    }

    /// The hash of a local file, if it equals a stored one.
    fn hash_if_equal(&self, path: &Path, stored: &Hash) -> io::Result<Option<Hash>> {
        let file = File::open(path)?;
        let stored = self.reader(stored)?;
        let bytes = file.metadata()?.len();
        if bytes != stored.length()? {
            return Ok(None);
        }
        let mut local_piece = vec![0; IO_PIECE_BYTES];
        let mut stored_piece = vec![0; IO_PIECE_BYTES];
        let mut hasher = Sha256Hasher::default();
        for offset in (0..bytes).step_by(IO_PIECE_BYTES) {
            let length = (bytes - offset).min(IO_PIECE_BYTES as u64) as usize;
            file.read_exact_at(&mut local_piece[..length], offset)?;
            stored.read_range(&mut stored_piece[..length], offset)?;
            if local_piece[..length] != stored_piece[..length] {
                return Ok(None);
            }
            hasher.update(&local_piece[..length]);
        }
        Ok(Some(hasher.finish()))
    }
}
