//! The items of a backup, written and read as a stream: rows, audit segments, model files, and a
//! final item that counts them.
//!
//! ```text
//! 1 row      length u32 | bytes
//! 2 segment  number u64 | length u64 | bytes
//! 4 listed   length u32 | what is known of a sealed segment that is elsewhere
//! 3 file     hash 32    | length u64 | bytes
//! 5 text     length u32 | tenant | id 17 | length u32 | bytes
//! 9 end      length u32 | summary, JSON
//!
//! Only in format 2:
//! 6 group      id 16; it has the rows, texts, slices and files that follow directly
//! 7 inherited  id 16
//! 8 slice      number u64 | offset u64 | length u32 | bytes
//! ```
//! Integers are big-endian. Everything that a reader returns was sealed by someone with the master
//! key, so lengths are trusted up to their limits. The backup is known to be complete once the
//! final item was read.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use izar_common::id::Hash;
use izar_common::seal::MasterKey;
use izar_common::seal::stream::{Opening, Sealing};
use izar_common::wire::{self, Wire};
use izar_disk::Sealed;
use izar_state::base::text::{Text, TextId};
use serde::{Deserialize, Serialize};

use super::format0::convert::Converter;
use super::{FORMAT, HEADER_LIMIT, HEARTBEAT, Header, MAGIC, PURPOSE, none};

const ROW: u8 = 1;
const SEGMENT: u8 = 2;
const FILE: u8 = 3;
const LISTED: u8 = 4;
const TEXT: u8 = 5;
const GROUP: u8 = 6;
const INHERITED: u8 = 7;
const SLICE: u8 = 8;
const END: u8 = 9;

/// Longest row; the state has the same limit.
const ROW_LIMIT: usize = 8 << 20;
const SUMMARY_LIMIT: usize = 4 << 10;
/// Segments and files are split into pieces of this size.
const PIECE_BYTES: usize = 1 << 20;
const UNUSABLE: &str = "the backup is unusable: try another copy or an earlier backup; if the site still runs, take a full backup";

/// Names a group by its content.
pub type GroupId = [u8; 16];

/// The final item: what the backup contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Includes inherited ones.
    pub rows: u64,
    pub segments: u64,
    pub audit_bytes: u64,
    pub files: u64,
    pub file_bytes: u64,
    /// Model files that were left out. Version 0.1.0 counts them only in the header.
    #[serde(default, skip_serializing_if = "none")]
    pub damaged_files: u64,
    /// Fingerprint of the rows, as members compare it.
    pub digest: Hash,
}

/// One item, or a piece of the segment or file that came last.
#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    Row(Vec<u8>),
    Text(Text),
    Segment {
        number: u64,
        bytes: u64,
    },
    File {
        hash: Hash,
        bytes: u64,
    },
    /// An audit segment that is not in the backup and can be fetched by its name.
    Listed(Sealed),
    Piece(Vec<u8>),
    End(Summary),
    /// The beginning of a group.
    Group(GroupId),
    /// A group that is in a base.
    Inherited(GroupId),
    /// A part of the open audit segment.
    Slice {
        number: u64,
        offset: u64,
        frames: Vec<u8>,
    },
}

/// Writes a backup.
pub struct Writer<W: Write> {
    out: Sealing<W>,
    summary: Summary,
    last_heartbeat: Instant,
}

impl<W: Write> Writer<W> {
    /// Starts with the header.
    pub fn begin(mut out: W, header: &Header, key: &MasterKey) -> io::Result<Self> {
        let json = serde_json::to_vec(header)?;
        assert!(
            json.len() <= HEADER_LIMIT && header.format <= FORMAT,
            "a header of ours is short and of our format"
        );
        out.write_all(MAGIC)?;
        out.write_all(&(json.len() as u32).to_be_bytes())?;
        out.write_all(&json)?;
        let out = key.seal_stream(PURPOSE, &json, out);
        let digest = Hash([0; 32]);
        let summary = Summary {
            rows: 0,
            segments: 0,
            audit_bytes: 0,
            files: 0,
            file_bytes: 0,
            damaged_files: header.damaged_files,
            digest,
        };
        Ok(Self {
            out,
            summary,
            last_heartbeat: Instant::now(),
        })
    }

