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

use crate::Event;

/// Largest record that is accepted when a segment is read. Openings have about 700 bytes; an act
/// holds two versions of what an admin request can carry.
pub const RECORD_LIMIT: usize = 2 * ENVELOPE_BYTES;
/// The most bytes of frames in an envelope.
pub const ENVELOPE_BYTES: usize = 2 << 20;
/// Length and checksum before a record's JSON.
const HEADER_BYTES: usize = 8;

/// An event and its number: `seq` counts the records of a site without a gap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub site: SiteId,
    pub seq: u64,
    pub at: Hlc,
    pub what: Event,
}

/// How the JSON of every record begins, read without parsing the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heading<'a> {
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
#[schemars(rename = "state.audit.Position")]
pub struct Position {
    pub segment: u64,
    pub offset: u64,
}

/// The position of a record in the trail, and what decides where its segment ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub seq: u64,
    /// Its time in Unix milliseconds.
    pub ms: u64,
    /// Where its frame ends in the segment.
    pub end: usize,
}

/// Records as frames, in order.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Frames {
    bytes: Vec<u8>,
    places: Vec<Place>,
}

impl<'a> Heading<'a> {
    pub fn of(json: &'a [u8]) -> Option<Self> {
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

impl Position {
    /// After every record.
    pub const END: Self = Self::new(u64::MAX, 0);

    pub const fn new(segment: u64, offset: usize) -> Self {
        let offset = offset as u64;
        Self { segment, offset }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.segment, self.offset)
    }
}

impl From<Position> for String {
    fn from(position: Position) -> Self {
        position.to_string()
    }
}

impl TryFrom<String> for Position {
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
const TURN_RECORD_BYTES: usize = 640;

impl Frames {
    /// Appends a record, and returns its frame.
    pub fn push(&mut self, record: &Record) -> Frame<'_> {
        let at = self.bytes.len();
        encode(record, &mut self.bytes);
        self.places.push(Place {
            seq: record.seq,
            ms: record.at.ms(),
            end: self.bytes.len(),
        });
        let bytes = &self.bytes[at..];
        Frame { bytes, at }
    }
    pub fn decoded(&self) -> Vec<Record> {
        decode(&self.bytes).unwrap()
    }
    /// Makes room for this many records of a turn.
    pub fn reserve(&mut self, records: usize) {
        self.bytes.reserve(records * TURN_RECORD_BYTES);
        self.places.reserve(records);
    }
    pub fn append(&mut self, other: Self) {
        if self.bytes.is_empty() {
            *self = other;
            return;
        }
        let before = self.bytes.len();
        self.bytes.extend_from_slice(&other.bytes);
        self.places
            .extend(other.places.into_iter().map(|place| Place {
                end: before + place.end,
                ..place
            }));
    }
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
    /// Returns each record's place and where its frame begins.
    pub fn places(&self) -> impl Iterator<Item = (usize, &Place)> {
        let begins = std::iter::once(0).chain(self.places.iter().map(|place| place.end));
        begins.zip(&self.places)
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
pub fn encode(record: &Record, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    serde_json::to_writer(&mut *out, record)
        .expect("a record has only string keys and writing to memory succeeds");
    if let Event::Envelope { frames, .. } = &record.what {
        out.push(b'\n');
        out.extend_from_slice(frames);
    }
    let json = &out[start + HEADER_BYTES..];
    let (length, crc) = (
        (json.len() as u32).to_be_bytes(),
        checksum(json).to_be_bytes(),
    );
    out[start..start + 4].copy_from_slice(&length);
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&crc);
}

/// A frame whose checksum is right.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// The whole frame.
    pub bytes: &'a [u8],
    /// Where it begins in its segment.
    pub at: usize,
}

impl<'a> Frame<'a> {
    pub fn payload(&self) -> &'a [u8] {
        &self.bytes[HEADER_BYTES..]
    }

    /// Where it ends in its segment.
    pub fn end(&self) -> usize {
        self.at + self.bytes.len()
    }

    /// Compact JSON has no newline, so this needs no parsing.
    pub fn is_envelope(&self) -> bool {
        self.payload().contains(&b'\n')
    }

    pub fn record(&self) -> Result<Record, Error> {
        let mut parser = serde_json::Deserializer::from_slice(self.payload()).into_iter::<Record>();
        let mut record = parser
            .next()
            .and_then(Result::ok)
            .ok_or(Error::Damaged(self.at))?;
        if let Event::Envelope { frames, .. } = &mut record.what {
            *frames = self
                .payload()
                .get(parser.byte_offset() + 1..)
                .unwrap_or_default()
                .to_vec();
        }
        Ok(record)
    }

