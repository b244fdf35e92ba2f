//! Receives the files that `izar models pull` downloads.
//!
//! A controller has no internet access and cannot see its operators' folders, so the command sends it
//! the bytes. They arrive in a folder inside the blob store, from where an import moves them, so no
//! second copy ever exists. The folder is named after the files' hashes, which lets a pull resume.
//! Blocks on the disk.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_admin_types::ModelPullUploadSession;
use izar_common::blob::{self, BlobStore, ImportProgress, StagedBlob};
use izar_common::id::Hash;
use izar_hub::{File, MAX_MODEL_FILES, ModelFilePath, checksums};

use super::PeerModelDiskSpace;

/// A pull that has received nothing for this long is removed when another begins.
const ABANDONED_MODEL_PULL_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Begins or resumes a pull, if every controller has disk space for it. Encrypting needs space for a copy.
pub fn begin(
    store: &BlobStore,
    peer_space: &PeerModelDiskSpace,
    files: &[File],
    encrypt: bool,
) -> anyhow::Result<ModelPullUploadSession> {
    ensure!(
        files.len() <= MAX_MODEL_FILES,
        "files: the limit is {MAX_MODEL_FILES}"
    );
    ensure!(
        files
            .iter()
            .all(|file| file.path.as_str() != checksums::CHECKSUMS_FILE),
        "files: the name {} is reserved",
        checksums::CHECKSUMS_FILE
    );
    if encrypt {
        peer_space.check_unhashed_bytes(checksums::total_bytes(files))?
    } else {
        peer_space.check_files(files.iter().map(|file| (file.sha256, file.bytes)))?
    }
    let list = checksums::format(files);
    let id = blob::hash(list.as_bytes());
    let dir = folder(store, id);
    let mut others = unfinished_pulls(store);
    others.retain(|other| *other != dir);
    for abandoned in others.extract_if(.., |other| is_abandoned(other)) {
        fs::remove_dir_all(abandoned)?;
    }

    let is_new = !dir.exists();
    fs::create_dir_all(&dir)?;
    let received: Vec<u64> = files
        .iter()
        .map(|file| {
            prepare_file(store, &dir, file).with_context(|| format!("create {}", file.path))
        })
        .collect::<anyhow::Result<_>>()?;
    let needed = checksums::total_bytes(files).saturating_mul(if encrypt { 2 } else { 1 });
    if let Err(error) = store.check_free_space(needed.saturating_sub(received.iter().sum())) {
        if is_new {
            fs::remove_dir_all(&dir)?;
        }
        ensure!(!others.is_empty(), error);
        bail!("{error}; `izar models pull --discard` deletes unfinished pulls");
    }
    fs::write(dir.join(checksums::CHECKSUMS_FILE), list)?;
    Ok(ModelPullUploadSession { id, received })
}

/// Adds to a file that has `offset` bytes.
pub fn append(
    store: &BlobStore,
    id: Hash,
    path: &ModelFilePath,
    offset: u64,
    piece: &[u8],
) -> anyhow::Result<()> {
    ensure!(
        path.as_str() != checksums::CHECKSUMS_FILE,
        "the name {path} is reserved"
    );
    store.check_free_space(piece.len() as u64)?;
    let mut file = fs::File::options()
        .append(true)
        .open(folder(store, id).join(path))
        .context("the pull was finished or discarded")?;
    file.lock()?;
    let metadata = file.metadata()?;
    ensure!(metadata.nlink() == 1, "the file is already complete");
    ensure!(
        metadata.len() == offset,
        "another command is pulling the same model"
    );
    file.write_all(piece)?;
    // Gigabytes of unwritten pages would delay the Raft log.
    Ok(file.sync_data()?)
}

/// Puts a file of the store at `path` too, without a copy. If that fails, it is downloaded again.
pub fn reuse(store: &BlobStore, hash: &Hash, path: &Path) {
    let _ = fs::hard_link(store.path(hash), path);
}

/// Removes every unfinished pull, and returns their number.
pub fn discard(store: &BlobStore) -> io::Result<usize> {
    let folders = unfinished_pulls(store);
    folders.iter().try_for_each(fs::remove_dir_all)?;
    Ok(folders.len())
}

/// Where the files of a pull are.
pub fn folder(store: &BlobStore, id: Hash) -> PathBuf {
    store.dir().join(format!("{id}.pull"))
}

/// Hashes the files of a pull where they are.
pub(super) fn stage(
    paths: &[PathBuf],
    report: impl Fn(ImportProgress),
) -> anyhow::Result<Vec<StagedBlob>> {
    let total = paths
        .iter()
        .flat_map(fs::metadata)
        .map(|file| file.len())
        .sum();
    let mut done = 0;
    let stage = |path: &PathBuf| {
        let staged = StagedBlob::in_place(path)?;
        done += staged.bytes;
        report(ImportProgress { done, total });
        Ok(staged)
    };
    paths.iter().map(stage).collect()
}

/// Creates a file if necessary, and returns its length.
fn prepare_file(store: &BlobStore, dir: &Path, file: &File) -> io::Result<u64> {
    let path = dir.join(&file.path);
    fs::create_dir_all(path.parent().expect("it is in a folder"))?;
    reuse(store, &file.sha256, &path);
    let file = fs::File::options().create(true).append(true).open(path)?;
    Ok(file.metadata()?.len())
}

fn unfinished_pulls(store: &BlobStore) -> Vec<PathBuf> {
    let is_pull = |path: &PathBuf| path.extension() == Some("pull".as_ref());
    entries(store.dir()).filter(is_pull).collect()
}

fn is_abandoned(dir: &Path) -> bool {
    let age = |path: PathBuf| path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let mut paths = entries(dir).chain([dir.to_owned()]);
    paths.all(|path| age(path) > Some(ABANDONED_MODEL_PULL_TIMEOUT))
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