    /// Sends something if the receiver has waited for some time. Call it often.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.last_heartbeat.elapsed() >= HEARTBEAT {
            self.out.heartbeat()?;
            self.last_heartbeat = Instant::now();
        }
        Ok(())
    }

    pub fn group(&mut self, id: GroupId) -> io::Result<()> {
        self.out.write_all(&[GROUP])?;
        self.out.write_all(&id)
    }

    /// Refers to a group of a base, which has this many rows.
    pub fn inherited(&mut self, id: GroupId, rows: u64) -> io::Result<()> {
        self.summary.rows += rows;
        self.out.write_all(&[INHERITED])?;
        self.out.write_all(&id)
    }

    pub fn slice(&mut self, number: u64, offset: u64, frames: &[u8]) -> io::Result<()> {
        self.summary.audit_bytes += frames.len() as u64;
        self.out.write_all(&[SLICE])?;
        self.out.write_all(&number.to_be_bytes())?;
        self.out.write_all(&offset.to_be_bytes())?;
        self.short(frames)
    }

    /// Counts a model file that is left out.
    pub(crate) fn damaged_file(&mut self) {
        self.summary.damaged_files += 1;
    }

    pub fn row(&mut self, row: &[u8]) -> io::Result<()> {
        self.summary.rows += 1;
        self.out.write_all(&[ROW])?;
        self.short(row)
    }

    pub fn text(&mut self, text: &Text) -> io::Result<()> {
        self.out.write_all(&[TEXT])?;
        self.short(text.tenant.as_str().as_bytes())?;
        self.out.write_all(&text.id.0)?;
        self.short(&text.sealed)
    }

    fn short(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(&(bytes.len() as u32).to_be_bytes())?;
        self.out.write_all(bytes)
    }

    /// Writes a segment: exactly `bytes` bytes of `input`.
    pub fn segment(&mut self, number: u64, bytes: u64, input: impl Read) -> io::Result<()> {
        self.summary.segments += 1;
        self.summary.audit_bytes += bytes;
        self.out.write_all(&[SEGMENT])?;
        self.out.write_all(&number.to_be_bytes())?;
        self.body(bytes, input)
    }

    /// Lists a segment that is not in the backup.
    pub fn listed(&mut self, sealed: &Sealed) -> io::Result<()> {
        let frame = wire::to_bytes(sealed);
        self.out.write_all(&[LISTED])?;
        self.short(&frame)
    }

    /// Writes a file: exactly `bytes` bytes of `input`.
    pub fn file(&mut self, hash: &Hash, bytes: u64, input: impl Read) -> io::Result<()> {
        self.summary.files += 1;
        self.summary.file_bytes += bytes;
        self.out.write_all(&[FILE])?;
        self.out.write_all(&hash.0)?;
        self.body(bytes, input)
    }

    fn body(&mut self, bytes: u64, input: impl Read) -> io::Result<()> {
        self.out.write_all(&bytes.to_be_bytes())?;
        if io::copy(&mut input.take(bytes), &mut self.out)? < bytes {
            return Err(io::Error::other("a file is shorter than before"));
        }
        Ok(())
    }

    /// Writes the final item.
    pub fn finish(mut self, digest: Hash) -> io::Result<(W, Summary)> {
        self.summary.digest = digest;
        let json = serde_json::to_vec(&self.summary)?;
        self.out.write_all(&[END])?;
        self.out.write_all(&(json.len() as u32).to_be_bytes())?;
        self.out.write_all(&json)?;
        Ok((self.out.finish()?, self.summary))
    }
}

/// Reads a backup.
pub struct Reader<R: Read> {
    pub header: Header,
    input: Opening<R>,
    /// Bytes of the current segment or file that have not been read yet.
    left: u64,
    ended: bool,
    /// Set if the backup has format 0.
    converter: Option<Converter>,
    /// Items that were read or converted, but not returned yet.
    ready: VecDeque<Item>,
}

