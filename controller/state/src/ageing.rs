//! Keeps wrong clocks from deciding how long data is stored.
//!
//! From feature level 3 on, a site has a replicated [`Date`]. Deadlines are computed from it and compared
//! with it, whatever the clock of a command's proposer shows. Without one, commands use that clock, as
//! they did in version 0.2.0. Keys, signatures, quota days and the times in records always go by the clock.

mod date;
mod provisional;
mod trail;

use izar_common::clock::Hlc;
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::{Event, State};
pub use date::{Confirmation, Date, STOP_MS, TICK_MS, TOLERANCE_MS, Tick};
pub(crate) use provisional::Provisional;
pub use trail::{TrailAges, TrailExpiry, TrailStart};

pub(crate) const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// A command about the date, or about the age of the audit trail. One that is outdated has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Gives the site its date. The trail lacks its first `unrecorded` records already.
    Begin {
        date: Tagged<Date>,
        unrecorded: u64,
    },
    Tick(Tagged<Tick>),
    Confirm(Tagged<Confirmation>),
    ExpireTrail(Tagged<TrailExpiry>),
    /// Ends an audit segment whose first record is dated in the future.
    BeginSegment,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Ageing {
    pub date: Option<Date>,
    trail: TrailAges,
    /// This controller's own date, below level 3. It is not replicated, so no command may read it.
    local: Option<Date>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Stored {
    Date(Tagged<Date>),
    Trail(Tagged<TrailAges>),
}

/// The times by which closed turns are remembered for repeated requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TurnTimes {
    /// When a turn that closes now counts as closed.
    pub closed: Hlc,
    /// What older ones are compared with.
    pub now: Hlc,
}

impl Order {
    /// Whether the other site sees nothing of it that needs its feature level.
    pub fn is_local(&self) -> bool {
        !matches!(self, Self::ExpireTrail(_) | Self::BeginSegment)
    }
}

impl Ageing {
    /// For the record of a confirmation.
    pub(crate) fn describe(&self) -> Value {
        json!(self.date.as_ref().map(|date| json!({
            "date_ms": date.calendar(date.ms), "confirmed": date.is_trusted, "skew_ms": date.skew_ms,
        })))
    }

    /// The time from which the deadlines of this step are computed.
    pub(crate) fn stamp_ms(&self, step: &Step) -> u64 {
        let date = self.date.as_ref();
        date.map_or(step.at.ms(), |date| date.stamp_ms(step.at.ms()))
    }

    /// Replaces a time with the date if they disagree.
    pub(crate) fn plausible(&self, at: Hlc) -> Hlc {
        match &self.date {
            Some(date) if !date.accepts(at.ms()) => {
                Hlc::from_ms(date.calendar(date.stamp_ms(at.ms())))
            }
            _ => at,
        }
    }

    /// Like [`State::not_ahead`], in Unix milliseconds. A time in the future becomes that of the last tick.
    pub(crate) fn not_ahead_ms(&self, ms: u64) -> u64 {
        match &self.date {
            Some(date) if date.is_trusted && date.skewed(ms) > date.ms + TOLERANCE_MS => {
                date.calendar(date.ms)
            }
            _ => ms,
        }
    }

    pub(crate) fn turn_times(&self, at: Hlc) -> TurnTimes {
        let now = |date: &Date| Hlc::from_ms(date.calendar(date.lagging(date.ms, DAY_MS)));
        TurnTimes {
            closed: self.plausible(at),
            now: self.date.as_ref().map_or(at, now),
        }
    }
}

/// For readers.
impl State {
    /// The replicated date, or else this controller's own.
    pub fn date(&self) -> Option<&Date> {
        self.ageing.date.as_ref().or(self.ageing.local.as_ref())
    }

    pub fn has_replicated_date(&self) -> bool {
        self.ageing.date.is_some()
    }

