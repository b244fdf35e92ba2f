//! Writes and reads the records of the audit trail.
//!
//! A record is one frame, `length u32 | crc32 u32 | JSON` (big-endian), in an append-only segment
//! that `store` keeps. In an envelope, the JSON is followed by a newline and frames from the other
//! site.

use std::fmt;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use izar_common::wire::checksum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::names::SiteLife;
use crate::AuditEvent;

/// Largest record that is accepted when a segment is read. The opening of a turn has about 700 bytes; an act holds two
/// versions of what an admin request can carry.
pub const MAX_AUDIT_RECORD_BYTES: usize = 2 * MAX_AUDIT_ENVELOPE_BYTES;
/// The most bytes of frames in an envelope.
pub const MAX_AUDIT_ENVELOPE_BYTES: usize = 2 << 20;
/// Length and checksum before a record's JSON.
const AUDIT_FRAME_HEADER_BYTES: usize = 8;

/// An event and its number: `seq` counts the records of a site without a gap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    pub site: SiteId,
    pub seq: u64,
    pub at: Hlc,
    pub what: AuditEvent,
}

/// The first fields of a record's JSON, read without parsing the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditRecordLeadingFields<'a> {
    pub site: &'a str,
    pub seq: u64,
    pub ms: u64,
    pub event: &'a str,
}

/// Where a record ends in the segments. It is the same on all controllers of a site.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
pub struct AuditTrailPosition {
    pub segment: u64,
    pub offset: u64,
}

/// The number, time and end offset of a record. They decide where its segment ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditRecordLocation {
    pub seq: u64,
    /// Its time in Unix milliseconds.
    pub ms: u64,
    /// Where its frame ends in the segment.
    pub end: usize,
}

/// Records as frames, in order.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct AuditFrameBuffer {
    bytes: Vec<u8>,
    locations: Vec<AuditRecordLocation>,
}

impl<'a> AuditRecordLeadingFields<'a> {
    pub fn parse(json: &'a [u8]) -> Option<Self> {
        let mut rest = json;
        let mut field = |before: &str, end: u8| {
            rest = rest.strip_prefix(before.as_bytes())?;
            let value;
            (value, rest) = rest.split_at(rest.iter().position(|byte| *byte == end)?);
            std::str::from_utf8(value).ok()
        };
        Some(Self {
            site: field("{\"site\":\"", b'"')?,
            seq: field("\",\"seq\":", b',')?.parse().ok()?,
            ms: Hlc(field(",\"at\":", b',')?.parse().ok()?).ms(),
            event: field(",\"what\":{\"event\":\"", b'"')?,
        })
    }
}

impl AuditTrailPosition {
    /// After every record.
    pub const END: Self = Self::new(u64::MAX, 0);

    pub const fn new(segment: u64, offset: usize) -> Self {
        let offset = offset as u64;
        Self { segment, offset }
    }
}

impl fmt::Display for AuditTrailPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.segment, self.offset)
    }
}

impl From<AuditTrailPosition> for String {
    fn from(position: AuditTrailPosition) -> Self {
        position.to_string()
    }
}

impl TryFrom<String> for AuditTrailPosition {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let parts = text.split_once('.');
        parts
            .and_then(|(segment, offset)| {
                Some(Self::new(segment.parse().ok()?, offset.parse().ok()?))
            })
            .ok_or("it is not the position of a record")
    }
}

/// About the size of the record that opens or closes a turn.
const TYPICAL_TURN_RECORD_BYTES: usize = 640;

impl AuditFrameBuffer {
    /// Appends a record, and returns its frame.
    pub fn push(&mut self, record: &AuditRecord) -> AuditRecordFrame<'_> {
        let offset = self.bytes.len();
        encode(record, &mut self.bytes);
        self.locations.push(AuditRecordLocation {
            seq: record.seq,
            ms: record.at.ms(),
            end: self.bytes.len(),
        });
        let bytes = &self.bytes[offset..];
        AuditRecordFrame { bytes, offset }
    }
    pub fn decoded(&self) -> Vec<AuditRecord> {
        decode(&self.bytes).unwrap()
    }
    /// Reserves capacity for this many records of turns.
    pub fn reserve(&mut self, records: usize) {
        self.bytes.reserve(records * TYPICAL_TURN_RECORD_BYTES);
        self.locations.reserve(records);
    }
    pub fn append(&mut self, other: Self) {
        if self.bytes.is_empty() {
            *self = other;
            return;
        }
        let old_len = self.bytes.len();
        self.bytes.extend_from_slice(&other.bytes);
        self.locations.extend(
            other
                .locations
                .into_iter()
                .map(|location| AuditRecordLocation {
                    end: old_len + location.end,
                    ..location
                }),
        );
    }
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
    /// Returns where each record's frame begins, and the record's location.
    pub fn locations(&self) -> impl Iterator<Item = (usize, &AuditRecordLocation)> {
        let begins = std::iter::once(0).chain(self.locations.iter().map(|location| location.end));
        begins.zip(&self.locations)
    }
}

