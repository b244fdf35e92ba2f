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
use izar_common::seal::stream::{SealedStreamReader, SealedStreamWriter};
use izar_common::wire::{self, WireMessage};
use izar_disk::SealedAuditSegment;
use izar_state::base::text::{SealedText, SealedTextId};
use serde::{Deserialize, Serialize};

use super::format0::convert::Format0Converter;
use super::{
    BACKUP_KEY_PURPOSE, BACKUP_MAGIC, BACKUP_STREAM_HEARTBEAT_INTERVAL, BackupHeader,
    MAX_HEADER_BYTES, NEWEST_FORMAT_VERSION, is_zero,
};

const ROW_TAG: u8 = 1;
const AUDIT_SEGMENT_TAG: u8 = 2;
const MODEL_FILE_ENTRY_TAG: u8 = 3;
const AUDIT_SEGMENT_REFERENCE_TAG: u8 = 4;
const SEALED_TEXT_TAG: u8 = 5;
const DEDUP_GROUP_TAG: u8 = 6;
const INHERITED_DEDUP_GROUP_TAG: u8 = 7;
const AUDIT_SEGMENT_SLICE_TAG: u8 = 8;
const ARCHIVE_END_TAG: u8 = 9;

/// Longest row; the state has the same limit.
const MAX_ROW_BYTES: usize = 8 << 20;
const MAX_SUMMARY_BYTES: usize = 4 << 10;
/// Segments and files are split into pieces of this size.
const ARCHIVE_READ_CHUNK_BYTES: usize = 1 << 20;
const UNUSABLE_BACKUP_MESSAGE: &str = "the backup is unusable: try another copy or an earlier backup; if the site still runs, take a full backup";

/// Identifies a deduplication group by the hash of its content.
pub type DedupGroupId = [u8; 16];

/// The final item: what the backup contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// Includes the rows of inherited groups.
    pub rows: u64,
    pub segments: u64,
    pub audit_bytes: u64,
    pub files: u64,
    pub file_bytes: u64,
    /// Model files that were left out. Version 0.1.0 counts them only in the header.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub damaged_files: u64,
    /// Fingerprint of the rows, as members compare it.
    pub digest: Hash,
}

/// One item of a backup, or a piece of the segment or file that was announced last.
#[derive(Debug, PartialEq, Eq)]
pub enum BackupArchiveEntry {
    Row(Vec<u8>),
    Text(SealedText),
    Segment {
        number: u64,
        bytes: u64,
    },
    File {
        hash: Hash,
        bytes: u64,
    },
    /// An audit segment that is not in the backup and can be fetched by its name.
    ListedSegment(SealedAuditSegment),
    Piece(Vec<u8>),
    End(BackupSummary),
    /// The beginning of a group.
    Group(DedupGroupId),
    /// A group that is stored in a base backup.
    InheritedGroup(DedupGroupId),
    /// A part of the open audit segment.
    SegmentSlice {
        number: u64,
        offset: u64,
        frames: Vec<u8>,
    },
}

/// Writes a backup.
pub struct ArchiveWriter<W: Write> {
    out: SealedStreamWriter<W>,
    summary: BackupSummary,
    last_heartbeat: Instant,
}

