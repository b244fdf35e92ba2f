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

use super::{Hasher, PIECE_BYTES, Store, finish, hash, hash_file, hash_reader};
use crate::id::Hash;
use crate::seal::{self, DataKey};

const ENDING: &str = "staged";
/// Each stretch is on disk before the next one begins, so a power cut can only damage the last.
const STRETCH_BYTES: u64 = if cfg!(test) { 1000 } else { 64 << 20 };

/// An import's progress, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "common.blob.staging.Progress")]
pub struct Progress {
    pub done: u64,
    pub total: u64,
}

/// A complete copy that has no name in the store yet.
#[derive(Debug)]
pub struct Staged {
    /// `None` if the store has the file already.
    copy: Option<PathBuf>,
    /// The hash of the copy.
    pub hash: Hash,
    pub bytes: u64,
    /// The hash of the original, which is the same unless the copy is encrypted.
    pub original: Hash,
}

/// A file that is hashed while it is read.
struct Original<'a> {
    file: File,
    hasher: Hasher,
    done: u64,
    report: &'a dyn Fn(u64) -> io::Result<()>,
}

impl Store {
    /// Copies and hashes the files that the store lacks, and encrypts them if there is a key. Before the first
    /// byte, `admit` gets their size, and may refuse.
    ///
    /// Blocks on disk I/O. Only one call may run at a time, and the store must be held.
    pub fn stage(
        &self,
        paths: &[PathBuf],
        key: Option<&DataKey>,
        admit: &dyn Fn(u64) -> anyhow::Result<()>,
        report: &dyn Fn(Progress),
    ) -> anyhow::Result<Vec<Staged>> {
        let copies: Vec<_> = paths
            .iter()
            .map(|path| self.copy_of(path, key))
            .collect::<Result<_, _>>()?;
        self.remove_staged(|old| copies.iter().any(|(copy, _)| copy == old))?;
        let total = copies.iter().map(|(_, bytes)| bytes).sum();
        let stored = match key {
            Some(_) => vec![None; paths.len()],
            None => self.find_stored(paths, &|done| report(Progress { done, total }))?,
        };
        let new = || {
            let pairs = copies.iter().zip(&stored);
            pairs.filter_map(|(copy, hash)| hash.is_none().then_some(copy))
        };
        let uncopied = |(copy, bytes): &(PathBuf, u64)| {
            bytes.saturating_sub(copy.metadata().map_or(0, |copy| copy.len()))
        };
        let new_bytes = new().map(|(_, bytes)| bytes).sum();
        self.check_room(new().map(uncopied).sum())?;
        admit(new_bytes)?;

        let (mut staged, mut before) = (Vec::new(), total - new_bytes);
        for ((path, (copy, bytes)), stored) in paths.iter().zip(copies).zip(stored) {
            if let Some(hash) = stored {
                staged.push(Staged::plain(None, hash, bytes));
                continue;
            }
            let advance = |done| {
                report(Progress {
                    done: before + done,
                    total,
                });
                // Others write to this disk meanwhile.
                self.check_room(STRETCH_BYTES.min(bytes.saturating_sub(done)))
            };
            let made = match key {
                Some(key) => encrypt(path, &copy, key, &advance),
                None => resume(path, &copy, &advance)
                    .map(|hash| Staged::plain(Some(copy.clone()), hash, bytes)),
            };
            // A full disk must not stay full: the Raft log may be on it.
            if made
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
            {
                self.remove_staged(|_| false)?;
            }
            let made = made
                .with_context(|| format!("copy {} to {}", path.display(), self.0.dir.display()))?;
            ensure!(
                self.copy_of(path, key)?.0 == copy,
                "{} changed while it was being copied",
                path.display()
            );
            before += bytes;
            staged.push(made);
        }
        Ok(staged)
    }

    /// Gives a copy its name.
    pub fn commit(&self, staged: &Staged) -> io::Result<()> {
        let name = |copy: &PathBuf| self.name(copy, &staged.hash);
        staged.copy.iter().try_for_each(name)
    }

