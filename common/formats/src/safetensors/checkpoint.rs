//! A checkpoint in one or several safetensors shards, checked against its index.
//!
//! The index says which shard contains which tensor. A shard from another download or a half-renamed folder would mix
//! the weights of different models, so every entry of the index is checked, and no tensor may be in two shards.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use izar_common::seal::DataKey;
use serde::Deserialize;

use super::header::UniqueKeyMap;
use super::{CheckpointTensor, Error, SafetensorsFile};
use crate::byte_source::{ModelFileLocation, TensorExtent};
use crate::hub_files;

/// The file name of the index.
pub const SHARD_INDEX_FILE: &str = "model.safetensors.index.json";

/// A shard or an index that cannot be used, and the reason.
#[derive(Debug, thiserror::Error)]
#[error("{file} cannot be used")]
pub struct CheckpointFileError {
    pub file: String,
    pub source: Error,
}

/// The shards of a checkpoint, opened and checked.
#[derive(Debug)]
pub struct ShardedCheckpoint {
    shards: Vec<CheckpointShard>,
    /// The position in `shards` of the shard that contains each tensor.
    by_name: HashMap<String, usize>,
}

#[derive(Debug)]
struct CheckpointShard {
    file_name: String,
    file: SafetensorsFile,
}

#[derive(Deserialize)]
struct Index {
    /// Maps tensors to files.
    weight_map: UniqueKeyMap<String>,
}

impl ShardedCheckpoint {
    /// The shards that an index names, each once.
    ///
    /// Refuses names that do not belong to a file in the same folder, since they could point
    /// outside of it.
    pub fn shard_names(index: &[u8]) -> Result<BTreeSet<String>, CheckpointFileError> {
        let names: BTreeSet<String> = read_index(index)?
            .weight_map
            .0
            .into_iter()
            .map(|(_, file)| file)
            .collect();
        for name in &names {
            if Path::new(name).file_name() != Some(name.as_ref()) || !name.ends_with(".safetensors")
            {
                return Err(inconsistency(
                    SHARD_INDEX_FILE,
                    format!("`{name}` is not the name of a safetensors file"),
                ));
            }
        }
        Ok(names)
    }

    /// Opens files, each with its name in the checkpoint's folder, and checks them against the
    /// index if there is one. Files that the index does not name are ignored.
    pub fn open(
        files: &[(&str, ModelFileLocation)],
        index: Option<&[u8]>,
        key: Option<&DataKey>,
    ) -> Result<Self, CheckpointFileError> {
        let indexed = index.map(Self::shard_names).transpose()?;
        let mut checkpoint = Self {
            shards: Vec::new(),
            by_name: HashMap::new(),
        };
        for (name, path) in files.iter().filter(|(name, _)| {
            indexed
                .as_ref()
                .is_none_or(|indexed| indexed.contains(*name))
        }) {
            let open = if hub_files::is_pytorch(name) {
                SafetensorsFile::open_pytorch
            } else {
                SafetensorsFile::open
            };
            let file = open(path.clone(), key).map_err(|source| CheckpointFileError {
                file: (*name).to_owned(),
                source,
            })?;
            checkpoint.add(name, file)?;
        }
        if let Some(index) = index {
            checkpoint.check_against_index(read_index(index)?)?;
        }
        Ok(checkpoint)
    }

    fn add(&mut self, name: &str, file: SafetensorsFile) -> Result<(), CheckpointFileError> {
        for tensor in file.tensors() {
            if let Some(other) = self.by_name.insert(tensor.name.clone(), self.shards.len()) {
                let reason = format!(
                    "tensor `{}` is in {} too",
                    tensor.name, self.shards[other].file_name
                );
                return Err(inconsistency(name, reason));
            }
        }
        self.shards.push(CheckpointShard {
            file_name: name.to_owned(),
            file,
        });
        Ok(())
    }

    fn check_against_index(&self, index: Index) -> Result<(), CheckpointFileError> {
        for (tensor, expected) in index.weight_map.0 {
            let found = self
                .by_name
                .get(&tensor)
                .map(|&i| self.shards[i].file_name.as_str());
            if found == Some(&expected) {
                continue;
            }
            let mismatch = |reason: String| {
                Err(inconsistency(
                    SHARD_INDEX_FILE,
                    format!("tensor `{tensor}` {reason}"),
                ))
            };
            return match found {
                _ if !self.shards.iter().any(|shard| shard.file_name == expected) => mismatch(
                    format!("should be in {expected} according to the index, which is missing"),
                ),
                Some(found) => mismatch(format!(
                    "should be in {expected} according to the index, but is in {found}"
                )),
                None => mismatch(format!(
                    "should be in {expected} according to the index, which does not contain it"
                )),
            };
        }
        Ok(())
    }

    /// Replaces each tensor by views of its bytes under other names.
    pub(crate) fn replace_tensors(
        mut self,
        mut views: impl FnMut(CheckpointTensor) -> Vec<CheckpointTensor>,
    ) -> Self {
        self.by_name.clear();
        for (index, CheckpointShard { file, .. }) in self.shards.iter_mut().enumerate() {
            let tensors = file.tensors.drain(..).flat_map(&mut views).collect();
            *file = SafetensorsFile::new(file.source.clone(), tensors);
            let names = file.tensors().map(|tensor| (tensor.name.clone(), index));
            self.by_name.extend(names);
        }
        self
    }

    /// A tensor, and the name of the file that contains it.
    pub fn tensor(&self, name: &str) -> Option<(&str, &CheckpointTensor)> {
        let CheckpointShard { file_name, file } = &self.shards[*self.by_name.get(name)?];
        file.tensor(name).map(|tensor| (file_name.as_str(), tensor))
    }
    /// The file that contains a tensor, for error messages; `*.safetensors` if none does.
    pub fn file_of(&self, name: &str) -> &str {
        self.tensor(name).map_or("*.safetensors", |(file, _)| file)
    }
    pub(crate) fn extent(&self, tensor: &CheckpointTensor) -> TensorExtent {
        let shard = &self.shards[self.by_name[&tensor.name]];
        shard.file.extent(tensor)
    }

    /// All tensors, file by file.
    pub fn tensors(&self) -> impl Iterator<Item = &CheckpointTensor> {
        self.shards.iter().flat_map(|shard| shard.file.tensors())
    }
    /// Reads one tensor's bytes.
    pub fn read_tensor(&self, name: &str) -> Result<Vec<u8>, CheckpointFileError> {
        let Some(&index) = self.by_name.get(name) else {
            return Err(CheckpointFileError {
                file: "*.safetensors".into(),
                source: Error::NoTensor(name.to_owned()),
            });
        };
        let CheckpointShard { file_name, file } = &self.shards[index];
        file.read_tensor(name)
            .map_err(|source| CheckpointFileError {
                file: file_name.clone(),
                source,
            })
    }
}

fn read_index(index: &[u8]) -> Result<Index, CheckpointFileError> {
    let index = hub_files::decode_text(index)
        .map_err(|error| inconsistency(SHARD_INDEX_FILE, error.to_string()))?;
    serde_json::from_str(index)
        .map_err(|e| inconsistency(SHARD_INDEX_FILE, format!("not an index of tensors: {e}")))
}

fn inconsistency(file: &str, reason: String) -> CheckpointFileError {
    CheckpointFileError {
        file: file.to_owned(),
        source: Error::Inconsistent(reason),
    }
}
