//! Keeps wrong clocks from deciding when stored data expires.
//!
//! From feature level 3 on, a site has a replicated [`ReplicatedSiteClock`]. Deadlines are computed from it and compared with it,
//! whatever the clock of a command's proposer shows. Without a date, commands use that clock, as they did in version
//! 0.2.0. Keys, signatures, quota days and the times in records always follow the clock.

mod audit_expiry;
mod date;
mod provisional_deadlines;

use izar_common::clock::Hlc;
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};
pub use audit_expiry::{AuditRetentionTimeline, AuditSegmentExpiryCommand, AuditTrailStart};
pub use date::{
    CLOCK_TOLERANCE_MS, ClockConfirmation, DAILY_DOWNTIME_ALLOWANCE_MS,
    MAX_SITE_CLOCK_TICK_INTERVAL_MS, ReplicatedSiteClock, SiteClockTick,
};
pub(crate) use provisional_deadlines::UnconfirmedClockExpiryRow;

pub(crate) const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// A command about the site's date, or about the expiry of the audit trail. An outdated command has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteClockOrAuditExpiryCommand {
    /// Gives the site its first date. The first `unrecorded` records of the audit trail are already gone.
    Begin {
        date: Extensible<ReplicatedSiteClock>,
        unrecorded: u64,
    },
    Tick(Extensible<SiteClockTick>),
    Confirm(Extensible<ClockConfirmation>),
    ExpireTrail(Extensible<AuditSegmentExpiryCommand>),
    /// Ends an audit segment whose first record is dated in the future.
    BeginSegment,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SiteClockState {
    pub date: Option<ReplicatedSiteClock>,
    audit_ages: AuditRetentionTimeline,
    /// This controller's own date, below level 3. It is not replicated, so no command may read it.
    local_date: Option<ReplicatedSiteClock>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum SiteClockOrAuditTimelineRow {
    Date(Extensible<ReplicatedSiteClock>),
    Trail(Extensible<AuditRetentionTimeline>),
}

/// The times that decide how long closed turns are remembered for idempotent retries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdempotencyExpiryClocks {
    /// The closing time of a turn that closes now.
    pub closed: Hlc,
    /// The time that the closing times of older turns are compared with.
    pub now: Hlc,
}

impl SiteClockOrAuditExpiryCommand {
    /// Whether the other site sees no effect of the command that needs its feature level.
    pub fn is_site_local(&self) -> bool {
        !matches!(self, Self::ExpireTrail(_) | Self::BeginSegment)
    }
}

impl SiteClockState {
    /// Describes the date for the audit record of a confirmation.
    pub(crate) fn describe(&self) -> Value {
        json!(self.date.as_ref().map(|date| json!({
            "date_ms": date.to_unix_ms(date.ms), "confirmed": date.is_trusted, "skew_ms": date.skew_ms,
        })))
    }

    /// The time from which the deadlines of this batch are computed.
    pub(crate) fn deadline_base_ms(&self, journal: &ApplyJournal) -> u64 {
        let date = self.date.as_ref();
        date.map_or(journal.proposed_at.ms(), |date| {
            date.deadline_base_ms(journal.proposed_at.ms())
        })
    }

    /// Replaces a time with the date if they disagree.
    pub(crate) fn plausible_time(&self, at: Hlc) -> Hlc {
        match &self.date {
            Some(date) if !date.agrees_with_clock(at.ms()) => {
                Hlc::from_ms(date.to_unix_ms(date.deadline_base_ms(at.ms())))
            }
            _ => at,
        }
    }

    /// Like [`ReplicatedState::clamp_future_time`], in Unix milliseconds. A time in the future becomes that of the last
    /// tick.
    pub(crate) fn clamp_future_ms(&self, ms: u64) -> u64 {
        match &self.date {
            Some(date) if date.is_trusted && date.to_date_ms(ms) > date.ms + CLOCK_TOLERANCE_MS => {
                date.to_unix_ms(date.ms)
            }
            _ => ms,
        }
    }

    pub(crate) fn turn_retention_times(&self, at: Hlc) -> IdempotencyExpiryClocks {
        let now = |date: &ReplicatedSiteClock| {
            Hlc::from_ms(date.to_unix_ms(date.without_recent_jumps(date.ms, DAY_MS)))
        };
        IdempotencyExpiryClocks {
            closed: self.plausible_time(at),
            now: self.date.as_ref().map_or(at, now),
        }
    }
}

/// For readers.
impl ReplicatedState {
    /// The replicated date, or else this controller's own.
    pub fn date(&self) -> Option<&ReplicatedSiteClock> {
        self.site_date
            .date
            .as_ref()
            .or(self.site_date.local_date.as_ref())
    }

    pub fn has_replicated_date(&self) -> bool {
        self.site_date.date.is_some()
    }

