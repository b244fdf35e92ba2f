//! How old audit records are, and how many of them have expired.
//!
//! A record has the time of its proposer's clock, which may be wrong. So once a day, the state notes the
//! date and the number of the last record. A record's own time counts only between two such milestones.

use izar_common::wire::Tagged;
use serde::{Deserialize, Serialize};

use super::{DAY_MS, Date, Stored, TOLERANCE_MS};
use crate::base::journal::Step;
use crate::{Event, State};

/// More than the days of the longest retention. Beyond it, the oldest periods are joined.
const MILESTONES: usize = 40_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailAges {
    pub(super) start: TrailStart,
    /// Oldest first.
    milestones: Vec<Milestone>,
}

/// Why the trail does not begin with its first record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailStart {
    /// The last segment and the last record whose expiry was recorded.
    pub segment: u64,
    pub expired: u64,
    /// The last record that a version before 0.3.0 had removed.
    pub unrecorded: u64,
}

/// Removes the sealed segments up to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailExpiry {
    pub segment: u64,
    /// Its last record.
    pub last: u64,
    /// The time in that record.
    pub last_ms: u64,
    pub retention_ms: u64,
}

/// The records up to `seq` had been written when the date was `ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Milestone {
    seq: u64,
    ms: u64,
    skew_ms: i64,
    /// The date has not been trusted since, so `ms` moves with its leaps.
    is_provisional: bool,
}

impl TrailAges {
    /// Follows a change of the date, at record `seq`. Returns whether anything changed.
    pub(super) fn follow(&mut self, before: &Date, date: &Date, seq: u64) -> bool {
        let mut has_changed = false;
        // A reader may bring a date that a leap has overtaken since.
        let leap_ms = date.leapt_ms.saturating_sub(before.leapt_ms);
        if leap_ms > 0 || date.is_trusted {
            let newest = self.milestones.iter_mut().rev();
            for milestone in newest.take_while(|one| one.is_provisional) {
                milestone.ms += leap_ms;
                milestone.is_provisional = !date.is_trusted;
                has_changed = true;
            }
        }

        let is_due = self
            .milestones
            .last()
            .is_none_or(|last| date.ms >= last.ms + DAY_MS || date.skew_ms != last.skew_ms);
        if is_due {
            if self.milestones.len() == MILESTONES {
                self.milestones.remove(1);
            }
            self.milestones.push(Milestone {
                seq,
                ms: date.ms,
                skew_ms: date.skew_ms,
                is_provisional: !date.is_trusted,
            });
        }
        has_changed || is_due
    }

    /// A date by which a segment was complete.
    fn complete_ms(&self, segment: &TrailExpiry, now_ms: u64) -> u64 {
        // Copies of the other site's records can follow the last one, so only a later one is a limit.
        let later = self.milestones.iter().find(|one| one.seq > segment.last);
        let latest_ms = later.map_or(now_ms, |one| one.ms);
        let Some(earlier) = self.milestones.iter().rfind(|one| one.seq < segment.last) else {
            return latest_ms.min(segment.last_ms);
        };
        let own_ms = segment.last_ms.saturating_add_signed(earlier.skew_ms);
        match own_ms + TOLERANCE_MS >= earlier.ms {
            // Its clock may have been behind by the time between two milestones.
            true => latest_ms.min(own_ms + DAY_MS),
            false => latest_ms,
        }
    }
}

impl State {
    /// `None` below feature level 3.
    pub fn trail_start(&self) -> Option<TrailStart> {
        self.ageing.date.as_ref().map(|_| self.ageing.trail.start)
    }

    /// Like [`State::expired_trail`], given the earliest time that a legal hold keeps.
    pub(crate) fn expired_unheld(
        &self,
        segments: &[TrailExpiry],
        date: &Date,
        held_since_ms: Option<u64>,
    ) -> Option<TrailExpiry> {
        let mut trail = self.ageing.trail.clone();
        trail.follow(self.date()?, date, self.audit_seq());
        let has_expired = |segment: &&TrailExpiry| {
            let complete_ms = trail.complete_ms(segment, date.ms);
            complete_ms.saturating_add(segment.retention_ms) < date.ms
                && held_since_ms.is_none_or(|since_ms| date.calendar(complete_ms) < since_ms)
        };
        let kept = segments
            .iter()
            .filter(|one| one.segment > trail.start.segment);
        kept.take_while(has_expired).last().copied()
    }

    pub(super) fn expire_trail(
        &mut self,
        step: &mut Step,
        expiry: &TrailExpiry,
        held_since_ms: Option<u64>,
    ) {
        // A legal hold may have come first.
        let date = self.ageing.date.as_ref();
        if date.is_none_or(|date| {
            self.expired_unheld(&[*expiry], date, held_since_ms)
                .is_none()
        }) {
            return;
        }
        let trail = &mut self.ageing.trail;
        trail.start.segment = expiry.segment;
        trail.start.expired = expiry.last;
        let passed = trail
            .milestones
            .partition_point(|one| one.seq < expiry.last);
        trail.milestones.drain(..passed.saturating_sub(1));
        step.save(&Stored::Trail(Tagged(trail.clone())));

        let event = Event::TrailExpired {
            last: expiry.last,
            retention_days: expiry.retention_ms / DAY_MS,
        };
        self.audit(step, event);
    }
}
