//! Writes GGUF files, version 3: small models for tests and benchmarks, and invalid files for the
//! reader's tests.
//!
//! Works in memory. Nothing is checked, so that tests can write wrong values.

use super::{GgmlType, GgufValue};

/// The alignment of tensor data.
const GGUF_WRITER_TENSOR_ALIGNMENT: usize = 32;

/// Builds a GGUF file.
#[derive(Debug, Clone, Default)]
pub struct GgufWriter {
    keys: Vec<u8>,
    key_count: u64,
    directory: Vec<u8>,
    tensor_count: u64,
    data: Vec<u8>,
}

impl GgufWriter {
    /// Adds a metadata key.
    pub fn key(self, key: &str, value: impl Into<GgufValue>) -> Self {
        let value = value.into();
        let mut bytes = Vec::new();
        put_value(&mut bytes, &value);
        self.raw_key(key, value_type_id(&value), &bytes)
    }
    /// Adds a metadata key of any type id and bytes.
    pub fn raw_key(mut self, key: &str, type_id: u32, value: &[u8]) -> Self {
        put_string(&mut self.keys, key);
        self.keys.extend(type_id.to_le_bytes());
        self.keys.extend(value);
        self.key_count += 1;
        self
    }
    /// Adds a tensor. `dims` starts with the innermost axis, as in ggml.
    pub fn tensor(mut self, name: &str, dims: &[u64], ggml_type: GgmlType, bytes: &[u8]) -> Self {
        let offset = self.data.len() as u64;
        self.data.extend(bytes);
        self.data.resize(
            self.data
                .len()
                .next_multiple_of(GGUF_WRITER_TENSOR_ALIGNMENT),
            0,
        );
        self.raw_tensor(name, dims, ggml_type.id(), offset)
    }
    /// Adds a tensor of f32. `shape` starts with the outermost axis.
    pub fn f32s(self, name: &str, shape: &[usize], values: &[f32]) -> Self {
        let dims: Vec<u64> = shape.iter().rev().map(|n| *n as u64).collect();
        let bytes: Vec<u8> = values.iter().flat_map(|v| v.to_le_bytes()).collect();
        self.tensor(name, &dims, GgmlType::F32, &bytes)
    }
    /// Adds an entry to the list of tensors, with any type id and offset, but no data.
    pub fn raw_tensor(mut self, name: &str, dims: &[u64], type_id: u32, offset: u64) -> Self {
        put_string(&mut self.directory, name);
        self.directory.extend((dims.len() as u32).to_le_bytes());
        dims.iter()
            .for_each(|d| self.directory.extend(d.to_le_bytes()));
        self.directory.extend(type_id.to_le_bytes());
        self.directory.extend(offset.to_le_bytes());
        self.tensor_count += 1;
        self
    }
    /// Returns the whole file.
    pub fn finish(self) -> Vec<u8> {
        self.finish_as(3, &[])
    }
    /// Returns the whole file with another version number and more data at the end.
    pub fn finish_as(self, version: u32, trailing_bytes: &[u8]) -> Vec<u8> {
        let mut out = b"GGUF".to_vec();
        out.extend(version.to_le_bytes());
        out.extend(self.tensor_count.to_le_bytes());
        out.extend(self.key_count.to_le_bytes());
        out.extend(self.keys);
        out.extend(self.directory);
        out.resize(out.len().next_multiple_of(GGUF_WRITER_TENSOR_ALIGNMENT), 0);
        out.extend(self.data);
        out.extend(trailing_bytes);
        out
    }
}

/// Appends values as Q8_0: blocks of 32 bytes, each after its scale.
pub fn quantize_q8_0(values: &[f32], out: &mut Vec<u8>) {
    for block in values.as_chunks::<32>().0 {
        let scale = block.iter().fold(0.0, |max, value| value.abs().max(max)) / 127.0;
        out.extend(half::f16::from_f32(scale).to_le_bytes());
        out.extend(
            block
                .iter()
                .map(|value| (value / scale).round() as i8 as u8),
        );
    }
}

/// The type id of a value. Integers that fit into 32 bits are written that way, as converters do.
fn value_type_id(value: &GgufValue) -> u32 {
    match value {
        GgufValue::Unsigned(n) if u32::try_from(*n).is_ok() => 4,
        GgufValue::Signed(n) if i32::try_from(*n).is_ok() => 5,
        GgufValue::Float(n) if n.is_nan() || f64::from(*n as f32) == *n => 6,
        GgufValue::Bool(_) => 7,
        GgufValue::String(_) => 8,
        GgufValue::Array(_) => 9,
        GgufValue::Unsigned(_) => 10,
        GgufValue::Signed(_) => 11,
        GgufValue::Float(_) => 12,
    }
}

fn put_value(out: &mut Vec<u8>, value: &GgufValue) {
    match (value, value_type_id(value)) {
        (GgufValue::Unsigned(n), 4) => out.extend((*n as u32).to_le_bytes()),
        (GgufValue::Unsigned(n), _) => out.extend(n.to_le_bytes()),
        (GgufValue::Signed(n), 5) => out.extend((*n as i32).to_le_bytes()),
        (GgufValue::Signed(n), _) => out.extend(n.to_le_bytes()),
        (GgufValue::Float(n), 6) => out.extend((*n as f32).to_le_bytes()),
        (GgufValue::Float(n), _) => out.extend(n.to_le_bytes()),
        (GgufValue::Bool(b), _) => out.push((*b).into()),
        (GgufValue::String(s), _) => put_string(out, s),
        (GgufValue::Array(list), _) => {
            // All elements of a list have one type; the caller's numbers fit the type of the first
            // one.
            let element_type = list.first().map_or(4, value_type_id);
            out.extend(element_type.to_le_bytes());
            out.extend((list.len() as u64).to_le_bytes());
            for item in list {
                assert_eq!(
                    value_type_id(item),
                    element_type,
                    "the items of a list are of one type"
                );
                put_value(out, item);
            }
        }
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u64).to_le_bytes());
    out.extend(text.as_bytes());
}

macro_rules! from {
    ($($of:ty => $variant:ident),*) => {
        $(impl From<$of> for GgufValue {
            fn from(value: $of) -> Self {
                Self::$variant(value.into())
            }
        })*
    };
}

from! { u32 => Unsigned, u64 => Unsigned, i32 => Signed, f32 => Float, bool => Bool, &str => String }

impl From<usize> for GgufValue {
    fn from(value: usize) -> Self {
        Self::Unsigned(value as u64)
    }
}

impl<T: Into<GgufValue>> FromIterator<T> for GgufValue {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }
}

impl<T: Copy + Into<GgufValue>, const N: usize> From<[T; N]> for GgufValue {
    fn from(items: [T; N]) -> Self {
        items.into_iter().collect()
    }
}