impl<R: Read> Reader<R> {
    /// Reads the header and checks that the key is the right one.
    pub fn open(mut input: R, key: &MasterKey) -> anyhow::Result<Self> {
        let (header, bytes) = Header::read(&mut input)?;
        let fingerprint = key.fingerprint();
        ensure!(
            key.accepts(&header.master_key),
            "it is sealed with another master key ({}; the one given is {fingerprint}): use the one that the cluster had \
             when it was made",
            header.master_key
        );
        let mut reader = Self {
            header,
            input: key.open_stream(PURPOSE, &bytes, input),
            left: 0,
            ended: false,
            converter: None,
            ready: VecDeque::new(),
        };
        if let Some(first) = reader.read().context(UNUSABLE)? {
            reader.converter = Converter::detect(&first, &reader.header, key);
            reader.queue(first)?;
        }
        Ok(reader)
    }

    /// Whether the backup has format 0. Its items are returned in the current format.
    pub(crate) fn is_converted(&self) -> bool {
        self.converter.is_some()
    }

    /// Reads the next item; `None` at the end of a complete backup.
    pub fn item(&mut self) -> anyhow::Result<Option<Item>> {
        while self.ready.is_empty()
            && let Some(item) = self.read().context(UNUSABLE)?
        {
            self.queue(item)?;
        }
        Ok(self.ready.pop_front())
    }

    fn queue(&mut self, item: Item) -> anyhow::Result<()> {
        match &mut self.converter {
            Some(converter) => converter.take(item, &mut self.ready).context(UNUSABLE)?,
            None => self.ready.push_back(item),
        }
        Ok(())
    }

    fn read(&mut self) -> anyhow::Result<Option<Item>> {
        if self.left > 0 {
            let piece = self.bytes(self.left.min(PIECE_BYTES as u64) as usize)?;
            self.left -= piece.len() as u64;
            return Ok(Some(Item::Piece(piece)));
        }
        if self.ended {
            ensure!(
                self.input.read(&mut [0])? == 0,
                "there is more data after its last item"
            );
            return Ok(None);
        }
        let [kind] = self.array()?;
        Ok(Some(match kind {
            ROW => Item::Row(self.short(ROW_LIMIT)?),
            TEXT => Item::Text(Text {
                tenant: String::from_utf8(self.short(ROW_LIMIT)?)?.parse()?,
                id: TextId(self.array()?),
                sealed: self.short(ROW_LIMIT)?.into(),
            }),
            SEGMENT => {
                let number = u64::from_be_bytes(self.array()?);
                self.left = u64::from_be_bytes(self.array()?);
                Item::Segment {
                    number,
                    bytes: self.left,
                }
            }
            LISTED => {
                let frame = self.short(2 * Sealed::LIMIT)?;
                Item::Listed(wire::decode::<Sealed>(&frame)?.0)
            }
            FILE => {
                let hash = Hash(self.array()?);
                self.left = u64::from_be_bytes(self.array()?);
                Item::File {
                    hash,
                    bytes: self.left,
                }
            }
            GROUP => Item::Group(self.array()?),
            INHERITED => Item::Inherited(self.array()?),
            SLICE => Item::Slice {
                number: u64::from_be_bytes(self.array()?),
                offset: u64::from_be_bytes(self.array()?),
                frames: self.short(PIECE_BYTES)?,
            },
            END => {
                self.ended = true;
                Item::End(
                    serde_json::from_slice(&self.short(SUMMARY_LIMIT)?).context("its last item")?,
                )
            }
            other => bail!("it has an item of kind {other}, which this version does not know"),
        }))
    }

    fn short(&mut self, limit: usize) -> anyhow::Result<Vec<u8>> {
        let length = u32::from_be_bytes(self.array()?) as usize;
        ensure!(
            length <= limit,
            "an item of {length} bytes, the limit is {limit}"
        );
        self.bytes(length)
    }

    fn bytes(&mut self, length: usize) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}
