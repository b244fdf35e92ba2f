//! Where backups are stored: a folder, or a bucket in an S3-compatible store (`bucket`). A backup
//! appears under its name only when it is complete.

use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use hyper::body::Bytes;
use izar_backup::{BACKUP_EXTENSION, BackupHeader, chain};
use izar_common::durable;
use izar_config::objects::S3_URL_SCHEME;
use serde::Serialize;
use tokio::runtime::Handle;

use super::bucket::{self, BackupBucket};

/// The temporary name of an unfinished backup in a folder is this prefix, random letters and digits, and a suffix.
const PARTIAL_BACKUP_NAME_PREFIX: &str = ".";
const PARTIAL_BACKUP_NAME_RANDOM_CHARS: usize = 6;
const PARTIAL_BACKUP_NAME_SUFFIX: &str = ".partial";
/// After this long without a write, an unfinished backup is a leftover of a killed process or a
/// power failure.
const ABANDONED_PARTIAL_BACKUP_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// A location for backups.
#[derive(Debug)]
pub enum BackupLocation {
    Folder(PathBuf),
    Bucket(BackupBucket),
}

/// A stored backup.
#[derive(Debug, Clone, Serialize)]
pub struct StoredBackup {
    pub name: String,
    pub bytes: u64,
    /// `None` if the file does not start like a backup.
    pub header: Option<BackupHeader>,
}

impl StoredBackup {
    /// The names of its bases among `all`, newest first, or why its chain is broken.
    pub fn base_names(&self, all: &[Self]) -> anyhow::Result<Vec<String>> {
        let Some(header) = &self.header else {
            return Ok(Vec::new());
        };
        let bases = chain::resolve_bases(header, |name| {
            let found = all.iter().find(|stored| stored.name == name);
            found
                .and_then(|stored| stored.header.clone())
                .context("it is missing or damaged")
        })?;
        Ok(bases.into_iter().map(|base| base.name).collect())
    }
}

impl BackupLocation {
    /// Parses the path of a folder, or `s3://bucket/prefix`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        ensure!(
            !text.is_empty(),
            "the place for backups is empty: use a folder, or s3://BUCKET/PREFIX"
        );
        if text.starts_with(S3_URL_SCHEME) {
            return BackupBucket::parse(text).map(Self::Bucket);
        }
        // Otherwise, this would create a folder with that name here.
        ensure!(
            !text.contains("://") && (!looks_mistyped(text) || Path::new(text).is_dir()),
            "`{text}` is not a place for backups: use a folder's full path, or s3://BUCKET/PREFIX"
        );
        Ok(Self::Folder(text.into()))
    }

    /// Starts to store a backup. `is_large` means that it includes weights.
    pub async fn begin_upload(&self, name: &str, is_large: bool) -> anyhow::Result<BackupUpload> {
        let dir = match self {
            Self::Folder(dir) => dir,
            Self::Bucket(bucket) => {
                return Ok(BackupUpload::Bucket(Box::new(
                    bucket.begin_upload(name, is_large).await?,
                )));
            }
        };
        durable::create_folder(dir, durable::NewFileReadAccess::Any)
            .with_context(|| format!("create {}", dir.display()))?;
        remove_abandoned(dir, SystemTime::now());
        let context = || format!("write to {}", dir.display());
        let mut file = tempfile::Builder::new();
        let file = file
            .prefix(PARTIAL_BACKUP_NAME_PREFIX)
            .rand_bytes(PARTIAL_BACKUP_NAME_RANDOM_CHARS)
            .suffix(PARTIAL_BACKUP_NAME_SUFFIX)
            .tempfile_in(dir)
            .with_context(context)?;
        // The lock tells `remove_abandoned` that the file is in use, whatever the clocks say. Some file systems have no
        // locks.
        let _ = file.as_file().try_lock();
        Ok(BackupUpload::Folder {
            file,
            path: dir.join(name),
            bytes: 0,
        })
    }

    /// All stored backups, in no particular order.
    pub async fn list(&self) -> anyhow::Result<Vec<StoredBackup>> {
        match self {
            Self::Folder(dir) => list_folder(dir),
            Self::Bucket(bucket) => bucket.list().await,
        }
    }

    /// The names of all stored files.
    pub async fn names(&self) -> anyhow::Result<Vec<String>> {
        match self {
            Self::Folder(dir) if !dir.exists() => Ok(Vec::new()),
            Self::Folder(dir) => {
                let entries =
                    std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
                Ok(entries
                    .flatten()
                    .map(|entry| entry.file_name().to_string_lossy().into_owned())
                    .collect())
            }
            Self::Bucket(bucket) => bucket.names().await,
        }
    }

    /// Removes a backup.
    pub async fn remove(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Folder(dir) => {
                let path = dir.join(name);
                std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
            }
            Self::Bucket(bucket) => bucket.remove(name).await,
        }
    }
}