/// Why a segment cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the record at byte {0} is cut off")]
    Truncated(usize),
    #[error("the record at byte {0} has a wrong checksum or length")]
    Damaged(usize),
}

/// Appends a record's frame to `out`.
pub fn encode(record: &AuditRecord, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; AUDIT_FRAME_HEADER_BYTES]);
    serde_json::to_writer(&mut *out, record)
        .expect("a record has only string keys and writing to memory succeeds");
    if let AuditEvent::Envelope { frames, .. } = &record.what {
        out.push(b'\n');
        out.extend_from_slice(frames);
    }
    let json = &out[start + AUDIT_FRAME_HEADER_BYTES..];
    let length = (json.len() as u32).to_be_bytes();
    let crc = checksum(json).to_be_bytes();
    out[start..start + 4].copy_from_slice(&length);
    out[start + 4..start + AUDIT_FRAME_HEADER_BYTES].copy_from_slice(&crc);
}

/// A frame whose checksum is right.
#[derive(Debug, Clone, Copy)]
pub struct AuditRecordFrame<'a> {
    /// The whole frame.
    pub bytes: &'a [u8],
    /// Where the frame begins in its segment.
    pub offset: usize,
}

impl<'a> AuditRecordFrame<'a> {
    pub fn payload(&self) -> &'a [u8] {
        &self.bytes[AUDIT_FRAME_HEADER_BYTES..]
    }

    /// Where it ends in its segment.
    pub fn end(&self) -> usize {
        self.offset + self.bytes.len()
    }

    /// Compact JSON has no newline, so this needs no parsing.
    pub fn is_envelope(&self) -> bool {
        self.payload().contains(&b'\n')
    }

    pub fn record(&self) -> Result<AuditRecord, Error> {
        let mut parser =
            serde_json::Deserializer::from_slice(self.payload()).into_iter::<AuditRecord>();
        let mut record = parser
            .next()
            .and_then(Result::ok)
            .ok_or(Error::Damaged(self.offset))?;
        if let AuditEvent::Envelope { frames, .. } = &mut record.what {
            *frames = self
                .payload()
                .get(parser.byte_offset() + 1..)
                .unwrap_or_default()
                .to_vec();
        }
        Ok(record)
    }

    fn location(&self) -> Result<AuditRecordLocation, Error> {
        let AuditRecord { seq, at, .. } = self.record()?;
        Ok(AuditRecordLocation {
            seq,
            ms: at.ms(),
            end: self.end(),
        })
    }
}

/// Returns the frames of a segment, up to the first error.
pub fn frames(segment: &[u8]) -> impl Iterator<Item = Result<AuditRecordFrame<'_>, Error>> {
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let at = next.filter(|at| *at < segment.len())?;
        let frame = frame_at(segment, at);
        next = frame.as_ref().ok().map(AuditRecordFrame::end);
        Some(frame)
    })
}

/// Like [`frames`], but yields the frames inside each envelope instead of the envelope. An envelope ends with its last
/// frame, so `bytes` may begin and end at any record.
pub fn flattened_frames(bytes: &[u8]) -> impl Iterator<Item = Result<AuditRecordFrame<'_>, Error>> {
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let mut at = next.filter(|at| *at < bytes.len())?;
        let json = bytes
            .get(at + AUDIT_FRAME_HEADER_BYTES..)
            .unwrap_or_default();
        if AuditRecordLeadingFields::parse(json).is_some_and(|prefix| prefix.event == "envelope")
            && let Some(newline) = json.iter().position(|byte| *byte == b'\n')
        {
            at += AUDIT_FRAME_HEADER_BYTES + newline + 1;
        }
        let frame = frame_at(bytes, at);
        next = frame.as_ref().ok().map(AuditRecordFrame::end);
        Some(frame)
    })
}

