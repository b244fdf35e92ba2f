//! The header of a safetensors file: its length in eight bytes, then JSON with the type, shape and
//! position of each tensor.

use std::fmt;
use std::io::Read;
use std::marker::PhantomData;

use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::Error;
use crate::tensor::{CheckpointTensor, Dtype};

/// The longest header that is read; the format's own library has the same limit.
const MAX_SAFETENSORS_HEADER_BYTES: u64 = 100_000_000;
/// The most axes of a tensor. Models have at most four.
const MAX_SAFETENSORS_DIMS: usize = 8;
/// The only entry that is not a tensor.
const SAFETENSORS_METADATA_KEY: &str = "__metadata__";

/// Reads and checks the header of a file that is `length` bytes long. Returns the tensors in the
/// order of their data.
pub(crate) fn read(mut input: impl Read, length: u64) -> Result<Vec<CheckpointTensor>, Error> {
    let mut size = [0; 8];
    if length < 8 {
        return Err(corrupt("the file ends within the length of its header"));
    }
    input.read_exact(&mut size).map_err(Error::Read)?;
    let size = u64::from_le_bytes(size);
    if size > MAX_SAFETENSORS_HEADER_BYTES {
        return Err(corrupt(format!(
            "not a safetensors file, or a header of {size} bytes (limit {MAX_SAFETENSORS_HEADER_BYTES})"
        )));
    }
    if size > length - 8 {
        return Err(corrupt(format!(
            "the file ends within its header of {size} bytes"
        )));
    }
    let mut text = vec![0; size as usize];
    input.read_exact(&mut text).map_err(Error::Read)?;
    let directory: UniqueKeyMap<Entry> =
        serde_json::from_slice(&text).map_err(|e| corrupt(format!("its header: {e}")))?;
    let data_start = 8 + size;
    let mut tensors = Vec::with_capacity(directory.0.len());
    for (name, entry) in directory.0 {
        tensors.push(entry.check(name, data_start, length)?);
    }
    tensors.sort_by(|a, b| (a.offset, a.bytes, &a.name).cmp(&(b.offset, b.bytes, &b.name)));
    check_no_gaps(&tensors, data_start, length)?;
    Ok(tensors)
}

fn corrupt(reason: impl Into<String>) -> Error {
    Error::Corrupt(reason.into())
}

/// The header's entry for a tensor.
#[derive(Deserialize)]
struct Entry {
    dtype: String,
    shape: Vec<u64>,
    /// Start and end within the data.
    data_offsets: (u64, u64),
}

impl Entry {
    fn check(self, name: String, data_start: u64, length: u64) -> Result<CheckpointTensor, Error> {
        let bad = |reason: String| corrupt(format!("tensor `{name}` {reason}"));
        if self.shape.len() > MAX_SAFETENSORS_DIMS {
            return Err(bad(format!(
                "has {} axes; up to {MAX_SAFETENSORS_DIMS} are possible",
                self.shape.len()
            )));
        }
        let Some(dtype) = Dtype::find(&self.dtype) else {
            let kind = self.dtype.chars().take(60).collect();
            return Err(Error::Unsupported { tensor: name, kind });
        };
        let (begin, end) = self.data_offsets;
        let range = end
            .checked_sub(begin)
            .ok_or_else(|| bad(format!("ends at {end}, before it begins at {begin}")))?;
        let bits = self
            .shape
            .iter()
            .try_fold(dtype.bits(), |product, n| product.checked_mul(*n));
        // Numbers smaller than a byte must fill whole bytes together.
        let bytes = bits
            .filter(|bits| bits.is_multiple_of(8))
            .map(|bits| bits / 8);
        let bytes =
            bytes.ok_or_else(|| bad(format!("has the impossible shape {:?}", self.shape)))?;
        if range != bytes {
            let shape = &self.shape;
            return Err(bad(format!(
                "has a range of {range} bytes; {shape:?} of {dtype} take {bytes}"
            )));
        }
        if end > length - data_start {
            return Err(bad(format!(
                "reaches past the end of the file ({length} bytes)"
            )));
        }
        Ok(CheckpointTensor {
            name,
            dtype,
            shape: self.shape,
            offset: data_start + begin,
            bytes,
            column_stride: None,
        })
    }
}

/// Checks that the data consists of the tensors and nothing else. The format forbids gaps, because
/// they could hide something.
fn check_no_gaps(tensors: &[CheckpointTensor], data_start: u64, length: u64) -> Result<(), Error> {
    let mut end = data_start;
    let mut previous = "the header";
    for tensor in tensors {
        if tensor.offset < end {
            return Err(corrupt(format!(
                "tensors `{previous}` and `{}` overlap",
                tensor.name
            )));
        }
        if tensor.offset > end {
            let gap = tensor.offset - end;
            return Err(corrupt(format!(
                "{gap} bytes before tensor `{}` belong to none",
                tensor.name
            )));
        }
        end += tensor.bytes;
        previous = &tensor.name;
    }
    match length - end {
        0 => Ok(()),
        rest => Err(corrupt(format!(
            "{rest} bytes at the end belong to no tensor"
        ))),
    }
}

/// A JSON object as pairs. A duplicate key is an error; a map would silently keep the last one.
/// `__metadata__` is left out.
pub(super) struct UniqueKeyMap<V>(pub Vec<(String, V)>);

impl<'de, V: Deserialize<'de>> Deserialize<'de> for UniqueKeyMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct UniqueKeyVisitor<V>(PhantomData<V>);
        impl<'de, V: Deserialize<'de>> Visitor<'de> for UniqueKeyVisitor<V> {
            type Value = UniqueKeyMap<V>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<UniqueKeyMap<V>, A::Error> {
                let mut names = std::collections::HashSet::new();
                let mut pairs = Vec::new();
                while let Some(name) = map.next_key::<String>()? {
                    if name == SAFETENSORS_METADATA_KEY {
                        map.next_value::<IgnoredAny>()?;
                        continue;
                    }
                    if !names.insert(name.clone()) {
                        return Err(A::Error::custom(format!("tensor `{name}` occurs twice")));
                    }
                    let value = map
                        .next_value()
                        .map_err(|e| A::Error::custom(format!("tensor `{name}`: {e}")))?;
                    pairs.push((name, value));
                }
                Ok(UniqueKeyMap(pairs))
            }
        }
        deserializer.deserialize_map(UniqueKeyVisitor(PhantomData))
    }
}
