//! Reads this site's copies of ended lives, a part at a time, and leaves out what the partner does not need. Blocks on
//! the disk.
//!
//! A restored site continues the trail in its backup, so the trails of two lives can begin with the same records. No
//! state says which: a backup can be older than the pairing. So copies are compared here, byte for byte, until they
//! differ, and the end of what the partner has in its own trail is found by bisection. Memory holds one segment's
//! records for each life that is still compared.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use izar_common::id::Hash;
use izar_consensus::raft::audit_tail::ConsecutiveAuditRecordBuffer;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_state::ReplicatedState;
use izar_state::audit::{self, AuditRecordFrame, AuditRecordLeadingFields};
use izar_state::base::merkle;
use izar_state::sites::trail_return::{ReturnedRecords, ReturnedTrailPart};
use izar_state::sites::{SenderReceiverSiteLives, SiteLife};

use super::index::{CopiedRun, CopyIndex, for_each_copy};

/// A part ends after this many bytes of records, so that applying it delays other entries by milliseconds only.
const RETURNED_PART_BYTES: usize = 512 << 10;

/// The next records to return, and what the state knows about them.
#[derive(Debug)]
pub(super) struct WantedRecords {
    lives: SenderReceiverSiteLives,
    life: SiteLife,
    first: u64,
    last: u64,
    /// The ranges that this site did not need either.
    omitted: Vec<(u64, u64)>,
    /// The ranges that never reached this site.
    lost: Vec<(u64, u64)>,
    /// Records that were written before this time have passed their retention, and no hold keeps them.
    expired_before_ms: u64,
    /// How far the partner has each other trail.
    at_partner: Vec<(SiteLife, u64)>,
}

pub(super) enum NextPart {
    Ready(ReturnedTrailPart),
    /// Another segment was read; ask again.
    Searching,
    /// Ask the partner for the hash of its own record with this number, and call [`CopiedTrailReader::compare`].
    Compare(u64),
}

#[derive(Debug, Default)]
pub(super) struct CopiedTrailReader {
    index: CopyIndex,
    /// The life that is being read, and for whom. The following fields belong to it.
    current: Option<(SenderReceiverSiteLives, SiteLife)>,
    has_kept_records: bool,
    own_trail: OwnTrailComparison,
    /// The lives that have another record under one of its numbers. Trails that have parted never join again.
    parted: BTreeSet<SiteLife>,
    loaded: BTreeMap<SiteLife, (CopiedRun, ConsecutiveAuditRecordBuffer)>,
}

/// What is known about the partner's own trail.
#[derive(Debug, Default)]
struct OwnTrailComparison {
    /// The hash of the record that is being compared.
    pending: Option<Hash>,
    /// It has the same records up to here.
    shared_through: u64,
    /// It has lost its record with this number, so those up to here are sent.
    absent_through: u64,
    /// It has other records from here on.
    parted_at: Option<u64>,
}

impl WantedRecords {
    /// `None` if the partner lacks nothing, or while rows must go first. They include the legal holds.
    pub fn of(state: &ReplicatedState, retention_ms: u64) -> Option<Self> {
        let partner = state.partner()?;
        if partner.is_catching_up || partner.backfill.is_some() {
            return None;
        }
        let (life, first, last) = *state.unreturned_ranges().first()?;
        let others = state.trail_extents().into_iter().map(|extent| extent.life);
        Some(Self {
            lives: partner.lives()?,
            life,
            first,
            last,
            omitted: state.omitted_records(life).to_vec(),
            lost: state.lost_records(life),
            expired_before_ms: state.audit_expiry_cutoff_ms(retention_ms),
            at_partner: others
                .filter(|other| *other != life)
                .filter_map(|other| Some((other, state.returned_through(other)?)))
                .collect(),
        })
    }

    fn part(&self, last: u64, content: ReturnedRecords) -> NextPart {
        NextPart::Ready(ReturnedTrailPart {
            life: self.life,
            first: self.first,
            last: last.min(self.last),
            content,
        })
    }
}

impl CopiedTrailReader {
    /// Whether the last call asked for the same trail.
    pub fn is_reading(&self, wanted: &WantedRecords) -> bool {
        self.current == Some((wanted.lives, wanted.life))
    }

    /// `disk` must have all of the wanted trail that the state knows.
    pub fn next_part(
        &mut self,
        disk: &StoreReader,
        wanted: &WantedRecords,
    ) -> anyhow::Result<NextPart> {
        if !self.is_reading(wanted) {
            self.current = Some((wanted.lives, wanted.life));
            self.has_kept_records = false;
            self.own_trail = OwnTrailComparison::default();
            self.parted.clear();
            self.loaded.clear();
        }
        let trail = disk.audit_trail()?;
        let segments = &trail.segments;
        if !self.index.advance(disk, segments)? {
            return Ok(NextPart::Searching);
        }
        let Some(run) = self.index.run_from(wanted.life, wanted.first) else {
            return Ok(self.absent_part(wanted, wanted.last));
        };
        if run.first > wanted.first {
            return Ok(self.absent_part(wanted, run.first - 1));
        }

        let bytes = self.read(segments, wanted.life, run, wanted.first)?;
        let mut frames: Vec<_> = audit::frames(&bytes).collect::<Result<_, _>>()?;
        frames.truncate((wanted.last - wanted.first + 1) as usize);
        let through = |count: usize| wanted.first + count as u64 - 1;

        let is_expired = |frame: &&AuditRecordFrame<'_>| {
            let fields = AuditRecordLeadingFields::parse(frame.payload());
            fields.is_some_and(|fields| fields.ms < wanted.expired_before_ms)
        };
        // An old time that follows newer ones comes from a wrong clock, so only the oldest records are left out.
        let follows_kept = self
            .index
            .has_record_since(wanted.life, run, wanted.expired_before_ms);
        let expired = frames.iter().take_while(is_expired).count();
        if expired > 0 && !follows_kept && !self.has_kept_records {
            return Ok(wanted.part(through(expired), ReturnedRecords::Omitted));
        }
        self.has_kept_records = true;

