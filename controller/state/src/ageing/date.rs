//! The time by which stored data ages, and the rule for trusting the clocks. Pure.
//!
//! It advances by elapsed time. It follows the majority's clock only as far as an adjustment or a
//! restart explains the difference. Both allowances are used up and refill within a day, so many small
//! jumps count like one large one.

use izar_common::planted::Bug;
use serde::{Deserialize, Serialize};

use super::DAY_MS;

/// The longest time between two ticks of a healthy site.
pub const TICK_MS: u64 = 60_000;
/// How far clocks may be adjusted in a day, and how far a proposer's clock may be from the date.
pub const TOLERANCE_MS: u64 = 5 * 60_000;
/// How long a site may be stopped in a day. Servers restart within it, and a wrong time zone exceeds it.
pub const STOP_MS: u64 = 30 * 60_000;
/// The most elapsed time that counts if no clock confirms it. A monotonic clock can jump, too.
const UNWITNESSED_MS: u64 = 3 * TICK_MS;

/// A site's date.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Date {
    /// Counts its changes, so that no period is added twice.
    pub version: u64,
    /// The time to which stored deadlines refer: Unix milliseconds, plus `skew_ms`.
    pub ms: u64,
    /// Not 0 once an operator has corrected the date without ageing the data. This spares rewriting
    /// every deadline.
    pub skew_ms: i64,
    /// What the majority's clocks showed at the last tick; `None` if there was no majority.
    pub clock_ms: Option<u64>,
    /// Whether that was plausible, or an operator has confirmed it.
    pub is_trusted: bool,
    /// The life of the cluster in which it was last trusted.
    pub trusted_life: u64,
    /// Whether time may have passed unmeasured since it was last trusted.
    pub has_gap: bool,
    /// What is used of [`TOLERANCE_MS`].
    pub adjusted_ms: i64,
    /// What is used of [`STOP_MS`].
    pub stopped_ms: u64,
    /// Until the first trusted tick, any clock up to this time is plausible.
    pub first_limit_ms: Option<u64>,
    /// The sum of all leaps, that is, of large steps of `ms`.
    pub leapt_ms: u64,
    /// The same for large steps of the calendar time, and `ms` after the last of those.
    pub lag_ms: u64,
    pub lag_since_ms: u64,
}

/// What a controller has measured since it saw a version of the date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tick {
    pub version: u64,
    /// By its monotonic clock.
    pub elapsed_ms: u64,
    /// Whether more time may have passed, because another process made that version.
    pub has_gap: bool,
    /// See [`Date::clock_ms`].
    pub clock_ms: Option<u64>,
}

/// An operator's statement that the clocks are right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    pub clock_ms: u64,
    /// No time has passed: the clocks were wrong before.
    pub keeps_ages: bool,
}

impl Date {
    /// The date of a site that has none yet. `written_ms` is known to have passed.
    pub fn first(written_ms: u64, limit_ms: u64) -> Self {
        Self {
            ms: written_ms,
            first_limit_ms: Some(limit_ms),
            trusted_life: 1,
            has_gap: true,
            ..Self::default()
        }
    }

    /// The date after a tick.
    pub fn ticked(&self, tick: Tick, life: u64) -> Self {
        let shown_ms = tick.clock_ms.map(|ms| self.skewed(ms));
        let has_run_from = |from_ms: u64| {
            let reached_ms = from_ms.saturating_add(tick.elapsed_ms);
            tick.clock_ms
                .is_some_and(|ms| ms + TOLERANCE_MS >= reached_ms)
        };
        let is_witnessed =
            has_run_from(self.calendar(self.ms)) || self.clock_ms.is_some_and(has_run_from);
        let elapsed_ms = match is_witnessed {
            true => tick.elapsed_ms,
            false => tick.elapsed_ms.min(UNWITNESSED_MS),
        };

        let mut next = self.clone();
        next.clock_ms = tick.clock_ms;
        next.has_gap |= tick.has_gap || elapsed_ms < tick.elapsed_ms;
        next.pass(elapsed_ms);
        match shown_ms {
            Some(shown_ms) if next.allow(shown_ms) || Bug::TrustsLeadersClock.is_planted() => {
                next.trust(shown_ms, life)
            }
            _ => next.is_trusted = false,
        }
        next.following(self)
    }

