//! How old audit records are, and how many of them have expired.
//!
//! A record has the time of its proposer's clock, which may be wrong. So once a day, the state notes the
//! date and the number of the last record. A record's own time counts only between two such milestones.

use izar_common::wire::Extensible;
use serde::{Deserialize, Serialize};

use super::{CLOCK_TOLERANCE_MS, DAY_MS, ReplicatedSiteClock, SiteClockOrAuditTimelineRow};
use crate::base::journal::ApplyJournal;
use crate::{AuditEvent, ReplicatedState};

/// More than the days of the longest retention. Beyond it, the oldest periods are merged.
const MAX_AUDIT_RETENTION_TIMESTAMPS: usize = 40_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRetentionTimeline {
    pub(super) start: AuditTrailStart,
    /// Oldest first.
    milestones: Vec<AuditSequenceTimestamp>,
}

/// Which records are missing from the start of the audit trail, and why.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTrailStart {
    /// The last segment and the last record whose expiry was recorded.
    pub segment: u64,
    pub expired: u64,
    /// The last record that a version before 0.3.0 had removed.
    pub unrecorded: u64,
}

/// Removes the completed segments up to and including `segment`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditSegmentExpiryCommand {
    pub segment: u64,
    /// The number of that segment's last record.
    pub last: u64,
    /// The time in that record.
    pub last_ms: u64,
    pub retention_ms: u64,
}

/// The records up to `seq` had been written when the date was `ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AuditSequenceTimestamp {
    seq: u64,
    ms: u64,
    skew_ms: i64,
    /// The date has not been trusted since, so `ms` moves with its clock jumps.
    is_provisional: bool,
}

impl AuditRetentionTimeline {
    /// Updates the milestones after a change of the date, at record `seq`. Returns whether anything changed.
    pub(super) fn update_milestones(
        &mut self,
        before: &ReplicatedSiteClock,
        date: &ReplicatedSiteClock,
        seq: u64,
    ) -> bool {
        let mut has_changed = false;
        // The caller may have read `date` before the last clock jump, so the difference can be negative.
        let jump_ms = date.leapt_ms.saturating_sub(before.leapt_ms);
        if jump_ms > 0 || date.is_trusted {
            let newest = self.milestones.iter_mut().rev();
            for milestone in newest.take_while(|candidate| candidate.is_provisional) {
                milestone.ms += jump_ms;
                milestone.is_provisional = !date.is_trusted;
                has_changed = true;
            }
        }

        let is_due = self
            .milestones
            .last()
            .is_none_or(|last| date.ms >= last.ms + DAY_MS || date.skew_ms != last.skew_ms);
        if is_due {
            if self.milestones.len() == MAX_AUDIT_RETENTION_TIMESTAMPS {
                self.milestones.remove(1);
            }
            self.milestones.push(AuditSequenceTimestamp {
                seq,
                ms: date.ms,
                skew_ms: date.skew_ms,
                is_provisional: !date.is_trusted,
            });
        }
        has_changed || is_due
    }

    /// A date by which a segment was complete.
    fn completed_by_ms(&self, segment: &AuditSegmentExpiryCommand, now_ms: u64) -> u64 {
        // Copies of the other site's records can follow the last record, so only a later milestone is an upper bound.
        let later = self
            .milestones
            .iter()
            .find(|milestone| milestone.seq > segment.last);
        let latest_ms = later.map_or(now_ms, |milestone| milestone.ms);
        let Some(earlier) = self
            .milestones
            .iter()
            .rfind(|milestone| milestone.seq < segment.last)
        else {
            return latest_ms.min(segment.last_ms);
        };
        let recorded_ms = segment.last_ms.saturating_add_signed(earlier.skew_ms);
        if recorded_ms + CLOCK_TOLERANCE_MS >= earlier.ms {
            // The proposer's clock may have been behind by the time between two milestones.
            latest_ms.min(recorded_ms + DAY_MS)
        } else {
            latest_ms
        }
    }
}

impl ReplicatedState {
    /// `None` below feature level 3.
    pub fn audit_trail_start(&self) -> Option<AuditTrailStart> {
        self.site_date
            .date
            .as_ref()
            .map(|_| self.site_date.audit_ages.start)
    }

    /// Like [`ReplicatedState::last_expired_segment`], given the earliest time that a legal hold keeps.
    pub(crate) fn last_expired_unheld_segment(
        &self,
        segments: &[AuditSegmentExpiryCommand],
        date: &ReplicatedSiteClock,
        held_since_ms: Option<u64>,
    ) -> Option<AuditSegmentExpiryCommand> {
        let mut trail = self.site_date.audit_ages.clone();
        trail.update_milestones(self.date()?, date, self.audit_seq());
        let has_expired = |segment: &&AuditSegmentExpiryCommand| {
            let complete_ms = trail.completed_by_ms(segment, date.ms);
            complete_ms.saturating_add(segment.retention_ms) < date.ms
                && held_since_ms.is_none_or(|since_ms| date.to_unix_ms(complete_ms) < since_ms)
        };
        let remaining = segments
            .iter()
            .filter(|candidate| candidate.segment > trail.start.segment);
        remaining.take_while(has_expired).last().copied()
    }

    pub(super) fn expire_audit_trail(
        &mut self,
        journal: &mut ApplyJournal,
        expiry: &AuditSegmentExpiryCommand,
        held_since_ms: Option<u64>,
    ) {
        // A legal hold may have come first.
        let date = self.site_date.date.as_ref();
        if date.is_none_or(|date| {
            self.last_expired_unheld_segment(&[*expiry], date, held_since_ms)
                .is_none()
        }) {
            return;
        }
        let trail = &mut self.site_date.audit_ages;
        trail.start.segment = expiry.segment;
        trail.start.expired = expiry.last;
        let expired_milestones = trail
            .milestones
            .partition_point(|milestone| milestone.seq < expiry.last);
        trail
            .milestones
            .drain(..expired_milestones.saturating_sub(1));
        journal.save(&SiteClockOrAuditTimelineRow::Trail(Extensible(
            trail.clone(),
        )));

        let event = AuditEvent::TrailExpired {
            last: expiry.last,
            retention_days: expiry.retention_ms / DAY_MS,
        };
        self.audit(journal, event);
    }
}
