//! Copies of large local files on their way into a store. An interrupted import continues where it stopped.
//!
//! A copy is named after the path, size and change time of its original, so a changed file starts over.
//! Copies stay until they are committed, or until other files are staged. Encrypted copies always start
//! over, because each import has a new key.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use ring::digest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    BlobStore, IO_PIECE_BYTES, Sha256Hasher, digest_to_hash, hash, hash_file, hash_reader,
};
use crate::id::Hash;
use crate::seal::{self, DataKey};

const STAGED_BLOB_EXTENSION: &str = "staged";
/// A copy is synced after each step of this size, so a power cut can only damage the last step.
const BLOB_COPY_FSYNC_INTERVAL_BYTES: u64 = if cfg!(test) { 1000 } else { 64 << 20 };

/// An import's progress, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImportProgress {
    pub done: u64,
    pub total: u64,
}

/// A complete copy that is not yet published under its hash.
#[derive(Debug)]
pub struct StagedBlob {
    /// `None` if the store has the file already.
    copy_path: Option<PathBuf>,
    /// The hash of the copy.
    pub hash: Hash,
    pub bytes: u64,
    /// The hash of the original, which is the same unless the copy is encrypted.
    pub original_hash: Hash,
}

/// A file that is hashed while it is read.
struct HashingReader<'a> {
    file: File,
    hasher: Sha256Hasher,
    read_bytes: u64,
    on_progress: &'a dyn Fn(u64) -> io::Result<()>,
}

impl BlobStore {
    /// Copies and hashes the files that the store lacks, and encrypts them if there is a key. Before the first
    /// byte, `admit` gets their size, and may refuse.
    ///
    /// Blocks on disk I/O. Only one call may run at a time, and the caller must have a [`super::BlobSweepPauseGuard`].
    pub fn stage(
        &self,
        paths: &[PathBuf],
        key: Option<&DataKey>,
        admit: &dyn Fn(u64) -> anyhow::Result<()>,
        on_progress: &dyn Fn(ImportProgress),
    ) -> anyhow::Result<Vec<StagedBlob>> {
        let copies: Vec<_> = paths
            .iter()
            .map(|path| self.staged_path_and_size(path, key))
            .collect::<Result<_, _>>()?;
        self.remove_staged(|old| copies.iter().any(|(copy, _)| copy == old))?;
        let total = copies.iter().map(|(_, bytes)| bytes).sum();
        let stored = match key {
            Some(_) => vec![None; paths.len()],
            None => self.find_stored(paths, &|done| on_progress(ImportProgress { done, total }))?,
        };
        let new_copies = || {
            let pairs = copies.iter().zip(&stored);
            pairs.filter_map(|(copy, hash)| hash.is_none().then_some(copy))
        };
        let uncopied = |(copy, bytes): &(PathBuf, u64)| {
            bytes.saturating_sub(copy.metadata().map_or(0, |copy| copy.len()))
        };
        let new_bytes = new_copies().map(|(_, bytes)| bytes).sum();
        self.check_free_space(new_copies().map(uncopied).sum())?;
        admit(new_bytes)?;

        let mut staged = Vec::new();
        let mut done_bytes = total - new_bytes;
        for ((path, (copy, bytes)), stored) in paths.iter().zip(copies).zip(stored) {
            if let Some(hash) = stored {
                staged.push(StagedBlob::plain(None, hash, bytes));
                continue;
            }
            let advance = |done| {
                on_progress(ImportProgress {
                    done: done_bytes + done,
                    total,
                });
                // Others write to this disk meanwhile.
                self.check_free_space(
                    BLOB_COPY_FSYNC_INTERVAL_BYTES.min(bytes.saturating_sub(done)),
                )
            };
            let new_blob = match key {
                Some(key) => encrypt(path, &copy, key, &advance),
                None => resume_copy(path, &copy, &advance)
                    .map(|hash| StagedBlob::plain(Some(copy.clone()), hash, bytes)),
            };
            // A full disk must not stay full: the Raft log may be on it.
            if new_blob
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
            {
                self.remove_staged(|_| false)?;
            }
            let new_blob = new_blob
                .with_context(|| format!("copy {} to {}", path.display(), self.0.dir.display()))?;
            ensure!(
                self.staged_path_and_size(path, key)?.0 == copy,
                "{} changed while it was being copied",
                path.display()
            );
            done_bytes += bytes;
            staged.push(new_blob);
        }
        Ok(staged)
    }

    /// Publishes a staged copy under its hash.
    pub fn commit(&self, staged: &StagedBlob) -> io::Result<()> {
        let publish = |copy: &PathBuf| self.publish(copy, &staged.hash);
        staged.copy_path.iter().try_for_each(publish)
    }

