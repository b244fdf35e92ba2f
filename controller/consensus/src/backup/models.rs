//! The model files of a backup. Damaged ones are left out, because the backup could not be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::blob::Hasher;
use izar_common::id::Hash;
use izar_state::State;

use super::groups::Groups;

/// This much is checked before the header is sent, which counts damaged files. The rest is checked on
/// the way, while the receiver is kept alive.
const EARLY_BYTES: u64 = 64 << 20;
const PIECE_BYTES: usize = 256 << 10;

/// The files that this controller has, by hash.
#[derive(Debug, Default)]
pub struct ModelFiles {
    paths: BTreeMap<Hash, PathBuf>,
    pub has_weights: bool,
    /// How many were found to be damaged in advance.
    pub damaged: u64,
}

impl ModelFiles {
    /// Finds the tokenizers of the state's models, and with `has_weights` all of their files.
    pub fn find(state: &State, has_weights: bool, place: impl Fn(&Hash) -> PathBuf) -> Self {
        let wanted = state.manifests().flat_map(|(_, manifest)| {
            let files = if has_weights {
                &manifest.files[..]
            } else {
                &[]
            };
            std::iter::once(&manifest.text).chain(files)
        });
        let smallest_first: BTreeSet<_> = wanted.map(|file| (file.bytes, file.hash)).collect();

        let mut found = Self {
            has_weights,
            ..Self::default()
        };
        let mut total_bytes = 0;
        for (bytes, hash) in smallest_first {
            let path = place(&hash);
            if !path.is_file() {
                continue;
            }
            total_bytes += bytes;
            if total_bytes > EARLY_BYTES || matches!(is_intact(&path, &hash, || Ok(())), Ok(true)) {
                found.paths.insert(hash, path);
            } else {
                found.damaged += 1;
            }
        }
        found
    }

    /// Returns the files that the backup has now.
    pub fn write(&self, groups: &mut Groups<'_, impl Write>) -> anyhow::Result<BTreeSet<Hash>> {
        let mut written = BTreeSet::new();
        for (hash, path) in &self.paths {
            if !groups.inherit(hash, 0)? {
                if !is_intact(path, hash, || groups.writer.keep_alive())? {
                    groups.writer.damaged_file();
                    continue;
                }
                let copied = groups.group(hash, |writer| {
                    let file = File::open(path)?;
                    writer.file(hash, file.metadata()?.len(), file)?;
                    Ok(true)
                });
                copied.with_context(|| format!("read the model file {}", path.display()))?;
            }
            written.insert(*hash);
        }
        Ok(written)
    }
}

/// Reads a whole file. Only `keep_alive` can fail this; an unreadable file is a damaged one.
fn is_intact(
    path: &Path,
    hash: &Hash,
    mut keep_alive: impl FnMut() -> io::Result<()>,
) -> io::Result<bool> {
    let mut hasher = Hasher::default();
    let mut piece = vec![0; PIECE_BYTES];
    if let Ok(mut file) = File::open(path) {
        while let Ok(bytes @ 1..) = file.read(&mut piece) {
            hasher.update(&piece[..bytes]);
            keep_alive()?;
        }
    }
    let is_intact = hasher.finish() == *hash;
    if !is_intact {
        log::warn!(path:% = path.display(); "left a damaged model file out of the backup");
    }
    Ok(is_intact)
}