impl<W: Write> ArchiveWriter<W> {
    /// Starts with the header.
    pub fn begin(mut out: W, header: &BackupHeader, key: &MasterKey) -> io::Result<Self> {
        let json = serde_json::to_vec(header)?;
        assert!(
            json.len() <= MAX_HEADER_BYTES && header.format <= NEWEST_FORMAT_VERSION,
            "a header of ours is short and of our format"
        );
        out.write_all(BACKUP_MAGIC)?;
        out.write_all(&(json.len() as u32).to_be_bytes())?;
        out.write_all(&json)?;
        let out = key.seal_stream(BACKUP_KEY_PURPOSE, &json, out);
        let digest = Hash([0; 32]);
        let summary = BackupSummary {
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
        if self.last_heartbeat.elapsed() >= BACKUP_STREAM_HEARTBEAT_INTERVAL {
            self.out.heartbeat()?;
            self.last_heartbeat = Instant::now();
        }
        Ok(())
    }

    pub fn begin_group(&mut self, id: DedupGroupId) -> io::Result<()> {
        self.out.write_all(&[DEDUP_GROUP_TAG])?;
        self.out.write_all(&id)
    }

    /// Writes a reference to a group of a base backup. `rows` is the number of rows in that group.
    pub fn write_inherited_group(&mut self, id: DedupGroupId, rows: u64) -> io::Result<()> {
        self.summary.rows += rows;
        self.out.write_all(&[INHERITED_DEDUP_GROUP_TAG])?;
        self.out.write_all(&id)
    }

    pub fn write_segment_slice(
        &mut self,
        number: u64,
        offset: u64,
        frames: &[u8],
    ) -> io::Result<()> {
        self.summary.audit_bytes += frames.len() as u64;
        self.out.write_all(&[AUDIT_SEGMENT_SLICE_TAG])?;
        self.out.write_all(&number.to_be_bytes())?;
        self.out.write_all(&offset.to_be_bytes())?;
        self.write_length_prefixed(frames)
    }

    /// Counts a model file that is left out.
    pub(crate) fn count_damaged_file(&mut self) {
        self.summary.damaged_files += 1;
    }

    pub fn write_row(&mut self, row: &[u8]) -> io::Result<()> {
        self.summary.rows += 1;
        self.out.write_all(&[ROW_TAG])?;
        self.write_length_prefixed(row)
    }

    pub fn write_text(&mut self, text: &SealedText) -> io::Result<()> {
        self.out.write_all(&[SEALED_TEXT_TAG])?;
        self.write_length_prefixed(text.tenant.as_str().as_bytes())?;
        self.out.write_all(&text.id.0)?;
        self.write_length_prefixed(&text.sealed)
    }

    fn write_length_prefixed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(&(bytes.len() as u32).to_be_bytes())?;
        self.out.write_all(bytes)
    }

    /// Writes a segment: exactly `bytes` bytes of `input`.
    pub fn write_segment(&mut self, number: u64, bytes: u64, input: impl Read) -> io::Result<()> {
        self.summary.segments += 1;
        self.summary.audit_bytes += bytes;
        self.out.write_all(&[AUDIT_SEGMENT_TAG])?;
        self.out.write_all(&number.to_be_bytes())?;
        self.write_body(bytes, input)
    }

    /// Lists a segment that is not in the backup.
    pub fn write_listed_segment(&mut self, sealed: &SealedAuditSegment) -> io::Result<()> {
        let frame = wire::to_bytes(sealed);
        self.out.write_all(&[AUDIT_SEGMENT_REFERENCE_TAG])?;
        self.write_length_prefixed(&frame)
    }

    /// Writes a file: exactly `bytes` bytes of `input`.
    pub fn write_file(&mut self, hash: &Hash, bytes: u64, input: impl Read) -> io::Result<()> {
        self.summary.files += 1;
        self.summary.file_bytes += bytes;
        self.out.write_all(&[MODEL_FILE_ENTRY_TAG])?;
        self.out.write_all(&hash.0)?;
        self.write_body(bytes, input)
    }

    fn write_body(&mut self, bytes: u64, input: impl Read) -> io::Result<()> {
        self.out.write_all(&bytes.to_be_bytes())?;
        if io::copy(&mut input.take(bytes), &mut self.out)? < bytes {
            return Err(io::Error::other("a file is shorter than before"));
        }
        Ok(())
    }

    /// Writes the final item.
    pub fn finish(mut self, digest: Hash) -> io::Result<(W, BackupSummary)> {
        self.summary.digest = digest;
        let json = serde_json::to_vec(&self.summary)?;
        self.out.write_all(&[ARCHIVE_END_TAG])?;
        self.out.write_all(&(json.len() as u32).to_be_bytes())?;
        self.out.write_all(&json)?;
        Ok((self.out.finish()?, self.summary))
    }
}

/// Reads a backup.
pub struct ArchiveReader<R: Read> {
    pub header: BackupHeader,
    input: SealedStreamReader<R>,
    /// Bytes of the current segment or file that have not been read yet.
    remaining_bytes: u64,
    has_ended: bool,
    /// Set if the backup has format 0.
    converter: Option<Format0Converter>,
    /// Items that were read or converted, but not returned yet.
    ready_items: VecDeque<BackupArchiveEntry>,
}

impl<R: Read> ArchiveReader<R> {
    /// Reads the header and checks that the key is the right one.
    pub fn open(mut input: R, key: &MasterKey) -> anyhow::Result<Self> {
        let (header, bytes) = BackupHeader::read(&mut input)?;
        let fingerprint = key.fingerprint();
        ensure!(
            key.accepts(&header.master_key),
            "it is sealed with another master key ({}; the one given is {fingerprint}): use the one that the cluster had \
             when it was made",
            header.master_key
        );
        let mut reader = Self {
            header,
            input: key.open_stream(BACKUP_KEY_PURPOSE, &bytes, input),
            remaining_bytes: 0,
            has_ended: false,
            converter: None,
            ready_items: VecDeque::new(),
        };
        if let Some(first) = reader.read_item().context(UNUSABLE_BACKUP_MESSAGE)? {
            reader.converter = Format0Converter::detect(&first, &reader.header, key);
            reader.enqueue(first)?;
        }
        Ok(reader)
    }

