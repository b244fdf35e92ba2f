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
use izar_admin_types::Begun;
use izar_common::blob::{self, Progress, Staged, Store};
use izar_common::id::Hash;
use izar_hub::{FILE_LIMIT, File, FilePath, sums};

use super::Peers;

/// A pull that has received nothing for this long is removed when another begins.
const ABANDONED_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

/// Begins or resumes a pull, if every controller has room for it. Encrypting needs room for a copy.
pub fn begin(store: &Store, peers: &Peers, files: &[File], encrypt: bool) -> anyhow::Result<Begun> {
    ensure!(
        files.len() <= FILE_LIMIT,
        "files: the limit is {FILE_LIMIT}"
    );
    ensure!(
        files.iter().all(|file| file.path.as_str() != sums::NAME),
        "files: the name {} is reserved",
        sums::NAME
    );
    match encrypt {
        true => peers.admit(sums::total_bytes(files))?,
        false => peers.check(files.iter().map(|file| (file.sha256, file.bytes)))?,
    }
    let list = sums::text(files);
    let id = blob::hash(list.as_bytes());
    let dir = folder(store, id);
    let mut others = unfinished(store);
    others.retain(|other| *other != dir);
    for abandoned in others.extract_if(.., |other| is_abandoned(other)) {
        fs::remove_dir_all(abandoned)?;
    }

    let is_new = !dir.exists();
    fs::create_dir_all(&dir)?;
    let received: Vec<u64> = files
        .iter()
        .map(|file| prepare(store, &dir, file).with_context(|| format!("create {}", file.path)))
        .collect::<anyhow::Result<_>>()?;
    let needed = sums::total_bytes(files).saturating_mul(if encrypt { 2 } else { 1 });
    if let Err(error) = store.check_room(needed.saturating_sub(received.iter().sum())) {
        if is_new {
            fs::remove_dir_all(&dir)?;
        }
        ensure!(!others.is_empty(), error);
        bail!("{error}; `izar models pull --discard` deletes unfinished pulls");
    }
    fs::write(dir.join(sums::NAME), list)?;
    Ok(Begun { id, received })
}

/// Adds to a file that has `offset` bytes.
pub fn append(
    store: &Store,
    id: Hash,
    path: &FilePath,
    offset: u64,
    piece: &[u8],
) -> anyhow::Result<()> {
    ensure!(path.as_str() != sums::NAME, "the name {path} is reserved");
    store.check_room(piece.len() as u64)?;
    let mut file = fs::File::options()
        .append(true)
        .open(folder(store, id).join(path))
        .context("the pull was finished or discarded")?;
    file.lock()?;
    let found = file.metadata()?;
    ensure!(found.nlink() == 1, "the file is already complete");
    ensure!(
        found.len() == offset,
        "another command is pulling the same model"
    );
    file.write_all(piece)?;
    // Gigabytes of unwritten pages would delay the Raft log.
    Ok(file.sync_data()?)
}

/// Puts a file of the store at `path` too, without a copy. If that fails, it is downloaded again.
pub fn reuse(store: &Store, hash: &Hash, path: &Path) {
    let _ = fs::hard_link(store.path(hash), path);
}

/// Removes every unfinished pull, and returns their number.
pub fn discard(store: &Store) -> io::Result<usize> {
    let folders = unfinished(store);
    folders.iter().try_for_each(fs::remove_dir_all)?;
    Ok(folders.len())
}

/// Where the files of a pull are.
pub fn folder(store: &Store, id: Hash) -> PathBuf {
    store.dir().join(format!("{id}.pull"))
}

/// Hashes the files of a pull where they are.
pub(super) fn stage(paths: &[PathBuf], report: impl Fn(Progress)) -> anyhow::Result<Vec<Staged>> {
    let total = paths
        .iter()
        .flat_map(fs::metadata)
        .map(|file| file.len())
        .sum();
    let mut done = 0;
    let stage = |path: &PathBuf| {
        let staged = Staged::in_place(path)?;
        done += staged.bytes;
        report(Progress { done, total });
        Ok(staged)
    };
    paths.iter().map(stage).collect()
}

/// Creates a file if necessary, and returns its length.
fn prepare(store: &Store, dir: &Path, file: &File) -> io::Result<u64> {
    let path = dir.join(&file.path);
    fs::create_dir_all(path.parent().expect("it is in a folder"))?;
    reuse(store, &file.sha256, &path);
    let file = fs::File::options().create(true).append(true).open(path)?;
    Ok(file.metadata()?.len())
}

fn unfinished(store: &Store) -> Vec<PathBuf> {
    let is_pull = |path: &PathBuf| path.extension() == Some("pull".as_ref());
    entries(store.dir()).filter(is_pull).collect()
}

fn is_abandoned(dir: &Path) -> bool {
    let age = |path: PathBuf| path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let mut paths = entries(dir).chain([dir.to_owned()]);
    paths.all(|path| age(path) > Some(ABANDONED_AFTER))
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
