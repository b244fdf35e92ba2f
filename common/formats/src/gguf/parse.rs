//! Reads the header of a GGUF file from a stream, with a limit on everything that takes memory.

use std::collections::{HashMap, HashSet};
use std::io::Read;

use super::{Error, GgmlType, GgufTensor, GgufValue, types};

/// The most metadata values in a file, including elements of arrays. The largest vocabularies have
/// 260,000 tokens and need about 800,000 values. A value takes up to 32 bytes in memory, but may
/// take only one in the file.
const MAX_GGUF_METADATA_VALUES: u64 = 4 << 20;
/// The longest string in bytes. Chat templates reach 20 KB.
const MAX_GGUF_STRING_BYTES: u64 = 16 << 20;
/// The longest key or tensor name in bytes. ggml itself allows 64 for names.
const MAX_GGUF_NAME_BYTES: u64 = 1 << 10;
/// The deepest nesting of arrays. No known file nests them, and ggml itself refuses it.
const MAX_GGUF_ARRAY_DEPTH: u32 = 4;
/// The most tensors in a file. The largest mixture-of-experts models have some thousands.
const MAX_GGUF_TENSORS: u64 = 1 << 18;
/// The most axes of a tensor (`GGML_MAX_DIMS`).
const MAX_GGUF_DIMS: u32 = 4;
/// Alignment of tensor data if the file does not state one.
const DEFAULT_TENSOR_ALIGNMENT: u64 = 32;
/// The largest accepted alignment.
const MAX_TENSOR_ALIGNMENT: u64 = 1 << 20;

/// Everything in a file except the tensors' data.
#[derive(Debug)]
pub(super) struct GgufHeader {
    pub metadata: HashMap<String, GgufValue>,
    pub tensors: Vec<GgufTensor>,
}

/// Reads and checks the header of a file that is `length` bytes long.
pub(super) fn read_header(input: impl Read, length: u64) -> Result<GgufHeader, Error> {
    parse(input, length, false)
}

/// Like [`read_header`], but leaves out the tensors whose format is unknown.
pub(super) fn read_lenient_header(input: impl Read, length: u64) -> Result<GgufHeader, Error> {
    parse(input, length, true)
}

fn parse(input: impl Read, length: u64, is_lenient: bool) -> Result<GgufHeader, Error> {
    let mut reader = GgufHeaderReader {
        input,
        position: 0,
        length,
        value_count: 0,
    };
    let mut magic = [0; 4];
    reader
        .read_into(&mut magic, "the magic")
        .map_err(|_| Error::NotGguf)?;
    if &magic != b"GGUF" {
        return Err(Error::NotGguf);
    }
    let version = reader.u32("the version")?;
    if !(2..=3).contains(&version) {
        return Err(Error::Version(version));
    }
    let tensor_count = reader.u64("the number of tensors")?;
    let key_count = reader.u64("the number of metadata keys")?;
    let mut metadata = HashMap::new();
    for _ in 0..key_count {
        let key = reader.string("a metadata key", MAX_GGUF_NAME_BYTES)?;
        let type_id = reader.u32(&key)?;
        let value = reader.value(type_id, &key, 0)?;
        if metadata.contains_key(&key) {
            return Err(corrupt(format!("metadata key `{key}` occurs twice")));
        }
        metadata.insert(key, value);
    }
    if tensor_count > MAX_GGUF_TENSORS {
        return Err(corrupt(format!(
            "{tensor_count} tensors are more than the limit of {MAX_GGUF_TENSORS}"
        )));
    }
    let mut directory = Vec::new();
    let mut names = HashSet::new();
    for _ in 0..tensor_count {
        let tensor = match reader.tensor() {
            Err(Error::Unsupported { .. }) if is_lenient => continue,
            read => read?,
        };
        if !names.insert(tensor.name.clone()) {
            return Err(corrupt(format!("tensor `{}` occurs twice", tensor.name)));
        }
        directory.push(tensor);
    }
    resolve_offsets(
        &mut directory,
        alignment(&metadata)?,
        reader.position,
        length,
    )?;
    Ok(GgufHeader {
        metadata,
        tensors: directory,
    })
}