    fn place(&self) -> Result<Place, Error> {
        let Record { seq, at, .. } = self.record()?;
        Ok(Place {
            seq,
            ms: at.ms(),
            end: self.end(),
        })
    }
}

/// Returns the frames of a segment, up to the first error.
pub fn frames(segment: &[u8]) -> impl Iterator<Item = Result<Frame<'_>, Error>> {
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let at = next.filter(|at| *at < segment.len())?;
        let frame = frame_at(segment, at);
        next = frame.as_ref().ok().map(Frame::end);
        Some(frame)
    })
}

/// Like [`frames`], with the frames inside each envelope in its place. An envelope ends with its last
/// frame, so `bytes` may begin and end at any record.
pub fn records(bytes: &[u8]) -> impl Iterator<Item = Result<Frame<'_>, Error>> {
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let mut at = next.filter(|at| *at < bytes.len())?;
        let json = bytes.get(at + HEADER_BYTES..).unwrap_or_default();
        if Heading::of(json).is_some_and(|heading| heading.event == "envelope")
            && let Some(newline) = json.iter().position(|byte| *byte == b'\n')
        {
            at += HEADER_BYTES + newline + 1;
        }
        let frame = frame_at(bytes, at);
        next = frame.as_ref().ok().map(Frame::end);
        Some(frame)
    })
}

/// Reads all records of a segment.
pub fn decode(segment: &[u8]) -> Result<Vec<Record>, Error> {
    frames(segment).map(|frame| frame?.record()).collect()
}

/// Returns the places of a segment's first and last record, if it has any. Decodes only these two.
pub fn ends(segment: &[u8]) -> Result<Option<(Place, Place)>, Error> {
    let Some(frame) = frames(segment).last().transpose()? else {
        return Ok(None);
    };
    let mut last = frame.place()?;
    last.seq -= u64::from(frame.is_envelope());
    Ok(first(segment)?.map(|first| (first, last)))
}

/// Returns the place of the first record; `begin` is the beginning of a segment.
pub fn first(begin: &[u8]) -> Result<Option<Place>, Error> {
    frames(begin).next().map(|frame| frame?.place()).transpose()
}

/// Compresses frames for the other site.
pub fn pack(frames: &[u8]) -> Vec<u8> {
    lz4_flex::compress_prepend_size(frames)
}

/// Undoes [`pack`], for at most [`ENVELOPE_BYTES`]. Empty input means no frames.
pub fn unpack(packed: &[u8]) -> Result<Vec<u8>, Error> {
    match lz4_flex::block::uncompressed_size(packed) {
        _ if packed.is_empty() => Ok(Vec::new()),
        Ok((size, block)) if size <= ENVELOPE_BYTES => {
            lz4_flex::decompress(block, size).map_err(|_| Error::Damaged(0))
        }
        _ => Err(Error::Damaged(0)),
    }
}

/// Checks the frame that begins at `at`.
fn frame_at(segment: &[u8], at: usize) -> Result<Frame<'_>, Error> {
    let header = segment[at..]
        .first_chunk::<HEADER_BYTES>()
        .ok_or(Error::Truncated(at))?;
    let [a, b, c, d, e, f, g, h] = *header;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > RECORD_LIMIT {
        return Err(Error::Damaged(at));
    }
    let end = at + HEADER_BYTES + length;
    let json = segment
        .get(at + HEADER_BYTES..end)
        .ok_or(Error::Truncated(at))?;
    if checksum(json) != u32::from_be_bytes([e, f, g, h]) {
        return Err(Error::Damaged(at));
    }
    let bytes = &segment[at..end];
    Ok(Frame { bytes, at })
}

#[cfg(test)]
mod tests {
    use izar_common::id::TurnId;

    use super::*;

    fn record(seq: u64) -> Record {
        Record {
            site: "east".parse().unwrap(),
            seq,
            at: Hlc::from_ms(1),
            what: Event::TurnUnacknowledged { turn: TurnId(7) },
        }
    }

    #[test]
    fn records_round_trip_and_damage_is_noticed() {
        let mut segment = Vec::new();
        encode(&record(1), &mut segment);
        encode(&record(2), &mut segment);
        assert_eq!(decode(&segment).unwrap(), [record(1), record(2)]);
        let (first, last) = ends(&segment).unwrap().unwrap();
        assert_eq!((first.seq, last.seq, last.end), (1, 2, segment.len()));
        assert_eq!(
            (super::first(&segment), ends(&[])),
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
