//! A document as it is given to the index, and what a segment keeps of it.

use std::ops::Range;

use serde_json::{Map, Value};

/// A document with its passages.
#[derive(Debug, Clone)]
pub struct IndexDocument {
    pub id: u128,
    /// Identifies where its passages are stored.
    pub source: u128,
    pub attributes: Map<String, Value>,
    /// Keeps its characters from being folded, so that it gets the scores that version 0.1.0 gave it.
    pub is_verbatim: bool,
    pub passages: Vec<IndexPassage>,
    /// `[passages, dimensions]`. Only their directions matter. A passage whose vector is 0 is found by its words.
    pub vectors: Vec<i8>,
}

#[derive(Debug, Clone)]
pub struct IndexPassage {
    pub text: String,
    /// Its bytes in the document's source.
    pub span: Range<u32>,
}

/// A document in a segment.
#[derive(Debug, Clone)]
pub struct SegmentDocumentEntry {
    pub id: u128,
    pub source: u128,
    /// The numbers of its passages among those of the segment.
    pub rows: Range<u32>,
    pub is_verbatim: bool,
}

impl SegmentDocumentEntry {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.id.to_le_bytes());
        out.extend(self.source.to_le_bytes());
        out.extend(self.rows.start.to_le_bytes());
        out.extend(self.rows.end.to_le_bytes());
        out.push(self.is_verbatim.into());
    }

    /// Takes the next entry from `bytes`.
    pub fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            id: u128::from_le_bytes(take_array(bytes)?),
            source: u128::from_le_bytes(take_array(bytes)?),
            rows: u32::from_le_bytes(take_array(bytes)?)..u32::from_le_bytes(take_array(bytes)?),
            is_verbatim: take_array::<1>(bytes)? == [1],
        })
    }
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