/// Whether a relative path begins like a bucket, a folder of another host (`nas:/backup`), or a `~`
/// that no shell has expanded.
fn looks_mistyped(text: &str) -> bool {
    let plain = text.trim_start().to_lowercase().replace('：', ":");
    let first = plain.split(['/', '\\']).next().unwrap_or_default();
    let is_bucket = plain.starts_with("s3:") || plain.starts_with("s3//");
    is_bucket || first.ends_with(':') || first == "~"
}

/// Removes leftovers of killed backups from a folder. If that fails, the next backup tries again.
fn remove_abandoned(dir: &Path, now: SystemTime) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_old = |modified| {
            now.duration_since(modified)
                .is_ok_and(|age| age > ABANDONED_PARTIAL_BACKUP_AGE)
        };
        // This does not follow symbolic links.
        let is_abandoned = entry
            .metadata()
            .is_ok_and(|meta| meta.is_file() && meta.modified().is_ok_and(is_old));
        if is_abandoned
            && is_partial(&entry.file_name().to_string_lossy())
            && !is_locked(&entry.path())
        {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn is_partial(name: &str) -> bool {
    let middle = name
        .strip_prefix(PARTIAL_BACKUP_NAME_PREFIX)
        .and_then(|rest| rest.strip_suffix(PARTIAL_BACKUP_NAME_SUFFIX));
    middle.is_some_and(|m| {
        m.len() == PARTIAL_BACKUP_NAME_RANDOM_CHARS && m.bytes().all(|b| b.is_ascii_alphanumeric())
    })
}

fn list_folder(dir: &Path) -> anyhow::Result<Vec<StoredBackup>> {
    let mut stored = Vec::new();
    for entry in std::fs::read_dir(dir)
        .with_context(|| format!("list {}", dir.display()))?
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(BACKUP_EXTENSION) {
            let bytes = entry
                .metadata()
                .with_context(|| format!("read the size of {name}"))?
                .len();
            let header = File::open(entry.path())
                .map_err(anyhow::Error::from)
                .and_then(|mut f| BackupHeader::read(&mut f));
            stored.push(StoredBackup {
                name,
                bytes,
                header: header.ok().map(|(header, _)| header),
            });
        }
    }
    Ok(stored)
}

/// A backup that is being stored. Call `finish` or `abort` at the end; until then, no file has the
/// name of a backup.
pub enum BackupUpload {
    Folder {
        file: tempfile::NamedTempFile,
        path: PathBuf,
        bytes: u64,
    },
    Bucket(Box<bucket::BucketUpload>),
}

/// Where an upload is stored, and its size.
pub struct CompletedUpload {
    /// A path or a URL.
    pub kept_as: String,
    pub bytes: u64,
}

impl BackupUpload {
    pub async fn write(&mut self, piece: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Folder { file, path, bytes } => {
                *bytes += piece.len() as u64;
                file.write_all(&piece)
                    .with_context(|| format!("write {}", path.display()))
            }
            Self::Bucket(upload) => upload.write(piece).await,
        }
    }

    /// Completes the backup, or removes it if that fails.
    pub async fn finish(self) -> anyhow::Result<CompletedUpload> {
        let (file, path, bytes) = match self {
            Self::Folder { file, path, bytes } => (file, path, bytes),
            Self::Bucket(mut upload) => {
                return match upload.finish().await {
                    Ok(stored) => Ok(stored),
                    Err(error) => Err(Self::Bucket(upload).abort(error).await),
                };
            }
        };
        let persist = || -> std::io::Result<()> {
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            durable::sync_parent(&path)
        };
        persist().with_context(|| format!("write {}", path.display()))?;
        Ok(CompletedUpload {
            kept_as: path.display().to_string(),
            bytes,
        })
    }

    /// Removes an unfinished backup. Returns `cause`, with a note if something could not be removed.
    pub async fn abort(self, cause: anyhow::Error) -> anyhow::Error {
        match self {
            // The temporary file is removed when its handle is dropped.
            Self::Folder { .. } => cause,
            Self::Bucket(mut upload) => match upload.abort().await {
                Ok(()) => cause,
                Err(abort_error) => cause.context(format!("{abort_error:#}")),
            },
        }
    }
}