/// Visits every record, with the life that wrote it if it is in an envelope. `bytes` must not begin within one.
pub fn for_each_record<E: From<Error>>(
    bytes: &[u8],
    mut visit: impl FnMut(Option<SiteLife>, AuditRecordFrame<'_>) -> Result<(), E>,
) -> Result<(), E> {
    for frame in frames(bytes) {
        let frame = frame?;
        if frame.is_envelope()
            && let AuditEvent::Envelope {
                life,
                frames: copies,
            } = frame.record()?.what
        {
            let start = frame.end() - copies.len();
            for copy in frames(&copies) {
                let copy = copy?;
                let offset = start + copy.offset;
                visit(Some(life), AuditRecordFrame { offset, ..copy })?;
            }
        } else {
            visit(None, frame)?;
        }
    }
    Ok(())
}

/// Reads all records of a segment.
pub fn decode(segment: &[u8]) -> Result<Vec<AuditRecord>, Error> {
    frames(segment).map(|frame| frame?.record()).collect()
}

/// Returns the locations of a segment's first and last record, if it has any. Decodes only these two.
pub fn first_and_last_location(
    segment: &[u8],
) -> Result<Option<(AuditRecordLocation, AuditRecordLocation)>, Error> {
    let Some(frame) = frames(segment).last().transpose()? else {
        return Ok(None);
    };
    let mut last = frame.location()?;
    last.seq -= u64::from(frame.is_envelope());
    Ok(first_location(segment)?.map(|first| (first, last)))
}

/// Returns the location of the first record; `segment_start` is the beginning of a segment.
pub fn first_location(segment_start: &[u8]) -> Result<Option<AuditRecordLocation>, Error> {
    frames(segment_start)
        .next()
        .map(|frame| frame?.location())
        .transpose()
}

/// Compresses frames for the other site.
pub fn compress_frames(frames: &[u8]) -> Vec<u8> {
    lz4_flex::compress_prepend_size(frames)
}

/// Undoes [`compress_frames`], for at most [`MAX_AUDIT_ENVELOPE_BYTES`]. Empty input means no frames.
pub fn decompress_frames(compressed: &[u8]) -> Result<Vec<u8>, Error> {
    match lz4_flex::block::uncompressed_size(compressed) {
        _ if compressed.is_empty() => Ok(Vec::new()),
        Ok((size, block)) if size <= MAX_AUDIT_ENVELOPE_BYTES => {
            lz4_flex::decompress(block, size).map_err(|_| Error::Damaged(0))
        }
        _ => Err(Error::Damaged(0)),
    }
}

/// Checks the frame that begins at `offset`.
fn frame_at(segment: &[u8], offset: usize) -> Result<AuditRecordFrame<'_>, Error> {
    let header = segment[offset..]
        .first_chunk::<AUDIT_FRAME_HEADER_BYTES>()
        .ok_or(Error::Truncated(offset))?;
    let [a, b, c, d, e, f, g, h] = *header;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > MAX_AUDIT_RECORD_BYTES {
        return Err(Error::Damaged(offset));
    }
    let end = offset + AUDIT_FRAME_HEADER_BYTES + length;
    let json = segment
        .get(offset + AUDIT_FRAME_HEADER_BYTES..end)
        .ok_or(Error::Truncated(offset))?;
    if checksum(json) != u32::from_be_bytes([e, f, g, h]) {
        return Err(Error::Damaged(offset));
    }
    let bytes = &segment[offset..end];
    Ok(AuditRecordFrame { bytes, offset })
}

#[cfg(test)]
mod tests {
    use izar_common::id::TurnId;

    use super::*;

    fn record(seq: u64) -> AuditRecord {
        AuditRecord {
            site: "east".parse().unwrap(),
            seq,
            at: Hlc::from_ms(1),
            what: AuditEvent::TurnUnacknowledged { turn: TurnId(7) },
        }
    }

    #[test]
    fn records_round_trip_and_damage_is_noticed() {
        let mut segment = Vec::new();
        encode(&record(1), &mut segment);
        encode(&record(2), &mut segment);
        assert_eq!(decode(&segment).unwrap(), [record(1), record(2)]);
        let (first, last) = first_and_last_location(&segment).unwrap().unwrap();
        assert_eq!((first.seq, last.seq, last.end), (1, 2, segment.len()));
        assert_eq!(
            (
                super::first_location(&segment),
                first_and_last_location(&[])
            ),
            (Ok(Some(first)), Ok(None))
        );
        assert_eq!(
            decode(&segment[..segment.len() - 1]),
            Err(Error::Truncated(segment.len() / 2))
        );
        segment[12] ^= 1;
        assert_eq!(decode(&segment), Err(Error::Damaged(0)));
    }
}
