//! Finds Izar's other programs next to this one, in a build folder as well as in an installation.

use std::path::PathBuf;

use anyhow::{Context, ensure};

/// The path of `izar-controller` or `izar-agent`.
pub fn find_sibling(name: &str) -> anyhow::Result<PathBuf> {
    let own_path = std::env::current_exe().context("find this program")?;
    let path = own_path.with_file_name(name);
    ensure!(
        path.is_file(),
        "{} does not exist; build all programs with `cargo build`, in the same profile",
        path.display()
    );
    Ok(path)
}
