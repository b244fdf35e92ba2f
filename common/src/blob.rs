//! Content-addressed files: a folder where each file is named by its SHA-256, and transfers between
//! such folders on different nodes.
//!
//! A file gets its name only after its whole content is on disk, so every named file is complete.
//! An interrupted transfer leaves `<hash>.partial`, and the next one resumes there; all of it is
//! checked by hash before it gets its name. Only one process uses a store.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use anyhow::Context as _;
use ring::digest;
use tokio::sync::{Semaphore, broadcast};

use crate::durable;
use crate::id::Hash;

mod check;
mod dedup;
mod derived;
mod reader;
mod space;
mod sparse;
mod staging;
mod sweep;
mod transfer;

pub use check::{DamagedOrMissingBlob, list_damaged};
pub use derived::DerivedFile;
pub use reader::RemoteBlobStore;
pub use space::models_folder;
pub use sparse::RandomAccessBlobWriter;
pub use staging::{ImportProgress, StagedBlob};
pub use sweep::{BlobSweep, BlobSweepPauseGuard, BlobSweepStats};
pub use transfer::{BlobFetchError, fetch, serve, serve_from_either, serve_throttled};

/// How much of a file is read at once: large enough for sequential disk speed, small enough for
/// many transfers.
const IO_PIECE_BYTES: usize = 512 << 10;
/// The most files that one store serves at the same time. Each transfer holds a piece in memory and keeps the disk
/// busy. Further requests wait; their number is bounded by the streams that peers may open.
const MAX_CONCURRENT_BLOB_SENDS: usize = 16;

/// SHA-256.
pub fn hash(bytes: &[u8]) -> Hash {
    Hash::of(bytes)
}

/// SHA-256 and length of a file.
pub fn hash_file(path: &Path) -> io::Result<(Hash, u64)> {
    let mut digest = digest::Context::new(&digest::SHA256);
    let bytes = hash_reader(&mut File::open(path)?, &mut digest)?;
    Ok((digest_to_hash(digest.finish()), bytes))
}

fn digest_to_hash(digest: digest::Digest) -> Hash {
    Hash(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// SHA-256 of data that arrives in pieces.
#[derive(Clone)]
pub struct Sha256Hasher(digest::Context);

impl Default for Sha256Hasher {
    fn default() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }
}

impl Sha256Hasher {
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }
    pub fn finish(self) -> Hash {
        digest_to_hash(self.0.finish())
    }
}

