//! Finds the cluster that `izar dev` runs, so that other commands of the same user need no options.
//!
//! Each `izar dev` writes the path of its ready file into a file of its own, in the user's runtime
//! folder or else in the cache folder, and keeps that file locked. Commands use the newest file that
//! is locked, so they ignore what a killed `izar dev` left behind. They never turn to an older cluster
//! only because the newest does not answer.

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;
use tempfile::NamedTempFile;

use crate::ready_file::ReadyFile;

/// The start of a registration's file name. The time of the registration follows.
const REGISTRATION_PREFIX: &str = "izar-dev.";

/// The folder where `izar` keeps files for this user.
pub fn cache_folder() -> anyhow::Result<PathBuf> {
    let folder = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .filter(|p| p.is_absolute());
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    Ok(folder
        .or_else(home)
        .context("no cache folder: set HOME or XDG_CACHE_HOME")?
        .join("izar"))
}

fn registry_folder() -> anyhow::Result<PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|folder| folder.is_absolute());
    runtime.map_or_else(cache_folder, Ok)
}

/// Makes the cluster with this ready file the one that other commands find, until the result is dropped.
pub(crate) fn register(ready_file: &Path) -> anyhow::Result<NamedTempFile> {
    let folder = registry_folder()?;
    register_in(&folder, ready_file).with_context(|| format!("write to {}", folder.display()))
}

fn register_in(folder: &Path, ready_file: &Path) -> anyhow::Result<NamedTempFile> {
    std::fs::create_dir_all(folder)?;
    for stale in registrations(folder)?.filter(|registration| !registration.is_running) {
        let _ = std::fs::remove_file(stale.path);
    }
    let nanos = UNIX_EPOCH.elapsed()?.as_nanos();
    let mut file = NamedTempFile::with_prefix_in(format!("{REGISTRATION_PREFIX}{nanos}."), folder)?;
    // Others skip an empty file, so they cannot take this one for stale before it is locked.
    file.as_file().lock()?;
    file.write_all(std::path::absolute(ready_file)?.as_os_str().as_bytes())?;
    Ok(file)
}

struct Registration {
    path: PathBuf,
    ready_file: PathBuf,
    is_running: bool,
}

fn registrations(folder: &Path) -> io::Result<impl Iterator<Item = Registration> + use<>> {
    Ok(std::fs::read_dir(folder)?.filter_map(|entry| {
        let path = entry.ok()?.path();
        let name = path.file_name()?.to_str()?;
        let (nanos, _) = name.strip_prefix(REGISTRATION_PREFIX)?.split_once('.')?;
        nanos.parse::<u128>().ok()?;
        let content = std::fs::read(&path).ok().filter(|text| !text.is_empty())?;
        let lock = File::open(&path).ok()?.try_lock_shared();
        Some(Registration {
            path,
            ready_file: OsString::from_vec(content).into(),
            is_running: matches!(lock, Err(TryLockError::WouldBlock)),
        })
    }))
}

fn running_in(folder: &Path) -> impl Iterator<Item = Registration> + use<> {
    let all = registrations(folder).into_iter().flatten();
    all.filter(|registration| registration.is_running)
}

fn newest_ready_file(folder: &Path) -> Option<PathBuf> {
    let newest = running_in(folder).max_by(|a, b| a.path.cmp(&b.path))?;
    Some(newest.ready_file)
}

/// The running cluster, if there is one.
pub fn find_running_cluster() -> Option<ReadyFile> {
    let ready = read_registered()?;
    first_answering_socket(&ready).is_some().then_some(ready)
}

/// The running cluster that has a controller with this admin socket.
pub fn find_cluster_at(socket: &Path) -> Option<ReadyFile> {
    let socket = socket.canonicalize().ok()?;
    running_in(&registry_folder().ok()?)
        .filter_map(|registration| ReadyFile::read(&registration.ready_file).ok())
        .find(|ready| {
            admin_sockets(ready).any(|own| own.canonicalize().is_ok_and(|own| own == socket))
        })
}

/// The admin socket of the running cluster's first controller that answers.
pub fn find_admin_socket() -> Option<PathBuf> {
    first_answering_socket(&read_registered()?)
}

fn read_registered() -> Option<ReadyFile> {
    ReadyFile::read(&newest_ready_file(&registry_folder().ok()?)?).ok()
}

fn first_answering_socket(ready: &ReadyFile) -> Option<PathBuf> {
    admin_sockets(ready)
        .find(|socket| UnixStream::connect(socket).is_ok())
        .cloned()
}

fn admin_sockets(ready: &ReadyFile) -> impl Iterator<Item = &PathBuf> {
    (ready.processes.iter()).filter_map(|process| process.admin_socket.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_cluster_that_still_runs_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let found = || newest_ready_file(folder.path());
        let [first, second, third] = ["/first", "/second", "/third"]
            .map(|ready_file| register_in(folder.path(), Path::new(ready_file)).unwrap());
        drop(second);
        assert_eq!(found(), Some("/third".into()));
        drop(third);
        assert_eq!(found(), Some("/first".into()));
        drop(first);
        assert_eq!(found(), None);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn what_a_killed_cluster_left_is_ignored_and_removed_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let register = |ready_file| register_in(folder.path(), Path::new(ready_file)).unwrap();
        let users_file = folder.path().join("izar-dev.notes.txt");
        std::fs::write(&users_file, "text").unwrap();
        let _first = register("/first");
        let (lock, left) = register("/killed").keep().unwrap();
        lock.unlock().unwrap();
        assert_eq!(newest_ready_file(folder.path()), Some("/first".into()));
        let _next = register("/next");
        assert!(!left.exists());
        assert!(users_file.exists());
    }
}
