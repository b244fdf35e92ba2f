//! Finds out which local files a store has already, without writing anything.
//!
//! A file is compared with the stored ones of its size, up to the first difference. So another model of the same
//! shape costs almost nothing, and a damaged copy never passes for the original.

use std::fs::File;
use std::io::{self, Read};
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
            let mut found = None;
            for (hash, _) in alike {
                // A stored file that cannot be read is replaced.
                if shared_hash(path, &self.path(hash)).is_ok_and(|shared| shared == Some(*hash)) {
                    found = Some(*hash);
                    break;
                }
            }
            if found.is_none() && self.moves_files() {
                found = Some(hash_file(path)?.0).filter(|hash| self.is_remote(hash));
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
}

/// The hash of two files if they are equal.
fn shared_hash(one: &Path, other: &Path) -> io::Result<Option<Hash>> {
    let files = [File::open(one)?, File::open(other)?];
    let mut pieces = [Vec::new(), Vec::new()];
    let mut hasher = Hasher::default();
    loop {
        for (file, piece) in files.iter().zip(&mut pieces) {
            piece.clear();
            file.take(PIECE_BYTES as u64).read_to_end(piece)?;
        }
        if pieces[0] != pieces[1] {
            return Ok(None);
        }
        if pieces[0].is_empty() {
            return Ok(Some(hasher.finish()));
        }
        hasher.update(&pieces[0]);
    }
}