fn corrupt(reason: String) -> Error {
    Error::Corrupt(reason)
}

fn alignment(meta: &HashMap<String, GgufValue>) -> Result<u64, Error> {
    let key = "general.alignment";
    let Some(value) = meta.get(key) else {
        return Ok(DEFAULT_TENSOR_ALIGNMENT);
    };
    match value.as_u64() {
        Some(n) if n.is_power_of_two() && n <= MAX_TENSOR_ALIGNMENT => Ok(n),
        _ => Err(corrupt(format!(
            "`{key}` is not a power of two up to {MAX_TENSOR_ALIGNMENT}"
        ))),
    }
}

/// Converts offsets within the data to offsets within the file, and checks that tensors lie inside
/// the file and do not overlap.
fn resolve_offsets(
    tensors: &mut [GgufTensor],
    alignment: u64,
    header_end: u64,
    length: u64,
) -> Result<(), Error> {
    let data_start = header_end.next_multiple_of(alignment);
    for tensor in tensors.iter_mut() {
        if !tensor.offset.is_multiple_of(alignment) {
            return Err(corrupt(format!(
                "tensor `{}` is not aligned to {alignment} bytes",
                tensor.name
            )));
        }
        let start = tensor.offset.checked_add(data_start);
        let end = start
            .and_then(|s| s.checked_add(tensor.bytes))
            .filter(|end| *end <= length);
        let (Some(start), Some(_)) = (start, end) else {
            return Err(corrupt(format!(
                "tensor `{}` reaches past the end of the file ({length} bytes)",
                tensor.name
            )));
        };
        tensor.offset = start;
    }
    let mut by_offset: Vec<&GgufTensor> = tensors.iter().collect();
    by_offset.sort_by_key(|t| t.offset);
    match by_offset
        .windows(2)
        .find(|pair| pair[0].offset + pair[0].bytes > pair[1].offset)
    {
        Some(pair) => Err(corrupt(format!(
            "tensors `{}` and `{}` overlap",
            pair[0].name, pair[1].name
        ))),
        None => Ok(()),
    }
}

/// A stream that tracks how much of the file is left.
struct GgufHeaderReader<R> {
    input: R,
    position: u64,
    length: u64,
    /// Number of values read so far; limited by `MAX_GGUF_METADATA_VALUES`.
    value_count: u64,
}