/// Hashes everything that a reader returns; returns the number of bytes.
fn hash_reader(reader: &mut impl io::Read, digest: &mut digest::Context) -> io::Result<u64> {
    let mut piece = vec![0; IO_PIECE_BYTES];
    let mut bytes = 0;
    loop {
        match reader.read(&mut piece) {
            Ok(0) => return Ok(bytes),
            Ok(count) => {
                digest.update(&piece[..count]);
                bytes += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// A folder of files named by their hash. Cheap to clone.
#[derive(Debug, Clone)]
pub struct BlobStore(Arc<BlobStoreShared>);

#[derive(Debug)]
struct BlobStoreShared {
    dir: PathBuf,
    /// Free space that imports and fetches leave on the disk.
    reserve_mib: u64,
    send_permits: Semaphore,
    /// One lock for each file that is being fetched, so that two fetches do not write the same
    /// partial file.
    fetch_locks: Mutex<HashMap<Hash, Weak<tokio::sync::Mutex<()>>>>,
    /// A [`BlobSweepPauseGuard`] takes this lock shared while files are added or read. A sweep takes it exclusively.
    sweep_lock: Arc<tokio::sync::RwLock<()>>,
    /// The files that this process has found intact.
    intact_files: Mutex<HashMap<Hash, check::LastIntactCheck>>,
    loss_events: broadcast::Sender<DamagedOrMissingBlob>,
    remote: OnceLock<Weak<dyn RemoteBlobStore>>,
}

impl BlobStore {
    /// Opens a store, and creates its folder if necessary.
    pub fn open(dir: impl AsRef<Path>) -> anyhow::Result<Self> {
        Self::with_reserve(dir.as_ref().to_owned(), 0)
    }

    fn with_reserve(dir: PathBuf, reserve_mib: u64) -> anyhow::Result<Self> {
        durable::create_folder(&dir, durable::NewFileReadAccess::Any)
            .with_context(|| format!("create the blob folder {}", dir.display()))?;
        let listing = std::fs::read_dir(&dir)
            .with_context(|| format!("list the blob folder {}", dir.display()))?;
        for entry in listing.filter_map(Result::ok) {
            // An earlier process was adding this file; the original still exists elsewhere.
            if entry.file_name().to_string_lossy().ends_with(".new") {
                let _ = std::fs::remove_file(entry.path());
            }
        }
        let send_permits = Semaphore::new(MAX_CONCURRENT_BLOB_SENDS);
        let shared = BlobStoreShared {
            dir,
            reserve_mib,
            send_permits,
            fetch_locks: Mutex::default(),
            sweep_lock: Arc::default(),
            intact_files: Mutex::default(),
            loss_events: broadcast::Sender::new(check::MAX_QUEUED_BLOB_LOSS_EVENTS),
            remote: OnceLock::new(),
        };
        Ok(Self(Arc::new(shared)))
    }

    /// The folder of the files.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// The path of a file, whether or not it exists.
    pub fn path(&self, hash: &Hash) -> PathBuf {
        self.0.dir.join(hash.to_string())
    }

    /// Whether the store has a file.
    pub fn has(&self, hash: &Hash) -> bool {
        self.path(hash).is_file()
    }

    /// How many bytes of a file are here, including those of an unfinished transfer.
    pub fn received_bytes(&self, hash: &Hash) -> u64 {
        let file = self
            .path(hash)
            .metadata()
            .or_else(|_| self.partial_path(hash).metadata());
        file.map_or(0, |file| file.len())
    }

    /// Adds a small file from memory. Blocks on disk I/O.
    pub fn add_bytes(&self, bytes: &[u8]) -> anyhow::Result<Hash> {
        let hash = hash(bytes);
        if !std::fs::read(self.path(&hash)).is_ok_and(|stored| stored == bytes) {
            let temporary = self.temporary_path();
            let write = || -> io::Result<()> {
                std::fs::write(&temporary, bytes)?;
                self.publish(&temporary, &hash)
            };
            write().with_context(|| format!("add a file to {}", self.0.dir.display()))?;
        }
        Ok(hash)
    }

    fn temporary_path(&self) -> PathBuf {
        self.0
            .dir
            .join(format!("{:032x}.new", rand::random::<u128>()))
    }

    fn partial_path(&self, hash: &Hash) -> PathBuf {
        self.0
            .dir
            .join(format!("{hash}{}", sweep::PARTIAL_BLOB_SUFFIX))
    }

    /// Renames a complete file to its hash. Syncs first the content and then the new name to disk.
    fn publish(&self, from: &Path, hash: &Hash) -> io::Result<()> {
        durable::replace(from, &self.path(hash))?;
        self.record_intact(hash, &self.path(hash).metadata()?);
        // A damaged copy is rare. If it cannot be removed, it is only reported for longer.
        let _ = std::fs::remove_file(self.damaged_path(hash));
        Ok(())
    }

    /// The lock of one file's fetch.
    fn fetch_lock(&self, hash: &Hash) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self
            .0
            .fetch_locks
            .lock()
            .expect("no panic while the table is held");
        locks.retain(|_, lock| lock.strong_count() > 0);
        if let Some(lock) = locks.get(hash).and_then(Weak::upgrade) {
            return lock;
        }
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        locks.insert(*hash, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_a_file_returns_the_same_hash_from_memory_and_from_disk() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path().join("blobs")).unwrap();
        let content = vec![7; 3 * IO_PIECE_BYTES + 11];
        let original = dir.path().join("model.gguf");
        std::fs::write(&original, &content).unwrap();
        let staged = store
            .stage(std::slice::from_ref(&original), None, &|_| Ok(()), &|_| ())
            .unwrap()
            .remove(0);
        store.commit(&staged).unwrap();
        let StagedBlob { hash, bytes, .. } = staged;
        assert_eq!((hash, bytes), hash_file(&original).unwrap());
        assert_eq!((hash, bytes), (super::hash(&content), content.len() as u64));
        assert_eq!(store.add_bytes(&content).unwrap(), hash);
        assert!(store.has(&hash) && std::fs::read(store.path(&hash)).unwrap() == content);
        assert_eq!(
            std::fs::read_dir(dir.path().join("blobs")).unwrap().count(),
            1,
            "nothing else is left"
        );
    }

    #[test]
    fn the_hash_of_an_empty_file_is_the_known_one() {
        assert_eq!(
            hash(b"").to_string(),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
    }

    #[test]
    fn opening_deletes_unfinished_additions_and_keeps_partial_downloads() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["1.new", "2.partial"] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        BlobStore::open(dir.path()).unwrap();
        assert!(!dir.path().join("1.new").exists() && dir.path().join("2.partial").exists());
    }

    #[test]
    fn a_missing_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let error = BlobStore::open(dir.path())
            .unwrap()
            .stage(&["/no/such/file".into()], None, &|_| Ok(()), &|_| ())
            .unwrap_err();
        assert!(
            error.to_string().starts_with("read /no/such/file"),
            "{error}"
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
