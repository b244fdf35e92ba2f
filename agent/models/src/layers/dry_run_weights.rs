//! The weights of a [dry run](izar_kernels::dry_run): zeros, which take no memory because nothing touches them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use izar_formats::model::Error;
use izar_formats::model::weights::NativeDtypeMatrix;

/// What the same matrix has in common in all layers and experts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LayerAgnosticMatrixKey {
    name_without_numbers: String,
    shape: [usize; 2],
}

/// Returns zeros in the format of what `read` returns for the matrix `name`, or for its shard of this `shape`. Only the
/// first matrix with each signature is read.
pub fn read_raw(
    name: &str,
    shape: [usize; 2],
    read: impl FnOnce() -> Result<Option<NativeDtypeMatrix>, Error>,
) -> Result<Option<NativeDtypeMatrix>, Error> {
    static DRY_RUN_MATRIX_CACHE: Mutex<
        BTreeMap<LayerAgnosticMatrixKey, Option<NativeDtypeMatrix>>,
    > = Mutex::new(BTreeMap::new());
    let zeroed = |raw: &NativeDtypeMatrix| NativeDtypeMatrix {
        bytes: vec![0; raw.bytes.len()],
        scales: vec![0.0; raw.scales.len()],
        ..*raw
    };
    let signature = LayerAgnosticMatrixKey {
        name_without_numbers: name.replace(char::is_numeric, ""),
        shape,
    };
    let mut templates = DRY_RUN_MATRIX_CACHE
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = templates.get(&signature) {
        return Ok(known.as_ref().map(zeroed));
    }
    let matrix = read()?;
    templates.insert(signature, matrix.as_ref().map(zeroed));
    Ok(matrix)
}