    /// Removes what interrupted imports have left, and returns its size. No import may be running.
    pub fn remove_staged(&self, should_keep: impl Fn(&Path) -> bool) -> io::Result<u64> {
        let mut bytes = 0;
        for entry in std::fs::read_dir(&self.0.dir)? {
            let old = entry?.path();
            if old.extension() == Some(STAGED_BLOB_EXTENSION.as_ref()) && !should_keep(&old) {
                bytes += old.metadata()?.len();
                std::fs::remove_file(old)?;
            }
        }
        Ok(bytes)
    }

    fn staged_path_and_size(
        &self,
        path: &Path,
        key: Option<&DataKey>,
    ) -> anyhow::Result<(PathBuf, u64)> {
        let file = std::fs::metadata(path).with_context(|| format!("read {}", path.display()))?;
        let stamp = hash(
            format!(
                "{path:?} {} {} {} {}",
                key.is_some(),
                file.len(),
                file.ctime(),
                file.ctime_nsec()
            )
            .as_bytes(),
        );
        Ok((
            self.0.dir.join(format!("{stamp}.{STAGED_BLOB_EXTENSION}")),
            file.len(),
        ))
    }
}

impl StagedBlob {
    /// Hashes a file that is already on the store's disk. Committing it moves the file.
    pub fn in_place(path: &Path) -> io::Result<Self> {
        let (hash, bytes) = hash_file(path)?;
        Ok(Self::plain(Some(path.to_owned()), hash, bytes))
    }

    /// Removes a copy that is wrong, so that the next attempt reads the original again.
    pub fn discard(&self) -> io::Result<()> {
        self.copy_path.iter().try_for_each(std::fs::remove_file)
    }

    fn plain(copy_path: Option<PathBuf>, hash: Hash, bytes: u64) -> Self {
        Self {
            copy_path,
            hash,
            bytes,
            original_hash: hash,
        }
    }
}

impl Read for HashingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.read_bytes += count as u64;
        (self.on_progress)(self.read_bytes)?;
        Ok(count)
    }
}

fn encrypt(
    path: &Path,
    copy: &Path,
    key: &DataKey,
    on_progress: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<StagedBlob> {
    let mut from = HashingReader {
        file: File::open(path)?,
        hasher: Sha256Hasher::default(),
        read_bytes: 0,
        on_progress,
    };
    let length = from.file.metadata()?.len();
    let mut to = BufWriter::with_capacity(IO_PIECE_BYTES, File::create(copy)?);
    seal::file::seal(key, &mut from, length, &mut to)?;
    to.flush()?;
    let (hash, bytes) = hash_file(copy)?;
    Ok(StagedBlob {
        copy_path: Some(copy.to_owned()),
        hash,
        bytes,
        original_hash: from.hasher.finish(),
    })
}

/// Completes a copy, and returns its hash.
fn resume_copy(
    path: &Path,
    copy: &Path,
    on_progress: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<Hash> {
    let mut from = File::open(path)?;
    let mut to = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(copy)?;
    let synced_bytes = to.metadata()?.len().saturating_sub(1) / BLOB_COPY_FSYNC_INTERVAL_BYTES
        * BLOB_COPY_FSYNC_INTERVAL_BYTES;
    to.set_len(synced_bytes)?;
    from.seek(SeekFrom::Start(synced_bytes))?;
    to.seek(SeekFrom::Start(synced_bytes))?;

    let copied = File::open(copy)?;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut done = 0;
    loop {
        if done >= synced_bytes {
            // The kernel copies the bytes, or shares their blocks if the file system supports that.
            io::copy(&mut (&from).take(BLOB_COPY_FSYNC_INTERVAL_BYTES), &mut to)?;
            to.sync_data()?;
        }
        match hash_reader(
            &mut (&copied).take(BLOB_COPY_FSYNC_INTERVAL_BYTES),
            &mut digest,
        )? {
            0 => return Ok(digest_to_hash(digest.finish())),
            bytes => done += bytes,
        }
        on_progress(done)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_continues_at_its_last_stretch_unless_the_original_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().join("shard")];
        let blobs = dir.path().join("blobs");
        let stage = || {
            BlobStore::open(&blobs)
                .unwrap()
                .stage(&paths, None, &|_| Ok(()), &|_| ())
                .unwrap()
                .remove(0)
        };
        std::fs::write(&paths[0], [1; 3500]).unwrap();
        // The copy gets different bytes, to show which part is not copied again.
        std::fs::write(stage().copy_path.unwrap(), [2; 2000]).unwrap();
        assert_eq!(stage().hash, hash(&[&[2; 1000][..], &[1; 2500]].concat()));

        std::fs::write(&paths[0], [3; 3600]).unwrap();
        assert_eq!(stage().hash, hash(&[3; 3600]));
        assert_eq!(std::fs::read_dir(&blobs).unwrap().count(), 1);
    }
}
