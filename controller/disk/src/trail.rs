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
use izar_common::wire::Wire;
use izar_common::{descriptors, durable};
use izar_state::audit::{self, Frames, Place};
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use serde::{Deserialize, Serialize};

/// Length at which a segment is sealed, short enough that sealing delays nothing, and the age of
/// its first record at which it is sealed. Records are therefore kept up to a week longer than
/// configured.
const SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENT_MS: u64 = 7 * 86_400_000;
/// Longest segment that is accepted: far above `SEGMENT_BYTES`, because a rebuilt member's last
/// segment also holds what was only in its log.
pub const SEGMENT_LIMIT: u64 = 1 << 30;
/// Sealed files are LZ4 frames with independent blocks of this plain size, after a header of this size.
const BLOCK_BYTES: usize = 64 << 10;
const LZ4_HEADER_BYTES: u64 = 7;

/// A segment that no longer grows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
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
impl Wire for Sealed {
    const TYPE: u16 = 72;
    const LIMIT: usize = 256;
}

/// A segment of the trail, and where its records are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Segment {
    Sealed {
        sealed: Sealed,
        path: PathBuf,
    },
    /// The last segment, and how much of its file is valid.
    Open {
        number: u64,
        path: PathBuf,
        bytes: u64,
    },
}

impl Segment {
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
            Self::Sealed { path, .. } => (path, unpack(path, &mut frames)),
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
        let mut frames = FrameDecoder::new(file).take(SEGMENT_LIMIT);
        std::io::copy(&mut frames.by_ref().take(offset), &mut std::io::sink())?;
        Ok(Box::new(frames))
    }
    /// Returns a part of what `read` returns, without decompressing the rest. Blocks on the disk.
    pub fn read_range(&self, range: Range<usize>) -> anyhow::Result<Vec<u8>> {
        let (Self::Sealed { path, .. } | Self::Open { path, .. }) = self;
        let read = || {
            let file = File::open(path)?;
            if let Self::Sealed { .. } = self {
                return unpack_range(&file, range);
            }
            let mut bytes = vec![0; range.len()];
            file.read_exact_at(&mut bytes, range.start as u64)?;
            Ok(bytes)
        };
        read().with_context(|| format!("read {}", path.display()))
    }
}

/// Each block begins with its length, whose highest bit means that it is not compressed.
/// Source: LZ4 Frame Format Description 1.6.4, "Data Blocks".
fn unpack_range(file: &File, range: Range<usize>) -> anyhow::Result<Vec<u8>> {
    let (mut at, mut plain, mut block) = (LZ4_HEADER_BYTES, Vec::new(), Vec::new());
    for number in 0..range.end.div_ceil(BLOCK_BYTES) {
        let mut header = [0; 4];
        file.read_exact_at(&mut header, at)?;
        let header = u32::from_le_bytes(header);
        let (is_plain, length) = (header >> 31 == 1, (header << 1 >> 1) as usize);
        ensure!(length <= BLOCK_BYTES, "block {number} is damaged");
        if number >= range.start / BLOCK_BYTES {
            block.resize(length, 0);
            file.read_exact_at(&mut block, at + 4)?;
            match is_plain {
                true => plain.extend_from_slice(&block),
                false => plain.extend(lz4_flex::decompress(&block, BLOCK_BYTES)?),
            }
        }
        at += 4 + length as u64;
    }
    let part = plain
        .get(range.start % BLOCK_BYTES..)
        .and_then(|rest| rest.get(..range.len()));
    Ok(part.context("it is too short")?.to_vec())
}

fn unpack(path: &Path, into: &mut Vec<u8>) -> anyhow::Result<()> {
    let length = FrameDecoder::new(File::open(path)?)
        .take(SEGMENT_LIMIT + 1)
        .read_to_end(into)? as u64;
    ensure!(
        length <= SEGMENT_LIMIT,
        "it is longer than {SEGMENT_LIMIT} bytes"
    );
    Ok(())
}

