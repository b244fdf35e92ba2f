//! The stored form of a document's passages and their vectors.
//!
//! ```text
//! length of the JSON (u32, little-endian) | the passages as a JSON array | the vectors, in 8 bits
//! ```

use std::ops::Range;

use serde_json::value::RawValue;

use crate::passage::Passage;

/// How many stored bytes the neighbour of a passage can take: 4,096 tokens of 16 bytes, with escapes and a heading.
pub const MAX_NEIGHBOUR_PASSAGE_BYTES: usize = 96 << 10;

/// The lines that name a document's subject are within this much text at its start.
const DOCUMENT_SUBJECT_SCAN_BYTES: usize = 12 << 10;

/// The passages of a document with their vectors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EmbeddedPassages {
    passages: Vec<Passage>,
    /// `[passages, dimensions]`. Only their directions matter.
    vectors: Vec<i8>,
}

#[derive(Debug, thiserror::Error)]
#[error("stored passages are damaged")]
pub struct DamagedPassagesError;

impl EmbeddedPassages {
    /// Adds a passage. All vectors must have the same length.
    pub fn push(&mut self, passage: Passage, vector: &[f32]) {
        self.passages.push(passage);
        let largest = vector.iter().fold(1e-20_f32, |max, x| max.max(x.abs()));
        let quantize = |x: &f32| (x / largest * f32::from(i8::MAX)).round() as i8;
        self.vectors.extend(vector.iter().map(quantize));
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; 4];
        serde_json::to_writer(&mut bytes, &self.passages).expect("strings and numbers are JSON");
        let length = (bytes.len() - 4) as u32;
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes.extend(self.vectors.iter().map(|x| x.cast_unsigned()));
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DamagedPassagesError> {
        let (json, vectors) = split_json_and_vectors(bytes).ok_or(DamagedPassagesError)?;
        Ok(Self {
            passages: serde_json::from_slice(json).map_err(|_| DamagedPassagesError)?,
            vectors: vectors.iter().map(|x| x.cast_signed()).collect(),
        })
    }

    /// Its passages, in the document's order.
    pub fn passages(&self) -> &[Passage] {
        &self.passages
    }

    pub fn into_vectors(self) -> Vec<i8> {
        self.vectors
    }
}

/// Where each passage is in the stored form, so that [`passage`] can read it alone.
pub fn passage_spans(bytes: &[u8]) -> Result<Vec<Range<u32>>, DamagedPassagesError> {
    let (json, _) = split_json_and_vectors(bytes).ok_or(DamagedPassagesError)?;
    let passages: Vec<&RawValue> =
        serde_json::from_slice(json).map_err(|_| DamagedPassagesError)?;
    let span = |passage: &RawValue| {
        let start = passage.get().as_ptr().addr() - bytes.as_ptr().addr();
        start as u32..(start + passage.get().len()) as u32
    };
    Ok(passages.into_iter().map(span).collect())
}

/// Reads the bytes of one of the [`passage_spans`].
pub fn parse_passage(bytes: &[u8]) -> Result<Passage, DamagedPassagesError> {
    serde_json::from_slice(bytes).map_err(|_| DamagedPassagesError)
}

/// The passage that ends right before one of the [`passage_spans`], from the bytes up to that.
pub fn previous_passage(bytes: &[u8]) -> Option<Passage> {
    // No passage's text contains this, because its quotes are escaped.
    const PASSAGE_JSON_PREFIX: &[u8] = br#"{"heading":"#;
    let bytes = bytes.strip_suffix(b",")?;
    let start = bytes
        .windows(PASSAGE_JSON_PREFIX.len())
        .rposition(|part| part == PASSAGE_JSON_PREFIX)?;
    parse_passage(&bytes[start..]).ok()
}

/// The passage that begins right after one of the [`passage_spans`], from the bytes after that.
pub fn next_passage(bytes: &[u8]) -> Option<Passage> {
    let reader = serde_json::Deserializer::from_slice(bytes.strip_prefix(b",")?);
    reader.into_iter().next()?.ok()
}

/// The text of the first passages, from the start of the stored form.
pub fn opening_text(bytes: &[u8]) -> String {
    let mut text = String::new();
    let mut at = size_of::<u32>();
    while text.len() < DOCUMENT_SUBJECT_SCAN_BYTES && matches!(bytes.get(at), Some(b'[' | b',')) {
        let mut rest =
            serde_json::Deserializer::from_slice(&bytes[at + 1..]).into_iter::<Passage>();
        let Some(Ok(passage)) = rest.next() else {
            break;
        };
        text.extend([passage.text.as_str(), "\n"]);
        at += 1 + rest.byte_offset();
    }
    text
}

fn split_json_and_vectors(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
