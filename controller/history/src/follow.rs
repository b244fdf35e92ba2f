//! Reads the trail into the book, and saves the book so that a restart need not read a week again.
//!
//! The file is only a cache. If it is missing, damaged or made from another trail, the book is counted anew.

use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, ensure};
use izar_admin_types::history::{ServingChange, TrafficReport};
use izar_common::durable;
use izar_common::id::SiteId;
use izar_common::wire::{self, Wire};
use izar_disk::Segment;
use izar_state::audit::{self, Frame};
use serde::{Deserialize, Serialize};

use crate::book::{Book, Notes};
use crate::hour::HOUR_MS;
use crate::packed::Packed;
use crate::{Query, WEEK_MS};

/// How much of a segment is read at a time.
const PIECE_BYTES: u64 = 256 << 10;
/// Raise it when the file's layout or the way of counting changes.
const VERSION: u32 = 1;

/// A site's history, as far as its trail has been read.
pub struct History {
    site: SiteId,
    book: Book,
    progress: Progress,
    /// The bytes of the trail that the file lacks.
    unsaved_bytes: usize,
    is_behind: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Progress {
    /// Where reading goes on.
    segment: u64,
    offset: usize,
    /// The segment, place and checksum of the last record that was read. They tell this trail from another.
    last: Option<(u64, Range<usize>, u32)>,
    /// The newest record of the segments that were passed over for their age.
    skipped_ms: u64,
    /// The segments of the last week that could not be read.
    gaps: Vec<u64>,
}

/// The first frame of the file. Its hours follow, and each frame has its length before it.
#[derive(Serialize, Deserialize)]
struct Saved {
    version: u32,
    progress: Progress,
    notes: Notes,
    hours: Vec<u64>,
}
impl Wire for Saved {
    const TYPE: u16 = 78;
    /// More than all open turns and changes take.
    const LIMIT: usize = 60 << 20;
}

impl History {
    pub fn new(site: SiteId) -> Self {
        Self {
            site,
            book: Book::default(),
            progress: Progress::default(),
            unsaved_bytes: 0,
            is_behind: true,
        }
    }

    /// Reads what [`History::save`] wrote, if it was made from this trail.
    pub fn load(site: SiteId, path: &Path, trail: &[Segment]) -> anyhow::Result<Self> {
        let mut file = File::open(path)?;
        let (saved, _) = wire::decode::<Saved>(&read_frame(&mut file)?)?;
        ensure!(saved.version == VERSION, "another version wrote it");
        let (number, place, checksum) = saved.progress.last.clone().context("it is empty")?;
        let segment = find(trail, number).context("the trail lacks its last record")?;
        ensure!(
            wire::checksum(&segment.read_range(place)?) == checksum,
            "it was made from another trail"
        );

        let mut history = Self::new(site);
        history.progress = saved.progress;
        history.book.notes = saved.notes;
        for number in saved.hours {
            let hour = Packed::check(read_frame(&mut file)?).context("it is damaged")?;
            history.book.hours.insert(number, hour);
        }
        Ok(history)
    }

    pub fn save(&mut self, path: &Path, now_ms: u64) -> std::io::Result<()> {
        self.book.settle(now_ms);
        let first = wire::to_bytes(&Saved {
            version: VERSION,
            progress: self.progress.clone(),
            notes: self.book.notes.clone(),
            hours: self.book.hours.keys().copied().collect(),
        });
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        for frame in std::iter::once(&first[..]).chain(self.book.hours.values().map(Packed::frame))
        {
            file.write_all(&(frame.len() as u32).to_be_bytes())?;
            file.write_all(frame)?;
        }
        durable::replace(&new, path)?;
        self.unsaved_bytes = 0;
        Ok(())
    }

    /// How much of the trail a restart would read again.
    pub fn unsaved_bytes(&self) -> usize {
        self.unsaved_bytes
    }

