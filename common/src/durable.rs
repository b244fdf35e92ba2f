//! Replaces files so that a power cut leaves the old content or the new, and never a mixture.
//!
//! That takes three steps in order: sync the content, rename it, and sync the folder. Only this module implements them.
//! All functions but [`save_json`] block on the disk.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::descriptors;
use crate::tasks::spawn_blocking;

/// Who may read a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewFileReadAccess {
    Owner,
    /// Whoever the process's umask allows.
    Any,
}

/// Replaces a small JSON file, on a thread that may block.
pub async fn save_json(path: &Path, value: &impl serde::Serialize) -> io::Result<()> {
    let path = path.to_owned();
    let json = serde_json::to_vec_pretty(value)?;
    spawn_blocking(move || write(&path, &json, NewFileReadAccess::Any)).await?
}

/// Creates or replaces a file that has one writer at a time.
///
/// A crash may leave `NAME.new`. Its name is fixed, so that the next write removes it: it may hold a key.
pub fn write(path: &Path, content: &[u8], permission: NewFileReadAccess) -> io::Result<()> {
    let mode = match permission {
        NewFileReadAccess::Owner => 0o600,
        NewFileReadAccess::Any => 0o666,
    };
    let partial = path.with_added_extension("new");
    let _ = fs::remove_file(&partial);
    let mut options = File::options();
    options.write(true).create_new(true).mode(mode);
    let mut file = descriptors::retry_open(|| options.open(&partial))?;

    let written = file
        .write_all(content)
        .and_then(|()| replace(&partial, path));
    if written.is_err() {
        let _ = fs::remove_file(&partial);
    }
    written
}

/// Puts the complete file `new` in the place of `path`, which need not exist. If `new` is a folder,
/// the caller has synced the files in it.
pub fn replace(new: &Path, path: &Path) -> io::Result<()> {
    descriptors::retry_open(|| File::open(new))?.sync_all()?;
    fs::rename(new, path)?;
    sync_parent(path)?;
    if new.parent() != path.parent() {
        sync_parent(new)?;
    }
    Ok(())
}

/// Creates a folder and its missing ancestors, and syncs their directory entries. Otherwise a power cut could lose a
/// folder with all the synced files in it.
pub fn create_folder(folder: &Path, permission: NewFileReadAccess) -> io::Result<()> {
    let mode = match permission {
        NewFileReadAccess::Owner => 0o700,
        NewFileReadAccess::Any => 0o777,
    };
    let is_missing = |ancestor: &&Path| !ancestor.as_os_str().is_empty() && !ancestor.exists();
    let missing: Vec<_> = folder.ancestors().take_while(is_missing).collect();
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(folder)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Syncs the parent folder, so that the creation or removal of `path` is durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    // Unlike `parent`, this also names the folder of a bare file name.
    sync_folder(&path.with_file_name("."))
}

/// Makes the names in a folder durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    descriptors::retry_open(|| File::open(folder))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_private_file_keeps_nothing_of_the_old_one_or_of_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.key");
        write(&path, b"a longer old content", NewFileReadAccess::Any).unwrap();
        fs::write(folder.path().join("node.key.new"), "left by a crash").unwrap();
        write(&path, b"new", NewFileReadAccess::Owner).unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("taken");
        fs::create_dir(&path).unwrap();

        let error = write(&path, b"new", NewFileReadAccess::Any).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    }

    #[test]
    fn a_reader_of_the_old_file_sees_none_of_the_new() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("list.json");
        write(&path, b"old", NewFileReadAccess::Any).unwrap();
        let reader = File::open(&path).unwrap();
        write(&path, b"new", NewFileReadAccess::Any).unwrap();

        assert_eq!(io::read_to_string(reader).unwrap(), "old");
    }
}
