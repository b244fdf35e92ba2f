//! Divides a segment file into its intact records and the bytes that cannot be read. Pure.
//!
//! Records have no marker, and a length may be damaged too. So after damage, the next record is found by searching for
//! an id that the state references.

use bytes::Bytes;
use izar_state::base::text::SealedTextId;

use super::segment::{TextRecordSpan, decode_record};

const TEXT_RECORD_LENGTH_PREFIX_BYTES: usize = 4;
/// A record's id follows its length and its checksum.
const TEXT_RECORD_ID_OFFSET: usize = 8;

/// What a segment holds besides erased records.
#[derive(Debug, Default)]
pub struct TextSegmentScan {
    pub records: Vec<TextSegmentRecord>,
    pub unreadable: Vec<UnreadableTextSegmentSpan>,
}

/// An intact record.
#[derive(Debug)]
pub struct TextSegmentRecord {
    pub span: TextRecordSpan,
    pub id: SealedTextId,
    pub sealed: Bytes,
}

/// Bytes that are damaged, in an unknown layout, or were cut off by a crash.
#[derive(Debug)]
pub struct UnreadableTextSegmentSpan {
    pub span: TextRecordSpan,
    /// The text that they were, if its id and length have survived.
    pub id: Option<SealedTextId>,
}

/// Scans a whole segment. `is_referenced` is only called if there is damage.
pub fn scan_segment(file: &Bytes, is_referenced: impl Fn(SealedTextId) -> bool) -> TextSegmentScan {
    let referenced_id_at = |at: usize| {
        let id = SealedTextId(*file.get(at + TEXT_RECORD_ID_OFFSET..)?.first_chunk()?);
        // No record has 16 MiB, which rules out most positions without a lookup.
        (file[at] == 0 && is_referenced(id)).then_some(id)
    };
    let mut scan = TextSegmentScan::default();
    let mut at = 0;
    while let Some(start) = skip_erased(file, at) {
        if let Some(record) = record_at(file, start) {
            at = (record.span.offset + record.span.bytes) as usize;
            scan.records.push(record);
            continue;
        }

        // Not from `start`: a run of zeros may have led into the middle of a length.
        let next_record = (at + 1..file.len())
            .find(|at| referenced_id_at(*at).is_some())
            .unwrap_or(file.len());
        let end = record_end(file, at)
            .filter(|end| (at + TEXT_RECORD_ID_OFFSET..=next_record).contains(end));
        if let Some((id, end)) = referenced_id_at(at).zip(end) {
            scan.unreadable.push(UnreadableTextSegmentSpan {
                span: span(at + TEXT_RECORD_LENGTH_PREFIX_BYTES, end),
                id: Some(id),
            });
            at = end;
        } else {
            if skip_erased(&file[..next_record], at).is_some() {
                scan.unreadable.push(UnreadableTextSegmentSpan {
                    span: span(at, next_record),
                    id: None,
                });
            }
            at = next_record;
        }
    }
    scan
}

/// Where the first record from `at` on begins that is not erased.
fn skip_erased(file: &[u8], mut at: usize) -> Option<usize> {
    loop {
        let end = record_end(file, at)?.min(file.len());
        if file[at + TEXT_RECORD_LENGTH_PREFIX_BYTES..end]
            .iter()
            .any(|byte| *byte != 0)
        {
            return Some(at);
        }
        at = end;
    }
}

fn record_at(file: &Bytes, at: usize) -> Option<TextSegmentRecord> {
    let start = at + TEXT_RECORD_LENGTH_PREFIX_BYTES;
    let end = record_end(file, at)?.min(file.len());
    let (id, sealed) = decode_record(&file.slice(start..end))?;
    Some(TextSegmentRecord {
        span: span(start, end),
        id,
        sealed,
    })
}

/// Where the record at `at` ends, according to its length.
fn record_end(file: &[u8], at: usize) -> Option<usize> {
    let length = u32::from_be_bytes(*file[at..].first_chunk()?);
    Some(at + TEXT_RECORD_LENGTH_PREFIX_BYTES + length as usize)
}

fn span(start: usize, end: usize) -> TextRecordSpan {
    TextRecordSpan {
        offset: start as u32,
        bytes: (end - start) as u32,
    }
}