/// Creates the file of a sealed segment from its records. Blocks on the disk.
pub fn seal(number: u64, frames: &[u8], into: &blob::Store) -> anyhow::Result<Sealed> {
    let (first, last) =
        audit::ends(frames)?.with_context(|| format!("audit segment {number} is empty"))?;
    let mut packed =
        FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), Vec::new());
    packed.write_all(frames)?;
    let packed = packed.finish()?;
    let hash = into.add_bytes(&packed)?;
    Ok(Sealed {
        number,
        hash,
        bytes: packed.len() as u64,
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
pub struct Trail {
    dir: PathBuf,
    sealed: blob::Store,
    file: File,
    number: u64,
    bytes: u64,
    /// Its first record.
    first: Option<Place>,
}

impl Trail {
    /// Makes the files agree with the database: cuts the open segment to its valid length, and
    /// removes the plain files of all others. Earlier ones are sealed; the database never listed
    /// later ones.
    pub fn open(dir: &Path, sealed: blob::Store, number: u64, bytes: u64) -> anyhow::Result<Self> {
        fs::create_dir_all(dir)?;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let other = path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            if other.is_some_and(|other| other != number) {
                fs::remove_file(&path)?;
            }
        }
        let path = segment_path(dir, number);
        let mut file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && bytes == 0 => {
                create(dir, number)?
            }
            Err(error) => return Err(error).with_context(|| format!("open {}", path.display())),
        };
        let length = file.metadata()?.len();
        if length < bytes {
            bail!(
                "{} has {length} bytes, but {bytes} were made durable: the disk lost some",
                path.display()
            );
        }
        if length > bytes {
            file.set_len(bytes)?;
            file.sync_all()?;
        }
        let first = first_place(&file).with_context(|| format!("read {}", path.display()))?;
        let end = file.seek(SeekFrom::End(0))?;
        ensure!(
            end == bytes,
            "{} changed while it was being opened",
            path.display()
        );
        Ok(Self {
            dir: dir.to_owned(),
            sealed,
            file,
            number,
            bytes,
            first,
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Number and valid length of the open segment.
    pub fn position(&self) -> (u64, u64) {
        (self.number, self.bytes)
    }

    /// Appends records and returns the segments that became full. Everything is on disk when it
    /// returns; the original files of those segments remain until `forget_open`.
    pub fn append(&mut self, frames: &Frames) -> anyhow::Result<Vec<Sealed>> {
        let (mut full, mut from) = (Vec::new(), 0);
        let all = frames.bytes();
        for (begins, place) in frames.places() {
            let is_full = self.first.is_some_and(|first| {
                self.bytes + (place.end - from) as u64 > SEGMENT_BYTES
                    || place.ms >= first.ms + SEGMENT_MS
                    || (place.ms < first.ms && begins_segment(&all[begins..place.end]))
            });
            if is_full {
                self.write(&all[from..begins])?;
                from = begins;
                full.push(self.seal()?);
            }
            self.first.get_or_insert(*place);
        }
        self.write(&all[from..])?;
        Ok(full)
    }

    fn write(&mut self, frames: &[u8]) -> std::io::Result<()> {
        if !frames.is_empty() {
            self.file.write_all(frames)?;
            self.file.sync_data()?;
            self.bytes += frames.len() as u64;
        }
        Ok(())
    }

    fn seal(&mut self) -> anyhow::Result<Sealed> {
        let open = Segment::Open {
            number: self.number,
            path: segment_path(&self.dir, self.number),
            bytes: self.bytes,
        };
        let sealed = seal(self.number, &open.read()?, &self.sealed)?;
        (self.number, self.bytes, self.first) = (self.number + 1, 0, None);
        self.file = create(&self.dir, self.number)?;
        Ok(sealed)
    }

    /// Removes the original files of sealed segments, once the database lists the sealed ones.
    pub fn forget_open(&self, sealed: &[Sealed]) -> std::io::Result<()> {
        sealed
            .iter()
            .try_for_each(|sealed| fs::remove_file(segment_path(&self.dir, sealed.number)))
    }
}

fn begins_segment(frame: &[u8]) -> bool {
    let frame = audit::frames(frame).flatten().next();
    frame
        .and_then(|frame| audit::Heading::of(frame.payload()))
        .is_some_and(|heading| heading.event == "segment_begun")
}

pub fn first_place(mut file: &File) -> anyhow::Result<Option<Place>> {
    let mut begin = Vec::new();
    // Nearly every record is shorter than a block.
    for bytes in [BLOCK_BYTES, 2 * audit::RECORD_LIMIT] {
        Read::take(&mut file, bytes as u64).read_to_end(&mut begin)?;
        if audit::first(&begin).is_ok() {
            break;
        }
    }
    Ok(audit::first(&begin)?)
}

fn create(dir: &Path, number: u64) -> std::io::Result<File> {
    // A crash can have left a file here that the database does not list.
    let path = segment_path(dir, number);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    let file = descriptors::retry(|| options.open(&path))?;
    durable::sync_folder(dir)?;
    Ok(file)
}