    /// Whether the backup has format 0. Its items are returned in the current format.
    pub(crate) fn is_converted(&self) -> bool {
        self.converter.is_some()
    }

    /// Reads the next item; `None` at the end of a complete backup.
    pub fn next_item(&mut self) -> anyhow::Result<Option<BackupArchiveEntry>> {
        while self.ready_items.is_empty()
            && let Some(item) = self.read_item().context(UNUSABLE_BACKUP_MESSAGE)?
        {
            self.enqueue(item)?;
        }
        Ok(self.ready_items.pop_front())
    }

    fn enqueue(&mut self, item: BackupArchiveEntry) -> anyhow::Result<()> {
        match &mut self.converter {
            Some(converter) => converter
                .convert_item(item, &mut self.ready_items)
                .context(UNUSABLE_BACKUP_MESSAGE)?,
            None => self.ready_items.push_back(item),
        }
        Ok(())
    }

    fn read_item(&mut self) -> anyhow::Result<Option<BackupArchiveEntry>> {
        if self.remaining_bytes > 0 {
            let piece = self
                .read_bytes(self.remaining_bytes.min(ARCHIVE_READ_CHUNK_BYTES as u64) as usize)?;
            self.remaining_bytes -= piece.len() as u64;
            return Ok(Some(BackupArchiveEntry::Piece(piece)));
        }
        if self.has_ended {
            ensure!(
                self.input.read(&mut [0])? == 0,
                "there is more data after its last item"
            );
            return Ok(None);
        }
        let [tag] = self.read_array()?;
        Ok(Some(match tag {
            ROW_TAG => BackupArchiveEntry::Row(self.read_length_prefixed(MAX_ROW_BYTES)?),
            SEALED_TEXT_TAG => BackupArchiveEntry::Text(SealedText {
                tenant: String::from_utf8(self.read_length_prefixed(MAX_ROW_BYTES)?)?.parse()?,
                id: SealedTextId(self.read_array()?),
                sealed: self.read_length_prefixed(MAX_ROW_BYTES)?.into(),
            }),
            AUDIT_SEGMENT_TAG => {
                let number = u64::from_be_bytes(self.read_array()?);
                self.remaining_bytes = u64::from_be_bytes(self.read_array()?);
                BackupArchiveEntry::Segment {
                    number,
                    bytes: self.remaining_bytes,
                }
            }
            AUDIT_SEGMENT_REFERENCE_TAG => {
                let frame = self.read_length_prefixed(2 * SealedAuditSegment::MAX_PAYLOAD_BYTES)?;
                BackupArchiveEntry::ListedSegment(wire::decode::<SealedAuditSegment>(&frame)?.0)
            }
            MODEL_FILE_ENTRY_TAG => {
                let hash = Hash(self.read_array()?);
                self.remaining_bytes = u64::from_be_bytes(self.read_array()?);
                BackupArchiveEntry::File {
                    hash,
                    bytes: self.remaining_bytes,
                }
            }
            DEDUP_GROUP_TAG => BackupArchiveEntry::Group(self.read_array()?),
            INHERITED_DEDUP_GROUP_TAG => BackupArchiveEntry::InheritedGroup(self.read_array()?),
            AUDIT_SEGMENT_SLICE_TAG => BackupArchiveEntry::SegmentSlice {
                number: u64::from_be_bytes(self.read_array()?),
                offset: u64::from_be_bytes(self.read_array()?),
                frames: self.read_length_prefixed(ARCHIVE_READ_CHUNK_BYTES)?,
            },
            ARCHIVE_END_TAG => {
                self.has_ended = true;
                BackupArchiveEntry::End(
                    serde_json::from_slice(&self.read_length_prefixed(MAX_SUMMARY_BYTES)?)
                        .context("its last item")?,
                )
            }
            other => bail!("it has an item of kind {other}, which this version does not know"),
        }))
    }

    fn read_length_prefixed(&mut self, max_bytes: usize) -> anyhow::Result<Vec<u8>> {
        let length = u32::from_be_bytes(self.read_array()?) as usize;
        ensure!(
            length <= max_bytes,
            "an item of {length} bytes, the limit is {max_bytes}"
        );
        self.read_bytes(length)
    }

    fn read_bytes(&mut self, length: usize) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn read_array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}
