//! Finds out which local files a store has already, without writing anything.
//!
//! A file is compared with the stored ones of its size, up to the first difference. So another model of the same
//! shape costs almost nothing, and a damaged copy never passes for the original.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::{Hasher, PIECE_BYTES, Store, hash_file};
use crate::id::Hash;

impl Store {
    /// The hash of each file that needs no copy. `report` gets the bytes of those that were found so far.
    pub(super) fn find_stored(
        &self,
        paths: &[PathBuf],
        report: &dyn Fn(u64),
    ) -> anyhow::Result<Vec<Option<Hash>>> {
        let stored = self.sizes()?;
        let mut done = 0;
        let mut find = |path: &PathBuf| -> io::Result<Option<Hash>> {
            let bytes = path.metadata()?.len();
            let alike = stored.iter().filter(|(_, size)| **size == bytes);
            let mut found = alike
                .map(|(hash, _)| *hash)
                .find(|hash| self.has_intact(path, hash));
            if found.is_none() && self.moves_files() {
                let (hash, _) = hash_file(path)?;
                // Importing again is how an operator mends the object store.
                found = self.has_intact(path, &hash).then_some(hash);
            }
            done += found.map_or(0, |_| bytes);
            report(done);
            Ok(found)
        };
        paths
            .iter()
            .map(|path| find(path).with_context(|| format!("read {}", path.display())))
            .collect()
    }

    /// Whether the file at `path` is stored under this hash. A stored file that cannot be read is not.
    fn has_intact(&self, path: &Path, hash: &Hash) -> bool {
        self.shared_hash(path, hash)
            .is_ok_and(|shared| shared == Some(*hash))
    }

    /// The hash of a local file, if it equals a stored one.
    fn shared_hash(&self, path: &Path, stored: &Hash) -> io::Result<Option<Hash>> {
        let (file, stored) = (File::open(path)?, self.reader(stored)?);
        let bytes = file.metadata()?.len();
        if bytes != stored.length()? {
            return Ok(None);
        }
        let (mut own, mut other) = (vec![0; PIECE_BYTES], vec![0; PIECE_BYTES]);
        let mut hasher = Hasher::default();
        for offset in (0..bytes).step_by(PIECE_BYTES) {
            let length = (bytes - offset).min(PIECE_BYTES as u64) as usize;
            file.read_exact_at(&mut own[..length], offset)?;
            stored.read_range(&mut other[..length], offset)?;
            if own[..length] != other[..length] {
                return Ok(None);
            }
            hasher.update(&own[..length]);
        }
        Ok(Some(hasher.finish()))
    }
}
