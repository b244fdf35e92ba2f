//! The model files of a backup. Damaged ones are left out, because the backup could not be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use izar_common::blob::{BlobStore, Sha256Hasher};
use izar_common::id::Hash;
use izar_common::read_at::SequentialFileReader;
use izar_state::ReplicatedState;

use super::groups::DedupGroupWriter;

/// This many bytes of model files are checked before the header is sent, which counts damaged files. The rest is
/// checked while the backup is written, and heartbeats keep the receiver waiting.
const MAX_PRECHECKED_MODEL_BYTES: u64 = 64 << 20;
const HASH_BUFFER_BYTES: usize = 256 << 10;

/// The files that this controller has, by hash.
#[derive(Debug, Default)]
pub struct BackupModelFiles {
    sources: BTreeMap<Hash, ModelFileSource>,
    pub has_weights: bool,
    /// How many files were found to be damaged before the header was written.
    pub damaged_count: u64,
}

#[derive(Debug)]
enum ModelFileSource {
    Disk(PathBuf),
    ObjectStore(BlobStore),
}

impl ModelFileSource {
    fn open(&self, hash: &Hash) -> io::Result<SequentialFileReader> {
        match self {
            Self::Disk(path) => SequentialFileReader::new(Arc::new(File::open(path)?), 0),
            Self::ObjectStore(store) => SequentialFileReader::new(store.reader(hash)?, 0),
        }
    }

    fn describe(&self, hash: &Hash) -> String {
        match self {
            Self::Disk(path) => path.display().to_string(),
            Self::ObjectStore(_) => format!("{hash} in the object store"),
        }
    }
}

impl BackupModelFiles {
    /// Finds the tokenizers of the state's models, and with `has_weights` all of their files.
    pub fn find(
        state: &ReplicatedState,
        has_weights: bool,
        path_of: impl Fn(&Hash) -> PathBuf,
    ) -> Self {
        let needed_files = state.manifests().flat_map(|(_, manifest)| {
            let files = if has_weights {
                &manifest.files[..]
            } else {
                &[]
            };
            std::iter::once(&manifest.text).chain(files)
        });
        let smallest_first: BTreeSet<_> =
            needed_files.map(|file| (file.bytes, file.hash)).collect();

        let mut found = Self {
            has_weights,
            ..Self::default()
        };
        let mut total_bytes = 0;
        for (bytes, hash) in smallest_first {
            let path = path_of(&hash);
            if !path.is_file() {
                continue;
            }
            total_bytes += bytes;
            let source = ModelFileSource::Disk(path);
            if total_bytes > MAX_PRECHECKED_MODEL_BYTES
                || matches!(is_intact(&source, &hash, || Ok(())), Ok(true))
            {
                found.sources.insert(hash, source);
            } else {
                found.damaged_count += 1;
            }
        }
        found
    }

    /// Adds the weights that are in the object store, if weights are wanted.
    pub fn add_remote(&mut self, state: &ReplicatedState, store: &BlobStore) {
        let files = state.manifests().flat_map(|(_, manifest)| &manifest.files);
        for file in files.filter(|file| self.has_weights && store.is_remote(&file.hash)) {
            self.sources
                .insert(file.hash, ModelFileSource::ObjectStore(store.clone()));
        }
    }

    /// Writes the files, and returns the hashes of those that the backup has, inherited ones included.
    pub fn write(
        &self,
        group_writer: &mut DedupGroupWriter<'_, impl Write>,
    ) -> anyhow::Result<BTreeSet<Hash>> {
        let mut written = BTreeSet::new();
        for (hash, source) in &self.sources {
            if !group_writer.try_inherit(hash, 0)? {
                if !is_intact(source, hash, || group_writer.writer.keep_alive())? {
                    group_writer.writer.count_damaged_file();
                    continue;
                }
                let copied = group_writer.write_group(hash, |writer| {
                    let file = source.open(hash)?;
                    writer.write_file(hash, file.length, file)?;
                    Ok(true)
                });
                copied.with_context(|| format!("read the model file {}", source.describe(hash)))?;
            }
            written.insert(*hash);
        }
        Ok(written)
    }
}

/// Reads a whole file. Only `keep_alive` can fail this; an unreadable file is a damaged one.
fn is_intact(
    source: &ModelFileSource,
    hash: &Hash,
    mut keep_alive: impl FnMut() -> io::Result<()>,
) -> io::Result<bool> {
    let mut hasher = Sha256Hasher::default();
    let mut piece = vec![0; HASH_BUFFER_BYTES];
    if let Ok(mut file) = source.open(hash) {
        while let Ok(bytes @ 1..) = file.read(&mut piece) {
            hasher.update(&piece[..bytes]);
            keep_alive()?;
        }
    }
    let is_intact = hasher.finish() == *hash;
    if !is_intact {
        log::warn!(path = source.describe(hash); "left a damaged model file out of the backup");
    }
    Ok(is_intact)
}