    /// Removes what interrupted imports have left, and returns its size. No import may be running.
    pub fn remove_staged(&self, stays: impl Fn(&Path) -> bool) -> io::Result<u64> {
        let mut bytes = 0;
        for entry in std::fs::read_dir(&self.0.dir)? {
            let old = entry?.path();
            if old.extension() == Some(ENDING.as_ref()) && !stays(&old) {
                bytes += old.metadata()?.len();
                std::fs::remove_file(old)?;
            }
        }
        Ok(bytes)
    }

    fn copy_of(&self, path: &Path, key: Option<&DataKey>) -> anyhow::Result<(PathBuf, u64)> {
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
        Ok((self.0.dir.join(format!("{stamp}.{ENDING}")), file.len()))
    }
}

impl Staged {
    /// Hashes a file that is already on the store's disk. Committing it moves the file.
    pub fn in_place(path: &Path) -> io::Result<Self> {
        let (hash, bytes) = hash_file(path)?;
        Ok(Self::plain(Some(path.to_owned()), hash, bytes))
    }

    /// Removes a copy that is wrong, so that the next attempt reads the original again.
    pub fn discard(&self) -> io::Result<()> {
        self.copy.iter().try_for_each(std::fs::remove_file)
    }

    fn plain(copy: Option<PathBuf>, hash: Hash, bytes: u64) -> Self {
        Self {
            copy,
            hash,
            bytes,
            original: hash,
        }
    }
}

impl Read for Original<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(into)?;
        self.hasher.update(&into[..count]);
        self.done += count as u64;
        (self.report)(self.done)?;
        Ok(count)
    }
}

fn encrypt(
    path: &Path,
    copy: &Path,
    key: &DataKey,
    report: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<Staged> {
    let mut from = Original {
        file: File::open(path)?,
        hasher: Hasher::default(),
        done: 0,
        report,
    };
    let length = from.file.metadata()?.len();
    let mut to = BufWriter::with_capacity(PIECE_BYTES, File::create(copy)?);
    seal::file::seal(key, &mut from, length, &mut to)?;
    to.flush()?;
    let (hash, bytes) = hash_file(copy)?;
    Ok(Staged {
        copy: Some(copy.to_owned()),
        hash,
        bytes,
        original: from.hasher.finish(),
    })
}

/// Completes a copy, and returns its hash.
fn resume(path: &Path, copy: &Path, report: &dyn Fn(u64) -> io::Result<()>) -> io::Result<Hash> {
    let (mut from, mut to) = (
        File::open(path)?,
        File::options()
            .create(true)
            .write(true)
            .truncate(false)
            .open(copy)?,
    );
    let kept = to.metadata()?.len().saturating_sub(1) / STRETCH_BYTES * STRETCH_BYTES;
    to.set_len(kept)?;
    from.seek(SeekFrom::Start(kept))?;
    to.seek(SeekFrom::Start(kept))?;

    let (copied, mut digest, mut done) =
        (File::open(copy)?, digest::Context::new(&digest::SHA256), 0);
    loop {
        if done >= kept {
            // The kernel copies the bytes, or shares their blocks if the file system supports that.
            io::copy(&mut (&from).take(STRETCH_BYTES), &mut to)?;
            to.sync_data()?;
        }
        match hash_reader(&mut (&copied).take(STRETCH_BYTES), &mut digest)? {
            0 => return Ok(finish(digest.finish())),
            bytes => done += bytes,
        }
        report(done)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_continues_at_its_last_stretch_unless_the_original_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let (paths, blobs) = ([dir.path().join("shard")], dir.path().join("blobs"));
        let stage = || {
            Store::open(&blobs)
                .unwrap()
                .stage(&paths, None, &|_| Ok(()), &|_| ())
                .unwrap()
                .remove(0)
        };
        std::fs::write(&paths[0], [1; 3500]).unwrap();
        // The copy gets different bytes, to show which part is not copied again.
        std::fs::write(stage().copy.unwrap(), [2; 2000]).unwrap();
        assert_eq!(stage().hash, hash(&[&[2; 1000][..], &[1; 2500]].concat()));

        std::fs::write(&paths[0], [3; 3600]).unwrap();
        assert_eq!(stage().hash, hash(&[3; 3600]));
        assert_eq!(std::fs::read_dir(&blobs).unwrap().count(), 1);
    }
}
