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

use super::Store;
use super::sweep::PARTIAL;
use crate::disk;
use crate::id::{Hash, Identity};

/// Room for the state, texts and the audit trail, in addition to the Raft log.
const MARGIN_MIB: u64 = 1 << 10;
/// On a small disk, the log and the margin together get at most this part.
const SMALL_DISK_PART: u64 = 4;

/// The folder of a node's model files. In `models_dir` it has one of its own, because a store deletes
/// the files that its node does not need.
pub fn models_folder(data_dir: &Path, models_dir: Option<&Path>, identity: &Identity) -> PathBuf {
    let Identity {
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

impl Store {
    /// Opens a store that leaves room for a Raft log of `log_mib`, and `more_mib` besides. The parent of
    /// `dir` must exist, because a missing one is probably not mounted.
    pub fn for_models(dir: PathBuf, log_mib: u64, more_mib: u64) -> anyhow::Result<Self> {
        let parent = dir.parent().unwrap_or(&dir);
        let (_, total_mib) = disk::room(parent).with_context(|| {
            format!(
                "models_dir: cannot use {}; create or mount it",
                parent.display()
            )
        })?;
        let reserve_mib = log_mib
            .saturating_add(MARGIN_MIB)
            .min(total_mib / SMALL_DISK_PART)
            + disk::reserve_mib(total_mib);
        Self::with_reserve(dir, reserve_mib.saturating_add(more_mib))
    }

    /// How many more bytes this store may take, if its disk tells. Blocks on disk I/O.
    pub fn spare_bytes(&self) -> Option<u64> {
        let (free_mib, total_mib) = disk::room(&self.0.dir)?;
        (total_mib > 0).then(|| free_mib.saturating_sub(self.0.reserve_mib) << 20)
    }

    /// The bytes on the disk of each file, whole or in part. Blocks on disk I/O.
    pub fn sizes(&self) -> io::Result<BTreeMap<Hash, u64>> {
        let mut sizes = BTreeMap::new();
        for entry in std::fs::read_dir(&self.0.dir)? {
            let name = entry?.file_name();
            if let Ok(hash) = name.to_string_lossy().trim_end_matches(PARTIAL).parse() {
                sizes.insert(hash, self.allocated(&hash));
            }
        }
        Ok(sizes)
    }

    /// Like [`Store::received`], without the holes in a file that arrives in any order.
    pub fn allocated(&self, hash: &Hash) -> u64 {
        match (self.path(hash).metadata(), self.partial(hash).metadata()) {
            (Ok(whole), _) => whole.len(),
            (_, Ok(part)) => part.len().min(part.blocks() * 512),
            _ => 0,
        }
    }

    /// Fails if writing this many bytes would take some of the reserve. Blocks on disk I/O.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        let needed_mib = bytes.div_ceil(1 << 20);
        let reserve_mib = self.0.reserve_mib;
        // Some network file systems report no size at all.
        let Some((free_mib, 1..)) = disk::room(&self.0.dir) else {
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
        let store = Store::for_models(dir.path().join("blobs"), 0, u64::MAX).unwrap();
        let error = store.stage(&paths, None, &|_| Ok(()), &|_| ());
        let error = error.unwrap_err().to_string();
        assert!(error.contains("must stay free"), "{error}");
        assert_eq!(std::fs::read_dir(&store.0.dir).unwrap().count(), 0);
    }

    #[test]
    fn importing_a_stored_file_needs_no_room() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().join("weights")];
        let store = Store::for_models(dir.path().join("blobs"), 0, u64::MAX).unwrap();
        let hash = store.add_bytes(b"weights").unwrap();
        let stage = |content: &str| {
            std::fs::write(&paths[0], content).unwrap();
            store.stage(&paths, None, &|_| Ok(()), &|_| ())
        };
        let staged = stage("weights").unwrap().remove(0);
        store.commit(&staged).unwrap();
        assert_eq!(staged.hash, hash);
        assert_eq!(store.sizes().unwrap(), [(hash, 7)].into());
        assert!(stage("Weights").is_err(), "another file of that size");

        std::fs::write(store.path(&hash), "damaged").unwrap();
        assert!(stage("weights").is_err() && stage("damaged").is_err());
    }

    #[test]
    fn models_leave_the_room_that_uploads_need() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::for_models(dir.path().join("blobs"), 0, 0).unwrap();
        let (_, total_mib) = disk::room(dir.path()).unwrap();
        assert!(store.0.reserve_mib > disk::reserve_mib(total_mib));
    }

    #[test]
    fn a_models_directory_that_is_not_there_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Store::for_models(dir.path().join("unmounted/c1"), 0, 0).is_err());
    }
}
