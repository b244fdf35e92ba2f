//! Finds the tensors in `pytorch_model.bin`, the only form in which some models are published.
//!
//! Since PyTorch 1.6 that is a zip archive without compression. It has one entry for each *storage*, an
//! array of numbers, and `data.pkl`, which says where in its storage each tensor lies. So the tensors are
//! read in place, like those of safetensors.

mod pickle;

use zip::{CompressionMethod, ZipArchive};

use crate::byte_source::ByteSource;
use crate::tensor::CheckpointTensor;
use pickle::PytorchTensorView;

/// The largest `data.pkl`. A tensor takes about 150 bytes.
const MAX_PICKLE_BYTES: u64 = 4 << 20;

/// Returns the tensors of a file of `length` bytes.
pub(crate) fn read_tensors(
    source: &ByteSource,
    length: u64,
) -> Result<Vec<CheckpointTensor>, String> {
    let mut archive = ZipArchive::new(source.reader(length))
        .map_err(|_| "it is truncated, or from a PyTorch before 1.6")?;
    let folder = archive
        .file_names()
        .flatten()
        .find_map(|name| Some(name.strip_suffix("/data.pkl")?.to_owned()))
        .ok_or("it has no data.pkl")?;
    let mut locate = |name: &str| {
        let entry = archive.by_name(&format!("{folder}/{name}")).ok()?;
        let start = entry.data_start()?;
        let is_in_file = start.checked_add(entry.size())? <= length;
        (is_in_file && entry.compression() == CompressionMethod::Stored).then_some(ZipEntryExtent {
            start,
            bytes: entry.size(),
        })
    };
    if locate("byteorder").is_some_and(|entry| entry.bytes != "little".len() as u64) {
        return Err("its numbers are big-endian".into());
    }
    let ZipEntryExtent { start, bytes } = locate("data.pkl")
        .filter(|entry| entry.bytes <= MAX_PICKLE_BYTES)
        .ok_or_else(|| {
            format!("its data.pkl is compressed, or has more than {MAX_PICKLE_BYTES} bytes")
        })?;
    let program = source
        .read(start, bytes)
        .map_err(|error| error.to_string())?;

    let mut tensors = Vec::new();
    for (name, view) in pickle::read_tensors(&program)? {
        let mut tensor = locate(&format!("data/{}", view.storage))
            .and_then(|storage| locate_tensor(name, &view, storage))
            .ok_or_else(|| format!("the numbers of tensor {name:?} are missing"))?;
        let axes = view.shape.iter().zip(&view.strides);
        let is_transposed = !is_contiguous(axes.clone().rev());
        if is_transposed && !(axes.len() == 2 && is_contiguous(axes)) {
            return Err(format!("tensor {name:?} has gaps between its numbers"));
        }
        tensor.column_stride = is_transposed.then(|| view.shape[0]);
        tensors.push(tensor);
    }
    Ok(tensors)
}

/// Whether axes with these sizes and strides, innermost first, leave no gaps.
fn is_contiguous<'a>(mut axes: impl Iterator<Item = (&'a u64, &'a u64)>) -> bool {
    let next = |inner: u64, (size, stride): (&u64, &u64)| {
        inner
            .checked_mul(*size)
            .filter(|_| *size <= 1 || *stride == inner)
    };
    axes.try_fold(1, next).is_some()
}

/// Where the data of an uncompressed entry of the archive is in the file.
struct ZipEntryExtent {
    start: u64,
    bytes: u64,
}

/// Locates a tensor in the file. Returns `None` unless it lies within its storage.
fn locate_tensor(
    name: &str,
    view: &PytorchTensorView<'_>,
    storage: ZipEntryExtent,
) -> Option<CheckpointTensor> {
    let element_bytes = view.dtype.bits() / 8;
    let bytes = view
        .shape
        .iter()
        .try_fold(element_bytes, |bytes, size| bytes.checked_mul(*size))?;
    let offset = view.storage_offset.checked_mul(element_bytes)?;
    (offset.checked_add(bytes)? <= storage.bytes).then(|| CheckpointTensor {
        name: name.to_owned(),
        dtype: view.dtype,
        shape: view.shape.clone(),
        offset: storage.start + offset,
        bytes,
        column_stride: None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const FILE: &[u8] = include_bytes!("../../../tests/golden/xlm-roberta/pytorch_model.bin");

    #[test]
    fn a_pickle_that_names_other_functions_is_refused() {
        let error = pickle::read_tensors(b"\x80\x02cbuiltins\nprint\n)R.").unwrap_err();
        assert!(error.contains("builtins.print"), "{error}");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The pickle is at the start of the file, and the archive's directory at its end.
        #[test]
        fn a_damaged_file_is_refused_or_has_its_tensors_inside(at in -3000_isize..6000, byte: u8) {
            let mut bytes = FILE.to_vec();
            bytes[at.rem_euclid(FILE.len() as isize) as usize] = byte;
            let length = FILE.len() as u64;
            for tensor in read_tensors(&ByteSource::Memory(bytes.into()), length).unwrap_or_default() {
                prop_assert!(tensor.offset + tensor.bytes <= length);
            }
        }
    }
}
