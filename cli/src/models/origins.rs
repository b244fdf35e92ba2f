//! Remembers which model of a hub this user has pulled as which revision.
//!
//! A cluster knows a pulled model only by its NAME, which other owners use too. A revision is a hash of the model's
//! files, so a note holds for every cluster. The notes are a cache: without one, `izar models deploy` asks the hub.

use std::io::Write;
use std::path::PathBuf;

use izar_common::id::Hash;
use izar_dev::discovery::cache_folder;
use izar_hub::HubModelRef;

/// Notes that pulling `model` gave `revision`.
pub fn record(model: &HubModelRef, revision: &Hash) -> anyhow::Result<()> {
    if is_from(model, revision) == Some(true) {
        return Ok(());
    }
    let folder = notes_folder()?;
    std::fs::create_dir_all(&folder)?;
    // Several repositories can have the same files, so each gets a line.
    let mut note = std::fs::File::options()
        .create(true)
        .append(true)
        .open(folder.join(revision.to_string()))?;
    Ok(note.write_all(format!("{model}\n").as_bytes())?)
}

/// Whether `revision` was pulled from `model`. `None` if its origin is not known.
pub fn is_from(model: &HubModelRef, revision: &Hash) -> Option<bool> {
    let note = std::fs::read_to_string(notes_folder().ok()?.join(revision.to_string())).ok()?;
    let model = model.to_string();
    Some(note.lines().any(|line| line == model))
}

fn notes_folder() -> anyhow::Result<PathBuf> {
    Ok(cache_folder()?.join("origins"))
}