    /// Replaces this controller's own date, unless that has changed meanwhile.
    pub fn set_local_date(&mut self, date: ReplicatedSiteClock) {
        let local = &mut self.site_date.local_date;
        if local.as_ref().is_none_or(|old| old.version < date.version) {
            *local = Some(date);
        }
    }

    /// The start time, in Unix milliseconds, of something that begins now and lasts for up to about a day.
    pub fn short_deadline_base_ms(&self, clock_ms: u64) -> u64 {
        let start = |date: &ReplicatedSiteClock| date.to_unix_ms(date.deadline_base_ms(clock_ms));
        self.date().map_or(clock_ms, start)
    }

    /// Whether a deadline that was computed from [`ReplicatedState::short_deadline_base_ms`] has passed.
    pub fn has_deadline_passed(&self, deadline_ms: u64, clock_ms: u64) -> bool {
        let now = |date: &ReplicatedSiteClock| {
            date.to_unix_ms(date.without_recent_jumps(date.now_ms(clock_ms), DAY_MS))
        };
        deadline_ms <= self.date().map_or(clock_ms, now)
    }
}

/// For commands.
impl ReplicatedState {
    /// Returns whether the command set the date. Legal holds keep the trail from `held_since_ms` on.
    pub(crate) fn apply_date_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &SiteClockOrAuditExpiryCommand,
        held_since_ms: Option<u64>,
    ) -> bool {
        let life_number = self.life_number();
        let next = match (command, &self.site_date.date) {
            (SiteClockOrAuditExpiryCommand::Begin { date, unrecorded }, None) => {
                self.site_date.audit_ages.start.unrecorded = *unrecorded;
                date.0.clone()
            }
            (SiteClockOrAuditExpiryCommand::Tick(tick), Some(date))
                if tick.version == date.version =>
            {
                date.after_tick(tick.0, life_number)
            }
            (SiteClockOrAuditExpiryCommand::Confirm(confirmation), Some(date))
                if !date.is_trusted =>
            {
                date.after_confirmation(confirmation.0, life_number)
            }
            (SiteClockOrAuditExpiryCommand::ExpireTrail(expiry), Some(_)) => {
                self.expire_audit_trail(journal, expiry, held_since_ms);
                return false;
            }
            (SiteClockOrAuditExpiryCommand::BeginSegment, _) => {
                self.audit(journal, AuditEvent::SegmentBegun);
                return false;
            }
            _ => return false,
        };

        let seq = self.audit_seq();
        let SiteClockState {
            date, audit_ages, ..
        } = &mut self.site_date;
        if audit_ages.update_milestones(date.as_ref().unwrap_or(&next), &next, seq) {
            journal.save(&SiteClockOrAuditTimelineRow::Trail(Extensible(
                audit_ages.clone(),
            )));
        }
        journal.save(&SiteClockOrAuditTimelineRow::Date(Extensible(next.clone())));
        *date = Some(next);
        true
    }

    /// Lowers a time that a trusted date shows to be in the future.
    pub fn clamp_future_time(&self, time: Hlc) -> Hlc {
        match &self.site_date.date {
            Some(date) if date.is_trusted && date.to_date_ms(time.ms()) > date.ms => {
                self.site_date.plausible_time(time)
            }
            _ => time,
        }
    }

    /// Converts a deadline from a tenant's backup; `None` if it has passed.
    pub(crate) fn imported_deadline_ms(&self, journal: &ApplyJournal, unix_ms: u64) -> Option<u64> {
        let (deadline_ms, now_ms) = match &self.site_date.date {
            Some(date) => (
                date.to_date_ms(unix_ms),
                self.visibility_cutoff_ms(date, journal.proposed_at.ms()),
            ),
            None => (unix_ms, journal.proposed_at.ms()),
        };
        (deadline_ms > now_ms).then_some(deadline_ms)
    }

    /// The time up to which data counts as expired for readers. An old backup can hold erased conversations whose
    /// erasure records have expired since. So a restored site hides data by the clock, although it deletes only by the
    /// date.
    pub(crate) fn visibility_cutoff_ms(&self, date: &ReplicatedSiteClock, clock_ms: u64) -> u64 {
        if date.trusted_life_number < self.life_number() {
            date.ms.max(date.to_date_ms(clock_ms))
        } else {
            date.now_ms(clock_ms)
        }
    }
}

impl WireMessage for SiteClockOrAuditTimelineRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 48;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SiteClockOrAuditTimelineRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [u8::from(matches!(self, Self::Trail(_)))]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if let Some(date) = &state.site_date.date {
            visit(&Self::Date(Extensible(date.clone())));
            visit(&Self::Trail(Extensible(state.site_date.audit_ages.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        match self {
            Self::Date(Extensible(date)) => state.site_date.date = Some(date),
            Self::Trail(Extensible(trail)) => state.site_date.audit_ages = trail,
        }
        Ok(())
    }
}