    /// Reads on, to the end of one segment. Returns whether another one follows.
    pub fn advance(&mut self, trail: &[Segment], now_ms: u64) -> bool {
        let unread = trail.partition_point(|segment| segment.number() < self.progress.segment);
        for segment in &trail[unread..] {
            let number = segment.number();
            if number != self.progress.segment {
                (self.progress.segment, self.progress.offset) = (number, 0);
            }
            let Segment::Sealed { sealed, .. } = segment else {
                // Its file is gone if it has just been sealed. The next list of segments has the new one.
                self.is_behind = self.read(segment, now_ms).is_err();
                return false;
            };
            if is_old(sealed.last_ms, now_ms) {
                self.progress.skipped_ms = self.progress.skipped_ms.max(sealed.last_ms);
                continue;
            }
            if let Err(error) = self.read(segment, now_ms) {
                // Usual after rejoining. `review` counts it once it has arrived.
                log::info!(segment = number, error = format!("{error:#}"); "the history of traffic lacks an audit segment");
                self.progress.gaps.push(number);
            }
            (self.progress.segment, self.progress.offset) = (number + 1, 0);
            self.is_behind = true;
            return true;
        }
        false
    }

    /// Starts again if that would count more: a missing segment has arrived, or the clock was ahead.
    pub fn review(&mut self, trail: &[Segment], now_ms: u64) {
        let gaps = &mut self.progress.gaps;
        gaps.retain(|number| match find(trail, *number) {
            Some(Segment::Sealed { sealed, .. }) => !is_old(sealed.last_ms, now_ms),
            _ => false,
        });
        let mut lacking = gaps.iter().filter_map(|number| find(trail, *number));
        let has_arrived = lacking.any(|segment| each_piece(segment, 0, |_, _| ()).is_ok());
        if has_arrived || !is_old(self.progress.skipped_ms, now_ms) {
            *self = Self::new(self.site.clone());
        }
    }

    pub fn report(&mut self, query: &Query, now_ms: u64) -> TrafficReport {
        self.book.settle(now_ms);
        self.book.report(query, now_ms, self.is_complete())
    }

    /// The changes of deployments and routes, newest first.
    pub fn changes(&self, query: &Query, now_ms: u64) -> Vec<ServingChange> {
        self.book.changes(query, now_ms)
    }

    /// Whether it has all of the trail that [`History::advance`] was given last.
    pub fn is_complete(&self) -> bool {
        !self.is_behind && self.progress.gaps.is_empty()
    }

    fn read(&mut self, segment: &Segment, now_ms: u64) -> anyhow::Result<()> {
        each_piece(segment, self.progress.offset, |offset, frames| {
            for frame in frames {
                self.book.add(self.site.as_str(), frame);
            }
            self.book.settle_if_due(now_ms);
            if let Some(last) = frames.last() {
                let place = offset + last.at..offset + last.end();
                self.unsaved_bytes += last.end();
                self.progress.offset = place.end;
                self.progress.last = Some((segment.number(), place, wire::checksum(last.bytes)));
            }
        })
    }
}

/// Shows a segment's records from `offset` on, some at a time, with the offset that their places count from.
fn each_piece(
    segment: &Segment,
    mut offset: usize,
    mut visit: impl FnMut(usize, &[Frame<'_>]),
) -> anyhow::Result<()> {
    let mut reader = segment.reader(offset as u64)?;
    let mut piece = Vec::new();
    while reader.by_ref().take(PIECE_BYTES).read_to_end(&mut piece)? > 0 {
        let mut frames = Vec::new();
        for frame in audit::records(&piece) {
            if !matches!(frame, Err(audit::Error::Truncated(_))) {
                frames.push(frame?);
            }
        }
        visit(offset, &frames);
        let used = frames.last().map_or(0, Frame::end);
        offset += used;
        piece.drain(..used);
    }
    ensure!(piece.is_empty(), "the record at byte {offset} is cut off");
    Ok(())
}

fn find(trail: &[Segment], number: u64) -> Option<&Segment> {
    trail.get(trail.binary_search_by_key(&number, Segment::number).ok()?)
}

fn is_old(ms: u64, now_ms: u64) -> bool {
    ms + WEEK_MS + HOUR_MS < now_ms
}

fn read_frame(file: &mut File) -> anyhow::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    ensure!(length <= Saved::LIMIT, "it is damaged");
    let mut frame = vec![0; length];
    file.read_exact(&mut frame)?;
    Ok(frame)
}