/// Stores what `write` writes. Returns its location. Only for a thread that may block.
pub fn store_blocking<T>(
    location: &BackupLocation,
    name: &str,
    is_large: bool,
    write: impl FnOnce(&mut dyn Write) -> anyhow::Result<T>,
    on_progress: impl Fn(usize),
) -> anyhow::Result<(String, T)> {
    let runtime = Handle::current();
    let upload = runtime.block_on(location.begin_upload(name, is_large))?;
    let mut out = BlockingUploadWriter {
        upload,
        on_progress,
    };
    match write(&mut out) {
        Ok(written) => Ok((runtime.block_on(out.upload.finish())?.kept_as, written)),
        Err(error) => Err(runtime.block_on(out.upload.abort(error))),
    }
}

/// An upload for a thread that may block. `on_progress` gets the size of each piece.
struct BlockingUploadWriter<F> {
    upload: BackupUpload,
    on_progress: F,
}

impl<F: Fn(usize)> Write for BlockingUploadWriter<F> {
    fn write(&mut self, piece: &[u8]) -> std::io::Result<usize> {
        let writing = self.upload.write(Bytes::copy_from_slice(piece));
        Handle::current()
            .block_on(writing)
            .map_err(std::io::Error::other)?;
        (self.on_progress)(piece.len());
        Ok(piece.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Opens a backup by its path or URL. Only a thread that may block can read it.
pub async fn open(file: &str) -> anyhow::Result<Box<dyn Read + Send>> {
    if !file.starts_with(S3_URL_SCHEME) {
        return Ok(Box::new(std::io::BufReader::new(
            File::open(file).with_context(|| format!("open {file}"))?,
        )));
    }
    let (location, name) = bucket::split_object_url(file)?;
    Ok(Box::new(BackupBucket::parse(location)?.open(name).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_bucket_does_not_become_a_local_folder() {
        let buckets = ["s3:/b/x", "s3：//b/x", "S3://b", "s3:b", "s3//b", " s3:/b"];
        let others = ["oss:/b", "me@nas:/backup", r"D:\backup", "~/backup", "~"];
        for text in buckets.into_iter().chain(others) {
            let error = BackupLocation::parse(text).unwrap_err().to_string();
            assert!(error.contains("s3://BUCKET/PREFIX"), "{error}");
        }
        for text in ["s3", "s3/izar", "./s3:/b", "/srv/a:/b", "at-07:00", "备份"] {
            assert!(
                matches!(BackupLocation::parse(text), Ok(BackupLocation::Folder(_))),
                "{text}"
            );
        }
    }

    #[tokio::test]
    async fn an_interrupted_backup_leaves_nothing_and_none_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let location = BackupLocation::parse(dir.path().join("kept").to_str().unwrap()).unwrap();
        let mut upload = location.begin_upload("a.izarbak", false).await.unwrap();
        upload.write(Bytes::from_static(b"half")).await.unwrap();
        drop(upload);
        assert_eq!(
            std::fs::read_dir(dir.path().join("kept")).unwrap().count(),
            0
        );
        for first in [true, false] {
            let mut upload = location.begin_upload("a.izarbak", false).await.unwrap();
            upload.write(Bytes::from_static(b"whole")).await.unwrap();
            assert_eq!(upload.finish().await.is_ok(), first);
        }
        let stored = location.list().await.unwrap();
        assert_eq!(
            (stored.len(), stored[0].bytes, stored[0].header.is_none()),
            (1, 5, true)
        );
        location.remove("a.izarbak").await.unwrap();
        assert!(location.list().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn only_leftovers_of_killed_backups_are_removed_after_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let location = BackupLocation::parse(dir.path().to_str().unwrap()).unwrap();
        let hours_ago = |hours: u64| SystemTime::now() - Duration::from_secs(hours * 60 * 60);
        let put = |name: &str, hours: u64| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(hours_ago(hours)).unwrap();
        };
        let stays = [
            ".a1B2c3.part",
            ".notes.d.partial",
            "a1B2c3.partial",
            "old.izarbak",
        ];
        stays.iter().for_each(|name| put(name, 25));
        put(".killed.partial", 25);
        put(".writes.partial", 23);
        std::os::unix::fs::symlink("old.izarbak", dir.path().join(".linked.partial")).unwrap();
        let BackupUpload::Folder { file, .. } =
            location.begin_upload("a.izarbak", false).await.unwrap()
        else {
            unreachable!()
        };
        assert!(
            is_partial(file.path().file_name().unwrap().to_str().unwrap()),
            "new files match the pattern"
        );
        assert!(!dir.path().join(".killed.partial").exists());
        for name in stays.iter().chain(&[".writes.partial", ".linked.partial"]) {
            assert!(dir.path().join(name).exists(), "{name}");
        }

        remove_abandoned(
            dir.path(),
            SystemTime::now() + 365 * ABANDONED_PARTIAL_BACKUP_AGE,
        );
        assert!(
            file.path().exists(),
            "a wrong clock spares a running backup"
        );
    }
}
