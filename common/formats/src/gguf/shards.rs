//! Models that are sharded into several GGUF files, as `gguf-split` of llama.cpp and many publishers do.
//!
//! The files are named `NAME-00001-of-00003.gguf` and so on. Each lists its own tensors; the first
//! contains the metadata for all. If a file were missing, workers would lack tensors, so all files
//! are found here, or the missing one is named.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::parse::GgufHeader;
use super::{Error, GgufTensor, GgufValue, open_shard};

/// The metadata keys for the number of shards, the index of this one (from 0), and the total number of tensors.
const GGUF_SHARD_COUNT_KEY: &str = "split.count";
const GGUF_SHARD_NUMBER_KEY: &str = "split.no";
const GGUF_TOTAL_TENSOR_COUNT_KEY: &str = "split.tensors.count";

/// The most shards of a model; the largest known models have some tens.
const MAX_GGUF_SHARDS: u64 = 1000;

impl GgufHeader {
    fn number(&self, key: &str) -> Option<u64> {
        self.metadata.get(key).and_then(GgufValue::as_u64)
    }
    /// How many shards the model has.
    fn shard_count(&self) -> Result<usize, Error> {
        match self.number(GGUF_SHARD_COUNT_KEY).unwrap_or(1) {
            count @ 0..=MAX_GGUF_SHARDS => Ok(count.max(1) as usize),
            count => Err(Error::InconsistentShards(format!(
                "`{GGUF_SHARD_COUNT_KEY}` is {count}, over the limit of {MAX_GGUF_SHARDS}"
            ))),
        }
    }
}

/// Finds all shards of a model, in order, given any one of them. Most models have only one.
pub fn find_shards(path: &Path) -> Result<Vec<PathBuf>, Error> {
    let (_, header) = open_shard(path, None)?;
    let count = header.shard_count()?;
    if count == 1 {
        return Ok(vec![path.to_owned()]);
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let suffix = format!(
        "-{:05}-of-{count:05}.gguf",
        header.number(GGUF_SHARD_NUMBER_KEY).unwrap_or(0) + 1
    );
    let Some(stem) = name.strip_suffix(&suffix) else {
        let reason = format!(
            "it is one of {count} files, and its name does not end in `{suffix}`, by which the others are found"
        );
        return Err(Error::InconsistentShards(reason));
    };
    (1..=count)
        .map(|number| {
            let name = format!("{stem}-{number:05}-of-{count:05}.gguf");
            let shard = path.with_file_name(&name);
            if shard.exists() {
                Ok(shard)
            } else {
                Err(Error::MissingShard { name, count })
            }
        })
        .collect()
}

/// Merges the headers of all shards, and checks that they belong together.
pub(super) fn merge_headers(headers: Vec<GgufHeader>) -> Result<GgufHeader, Error> {
    let file_count = headers.len();
    for (index, header) in headers.iter().enumerate() {
        let count = header.shard_count()?;
        if count != file_count {
            return Err(Error::InconsistentShards(format!(
                "the model is in {count} files, and {file_count} are here"
            )));
        }
        if count > 1 && header.number(GGUF_SHARD_NUMBER_KEY) != Some(index as u64) {
            return Err(Error::InconsistentShards(format!(
                "file {} of {count} has another position according to `{GGUF_SHARD_NUMBER_KEY}`",
                index + 1
            )));
        }
    }
    let mut headers = headers.into_iter();
    let mut merged = headers
        .next()
        .ok_or_else(|| Error::InconsistentShards("there is no file".to_owned()))?;
    for (index, header) in headers.enumerate() {
        merged
            .tensors
            .extend(header.tensors.into_iter().map(|tensor| GgufTensor {
                shard: index + 1,
                ..tensor
            }));
    }
    let mut names = HashSet::new();
    if let Some(duplicate) = merged
        .tensors
        .iter()
        .find(|tensor| !names.insert(tensor.name.as_str()))
    {
        return Err(Error::InconsistentShards(format!(
            "tensor `{}` is in two files",
            duplicate.name
        )));
    }
    match merged.number(GGUF_TOTAL_TENSOR_COUNT_KEY) {
        Some(expected) if file_count > 1 && expected != merged.tensors.len() as u64 => {
            Err(Error::InconsistentShards(format!(
                "the files have {} tensors together, not {expected}",
                merged.tensors.len()
            )))
        }
        _ => Ok(merged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gguf::{GgufFile, GgufWriter};

    /// Writes a model in three files. The first contains no tensors, as with `gguf-split
    /// --no-tensor-first-split`.
    fn split(dir: &Path) -> Vec<PathBuf> {
        let shard = |number: u32| {
            GgufWriter::default()
                .key(GGUF_SHARD_COUNT_KEY, 3_u32)
                .key(GGUF_SHARD_NUMBER_KEY, number)
                .key(GGUF_TOTAL_TENSOR_COUNT_KEY, 2_u32)
        };
        let files = [
            shard(0).key("general.architecture", "llama"),
            shard(1).f32s("a", &[2], &[1.0, 2.0]),
            shard(2).f32s("b", &[1], &[3.0]),
        ];
        let named = files.into_iter().enumerate().map(|(index, writer)| {
            let path = dir.join(format!("m-{:05}-of-00003.gguf", index + 1));
            std::fs::write(&path, writer.finish()).unwrap();
            path
        });
        named.collect()
    }

    fn refused(path: &Path, words: &str) {
        let error = format!(
            "{:#}",
            anyhow::Error::new(GgufFile::open(path).unwrap_err())
        );
        assert!(error.contains(words), "`{error}` does not say `{words}`");
    }

    #[test]
    fn a_split_model_can_be_opened_by_any_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let paths = split(dir.path());
        for path in &paths {
            assert_eq!(find_shards(path).unwrap(), paths);
            let file = GgufFile::open(path).unwrap();
            assert_eq!(file.str("general.architecture").unwrap(), "llama");
            assert_eq!(
                file.read_tensor("a").unwrap().1,
                [1.0_f32.to_le_bytes(), 2.0_f32.to_le_bytes()].concat()
            );
            assert_eq!(file.read_tensor("b").unwrap().1, 3.0_f32.to_le_bytes());
        }
    }

    #[test]
    fn a_missing_or_wrong_shard_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let paths = split(dir.path());
        let other = dir.path().join("other.gguf");
        std::fs::copy(&paths[0], &other).unwrap();
        refused(&other, "does not end in `-00001-of-00003.gguf`");
        std::fs::copy(&paths[1], &paths[2]).unwrap();
        refused(&paths[0], "file 3 of 3 has another position");
        std::fs::write(&paths[2], b"GGUF").unwrap();
        refused(
            &paths[0],
            "file 3 of 3 cannot be used: truncated or corrupt",
        );
        std::fs::remove_file(&paths[2]).unwrap();
        refused(
            &paths[0],
            "the model is in 3 files, and `m-00003-of-00003.gguf` is missing",
        );
        let error = GgufFile::open_shards(&paths[..2], None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("in 3 files, and 2 are here"), "{error}");
    }
}
