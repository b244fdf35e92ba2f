//! Files that a node has computed from a stored file, and can compute again.
//!
//! They are named `<hash>.derived.<label>`, and a sweep removes them with the stored file. The store neither writes nor
//! checks them, and never sends them to another node.

use std::io;
use std::path::PathBuf;

use super::BlobStore;
use crate::id::Hash;

const DERIVED_FILE_INFIX: &str = ".derived.";

/// A file that was computed from the stored file `source`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DerivedFile {
    pub source: Hash,
    pub path: PathBuf,
    pub bytes: u64,
}

impl BlobStore {
    /// The path of a derived file, whether or not it exists. Add `.new` to the name while the file is being written, so
    /// that the next start removes what a crash has left.
    pub fn derived_path(&self, source: &Hash, label: &str) -> PathBuf {
        self.0
            .dir
            .join(format!("{source}{DERIVED_FILE_INFIX}{label}"))
    }

    /// Lists the derived files, including those that are being written. Blocks on disk I/O.
    pub fn derived_files(&self) -> io::Result<Vec<DerivedFile>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.0.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if let Some((source, _)) = name.to_string_lossy().split_once(DERIVED_FILE_INFIX)
                && let Ok(source) = source.parse()
                // Its writer may have renamed it meanwhile.
                && let Ok(metadata) = entry.metadata()
                && metadata.is_file()
            {
                files.push(DerivedFile {
                    source,
                    path: entry.path(),
                    bytes: metadata.len(),
                });
            }
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_files_are_removed_with_their_source() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let kept = store.add_bytes(b"kept").unwrap();
        let old = store.add_bytes(b"old").unwrap();
        let gone = crate::blob::hash(b"gone");
        for (source, label) in [(kept, "a"), (old, "a"), (old, "b.new"), (gone, "a")] {
            std::fs::write(store.derived_path(&source, label), "12345").unwrap();
        }

        let sweep = store.start_sweep().unwrap().unwrap();
        let removed = sweep.keep_only(|hash| *hash == kept).unwrap();
        assert_eq!((removed.files, removed.bytes), (1, 3 + 3 * 5));
        let left = DerivedFile {
            source: kept,
            path: store.derived_path(&kept, "a"),
            bytes: 5,
        };
        assert_eq!(store.derived_files().unwrap(), [left]);
    }
}
