//! Finds the files in the folders that `izar knowledge add` is given, and names their documents.

use std::collections::HashSet;
use std::iter::once;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::api::json_text;

/// A file to add.
pub struct LocalFile {
    pub path: PathBuf,
    /// The name of its document: its path below the folder that was given, with `/`.
    pub name: String,
    pub is_from_folder: bool,
    /// The document that it is a version of.
    pub replaces: Option<Value>,
    /// Its absolute path, written like `name`.
    full_name: String,
}

impl LocalFile {
    /// The new version of a document, which stays in that document's folder.
    pub fn replacing(path: &Path, document: Value) -> Self {
        let file = Self::single(path);
        let old_name = PathBuf::from(json_text(&document["filename"]));
        Self {
            name: document_name(&old_name.with_file_name(&file.name)),
            replaces: Some(document),
            ..file
        }
    }

    /// The names that it would get from each folder above it, longest first.
    pub fn possible_names(&self) -> impl Iterator<Item = &str> {
        let starts = self.full_name.match_indices('/').map(|(at, _)| at + 1);
        once(0).chain(starts).map(|at| &self.full_name[at..])
    }

    fn single(path: &Path) -> Self {
        let name = Path::new(path.file_name().unwrap_or_default());
        let folder = Path::new(".").join(path).with_file_name("");
        Self::new(path.to_owned(), &folder, name, false)
    }

    fn new(path: PathBuf, folder: &Path, below: &Path, is_from_folder: bool) -> Self {
        // If the folder is missing, reading the file says so.
        let folder = folder.canonicalize().unwrap_or_default();
        Self {
            path,
            name: document_name(below),
            is_from_folder,
            replaces: None,
            full_name: document_name(&folder.join(below)),
        }
    }
}

/// Replaces each folder by the files in it and below it, in the order of their names.
pub fn expand(paths: &[PathBuf]) -> anyhow::Result<Vec<LocalFile>> {
    let mut files = Vec::new();
    for path in paths {
        if !path.is_dir() {
            files.push(LocalFile::single(path));
            continue;
        }
        let mut found = Vec::new();
        walk(path, &mut HashSet::new(), &mut found)?;
        ensure!(
            !found.is_empty(),
            "the folder {} has no files",
            path.display()
        );
        for file in found {
            let below = file.strip_prefix(path)?.to_owned();
            files.push(LocalFile::new(file, path, &below, true));
        }
    }
    Ok(files)
}

/// Writes a path as an upload stores it, so that a later run finds its document.
fn document_name(path: &Path) -> String {
    let parts = path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(name.to_string_lossy()),
        _ => None,
    });
    Vec::from_iter(parts)
        .join("/")
        .replace(['"', '\\', '\r', '\n'], "_")
        .replace(char::is_control, " ")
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