        for &(other, at_partner) in &wanted.at_partner {
            if self.parted.contains(&other) || at_partner < wanted.first {
                continue;
            }
            if other == wanted.lives.to {
                if let Some(next) = self.check_own_trail(segments, wanted, run, at_partner)? {
                    return Ok(next);
                }
                continue;
            }
            match self.index.run_from(other, wanted.first) {
                None => {}
                Some(later) if later.first > wanted.first => {
                    frames.truncate((later.first - wanted.first) as usize);
                }
                Some(run) => {
                    let theirs = self.read(segments, other, run, wanted.first)?;
                    let pairs = frames.iter().zip(audit::frames(&theirs).flatten());
                    let shared = pairs
                        .take_while(|(ours, theirs)| ours.bytes == theirs.bytes)
                        .count();
                    if shared > 0 {
                        let last = through(shared).min(at_partner);
                        return Ok(wanted.part(last, ReturnedRecords::Omitted));
                    }
                    self.parted.insert(other);
                    self.loaded.remove(&other);
                }
            }
        }

        if let Some(absent) = self.own_trail.absent_through.checked_sub(wanted.first) {
            frames.truncate(absent as usize + 1);
        }
        let count = frames.partition_point(|frame| frame.offset < RETURNED_PART_BYTES);
        let end = frames[..count].last().context("a copy is empty")?.end();
        let packed = audit::compress_frames(&bytes[..end]);
        Ok(wanted.part(through(count), ReturnedRecords::Frames(packed)))
    }

    /// Takes the partner's response to [`NextPart::Compare`].
    pub fn compare(&mut self, seq: u64, hash: Option<Hash>) {
        let known = &mut self.own_trail;
        match hash {
            None => known.absent_through = seq,
            Some(_) if hash == known.pending => known.shared_through = seq,
            Some(_) => known.parted_at = Some(seq),
        }
    }

    /// `None` once it is certain that the partner's own trail, which ends at `own_last`, lacks the first wanted record.
    fn check_own_trail(
        &mut self,
        segments: &[AuditSegment],
        wanted: &WantedRecords,
        run: CopiedRun,
        own_last: u64,
    ) -> anyhow::Result<Option<NextPart>> {
        let known = &self.own_trail;
        if wanted.first <= known.shared_through {
            return Ok(Some(
                wanted.part(known.shared_through, ReturnedRecords::Omitted),
            ));
        }
        let seq = match known.parted_at {
            _ if wanted.first <= known.absent_through => return Ok(None),
            Some(parted_at) if parted_at <= wanted.first => return Ok(None),
            Some(parted_at) => wanted.first.midpoint(parted_at - 1),
            None => own_last,
        };
        let seq = seq.min(run.last);
        let bytes = self.read(segments, wanted.life, run, seq)?;
        let frame = audit::frames(&bytes).next().context("a copy is empty")??;
        self.own_trail.pending = Some(merkle::leaf_hash(frame.payload()));
        Ok(Some(NextPart::Compare(seq)))
    }

    /// Describes records up to `last` that are not on the disk.
    fn absent_part(&self, wanted: &WantedRecords, last: u64) -> NextPart {
        let last = match wanted.lost.iter().find(|(_, end)| *end >= wanted.first) {
            Some(&(start, end)) if start <= wanted.first => {
                return wanted.part(last.min(end), ReturnedRecords::Lost);
            }
            Some(&(start, _)) => last.min(start - 1),
            None => last,
        };
        let omitted = wanted.omitted.iter().find(|(_, end)| *end >= wanted.first);
        let oldest = self.index.run_from(wanted.life, 0);
        let has_expired =
            !self.index.has_skipped_segment() && oldest.is_none_or(|run| run.first > wanted.first);
        match omitted {
            _ if has_expired => wanted.part(last, ReturnedRecords::Omitted),
            Some(&(start, end)) if start <= wanted.first => {
                wanted.part(last.min(end), ReturnedRecords::Omitted)
            }
            Some(&(start, _)) => wanted.part(last.min(start - 1), ReturnedRecords::Lost),
            None => wanted.part(last, ReturnedRecords::Lost),
        }
    }

    /// The records of a run from `first` on, as many as fit into an envelope.
    fn read(
        &mut self,
        segments: &[AuditSegment],
        life: SiteLife,
        run: CopiedRun,
        first: u64,
    ) -> anyhow::Result<Vec<u8>> {
        if self.loaded.get(&life).is_none_or(|(was, _)| *was != run) {
            let mut records = ConsecutiveAuditRecordBuffer::default();
            let segment = segments
                .iter()
                .find(|segment| segment.number() == run.segment);
            let read = for_each_copy(
                segment.context("a segment is gone")?,
                0,
                |of, fields, frame| {
                    if of == life && (run.first..=run.last).contains(&fields.seq) {
                        records.push(fields.seq, frame.bytes);
                    }
                },
            );
            // Making the index again waits for the segment, and skips it in the end.
            read.inspect_err(|_| self.index = CopyIndex::default())?;
            self.loaded.insert(life, (run, records));
        }
        let (_, records) = &self.loaded[&life];
        Ok(records.read(&(first..=run.last)).unwrap_or_default())
    }
}