impl<R: Read> GgufHeaderReader<R> {
    fn check_remaining(&self, bytes: u64, what: &str) -> Result<(), Error> {
        if bytes > self.length - self.position {
            return Err(corrupt(format!("the file ends within {what}")));
        }
        Ok(())
    }
    fn read_into(&mut self, into: &mut [u8], what: &str) -> Result<(), Error> {
        self.check_remaining(into.len() as u64, what)?;
        self.input.read_exact(into).map_err(Error::Read)?;
        self.position += into.len() as u64;
        Ok(())
    }
    fn array<const N: usize>(&mut self, what: &str) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.read_into(&mut bytes, what)?;
        Ok(bytes)
    }
    fn u32(&mut self, what: &str) -> Result<u32, Error> {
        self.array(what).map(u32::from_le_bytes)
    }
    fn u64(&mut self, what: &str) -> Result<u64, Error> {
        self.array(what).map(u64::from_le_bytes)
    }
    fn string(&mut self, what: &str, limit: u64) -> Result<String, Error> {
        let length = self.u64(what)?;
        if length > limit {
            return Err(corrupt(format!(
                "{what} has {length} bytes, over the limit of {limit}"
            )));
        }
        self.check_remaining(length, what)?;
        let mut bytes = vec![0; length as usize];
        self.read_into(&mut bytes, what)?;
        String::from_utf8(bytes).map_err(|_| corrupt(format!("{what} is not UTF-8")))
    }
    fn value(&mut self, type_id: u32, key: &str, depth: u32) -> Result<GgufValue, Error> {
        self.value_count += 1;
        if self.value_count > MAX_GGUF_METADATA_VALUES {
            return Err(corrupt(format!(
                "more than {MAX_GGUF_METADATA_VALUES} metadata values, at key `{key}`"
            )));
        }
        Ok(match type_id {
            0 => GgufValue::Unsigned(u8::from_le_bytes(self.array(key)?).into()),
            1 => GgufValue::Signed(i8::from_le_bytes(self.array(key)?).into()),
            2 => GgufValue::Unsigned(u16::from_le_bytes(self.array(key)?).into()),
            3 => GgufValue::Signed(i16::from_le_bytes(self.array(key)?).into()),
            4 => GgufValue::Unsigned(self.u32(key)?.into()),
            5 => GgufValue::Signed(i32::from_le_bytes(self.array(key)?).into()),
            6 => GgufValue::Float(f32::from_le_bytes(self.array(key)?).into()),
            7 => match self.array::<1>(key)?[0] {
                0 => GgufValue::Bool(false),
                1 => GgufValue::Bool(true),
                other => {
                    return Err(corrupt(format!(
                        "metadata key `{key}` has {other} as a truth value"
                    )));
                }
            },
            8 => GgufValue::String(self.string(key, MAX_GGUF_STRING_BYTES)?),
            9 => self.list(key, depth)?,
            10 => GgufValue::Unsigned(self.u64(key)?),
            11 => GgufValue::Signed(i64::from_le_bytes(self.array(key)?)),
            12 => GgufValue::Float(f64::from_le_bytes(self.array(key)?)),
            other => {
                return Err(corrupt(format!(
                    "metadata key `{key}` has the unknown value type {other}"
                )));
            }
        })
    }
    fn list(&mut self, key: &str, depth: u32) -> Result<GgufValue, Error> {
        if depth == MAX_GGUF_ARRAY_DEPTH {
            return Err(corrupt(format!(
                "metadata key `{key}` nests lists deeper than {MAX_GGUF_ARRAY_DEPTH}"
            )));
        }
        let type_id = self.u32(key)?;
        let count = self.u64(key)?;
        // Each element takes at least one byte, so a count that exceeds the file is refused before
        // memory is allocated.
        self.check_remaining(count, key)?;
        if count > MAX_GGUF_METADATA_VALUES - self.value_count {
            return Err(corrupt(format!(
                "more than {MAX_GGUF_METADATA_VALUES} metadata values, at key `{key}`"
            )));
        }
        let mut list = Vec::new();
        for _ in 0..count {
            list.push(self.value(type_id, key, depth + 1)?);
        }
        Ok(GgufValue::Array(list))
    }
    /// Reads one entry of the tensor list. Its offset is still relative to the start of the data.
    fn tensor(&mut self) -> Result<GgufTensor, Error> {
        let name = self.string("a tensor's name", MAX_GGUF_NAME_BYTES)?;
        let bad = |reason: String| corrupt(format!("tensor `{name}` {reason}"));
        let axes = self.u32(&name)?;
        if !(1..=MAX_GGUF_DIMS).contains(&axes) {
            return Err(bad(format!(
                "has {axes} axes; 1 to {MAX_GGUF_DIMS} are possible"
            )));
        }
        let mut dims = Vec::new();
        for _ in 0..axes {
            dims.push(self.u64(&name)?);
        }
        let type_id = self.u32(&name)?;
        let unsupported = || Error::Unsupported {
            tensor: name.clone(),
            kind: types::unsupported_name(type_id),
        };
        let offset = self.u64(&name)?;
        let ggml_type = GgmlType::from_id(type_id).ok_or_else(unsupported)?;
        let elements = dims
            .iter()
            .try_fold(1_u64, |product, d| product.checked_mul(*d))
            .filter(|n| *n > 0);
        let elements = elements.ok_or_else(|| bad(format!("has the impossible shape {dims:?}")))?;
        if !dims[0].is_multiple_of(ggml_type.block_elements()) {
            let block = ggml_type.block_elements();
            return Err(bad(format!(
                "has rows of {} elements, not whole {ggml_type} blocks of {block}",
                dims[0]
            )));
        }
        let bytes = (elements / ggml_type.block_elements()).checked_mul(ggml_type.block_bytes());
        let bytes = bytes.ok_or_else(|| bad(format!("has the impossible shape {dims:?}")))?;
        Ok(GgufTensor {
            name,
            dims,
            ggml_type,
            shard: 0,
            offset,
            bytes,
        })
    }
}
