//! The audit trail on disk: one open segment that grows, and sealed ones that never change.
//!
//! A segment is sealed when it is 16 MiB long or a week old: it is compressed, and the new file is
//! named by its hash. Where a segment ends depends on its records alone, so all members seal the
//! same files, and a member that lacks some fetches them by name. The state's database lists the
//! sealed segments, in the same transaction as the rows that belong to them; a file that it does
//! not list does not count. Segments expire as a whole.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_common::blob;
use izar_common::id::Hash;
use izar_common::wire::WireMessage;
use izar_common::{descriptors, durable};
use izar_state::audit::{self, AuditFrameBuffer, AuditRecordLocation};
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use serde::{Deserialize, Serialize};

/// Length at which a segment is sealed, short enough that sealing delays nothing, and the age of
/// its first record at which it is sealed. Records are therefore kept up to a week longer than
/// configured.
const SEAL_AUDIT_SEGMENT_AT_BYTES: u64 = 16 << 20;
const SEAL_AUDIT_SEGMENT_AFTER_MS: u64 = 7 * 86_400_000;
/// Longest segment that is accepted: far above `SEAL_AUDIT_SEGMENT_AT_BYTES`, because a rebuilt member's last
/// segment also holds what was only in its log.
pub const MAX_ACCEPTED_AUDIT_SEGMENT_BYTES: u64 = 1 << 30;
/// Sealed files are LZ4 frames with independent blocks of this plain size, after a header of this size.
const LZ4_BLOCK_BYTES: usize = 64 << 10;
const LZ4_HEADER_BYTES: u64 = 7;

/// An audit segment that no longer grows. Here, sealed means closed and compressed, not encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedAuditSegment {
    /// Counts the segments of a site from 1.
    pub number: u64,
    /// Hash of its file, which is also the file's name.
    pub hash: Hash,
    /// Length of its file.
    pub bytes: u64,
    /// Numbers of its first and last record.
    pub first: u64,
    pub last: u64,
    /// Time of its last record, in Unix milliseconds.
    pub last_ms: u64,
}
impl WireMessage for SealedAuditSegment {
    const MESSAGE_TYPE: u16 = 72;
    const MAX_PAYLOAD_BYTES: usize = 256;
}

/// A segment of the trail, and where its records are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuditSegment {
    Sealed {
        sealed: SealedAuditSegment,
        path: PathBuf,
    },
    /// The last segment, and how much of its file is valid.
    Open {
        number: u64,
        path: PathBuf,
        bytes: u64,
    },
}

impl AuditSegment {
    pub fn number(&self) -> u64 {
        match self {
            Self::Sealed { sealed, .. } => sealed.number,
            Self::Open { number, .. } => *number,
        }
    }
    /// Returns its records as frames. Blocks on the disk.
    pub fn read(&self) -> anyhow::Result<Vec<u8>> {
        let mut frames = Vec::new();
        let (path, read) = match self {
            Self::Sealed { path, .. } => (path, decompress_file(path, &mut frames)),
            Self::Open { path, bytes, .. } => {
                let read =
                    File::open(path).and_then(|file| file.take(*bytes).read_to_end(&mut frames));
                (path, read.map(drop).map_err(Into::into))
            }
        };
        read.with_context(|| format!("read {}", path.display()))?;
        Ok(frames)
    }
    /// Returns a reader of what `read` returns, from `offset` on. Blocks on the disk.
    pub fn reader(&self, offset: u64) -> std::io::Result<Box<dyn Read>> {
        let (Self::Sealed { path, .. } | Self::Open { path, .. }) = self;
        let mut file = File::open(path)?;
        if let Self::Open { bytes, .. } = self {
            file.seek(SeekFrom::Start(offset))?;
            return Ok(Box::new(file.take(bytes.saturating_sub(offset))));
        }
        let mut frames = FrameDecoder::new(file).take(MAX_ACCEPTED_AUDIT_SEGMENT_BYTES);
        std::io::copy(&mut frames.by_ref().take(offset), &mut std::io::sink())?;
        Ok(Box::new(frames))
    }
    /// Returns a part of what `read` returns, without decompressing the rest. Blocks on the disk.
    pub fn read_range(&self, range: Range<usize>) -> anyhow::Result<Vec<u8>> {
        let (Self::Sealed { path, .. } | Self::Open { path, .. }) = self;
        let read = || {
            let file = File::open(path)?;
            if let Self::Sealed { .. } = self {
                return decompress_range(&file, range);
            }
            let mut bytes = vec![0; range.len()];
            file.read_exact_at(&mut bytes, range.start as u64)?;
            Ok(bytes)
        };
        read().with_context(|| format!("read {}", path.display()))
    }
}

