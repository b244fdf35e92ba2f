//! Finds out which segments hold the records of which life. It lives in memory, with a few numbers for each segment,
//! and is made only when there is something to return. Blocks on the disk.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Instant;

use anyhow::Context;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_state::audit::{self, AuditRecordFrame, AuditRecordLeadingFields};
use izar_state::sites::SiteLife;

use crate::sites::trail::UNREADABLE_AUDIT_SEGMENT_SKIP_TIMEOUT;

#[derive(Debug, Default)]
pub(super) struct CopyIndex {
    /// In the order of their numbers.
    runs: BTreeMap<SiteLife, Vec<CopiedRun>>,
    /// The segment and the offset at which reading continues.
    position: (u64, u64),
    /// Since when a segment is unreadable while none has arrived, and how many this controller lacks.
    failing_since: Option<(Instant, usize)>,
    has_skipped_segment: bool,
}

/// Consecutive records of one life in one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CopiedRun {
    pub segment: u64,
    pub first: u64,
    pub last: u64,
    newest_ms: u64,
}

impl CopyIndex {
    /// Reads the rest of one segment. Returns whether that was the last one.
    pub fn advance(
        &mut self,
        disk: &StoreReader,
        segments: &[AuditSegment],
    ) -> anyhow::Result<bool> {
        let oldest = segments.first().map_or(0, AuditSegment::number);
        for runs in self.runs.values_mut() {
            runs.retain(|run| run.segment >= oldest);
        }
        let mut unread = segments.iter();
        let Some(segment) = unread.find(|segment| segment.number() >= self.position.0) else {
            return Ok(true);
        };
        let number = segment.number();
        let offset = if number == self.position.0 {
            self.position.1
        } else {
            0
        };

        let read = self.add_records(segment, offset);
        let read = read.with_context(|| format!("read audit segment {number}"));
        if let AuditSegment::Open { bytes, .. } = segment {
            read?;
            self.position = (number, *bytes);
            return Ok(true);
        }
        if let Err(error) = read {
            // A new member fetches the oldest segments last, which can take hours.
            let missing = disk.missing_segments()?.len();
            self.failing_since.take_if(|(_, before)| missing < *before);
            let (since, _) = self.failing_since.get_or_insert((Instant::now(), missing));
            if since.elapsed() < UNREADABLE_AUDIT_SEGMENT_SKIP_TIMEOUT {
                return Err(error);
            }
            log::error!(error = format!("{error:#}"); "skipped an audit segment; the other site's copy has a gap");
            self.has_skipped_segment = true;
        } else {
            self.failing_since = None;
        }
        self.position = (number + 1, 0);
        Ok(false)
    }

    /// The run that has record `seq` of a life, or else the next one.
    pub fn run_from(&self, life: SiteLife, seq: u64) -> Option<CopiedRun> {
        let runs = self.runs.get(&life)?;
        runs.iter().find(|run| run.last >= seq).copied()
    }

    /// Whether a run before `run` has a record that was written at `ms` or later.
    pub fn has_record_since(&self, life: SiteLife, run: CopiedRun, ms: u64) -> bool {
        let mut runs = self.runs.get(&life).into_iter().flatten();
        runs.any(|earlier| earlier.last < run.first && earlier.newest_ms >= ms)
    }

    pub fn has_skipped_segment(&self) -> bool {
        self.has_skipped_segment
    }

    fn add_records(&mut self, segment: &AuditSegment, offset: u64) -> anyhow::Result<()> {
        let number = segment.number();
        for_each_copy(segment, offset, |life, fields, _| {
            let runs = self.runs.entry(life).or_default();
            match runs.last_mut() {
                // An earlier attempt got this far.
                Some(run) if fields.seq <= run.last => {}
                Some(run) if run.segment == number && run.last + 1 == fields.seq => {
                    run.last = fields.seq;
                    run.newest_ms = run.newest_ms.max(fields.ms);
                }
                _ => runs.push(CopiedRun {
                    segment: number,
                    first: fields.seq,
                    last: fields.seq,
                    newest_ms: fields.ms,
                }),
            }
        })
    }
}

/// The number of the last record of a life that is on the disk, or 0.
pub(super) fn last_record_on_disk(disk: &StoreReader, life: SiteLife) -> anyhow::Result<u64> {
    let mut last = 0;
    for segment in disk.audit_trail()?.segments.iter().rev() {
        for_each_copy(segment, 0, |of, fields, _| {
            if of == life {
                last = fields.seq;
            }
        })
        .with_context(|| format!("read audit segment {}", segment.number()))?;
        if last > 0 {
            break;
        }
    }
    Ok(last)
}

/// Visits the records in a segment's envelopes, from `offset` on.
pub(super) fn for_each_copy(
    segment: &AuditSegment,
    offset: u64,
    mut visit: impl FnMut(SiteLife, AuditRecordLeadingFields<'_>, AuditRecordFrame<'_>),
) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    segment.reader(offset)?.read_to_end(&mut bytes)?;
    audit::for_each_record(&bytes, |life, frame| {
        if let Some(life) = life {
            let fields = AuditRecordLeadingFields::parse(frame.payload());
            visit(life, fields.context("a record is damaged")?, frame);
        }
        Ok(())
    })
}
