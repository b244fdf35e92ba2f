//! The files of a model, and `SHA256SUMS`, which lists them in the format of `sha256sum`. Pure.

use izar_common::id::Hash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::ModelFilePath;

/// The list's name in a model's folder.
pub const CHECKSUMS_FILE: &str = "SHA256SUMS";

/// A file in a model's folder.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct File {
    pub path: ModelFilePath,
    pub bytes: u64,
    pub sha256: Hash,
}

/// Formats the `SHA256SUMS` of these files.
pub fn format(files: &[File]) -> String {
    let line = |file: &File| format!("{}  {}\n", file.sha256, file.path);
    files.iter().map(line).collect()
}

/// The names and hashes in a list. Other lines are skipped.
pub fn parse(text: &str) -> impl Iterator<Item = (&str, Hash)> {
    text.trim_start_matches('\u{feff}')
        .lines()
        .filter_map(|line| {
            let (hash, name) = line.split_once(' ')?;
            let name = name.trim_start_matches([' ', '*']).trim_start_matches("./");
            Some((name, hash.to_ascii_lowercase().parse().ok()?))
        })
}

/// The size of all files.
pub fn total_bytes(files: &[File]) -> u64 {
    files
        .iter()
        .map(|file| file.bytes)
        .fold(0, u64::saturating_add)
}