/// These bytes are a format: each member seals its own segments, and repairs them from the others by their hash.
fn compress(frames: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut encoder =
        FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), Vec::new());
    encoder.write_all(frames)?;
    Ok(encoder.finish()?)
}

/// Each block begins with its length, whose highest bit means that it is not compressed.
/// Source: LZ4 Frame Format Description 1.6.4, "Data Blocks".
fn decompress_range(file: &File, range: Range<usize>) -> anyhow::Result<Vec<u8>> {
    let mut at = LZ4_HEADER_BYTES;
    let mut plain = Vec::new();
    let mut block = Vec::new();
    for number in 0..range.end.div_ceil(LZ4_BLOCK_BYTES) {
        let mut header = [0; 4];
        file.read_exact_at(&mut header, at)?;
        let header = u32::from_le_bytes(header);
        let is_plain = header >> 31 == 1;
        let length = (header << 1 >> 1) as usize;
        ensure!(length <= LZ4_BLOCK_BYTES, "block {number} is damaged");
        if number >= range.start / LZ4_BLOCK_BYTES {
            block.resize(length, 0);
            file.read_exact_at(&mut block, at + 4)?;
            if is_plain {
                plain.extend_from_slice(&block)
            } else {
                plain.extend(lz4_flex::decompress(&block, LZ4_BLOCK_BYTES)?)
            }
        }
        at += 4 + length as u64;
    }
    let part = plain
        .get(range.start % LZ4_BLOCK_BYTES..)
        .and_then(|rest| rest.get(..range.len()));
    Ok(part.context("it is too short")?.to_vec())
}

fn decompress_file(path: &Path, out: &mut Vec<u8>) -> anyhow::Result<()> {
    let length = FrameDecoder::new(File::open(path)?)
        .take(MAX_ACCEPTED_AUDIT_SEGMENT_BYTES + 1)
        .read_to_end(out)? as u64;
    ensure!(
        length <= MAX_ACCEPTED_AUDIT_SEGMENT_BYTES,
        "it is longer than {MAX_ACCEPTED_AUDIT_SEGMENT_BYTES} bytes"
    );
    Ok(())
}

/// Creates the file of a sealed segment from its records. Blocks on the disk.
pub fn seal_segment(
    number: u64,
    frames: &[u8],
    sealed_store: &blob::BlobStore,
) -> anyhow::Result<SealedAuditSegment> {
    let (first, last) = audit::first_and_last_location(frames)?
        .with_context(|| format!("audit segment {number} is empty"))?;
    let compressed = compress(frames)?;
    let hash = sealed_store.add_bytes(&compressed)?;
    Ok(SealedAuditSegment {
        number,
        hash,
        bytes: compressed.len() as u64,
        first: first.seq,
        last: last.seq,
        last_ms: last.ms,
    })
}

pub fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:012}.audit"))
}

/// The open segment, and the folder that it is sealed into.
#[derive(Debug)]
pub struct AuditTrailWriter {
    dir: PathBuf,
    sealed_store: blob::BlobStore,
    file: File,
    open_number: u64,
    open_bytes: u64,
    /// The first record of the open segment.
    first_record: Option<AuditRecordLocation>,
}

/// The number and the valid length of the open segment.
pub struct TrailWritePosition {
    pub segment: u64,
    pub valid_bytes: u64,
}