    /// The date after a confirmation. Data never becomes younger, so an earlier date keeps its ages.
    pub fn confirmed(&self, confirmation: Confirmation, life: u64) -> Self {
        let clock_ms = confirmation.clock_ms;
        let mut next = self.clone();
        if confirmation.keeps_ages || self.skewed(clock_ms) < self.ms {
            next.skew_ms = difference(self.ms, clock_ms);
        }
        next.clock_ms = Some(clock_ms);
        next.adjusted_ms = 0;
        next.stopped_ms = 0;
        next.trust(next.skewed(clock_ms), life);
        next.following(self)
    }

    /// Whether a clock agrees with a trusted date.
    pub fn accepts(&self, clock_ms: u64) -> bool {
        self.is_trusted && self.skewed(clock_ms).abs_diff(self.ms) <= TOLERANCE_MS
    }

    /// The present, for someone with this clock. If that is wrong, the result is rather too early.
    pub fn now_ms(&self, clock_ms: u64) -> u64 {
        match self.accepts(clock_ms) {
            true => self.skewed(clock_ms),
            false => self.ms,
        }
    }

    /// The same for computing a deadline: rather too late.
    pub fn stamp_ms(&self, clock_ms: u64) -> u64 {
        match self.accepts(clock_ms) {
            true => self.skewed(clock_ms),
            false => self.ms + TICK_MS,
        }
    }

    /// Sets a time back, so that what was stored just before a leap still lasts for `lifetime_ms`.
    pub fn lagging(&self, ms: u64, lifetime_ms: u64) -> u64 {
        match self.ms < self.lag_since_ms + lifetime_ms {
            true => ms.saturating_sub(self.lag_ms),
            false => ms,
        }
    }

    /// Converts a stored deadline to Unix milliseconds.
    pub fn calendar(&self, ms: u64) -> u64 {
        ms.saturating_add_signed(-self.skew_ms)
    }

    /// Undoes [`Date::calendar`].
    pub fn skewed(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add_signed(self.skew_ms)
    }

    fn pass(&mut self, elapsed_ms: u64) {
        self.ms += elapsed_ms;
        let refill = |allowance_ms: u64| elapsed_ms / (DAY_MS / allowance_ms);
        self.stopped_ms = self.stopped_ms.saturating_sub(refill(STOP_MS));
        let most = refill(TOLERANCE_MS).cast_signed();
        self.adjusted_ms -= self.adjusted_ms.clamp(-most, most);
    }

    /// Takes the difference to a clock from the allowances. Returns false if they are too small.
    fn allow(&mut self, shown_ms: u64) -> bool {
        if self.first_limit_ms.is_some_and(|limit| shown_ms <= limit) {
            return true;
        }
        // A clock that goes back may undo what was taken for a stop.
        let least = -self.stopped_ms.cast_signed();
        let most = match self.has_gap {
            true => difference(STOP_MS + TICK_MS, self.stopped_ms),
            false => 0,
        };
        let ahead_ms = difference(shown_ms, self.ms);
        let stop_ms = ahead_ms.clamp(least, most);
        let adjusted_ms = self.adjusted_ms + ahead_ms - stop_ms;
        if adjusted_ms.unsigned_abs() > TOLERANCE_MS {
            return false;
        }

        // Every restart loses the time since the last tick, so that part is free.
        let charged_ms = stop_ms - stop_ms.clamp(0, TICK_MS.cast_signed());
        self.stopped_ms = self.stopped_ms.saturating_add_signed(charged_ms);
        self.adjusted_ms = adjusted_ms;
        true
    }

    fn trust(&mut self, ms: u64, life: u64) {
        self.ms = ms;
        self.is_trusted = true;
        self.trusted_life = life;
        self.has_gap = false;
        self.first_limit_ms = None;
    }

    /// Numbers this date as the successor of `before`, and notes a leap between them.
    fn following(mut self, before: &Self) -> Self {
        self.version = before.version + 1;
        // Nothing is stored under the estimate with which a date begins.
        let leap = |from: u64, to: u64| {
            (before.version > 0 && to > from + TOLERANCE_MS).then(|| to - from)
        };
        self.leapt_ms += leap(before.ms, self.ms).unwrap_or(0);
        if let Some(ms) = leap(before.calendar(before.ms), self.calendar(self.ms)) {
            self.lag_ms += ms;
            self.lag_since_ms = self.ms;
        }
        self
    }
}

fn difference(ms: u64, other_ms: u64) -> i64 {
    ms.wrapping_sub(other_ms).cast_signed()
}
