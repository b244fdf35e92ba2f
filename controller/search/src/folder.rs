//! The files in the folder of an index: its segments, and its manifest, which the caller seals.
//!
//! An old manifest is overwritten where it lies. The keys of deleted segments go with it, so whatever
//! they leave in the disk's free space cannot be read.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use izar_common::durable;
use izar_common::seal::{self, DataKey};

const MANIFEST_FILE_NAME: &str = "manifest";
const TEMP_MANIFEST_FILE_NAME: &str = "manifest.next";
const PURGE_WATERMARK_FILE_NAME: &str = "purged";

/// Reads the sealed manifest. Also erases one that a crash has left half written.
pub fn read_manifest(folder: &Path) -> io::Result<Option<Vec<u8>>> {
    shred(&folder.join(TEMP_MANIFEST_FILE_NAME))?;
    none_if_missing(fs::read(folder.join(MANIFEST_FILE_NAME)))
}

/// Replaces the manifest durably, whole or not at all.
pub fn write_manifest(folder: &Path, sealed: &[u8]) -> io::Result<()> {
    let path = folder.join(MANIFEST_FILE_NAME);
    let next = folder.join(TEMP_MANIFEST_FILE_NAME);
    shred(&next)?;
    create(&next)?.write_all(sealed)?;

    let old = none_if_missing(File::options().write(true).open(&path))?;
    durable::replace(&next, &path)?;
    old.map_or(Ok(()), overwrite_with_zeros)
}

/// A position at which the files had no removed document. It can be read without any key.
pub fn read_purged_position(folder: &Path) -> io::Result<Option<[u64; 2]>> {
    let json = none_if_missing(fs::read(folder.join(PURGE_WATERMARK_FILE_NAME)))?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// The write need not be durable, because an older position, or none, claims less.
pub fn write_purged_position(folder: &Path, position: [u64; 2]) -> io::Result<()> {
    let path = folder.join(PURGE_WATERMARK_FILE_NAME);
    delete(&path)?;
    create(&path)?.write_all(&serde_json::to_vec(&position)?)
}

/// Removes a folder with all that is in it.
pub fn remove(folder: &Path) -> io::Result<()> {
    shred(&folder.join(TEMP_MANIFEST_FILE_NAME))?;
    shred(&folder.join(MANIFEST_FILE_NAME))?;
    none_if_missing(fs::remove_dir_all(folder)).map(drop)
}

/// What is in a folder, which may be missing.
pub fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = none_if_missing(fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Deletes the files that are not among `segments`, which a crash may have left behind.
pub(crate) fn delete_unlisted(folder: &Path, segments: &[&Path]) -> io::Result<()> {
    for path in list(folder)? {
        if !path.ends_with(MANIFEST_FILE_NAME)
            && !path.ends_with(PURGE_WATERMARK_FILE_NAME)
            && !segments.contains(&path.as_path())
        {
            delete(&path)?;
        }
    }
    Ok(())
}

pub(crate) fn segment_path(folder: &Path, id: u128) -> PathBuf {
    folder.join(format!("{id:032x}.segment"))
}

pub(crate) fn write_segment(path: &Path, key: &DataKey, mut content: &[u8]) -> io::Result<()> {
    let bytes = content.len() as u64;
    let mut out = BufWriter::new(create(path)?);
    let written = seal::file::seal(key, &mut content, bytes, &mut out)
        .and_then(|()| out.flush())
        .and_then(|()| out.get_ref().sync_all());
    if written.is_err() {
        delete(path)?;
    }
    written
}

pub(crate) fn delete(path: &Path) -> io::Result<()> {
    none_if_missing(fs::remove_file(path)).map(drop)
}

/// Creates a file and two levels of folders. If more is missing, a storage is probably not mounted.
fn create(path: &Path) -> io::Result<File> {
    for folder in [2, 1].into_iter().filter_map(|up| path.ancestors().nth(up)) {
        match DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created?,
        }
    }
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

fn shred(path: &Path) -> io::Result<()> {
    none_if_missing(File::options().write(true).open(path))?
        .map_or(Ok(()), overwrite_with_zeros)?;
    delete(path)
}

fn overwrite_with_zeros(mut file: File) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(file.metadata()?.len()), &mut file)?;
    file.sync_data()
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
