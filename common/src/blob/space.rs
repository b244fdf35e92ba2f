//! Where a node keeps model files, and how much of that disk they may take.
//!
//! Every controller fetches every model, and stops if its Raft log cannot grow. Without a reserve, one
//! large model could stop all of them at once. The reserve lies above the point where a disk counts as
//! nearly full, so models alone never stop uploads.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::BlobStore;
use super::sweep::PARTIAL_BLOB_SUFFIX;
use crate::disk;
use crate::id::{Hash, NodeIdentity};

/// Free space for the state, texts and the audit trail, in addition to the Raft log.
const BLOB_STORE_DISK_MARGIN_MIB: u64 = 1 << 10;
/// On a small disk, the log and the margin together get at most the disk's size divided by this.
const SMALL_DISK_RESERVE_DIVISOR: u64 = 4;

/// The folder of a node's model files. Each node has its own subfolder in `models_dir`, because a store deletes the
/// files that its node does not need.
pub fn models_folder(
    data_dir: &Path,
    models_dir: Option<&Path>,
    identity: &NodeIdentity,
) -> PathBuf {
    let NodeIdentity {
        cluster,
        site,
        role,
        node,
    } = identity;
    match models_dir {
        Some(dir) => dir.join(format!("{cluster}-{site}-{role}-{node}")),
        None => data_dir.join("blobs"),
    }
}

impl BlobStore {
    /// Opens a store that leaves free space for a Raft log of `log_mib`, plus `extra_mib`. The parent of `dir` must
    /// exist, because a missing one is probably not mounted.
    pub fn for_models(dir: PathBuf, log_mib: u64, extra_mib: u64) -> anyhow::Result<Self> {
        let parent = dir.parent().unwrap_or(&dir);
        let (_, total_mib) = disk::free_and_total_mib(parent).with_context(|| {
            format!(
                "models_dir: cannot use {}; create or mount it",
                parent.display()
            )
        })?;
        let reserve_mib = log_mib
            .saturating_add(BLOB_STORE_DISK_MARGIN_MIB)
            .min(total_mib / SMALL_DISK_RESERVE_DIVISOR)
            + disk::reserve_mib(total_mib);
        Self::with_reserve(dir, reserve_mib.saturating_add(extra_mib))
    }

    /// How many more bytes this store may use; `None` if the file system reports no size. Blocks on disk I/O.
    pub fn spare_bytes(&self) -> Option<u64> {
        let (free_mib, total_mib) = disk::free_and_total_mib(&self.0.dir)?;
        (total_mib > 0).then(|| free_mib.saturating_sub(self.0.reserve_mib) << 20)
    }

    /// The bytes that each file occupies on disk, whether it is complete or partial. Blocks on disk I/O.
    pub fn file_sizes(&self) -> io::Result<BTreeMap<Hash, u64>> {
        let mut sizes = BTreeMap::new();
        for entry in std::fs::read_dir(&self.0.dir)? {
            let name = entry?.file_name();
            if let Ok(hash) = name
                .to_string_lossy()
                .trim_end_matches(PARTIAL_BLOB_SUFFIX)
                .parse()
            {
                sizes.insert(hash, self.allocated_bytes(&hash));
            }
        }
        Ok(sizes)
    }

    /// Like [`BlobStore::received_bytes`], without the holes in a file that arrives in any order.
    pub fn allocated_bytes(&self, hash: &Hash) -> u64 {
        match (
            self.path(hash).metadata(),
            self.partial_path(hash).metadata(),
        ) {
            (Ok(complete), _) => complete.len(),
            (_, Ok(partial)) => partial.len().min(partial.blocks() * 512),
            _ => 0,
        }
    }

    /// Fails if writing this many bytes would take some of the reserve. Blocks on disk I/O.
    pub fn check_free_space(&self, bytes: u64) -> io::Result<()> {
        let needed_mib = bytes.div_ceil(1 << 20);
        let reserve_mib = self.0.reserve_mib;
        // Some network file systems report no size at all.
        let Some((free_mib, 1..)) = disk::free_and_total_mib(&self.0.dir) else {
            return Ok(());
        };
        if needed_mib <= free_mib.saturating_sub(reserve_mib) {
            return Ok(());
        }
        let message = format!(
            "{} has {free_mib} MiB free, but {needed_mib} MiB are needed and {reserve_mib} MiB must stay free; make room, run izar models prune, or set models_dir",
            self.0.dir.display()
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_that_would_take_the_reserve_writes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().join("weights")];
        std::fs::write(&paths[0], "weights").unwrap();
        let store = BlobStore::for_models(dir.path().join("blobs"), 0, u64::MAX).unwrap();
        let error = store.stage(&paths, None, &|_| Ok(()), &|_| ());
        let error = error.unwrap_err().to_string();
        assert!(error.contains("must stay free"), "{error}");
        assert_eq!(std::fs::read_dir(&store.0.dir).unwrap().count(), 0);
    }

    #[test]
    fn importing_a_stored_file_needs_no_room() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().join("weights")];
        let store = BlobStore::for_models(dir.path().join("blobs"), 0, u64::MAX).unwrap();
        let hash = store.add_bytes(b"weights").unwrap();
        let stage = |content: &str| {
            std::fs::write(&paths[0], content).unwrap();
            store.stage(&paths, None, &|_| Ok(()), &|_| ())
        };
        let staged = stage("weights").unwrap().remove(0);
        store.commit(&staged).unwrap();
        assert_eq!(staged.hash, hash);
        assert_eq!(store.file_sizes().unwrap(), [(hash, 7)].into());
        assert!(stage("Weights").is_err(), "another file of that size");

        std::fs::write(store.path(&hash), "damaged").unwrap();
        assert!(stage("weights").is_err() && stage("damaged").is_err());
    }

    #[test]
    fn models_leave_the_room_that_uploads_need() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::for_models(dir.path().join("blobs"), 0, 0).unwrap();
        let (_, total_mib) = disk::free_and_total_mib(dir.path()).unwrap();
        assert!(store.0.reserve_mib > disk::reserve_mib(total_mib));
    }

    #[test]
    fn a_models_directory_that_is_not_there_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        assert!(BlobStore::for_models(dir.path().join("unmounted/c1"), 0, 0).is_err());
    }
}
