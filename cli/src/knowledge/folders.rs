//! Finds the files in the folders that `izar knowledge add` is given.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

/// Replaces each folder by the files in it and below it, in the order of their names.
pub fn expand(paths: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in paths {
        let before = files.len();
        if path.is_dir() {
            walk(path, &mut HashSet::new(), &mut files)?
        } else {
            files.push(path.clone())
        }
        ensure!(
            files.len() > before,
            "the folder {} has no files",
            path.display()
        );
    }
    Ok(files)
}

/// Collects the files below a folder. `visited` stops cycles of symbolic links.
fn walk(
    folder: &Path,
    visited: &mut HashSet<PathBuf>,
    files: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    let context = || format!("read the folder {}", folder.display());
    if !visited.insert(folder.canonicalize().with_context(context)?) {
        return Ok(());
    }
    let mut entries: Vec<_> = folder
        .read_dir()
        .and_then(Iterator::collect)
        .with_context(context)?;
    entries.retain(|entry: &std::fs::DirEntry| !is_hidden(&entry.file_name().to_string_lossy()));
    entries.sort_by_key(|entry| entry.file_name());
    for path in entries.iter().map(|entry| entry.path()) {
        if path.is_dir() {
            walk(&path, visited, files)?;
        } else if path.is_file() || !path.exists() {
            // A broken link is reported like any file that cannot be read. A pipe would block.
            files.push(path);
        }
    }
    Ok(())
}

/// Hidden files include those that Office, Windows and macOS leave in folders.
fn is_hidden(name: &str) -> bool {
    name.starts_with('.')
        || name.starts_with("~$")
        || ["Thumbs.db", "desktop.ini", "__MACOSX"].contains(&name)
}
