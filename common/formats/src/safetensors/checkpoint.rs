//! A checkpoint in one or several safetensors files, checked against its index.
//!
//! The index says which file contains which tensor. A file from another download or a half-renamed
//! folder would mix the weights of different models, so every entry of the index is checked, and no
//! tensor may be in two files.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use izar_common::seal::DataKey;
use serde::Deserialize;

use super::header::Unique;
use super::{Error, File, Tensor};
use crate::published;
use crate::source::{Extent, Location};

/// The file name of the index.
pub const INDEX: &str = "model.safetensors.index.json";

/// A file of a checkpoint that cannot be used, and the reason.
#[derive(Debug, thiserror::Error)]
#[error("{file} cannot be used")]
pub struct Fault {
    pub file: String,
    pub source: Error,
}

/// The files of a checkpoint, opened and checked.
#[derive(Debug)]
pub struct Checkpoint {
    files: Vec<(String, File)>,
    /// The index of the file that contains each tensor.
    by_name: HashMap<String, usize>,
}

#[derive(Deserialize)]
struct Index {
    /// Maps tensors to files.
    weight_map: Unique<String>,
}

impl Checkpoint {
    /// The files that an index names, each once.
    ///
    /// Refuses names that do not belong to a file in the same folder, since they could point
    /// outside of it.
    pub fn shards(index: &[u8]) -> Result<BTreeSet<String>, Fault> {
        let names: BTreeSet<String> = read_index(index)?
            .weight_map
            .0
            .into_iter()
            .map(|(_, file)| file)
            .collect();
        for name in &names {
            if Path::new(name).file_name() != Some(name.as_ref()) || !name.ends_with(".safetensors")
            {
                return Err(contradiction(
                    INDEX,
                    format!("`{name}` is not the name of a safetensors file"),
                ));
            }
        }
        Ok(names)
    }

    /// Opens files, each with its name in the checkpoint's folder, and checks them against the
    /// index if there is one. Files that the index does not name are ignored.
    pub fn open(
        files: &[(&str, Location)],
        index: Option<&[u8]>,
        key: Option<&DataKey>,
    ) -> Result<Self, Fault> {
        let named = index.map(Self::shards).transpose()?;
        let mut checkpoint = Self {
            files: Vec::new(),
            by_name: HashMap::new(),
        };
        for (name, path) in files
            .iter()
            .filter(|(name, _)| named.as_ref().is_none_or(|named| named.contains(*name)))
        {
            let open = if published::is_pytorch(name) {
                File::open_pytorch
            } else {
                File::open
            };
            let file = open(path.clone(), key).map_err(|source| Fault {
                file: (*name).to_owned(),
                source,
            })?;
            checkpoint.add(name, file)?;
        }
        if let Some(index) = index {
            checkpoint.keep_promises(read_index(index)?)?;
        }
        Ok(checkpoint)
    }

    fn add(&mut self, name: &str, file: File) -> Result<(), Fault> {
        for tensor in file.tensors() {
            if let Some(other) = self.by_name.insert(tensor.name.clone(), self.files.len()) {
                let what = format!("tensor `{}` is in {} too", tensor.name, self.files[other].0);
                return Err(contradiction(name, what));
            }
        }
        self.files.push((name.to_owned(), file));
        Ok(())
    }

    fn keep_promises(&self, index: Index) -> Result<(), Fault> {
        for (tensor, promised) in index.weight_map.0 {
            let found = self.by_name.get(&tensor).map(|&i| self.files[i].0.as_str());
            if found == Some(&promised) {
                continue;
            }
            let wrong =
                |what: String| Err(contradiction(INDEX, format!("tensor `{tensor}` {what}")));
            return match found {
                _ if !self.files.iter().any(|(name, _)| *name == promised) => wrong(format!(
                    "should be in {promised} according to the index, which is missing"
                )),
                Some(found) => wrong(format!(
                    "should be in {promised} according to the index, but is in {found}"
                )),
                None => wrong(format!(
                    "should be in {promised} according to the index, which does not contain it"
                )),
            };
        }
        Ok(())
    }

    /// Replaces each tensor by views of its bytes under other names.
    pub(crate) fn replace_tensors(mut self, mut views: impl FnMut(Tensor) -> Vec<Tensor>) -> Self {
        self.by_name.clear();
        for (index, (_, file)) in self.files.iter_mut().enumerate() {
            let tensors = file.tensors.drain(..).flat_map(&mut views).collect();
            *file = File::new(file.source.clone(), tensors);
            let names = file.tensors().map(|tensor| (tensor.name.clone(), index));
            self.by_name.extend(names);
        }
        self
    }

    /// A tensor, and the name of the file that contains it.
    pub fn tensor(&self, name: &str) -> Option<(&str, &Tensor)> {
        let (file_name, file) = &self.files[*self.by_name.get(name)?];
        file.tensor(name).map(|tensor| (file_name.as_str(), tensor))
    }
    /// The file that contains a tensor, for error messages; `*.safetensors` if none does.
    pub fn file_of(&self, name: &str) -> &str {
        self.tensor(name).map_or("*.safetensors", |(file, _)| file)
    }
    pub(crate) fn extent(&self, tensor: &Tensor) -> Extent {
        let (_, file) = &self.files[self.by_name[&tensor.name]];
        file.extent(tensor)
    }

    /// All tensors, file by file.
    pub fn tensors(&self) -> impl Iterator<Item = &Tensor> {
        self.files.iter().flat_map(|(_, file)| file.tensors())
    }
    /// Reads one tensor's bytes.
    pub fn data(&self, name: &str) -> Result<Vec<u8>, Fault> {
        let Some(&index) = self.by_name.get(name) else {
            return Err(Fault {
                file: "*.safetensors".into(),
                source: Error::NoTensor(name.to_owned()),
            });
        };
        let (file_name, file) = &self.files[index];
        file.data(name).map_err(|source| Fault {
            file: file_name.clone(),
            source,
        })
    }
}

fn read_index(index: &[u8]) -> Result<Index, Fault> {
    let index = published::text(index).map_err(|error| contradiction(INDEX, error.to_string()))?;
    serde_json::from_str(index)
        .map_err(|e| contradiction(INDEX, format!("not an index of tensors: {e}")))
}

fn contradiction(file: &str, what: String) -> Fault {
    Fault {
        file: file.to_owned(),
        source: Error::Contradiction(what),
    }
}
