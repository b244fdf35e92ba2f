//! A local folder as the destination of a download.
//!
//! `SHA256SUMS` is written first: it says which model the folder is for, and its lock makes a second
//! pull wait. Each file ends in `.partial` until its hash has been checked.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_common::durable;
use izar_common::id::Hash;
use izar_common::{blob, disk};

use crate::checksums::{self, File};
use crate::download::DownloadDestination;
use crate::select::is_model_file;

/// A folder for one model.
pub struct DownloadFolder {
    dir: PathBuf,
    lock: Option<fs::File>,
}

impl DownloadFolder {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, lock: None }
    }

    /// Whether a pull has finished here, and all files are intact. Needs no network.
    pub fn is_complete(&self) -> bool {
        let list = fs::read_to_string(self.dir.join(checksums::CHECKSUMS_FILE)).unwrap_or_default();
        let mut files = checksums::parse(&list).peekable();
        files.peek().is_some() && files.all(|(name, hash)| has_hash(&self.dir.join(name), hash))
    }

    /// Reserves the folder for these files.
    fn claim(&mut self, files: &[File]) -> anyhow::Result<()> {
        const FOLDER_HOLDS_OTHER_MODEL_MESSAGE: &str =
            "it holds another model or revision; empty it, or use another folder";
        fs::create_dir_all(&self.dir)?;
        let path = self.dir.join(checksums::CHECKSUMS_FILE);
        let mut entries = fs::read_dir(&self.dir)?.flatten();
        let has_model = entries.any(|entry| is_model_file(&entry.file_name().to_string_lossy()));
        if !path.exists() {
            ensure!(!has_model, FOLDER_HOLDS_OTHER_MODEL_MESSAGE);
            // A refused pull leaves the folder free for a smaller model.
            self.check_free_space(checksums::total_bytes(files))?;
        }
        let lock = self
            .lock
            .insert(fs::File::options().create(true).append(true).open(&path)?);
        lock.lock()?;
        let list = checksums::format(files);
        if lock.metadata()?.len() == 0 && !has_model {
            lock.write_all(list.as_bytes())?;
            lock.sync_all()?;
        }
        ensure!(
            fs::read(&path)? == list.as_bytes(),
            FOLDER_HOLDS_OTHER_MODEL_MESSAGE
        );
        Ok(())
    }

    /// How many bytes of a file need not be downloaded.
    fn received_bytes(&self, file: &File) -> anyhow::Result<u64> {
        let path = self.dir.join(&file.path);
        if has_hash(&path, file.sha256) {
            return Ok(file.bytes);
        }
        if path.exists() {
            fs::remove_file(&path)?;
        }
        let bytes = self
            .partial_path(file)
            .metadata()
            .map_or(0, |partial| partial.len());
        if bytes >= file.bytes {
            self.append(file, bytes, Vec::new())?;
        }
        Ok(bytes)
    }

    fn check_free_space(&self, bytes: u64) -> anyhow::Result<()> {
        let needed_mib = bytes.div_ceil(1 << 20);
        // Some network file systems report no size at all.
        match disk::free_and_total_mib(&self.dir) {
            Some((free_mib, 1..)) if free_mib < needed_mib => bail!(
                "{} has {free_mib} MiB free, but {needed_mib} MiB are needed; make room, or use another disk",
                self.dir.display()
            ),
            _ => Ok(()),
        }
    }

    /// Checks the hash of a complete file, and gives the file its final name.
    fn finish(&self, file: &File) -> anyhow::Result<()> {
        let partial = self.partial_path(file);
        let (found, _) = blob::hash_file(&partial)?;
        if found != file.sha256 {
            fs::remove_file(partial)?;
            bail!(
                "it has the SHA-256 {found}, not {}, and was deleted",
                file.sha256
            );
        }
        Ok(durable::replace(&partial, &self.dir.join(&file.path))?)
    }

    fn partial_path(&self, file: &File) -> PathBuf {
        self.dir.join(format!("{}.partial", file.path))
    }
}

impl DownloadDestination for DownloadFolder {
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>> {
        self.claim(files)
            .with_context(|| format!("use {}", self.dir.display()))?;
        let received: Vec<u64> = files
            .iter()
            .map(|file| {
                self.received_bytes(file)
                    .with_context(|| format!("resume {}", file.path))
            })
            .collect::<anyhow::Result<_>>()?;
        self.check_free_space(checksums::total_bytes(files).saturating_sub(received.iter().sum()))?;
        Ok(received)
    }

    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()> {
        let path = self.partial_path(file);
        let write = || -> io::Result<()> {
            fs::create_dir_all(path.parent().expect("it is in a folder"))?;
            fs::File::options()
                .create(true)
                .append(true)
                .open(&path)?
                .write_all(&piece)
        };
        write().with_context(|| format!("write {}", path.display()))?;
        if offset + piece.len() as u64 >= file.bytes {
            self.finish(file)?;
        }
        Ok(())
    }
}

fn has_hash(path: &Path, expected: Hash) -> bool {
    blob::hash_file(path).is_ok_and(|(found, _)| found == expected)
}
