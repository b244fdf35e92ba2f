//! Finds a model that is already on this machine, also in Hugging Face's cache.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use crate::HubModelRef;

/// Resolves a model's path for the controller, which has another working directory and may not see the symbolic links
/// that lead there.
pub fn resolve_local_path(path: &Path) -> anyhow::Result<PathBuf> {
    let context = || format!("find {}", path.display());
    let model = path.to_string_lossy();
    if !path.exists() && HubModelRef::parse_unless_file(&model).is_ok() {
        bail!(
            "there is no file or folder {model}; if it is on a hub, run `izar models pull {model}`"
        );
    }
    // In Hugging Face's cache, the link has the name that leads to the other parts, and to the hash.
    if let Ok(blob) = path.read_link()
        && blob
            .parent()
            .is_some_and(|folder| folder.ends_with("../../blobs"))
        && let Some(name) = path.file_name()
    {
        let folder = path.with_file_name(".").canonicalize();
        return Ok(folder.with_context(context)?.join(name));
    }
    path.canonicalize().with_context(context)
}
