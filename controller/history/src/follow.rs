//! Reads the audit trail into the aggregator, and saves the aggregator so that a restart need not read a week again.
//!
//! The file is only a cache. If it is missing, damaged or made from another trail, the trail is counted again.

use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, ensure};
use izar_admin_types::history::{ServingChange, TrafficReport};
use izar_common::durable;
use izar_common::id::SiteId;
use izar_common::wire::{self, WireMessage};
use izar_disk::AuditSegment;
use izar_state::audit::{self, AuditRecordFrame};
use serde::{Deserialize, Serialize};

use crate::aggregator::{OpenTurnsAndServingChanges, TrafficAggregator};
use crate::hour::HOUR_MS;
use crate::packed::PackedHour;
use crate::{HISTORY_RETENTION_MS, TrafficQuery};

/// How much of a segment is read at a time.
const AUDIT_READ_CHUNK_BYTES: u64 = 256 << 10;
/// Raise it when the file's layout or the way of counting changes.
const HISTORY_FILE_VERSION: u32 = 2;

/// A site's traffic history, as far as its audit trail has been read.
pub struct TrafficHistory {
    site: SiteId,
    aggregator: TrafficAggregator,
    progress: AuditTrailReadProgress,
    /// The bytes of the trail that the file lacks.
    unsaved_bytes: usize,
    is_behind: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct AuditTrailReadProgress {
    /// The segment and the offset at which reading continues.
    segment: u64,
    offset: usize,
    /// The segment, byte range and checksum of the last record that was read. They distinguish this trail from another.
    last: Option<(u64, Range<usize>, u32)>,
    /// The time of the newest record in the segments that were skipped because of their age.
    skipped_ms: u64,
    /// The segments of the last week that could not be read.
    gaps: Vec<u64>,
}

/// The first frame of the file. Its hours follow, and each frame has its length before it.
#[derive(Serialize, Deserialize)]
struct HistoryFileHeader {
    version: u32,
    progress: AuditTrailReadProgress,
    notes: OpenTurnsAndServingChanges,
    hours: Vec<u64>,
}
impl WireMessage for HistoryFileHeader {
    const MESSAGE_TYPE: u16 = 78;
    /// More than all open turns and changes take.
    const MAX_PAYLOAD_BYTES: usize = 60 << 20;
}

impl TrafficHistory {
    pub fn new(site: SiteId) -> Self {
        Self {
            site,
            aggregator: TrafficAggregator::default(),
            progress: AuditTrailReadProgress::default(),
            unsaved_bytes: 0,
            is_behind: true,
        }
    }

    /// Reads what [`TrafficHistory::save`] wrote, if it was made from this trail.
    pub fn load(site: SiteId, path: &Path, trail: &[AuditSegment]) -> anyhow::Result<Self> {
        let mut file = File::open(path)?;
        let (header, _) = wire::decode::<HistoryFileHeader>(&read_frame(&mut file)?)?;
        ensure!(
            header.version == HISTORY_FILE_VERSION,
            "another version wrote it"
        );
        let (number, range, checksum) = header.progress.last.clone().context("it is empty")?;
        let segment = find_segment(trail, number).context("the trail lacks its last record")?;
        ensure!(
            wire::checksum(&segment.read_range(range)?) == checksum,
            "it was made from another trail"
        );

        let mut history = Self::new(site);
        history.progress = header.progress;
        history.aggregator.metadata = header.notes;
        for number in header.hours {
            let hour = PackedHour::from_frame(read_frame(&mut file)?).context("it is damaged")?;
            history.aggregator.hours.insert(number, hour);
        }
        Ok(history)
    }

    pub fn save(&mut self, path: &Path, now_ms: u64) -> std::io::Result<()> {
        self.aggregator.flush(now_ms);
        let first = wire::to_bytes(&HistoryFileHeader {
            version: HISTORY_FILE_VERSION,
            progress: self.progress.clone(),
            notes: self.aggregator.metadata.clone(),
            hours: self.aggregator.hours.keys().copied().collect(),
        });
        let temporary_path = path.with_extension("new");
        let mut file = File::create(&temporary_path)?;
        for frame in
            std::iter::once(&first[..]).chain(self.aggregator.hours.values().map(PackedHour::frame))
        {
            file.write_all(&(frame.len() as u32).to_be_bytes())?;
            file.write_all(frame)?;
        }
        durable::replace(&temporary_path, path)?;
        self.unsaved_bytes = 0;
        Ok(())
    }

    /// How much of the trail a restart would read again.
    pub fn unsaved_bytes(&self) -> usize {
        self.unsaved_bytes
    }