impl AuditTrailWriter {
    /// Makes the files agree with the database: cuts the open segment to its valid length, and
    /// removes the plain files of all others. Earlier ones are sealed; the database never listed
    /// later ones.
    pub fn open(
        dir: &Path,
        sealed_store: blob::BlobStore,
        open_number: u64,
        open_bytes: u64,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(dir)?;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let other = path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            if other.is_some_and(|other| other != open_number) {
                fs::remove_file(&path)?;
            }
        }
        let path = segment_path(dir, open_number);
        let mut file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && open_bytes == 0 => {
                create_segment_file(dir, open_number)?
            }
            Err(error) => return Err(error).with_context(|| format!("open {}", path.display())),
        };
        let length = file.metadata()?.len();
        if length < open_bytes {
            bail!(
                "{} has {length} bytes, but {open_bytes} were made durable: the disk lost some",
                path.display()
            );
        }
        if length > open_bytes {
            file.set_len(open_bytes)?;
            file.sync_all()?;
        }
        let first_record =
            read_first_location(&file).with_context(|| format!("read {}", path.display()))?;
        let end = file.seek(SeekFrom::End(0))?;
        ensure!(
            end == open_bytes,
            "{} changed while it was being opened",
            path.display()
        );
        Ok(Self {
            dir: dir.to_owned(),
            sealed_store,
            file,
            open_number,
            open_bytes,
            first_record,
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn position(&self) -> TrailWritePosition {
        TrailWritePosition {
            segment: self.open_number,
            valid_bytes: self.open_bytes,
        }
    }

    /// Appends records and returns the segments that became full. Everything is on disk when it
    /// returns; the original files of those segments remain until `remove_plain_files`.
    pub fn append(&mut self, frames: &AuditFrameBuffer) -> anyhow::Result<Vec<SealedAuditSegment>> {
        let mut newly_sealed = Vec::new();
        let mut unwritten_start = 0;
        let frame_bytes = frames.bytes();
        for (record_start, location) in frames.locations() {
            let is_full = self.first_record.is_some_and(|first| {
                self.open_bytes + (location.end - unwritten_start) as u64
                    > SEAL_AUDIT_SEGMENT_AT_BYTES
                    || location.ms >= first.ms + SEAL_AUDIT_SEGMENT_AFTER_MS
                    || (location.ms < first.ms
                        && is_segment_begun_event(&frame_bytes[record_start..location.end]))
            });
            if is_full {
                self.write(&frame_bytes[unwritten_start..record_start])?;
                unwritten_start = record_start;
                newly_sealed.push(self.seal_open_segment()?);
            }
            self.first_record.get_or_insert(*location);
        }
        self.write(&frame_bytes[unwritten_start..])?;
        Ok(newly_sealed)
    }

    fn write(&mut self, frames: &[u8]) -> std::io::Result<()> {
        if !frames.is_empty() {
            self.file.write_all(frames)?;
            self.file.sync_data()?;
            self.open_bytes += frames.len() as u64;
        }
        Ok(())
    }

    fn seal_open_segment(&mut self) -> anyhow::Result<SealedAuditSegment> {
        let open = AuditSegment::Open {
            number: self.open_number,
            path: segment_path(&self.dir, self.open_number),
            bytes: self.open_bytes,
        };
        let sealed = seal_segment(self.open_number, &open.read()?, &self.sealed_store)?;
        self.open_number += 1;
        self.open_bytes = 0;
        self.first_record = None;
        self.file = create_segment_file(&self.dir, self.open_number)?;
        Ok(sealed)
    }

    /// Removes the plain files of sealed segments, once the database lists the sealed ones.
    pub fn remove_plain_files(&self, sealed: &[SealedAuditSegment]) -> std::io::Result<()> {
        sealed
            .iter()
            .try_for_each(|sealed| fs::remove_file(segment_path(&self.dir, sealed.number)))
    }
}

fn is_segment_begun_event(frame: &[u8]) -> bool {
    let frame = audit::frames(frame).flatten().next();
    frame
        .and_then(|frame| audit::AuditRecordLeadingFields::parse(frame.payload()))
        .is_some_and(|prefix| prefix.event == "segment_begun")
}

pub fn read_first_location(mut file: &File) -> anyhow::Result<Option<AuditRecordLocation>> {
    let mut prefix = Vec::new();
    // Nearly every record is shorter than a block.
    for bytes in [LZ4_BLOCK_BYTES, 2 * audit::MAX_AUDIT_RECORD_BYTES] {
        Read::take(&mut file, bytes as u64).read_to_end(&mut prefix)?;
        if audit::first_location(&prefix).is_ok() {
            break;
        }
    }
    Ok(audit::first_location(&prefix)?)
}

fn create_segment_file(dir: &Path, number: u64) -> std::io::Result<File> {
    // A crash can have left a file here that the database does not list.
    let path = segment_path(dir, number);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    let file = descriptors::retry_open(|| options.open(&path))?;
    durable::sync_folder(dir)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three blocks of records, and one of noise.
    fn sample() -> Vec<u8> {
        let noise = |seed: u32| blob::hash(&seed.to_be_bytes()).0;
        let mut bytes = Vec::new();
        for seq in 0..4000 {
            let json = format!(r#"{{"site":"east","seq":{seq},"event":"turn_opened"}}"#);
            bytes.extend_from_slice(&noise(seq)[..8]);
            bytes.extend_from_slice(json.as_bytes());
        }
        bytes.truncate(3 * LZ4_BLOCK_BYTES);
        bytes[2 * LZ4_BLOCK_BYTES..][..4].fill(0xff);
        bytes.extend((0..2048).flat_map(noise));
        bytes
    }

    #[test]
    fn every_release_seals_the_same_bytes() {
        let sample = sample();
        let hash = |length| blob::hash(&compress(&sample[..length]).unwrap()).to_string();
        assert_eq!(
            hash(1000),
            "b832ff5b9413ffd6f31f7f8f1459372e97380398dc4b2fdd7c697f4ed14c999c"
        );
        assert_eq!(
            hash(sample.len()),
            "17f12a1091f29122c5b7817adfc1f3df97b0b4eef4f094acd062473c48f2a241"
        );
    }
}
