//! The weights of a [dry run](izar_kernels::dry_run): zeros, which take no memory because nothing touches them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use izar_formats::model::Error;
use izar_formats::model::weights::{Raw, Source};

/// A matrix's name without its numbers, and its shape.
type Kind = (String, [usize; 2]);

/// Like [`Source::raw`]. Only the first matrix of each kind is read, for its format.
pub fn raw(source: &Source, name: &str, shape: [usize; 2]) -> Result<Option<Raw>, Error> {
    static FIRST: Mutex<BTreeMap<Kind, Option<Raw>>> = Mutex::new(BTreeMap::new());
    let blank = |raw: &Raw| Raw {
        bytes: vec![0; raw.bytes.len()],
        scales: vec![0.0; raw.scales.len()],
        ..*raw
    };
    let kind = (name.replace(char::is_numeric, ""), shape);
    let mut first = FIRST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = first.get(&kind) {
        return Ok(known.as_ref().map(blank));
    }
    let read = source.raw(name, shape)?;
    first.insert(kind, read.as_ref().map(blank));
    Ok(read)
}