    /// Continues reading, to the end of one segment. Returns whether another segment follows.
    pub fn advance(&mut self, trail: &[AuditSegment], now_ms: u64) -> bool {
        let unread = trail.partition_point(|segment| segment.number() < self.progress.segment);
        for segment in &trail[unread..] {
            let number = segment.number();
            if number != self.progress.segment {
                self.progress.segment = number;
                self.progress.offset = 0;
            }
            let AuditSegment::Sealed { sealed, .. } = segment else {
                // Its file is gone if it has just been sealed. The next list of segments has the new one.
                self.is_behind = self.read_segment(segment, now_ms).is_err();
                return false;
            };
            if is_expired(sealed.last_ms, now_ms) {
                self.progress.skipped_ms = self.progress.skipped_ms.max(sealed.last_ms);
                continue;
            }
            if let Err(error) = self.read_segment(segment, now_ms) {
                // This is usual after rejoining. `reset_if_stale` has the segment counted once it has arrived.
                log::info!(segment = number, error = format!("{error:#}"); "the history of traffic lacks an audit segment");
                self.progress.gaps.push(number);
            }
            self.progress.segment = number + 1;
            self.progress.offset = 0;
            self.is_behind = true;
            return true;
        }
        false
    }

    /// Starts again if that would count more: a missing segment has arrived, or the clock was ahead.
    pub fn reset_if_stale(&mut self, trail: &[AuditSegment], now_ms: u64) {
        let gaps = &mut self.progress.gaps;
        gaps.retain(|number| match find_segment(trail, *number) {
            Some(AuditSegment::Sealed { sealed, .. }) => !is_expired(sealed.last_ms, now_ms),
            _ => false,
        });
        let mut lacking = gaps
            .iter()
            .filter_map(|number| find_segment(trail, *number));
        let has_arrived = lacking.any(|segment| for_each_piece(segment, 0, |_, _| ()).is_ok());
        if has_arrived || !is_expired(self.progress.skipped_ms, now_ms) {
            *self = Self::new(self.site.clone());
        }
    }

    pub fn report(&mut self, query: &TrafficQuery, now_ms: u64) -> TrafficReport {
        self.aggregator.flush(now_ms);
        self.aggregator.report(query, now_ms, self.is_complete())
    }

    /// The changes of deployments and routes, newest first.
    pub fn changes(&self, query: &TrafficQuery, now_ms: u64) -> Vec<ServingChange> {
        self.aggregator.changes(query, now_ms)
    }

    /// Whether it has all of the trail that [`TrafficHistory::advance`] was given last.
    pub fn is_complete(&self) -> bool {
        !self.is_behind && self.progress.gaps.is_empty()
    }

    fn read_segment(&mut self, segment: &AuditSegment, now_ms: u64) -> anyhow::Result<()> {
        for_each_piece(segment, self.progress.offset, |offset, frames| {
            for frame in frames {
                self.aggregator.add(self.site.as_str(), frame);
            }
            self.aggregator.flush_if_due(now_ms);
            if let Some(last) = frames.last() {
                let range = offset + last.offset..offset + last.end();
                self.unsaved_bytes += last.end();
                self.progress.offset = range.end;
                self.progress.last = Some((segment.number(), range, wire::checksum(last.bytes)));
            }
        })
    }
}

/// Calls `visit` with a segment's records from `offset` on, some at a time, and with the offset that their positions
/// are relative to.
fn for_each_piece(
    segment: &AuditSegment,
    mut offset: usize,
    mut visit: impl FnMut(usize, &[AuditRecordFrame<'_>]),
) -> anyhow::Result<()> {
    let mut reader = segment.reader(offset as u64)?;
    let mut piece = Vec::new();
    while reader
        .by_ref()
        .take(AUDIT_READ_CHUNK_BYTES)
        .read_to_end(&mut piece)?
        > 0
    {
        let mut frames = Vec::new();
        for frame in audit::flattened_frames(&piece) {
            if !matches!(frame, Err(audit::Error::Truncated(_))) {
                frames.push(frame?);
            }
        }
        visit(offset, &frames);
        let used = frames.last().map_or(0, AuditRecordFrame::end);
        offset += used;
        piece.drain(..used);
    }
    ensure!(piece.is_empty(), "the record at byte {offset} is cut off");
    Ok(())
}

fn find_segment(trail: &[AuditSegment], number: u64) -> Option<&AuditSegment> {
    trail.get(
        trail
            .binary_search_by_key(&number, AuditSegment::number)
            .ok()?,
    )
}

fn is_expired(ms: u64, now_ms: u64) -> bool {
    ms + HISTORY_RETENTION_MS + HOUR_MS < now_ms
}

fn read_frame(file: &mut File) -> anyhow::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    ensure!(
        length <= HistoryFileHeader::MAX_PAYLOAD_BYTES,
        "it is damaged"
    );
    let mut frame = vec![0; length];
    file.read_exact(&mut frame)?;
    Ok(frame)
}
