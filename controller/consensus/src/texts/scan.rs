//! Divides a file of texts into its intact records and the bytes that cannot be read. Pure.
//!
//! Records have no marker, and a length may be damaged too. So after damage, the next record is found
//! by searching for an id that the state names.

use bytes::Bytes;
use izar_state::base::text::TextId;

use super::segment::{Span, decode};

const LENGTH_BYTES: usize = 4;
/// A record's id follows its length and its checksum.
const ID_AT: usize = 8;

/// What a file holds besides erased records.
#[derive(Debug, Default)]
pub struct Scan {
    pub records: Vec<Record>,
    pub unreadable: Vec<Unreadable>,
}

/// An intact record.
#[derive(Debug)]
pub struct Record {
    pub span: Span,
    pub id: TextId,
    pub sealed: Bytes,
}

/// Bytes that are damaged, in an unknown layout, or were cut off by a crash.
#[derive(Debug)]
pub struct Unreadable {
    pub span: Span,
    /// The text that they were, if its id and length have survived.
    pub id: Option<TextId>,
}

/// Reads a whole file. `is_named` is only called if there is damage.
pub fn scan(file: &Bytes, is_named: impl Fn(TextId) -> bool) -> Scan {
    let named_at = |at: usize| {
        let id = TextId(*file.get(at + ID_AT..)?.first_chunk()?);
        // No record has 16 MiB, which rules out most positions without a lookup.
        (file[at] == 0 && is_named(id)).then_some(id)
    };
    let mut found = Scan::default();
    let mut at = 0;
    while let Some(start) = skip_erased(file, at) {
        if let Some(record) = record_at(file, start) {
            at = (record.span.offset + record.span.bytes) as usize;
            found.records.push(record);
            continue;
        }

        // Not from `start`: a run of zeros may have led into the middle of a length.
        let next = (at + 1..file.len())
            .find(|at| named_at(*at).is_some())
            .unwrap_or(file.len());
        let end = end_of(file, at).filter(|end| (at + ID_AT..=next).contains(end));
        if let Some((id, end)) = named_at(at).zip(end) {
            found.unreadable.push(Unreadable {
                span: span(at + LENGTH_BYTES, end),
                id: Some(id),
            });
            at = end;
        } else {
            if skip_erased(&file[..next], at).is_some() {
                found.unreadable.push(Unreadable {
                    span: span(at, next),
                    id: None,
                });
            }
            at = next;
        }
    }
    found
}

/// Where the first record from `at` on begins that is not erased.
fn skip_erased(file: &[u8], mut at: usize) -> Option<usize> {
    loop {
        let end = end_of(file, at)?.min(file.len());
        if file[at + LENGTH_BYTES..end].iter().any(|byte| *byte != 0) {
            return Some(at);
        }
        at = end;
    }
}

fn record_at(file: &Bytes, at: usize) -> Option<Record> {
    let start = at + LENGTH_BYTES;
    let end = end_of(file, at)?.min(file.len());
    let (id, sealed) = decode(&file.slice(start..end))?;
    Some(Record {
        span: span(start, end),
        id,
        sealed,
    })
}

/// Where the record at `at` ends, according to its length.
fn end_of(file: &[u8], at: usize) -> Option<usize> {
    let length = u32::from_be_bytes(*file[at..].first_chunk()?);
    Some(at + LENGTH_BYTES + length as usize)
}

fn span(start: usize, end: usize) -> Span {
    Span {
        offset: start as u32,
        bytes: (end - start) as u32,
    }
}