    /// Replaces this controller's own date, unless that has changed meanwhile.
    pub fn set_local_date(&mut self, date: Date) {
        let local = &mut self.ageing.local;
        if local.as_ref().is_none_or(|old| old.version < date.version) {
            *local = Some(date);
        }
    }

    /// When something begins that lasts for up to a day or so, in Unix milliseconds.
    pub fn start_ms(&self, clock_ms: u64) -> u64 {
        let start = |date: &Date| date.calendar(date.stamp_ms(clock_ms));
        self.date().map_or(clock_ms, start)
    }

    /// Whether a deadline that was computed from [`State::start_ms`] has passed.
    pub fn has_passed(&self, deadline_ms: u64, clock_ms: u64) -> bool {
        let now = |date: &Date| date.calendar(date.lagging(date.now_ms(clock_ms), DAY_MS));
        deadline_ms <= self.date().map_or(clock_ms, now)
    }
}

/// For commands.
impl State {
    /// Returns whether the order set the date. Legal holds keep the trail from `held_since_ms` on.
    pub(crate) fn run_ageing_order(
        &mut self,
        step: &mut Step,
        order: &Order,
        held_since_ms: Option<u64>,
    ) -> bool {
        let life = self.incarnation();
        let next = match (order, &self.ageing.date) {
            (Order::Begin { date, unrecorded }, None) => {
                self.ageing.trail.start.unrecorded = *unrecorded;
                date.0.clone()
            }
            (Order::Tick(tick), Some(date)) if tick.version == date.version => {
                date.ticked(tick.0, life)
            }
            (Order::Confirm(confirmation), Some(date)) if !date.is_trusted => {
                date.confirmed(confirmation.0, life)
            }
            (Order::ExpireTrail(expiry), Some(_)) => {
                self.expire_trail(step, expiry, held_since_ms);
                return false;
            }
            (Order::BeginSegment, _) => {
                self.audit(step, Event::SegmentBegun);
                return false;
            }
            _ => return false,
        };

        let seq = self.audit_seq();
        let Ageing { date, trail, .. } = &mut self.ageing;
        if trail.follow(date.as_ref().unwrap_or(&next), &next, seq) {
            step.save(&Stored::Trail(Tagged(trail.clone())));
        }
        step.save(&Stored::Date(Tagged(next.clone())));
        *date = Some(next);
        true
    }

    /// Lowers a time that a trusted date shows to be in the future.
    pub fn not_ahead(&self, time: Hlc) -> Hlc {
        match &self.ageing.date {
            Some(date) if date.is_trusted && date.skewed(time.ms()) > date.ms => {
                self.ageing.plausible(time)
            }
            _ => time,
        }
    }

    /// Converts a deadline from a tenant's backup; `None` if it has passed.
    pub(crate) fn imported_deadline_ms(&self, step: &Step, unix_ms: u64) -> Option<u64> {
        let (deadline_ms, now_ms) = match &self.ageing.date {
            Some(date) => (date.skewed(unix_ms), self.hidden_by_ms(date, step.at.ms())),
            None => (unix_ms, step.at.ms()),
        };
        (deadline_ms > now_ms).then_some(deadline_ms)
    }

    /// An old backup can hold erased conversations whose records of erasure have expired since. So a
    /// restored site hides by the clock, although it deletes only by the date.
    pub(crate) fn hidden_by_ms(&self, date: &Date, clock_ms: u64) -> u64 {
        match date.trusted_life < self.incarnation() {
            true => date.ms.max(date.skewed(clock_ms)),
            false => date.now_ms(clock_ms),
        }
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 48;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [u8::from(matches!(self, Self::Trail(_)))]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        if let Some(date) = &state.ageing.date {
            visit(&Self::Date(Tagged(date.clone())));
            visit(&Self::Trail(Tagged(state.ageing.trail.clone())));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        match self {
            Self::Date(Tagged(date)) => state.ageing.date = Some(date),
            Self::Trail(Tagged(trail)) => state.ageing.trail = trail,
        }
        Ok(())
    }
}
