//! Finds the cluster that `izar dev` runs, so that other commands of the same user need no options.
//!
//! A link in the user's runtime folder, or else in the cache folder, points to the ready file of
//! the newest cluster. If a killed `izar dev` left the link behind, no controller answers at its
//! socket, and the link is ignored.

use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::ready_file::{DevClusterProcess, ReadyFile};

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

fn link_path() -> anyhow::Result<PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|folder| folder.is_absolute());
    Ok(runtime.map_or_else(cache_folder, Ok)?.join("izar-dev"))
}

/// Makes the cluster with this ready file the one that other commands find.
pub(crate) fn register(file: &Path) -> anyhow::Result<()> {
    let link = link_path()?;
    let file = std::path::absolute(file)?;
    let temp_link = link.with_extension(std::process::id().to_string());
    std::fs::create_dir_all(link.parent().context("find the folder of the link")?)?;
    symlink(file, &temp_link)?;
    std::fs::rename(temp_link, link)?;
    Ok(())
}

/// Removes the link, unless it points to another cluster by now.
pub(crate) fn unregister(file: &Path) {
    let (Ok(link), Ok(file)) = (link_path(), std::path::absolute(file)) else {
        return;
    };
    if std::fs::read_link(&link).is_ok_and(|target| target == file) {
        let _ = std::fs::remove_file(link);
    }
}

/// The running cluster, if there is one.
pub fn find_running_cluster() -> Option<ReadyFile> {
    let ready = read_registered()?;
    first_answering_socket(&ready).is_some().then_some(ready)
}

/// The running cluster, if this is the admin socket of one of its controllers.
pub fn find_cluster_at(socket: &Path) -> Option<ReadyFile> {
    read_registered().filter(|ready| {
        let mut processes = ready.processes.iter();
        processes.any(|process| process.admin_socket.as_deref() == Some(socket))
    })
}

/// The admin socket of the running cluster's first controller that answers.
pub fn find_admin_socket() -> Option<PathBuf> {
    first_answering_socket(&read_registered()?)
}

fn read_registered() -> Option<ReadyFile> {
    ReadyFile::read(&std::fs::read_link(link_path().ok()?).ok()?).ok()
}

fn first_answering_socket(ready: &ReadyFile) -> Option<PathBuf> {
    let mut sockets = ready
        .processes
        .iter()
        .filter_map(|DevClusterProcess { admin_socket, .. }| admin_socket.as_ref());
    sockets
        .find(|socket| UnixStream::connect(socket).is_ok())
        .cloned()
}
