//! The model files of a backup. Damaged ones are left out, because the backup could not be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use izar_common::blob::{Hasher, Store};
use izar_common::id::Hash;
use izar_common::read_at::Sequential;
use izar_state::State;

use super::groups::Groups;

/// This much is checked before the header is sent, which counts damaged files. The rest is checked on
/// the way, while the receiver is kept alive.
const EARLY_BYTES: u64 = 64 << 20;
const PIECE_BYTES: usize = 256 << 10;

/// The files that this controller has, by hash.
#[derive(Debug, Default)]
pub struct ModelFiles {
    sources: BTreeMap<Hash, Source>,
    pub has_weights: bool,
    /// How many were found to be damaged in advance.
    pub damaged: u64,
}

#[derive(Debug)]
enum Source {
    Disk(PathBuf),
    ObjectStore(Store),
}

impl Source {
    fn open(&self, hash: &Hash) -> io::Result<Sequential> {
        match self {
            Self::Disk(path) => Sequential::new(Arc::new(File::open(path)?), 0),
            Self::ObjectStore(store) => Sequential::new(store.reader(hash)?, 0),
        }
    }

    fn shown(&self, hash: &Hash) -> String {
        match self {
            Self::Disk(path) => path.display().to_string(),
            Self::ObjectStore(_) => format!("{hash} in the object store"),
        }
    }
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
            let source = Source::Disk(path);
            if total_bytes > EARLY_BYTES || matches!(is_intact(&source, &hash, || Ok(())), Ok(true))
            {
                found.sources.insert(hash, source);
            } else {
                found.damaged += 1;
            }
        }
        found
    }

    /// Adds the weights that are in the object store, if weights are wanted.
    pub fn add_remote(&mut self, state: &State, store: &Store) {
        let files = state.manifests().flat_map(|(_, manifest)| &manifest.files);
        for file in files.filter(|file| self.has_weights && store.is_remote(&file.hash)) {
            self.sources
                .insert(file.hash, Source::ObjectStore(store.clone()));
        }
    }

    /// Returns the files that the backup has now.
    pub fn write(&self, groups: &mut Groups<'_, impl Write>) -> anyhow::Result<BTreeSet<Hash>> {
        let mut written = BTreeSet::new();
        for (hash, source) in &self.sources {
            if !groups.inherit(hash, 0)? {
                if !is_intact(source, hash, || groups.writer.keep_alive())? {
                    groups.writer.damaged_file();
                    continue;
                }
                let copied = groups.group(hash, |writer| {
                    let file = source.open(hash)?;
                    writer.file(hash, file.length, file)?;
                    Ok(true)
                });
                copied.with_context(|| format!("read the model file {}", source.shown(hash)))?;
            }
            written.insert(*hash);
        }
        Ok(written)
    }
}

/// Reads a whole file. Only `keep_alive` can fail this; an unreadable file is a damaged one.
fn is_intact(
    source: &Source,
    hash: &Hash,
    mut keep_alive: impl FnMut() -> io::Result<()>,
) -> io::Result<bool> {
    let mut hasher = Hasher::default();
    let mut piece = vec![0; PIECE_BYTES];
    if let Ok(mut file) = source.open(hash) {
        while let Ok(bytes @ 1..) = file.read(&mut piece) {
            hasher.update(&piece[..bytes]);
            keep_alive()?;
        }
    }
    let is_intact = hasher.finish() == *hash;
    if !is_intact {
        log::warn!(path = source.shown(hash); "left a damaged model file out of the backup");
    }
    Ok(is_intact)
}
