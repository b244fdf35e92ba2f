//! Verifies that stored files match the hashes that name them.
//!
//! A damaged file is renamed to `<hash>.damaged`, so that it counts as missing and is fetched again. It stays until an
//! intact copy has arrived. Hashing a large model takes minutes, so the store remembers the metadata of each intact
//! file: any write through the file system changes that metadata.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use tokio::sync::broadcast;

use super::transfer::blocking_io;
use super::{BlobStore, Sha256Hasher, hash_reader};
use crate::id::Hash;

pub(super) const DAMAGED_BLOB_SUFFIX: &str = ".damaged";
/// The most loss events that wait for a busy subscriber. A missed loss is reported again when the file is needed.
pub(super) const MAX_QUEUED_BLOB_LOSS_EVENTS: usize = 1024;
/// How much is hashed in one blocking call. A check can be cancelled between two calls.
const HASH_STEP_BYTES: u64 = 8 << 20;

/// A file that a check did not find intact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamagedOrMissingBlob {
    Damaged(Hash),
    Missing(Hash),
}

/// The last successful check of a file.
#[derive(Debug)]
pub(super) struct LastIntactCheck {
    metadata: Metadata,
    checked_at: Instant,
}

/// The files in a folder that were set aside as damaged. Blocks on disk I/O.
pub fn list_damaged(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.to_string_lossy().ends_with(DAMAGED_BLOB_SUFFIX));
    paths.sort();
    Ok(paths)
}

impl BlobStore {
    /// Whether a file is here and has the right content. It is not read if it is unchanged since a check
    /// within `max_age`. Cancellation-safe.
    pub async fn verify(&self, hash: Hash, max_age: Duration) -> io::Result<bool> {
        let store = self.clone();
        if !blocking_io(move || store.path(&hash).try_exists()).await? {
            let _ = self.0.loss_events.send(DamagedOrMissingBlob::Missing(hash));
            return Ok(false);
        }
        // Several workers of one model wait for one check.
        let _fetch_guard = self.fetch_lock(&hash).lock_owned().await;
        let store = self.clone();
        if blocking_io(move || Ok(store.is_unchanged(&hash, max_age))).await? {
            return Ok(true);
        }
        self.rehash(hash, |_| Duration::ZERO).await
    }

    /// Reads a whole file, and returns whether it is intact. `throttle` returns how long to wait after reading a number
    /// of bytes. Cancellation-safe.
    pub async fn rehash(&self, hash: Hash, throttle: impl Fn(u64) -> Duration) -> io::Result<bool> {
        let path = self.path(&hash);
        let opened =
            blocking_io(move || File::open(path).and_then(|file| Ok((file.metadata()?, file))));
        let (metadata, file) = match opened.await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let is_intact = match hash_in_steps(file, throttle).await {
            // A bad sector.
            Err(error) if error.raw_os_error() == Some(nix::errno::Errno::EIO as i32) => false,
            found => found? == hash,
        };
        if is_intact {
            self.record_intact(&hash, &metadata);
        } else {
            let store = self.clone();
            blocking_io(move || store.mark_damaged(hash, &metadata)).await?;
        }
        Ok(is_intact)
    }

    /// Subscribes to the losses that checks find from now on.
    pub fn subscribe_losses(&self) -> broadcast::Receiver<DamagedOrMissingBlob> {
        self.0.loss_events.subscribe()
    }

    /// The path that a file gets if it is damaged.
    pub fn damaged_path(&self, hash: &Hash) -> PathBuf {
        self.0.dir.join(format!("{hash}{DAMAGED_BLOB_SUFFIX}"))
    }

    pub(super) fn record_intact(&self, hash: &Hash, metadata: &Metadata) {
        self.intact_files().insert(
            *hash,
            LastIntactCheck {
                metadata: metadata.clone(),
                checked_at: Instant::now(),
            },
        );
    }

    pub(super) fn intact_files(&self) -> MutexGuard<'_, HashMap<Hash, LastIntactCheck>> {
        self.0
            .intact_files
            .lock()
            .expect("no panic while the table is held")
    }

    fn is_unchanged(&self, hash: &Hash, max_age: Duration) -> bool {
        let stamp = |file: &Metadata| (file.ino(), file.len(), file.ctime(), file.ctime_nsec());
        let Ok(now) = self.path(hash).metadata() else {
            return false;
        };
        self.intact_files().get(hash).is_some_and(|last| {
            last.checked_at.elapsed() < max_age && stamp(&last.metadata) == stamp(&now)
        })
    }

    fn mark_damaged(&self, hash: Hash, checked: &Metadata) -> io::Result<()> {
        let path = self.path(&hash);
        // It may have been replaced or removed while it was being read.
        if path.metadata().is_ok_and(|now| now.ino() == checked.ino()) {
            self.intact_files().remove(&hash);
            std::fs::rename(&path, self.damaged_path(&hash))?;
            log::warn!(path:% = path.display(); "a stored file is damaged; it is set aside until an intact copy arrives");
            crate::incidents::record_damage(&path);
            let _ = self.0.loss_events.send(DamagedOrMissingBlob::Damaged(hash));
        }
        Ok(())
    }
}

async fn hash_in_steps(mut file: File, throttle: impl Fn(u64) -> Duration) -> io::Result<Hash> {
    let mut hasher = Sha256Hasher::default();
    loop {
        let step = blocking_io(move || {
            let bytes = hash_reader(&mut (&file).take(HASH_STEP_BYTES), &mut hasher.0)?;
            Ok((file, hasher, bytes))
        });
        let bytes;
        (file, hasher, bytes) = step.await?;
        let pause = throttle(bytes);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        if bytes < HASH_STEP_BYTES {
            return Ok(hasher.finish());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_file_is_set_aside_until_an_intact_copy_arrives() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let content = vec![7; HASH_STEP_BYTES as usize + 1];
        let hash = store.add_bytes(&content).unwrap();
        let mut losses = store.subscribe_losses();
        std::fs::write(store.path(&hash), "cut").unwrap();
        assert!(!store.verify(hash, Duration::MAX).await.unwrap());
        assert_eq!(losses.try_recv(), Ok(DamagedOrMissingBlob::Damaged(hash)));
        assert_eq!(std::fs::read(store.damaged_path(&hash)).unwrap(), b"cut");

        store.add_bytes(&content).unwrap();
        assert!(store.verify(hash, Duration::ZERO).await.unwrap());
        assert!(list_damaged(dir.path()).unwrap().is_empty());
    }

    #[tokio::test]
    async fn an_unchanged_file_is_read_again_only_when_its_check_is_too_old() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let hash = store.add_bytes(b"weights").unwrap();
        // Rot, which the file system does not see.
        std::fs::write(store.path(&hash), "weightz").unwrap();
        store.record_intact(&hash, &store.path(&hash).metadata().unwrap());
        assert!(store.verify(hash, Duration::MAX).await.unwrap());
        assert!(!store.verify(hash, Duration::ZERO).await.unwrap());

        store
            .start_sweep()
            .unwrap()
            .unwrap()
            .keep_only(|_| false)
            .unwrap();
        assert!(list_damaged(dir.path()).unwrap().is_empty());
    }
}
