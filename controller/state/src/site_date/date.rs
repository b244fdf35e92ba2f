//! The site's date, which decides when stored data expires, and the rule for trusting the clocks. Pure.
//!
//! The date advances by elapsed time. It follows the majority's clock only as far as a clock adjustment or a restart
//! explains the difference. Both allowances are used up and refill within a day, so many small jumps count like one
//! large one.

use izar_common::planted_bugs::PlantedBug;
use serde::{Deserialize, Serialize};

use super::DAY_MS;

/// The longest time between two ticks of a healthy site.
pub const MAX_SITE_CLOCK_TICK_INTERVAL_MS: u64 = 60_000;
/// How far clocks may be adjusted in a day, and how far a proposer's clock may be from the date.
pub const CLOCK_TOLERANCE_MS: u64 = 5 * 60_000;
/// How long a site may be down in a day. Servers restart within it, and a wrong time zone exceeds it.
pub const DAILY_DOWNTIME_ALLOWANCE_MS: u64 = 30 * 60_000;
/// The most elapsed time that counts if no wall clock confirms it. A monotonic clock can jump, too.
const MAX_UNCONFIRMED_CLOCK_ADVANCE_MS: u64 = 3 * MAX_SITE_CLOCK_TICK_INTERVAL_MS;

/// The replicated time by which a site's data expires. It follows the clocks only while they are plausible.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicatedSiteClock {
    /// Counts its changes, so that no period is added twice.
    pub version: u64,
    /// The time to which stored deadlines refer: Unix milliseconds, plus `skew_ms`.
    pub ms: u64,
    /// Not 0 once an operator has corrected the date without making the data older. This avoids rewriting every
    /// deadline.
    pub skew_ms: i64,
    /// What the majority's clocks showed at the last tick; `None` if there was no majority.
    pub clock_ms: Option<u64>,
    /// Whether `clock_ms` was plausible, or an operator has confirmed it.
    pub is_trusted: bool,
    /// The life of the cluster in which it was last trusted.
    #[serde(rename = "trusted_life")]
    pub trusted_life_number: u64,
    /// Whether time may have passed unmeasured since it was last trusted.
    pub has_gap: bool,
    /// The used part of [`CLOCK_TOLERANCE_MS`].
    pub adjusted_ms: i64,
    /// The used part of [`DAILY_DOWNTIME_ALLOWANCE_MS`].
    pub stopped_ms: u64,
    /// Until the first trusted tick, any clock up to this time is plausible.
    pub first_limit_ms: Option<u64>,
    /// The sum of all clock jumps, that is, of large steps of `ms`.
    pub leapt_ms: u64,
    /// The sum of all large steps of the Unix time. `lag_since_ms` is `ms` after the last of those.
    pub lag_ms: u64,
    pub lag_since_ms: u64,
}

/// What a controller has measured since it saw a version of the date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteClockTick {
    pub version: u64,
    /// The time since then, by the controller's monotonic clock.
    pub elapsed_ms: u64,
    /// Whether more time may have passed, because another process made that version.
    pub has_gap: bool,
    /// See [`ReplicatedSiteClock::clock_ms`].
    pub clock_ms: Option<u64>,
}

/// An operator's statement that the clocks are right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockConfirmation {
    pub clock_ms: u64,
    /// Whether stored data keeps its age: no time has passed, and the clocks were wrong before.
    pub keeps_ages: bool,
}

impl ReplicatedSiteClock {
    /// The date of a site that has none yet. `written_ms` is known to have passed.
    pub fn initial(written_ms: u64, limit_ms: u64) -> Self {
        Self {
            ms: written_ms,
            first_limit_ms: Some(limit_ms),
            trusted_life_number: 1,
            has_gap: true,
            ..Self::default()
        }
    }

    /// The date after a tick.
    pub fn after_tick(&self, tick: SiteClockTick, life_number: u64) -> Self {
        let clock_date_ms = tick.clock_ms.map(|ms| self.to_date_ms(ms));
        let has_run_from = |from_ms: u64| {
            let reached_ms = from_ms.saturating_add(tick.elapsed_ms);
            tick.clock_ms
                .is_some_and(|ms| ms + CLOCK_TOLERANCE_MS >= reached_ms)
        };
        let is_confirmed =
            has_run_from(self.to_unix_ms(self.ms)) || self.clock_ms.is_some_and(has_run_from);
        let elapsed_ms = if is_confirmed {
            tick.elapsed_ms
        } else {
            tick.elapsed_ms.min(MAX_UNCONFIRMED_CLOCK_ADVANCE_MS)
        };

        let mut next = self.clone();
        next.clock_ms = tick.clock_ms;
        next.has_gap |= tick.has_gap || elapsed_ms < tick.elapsed_ms;
        next.advance(elapsed_ms);
        match clock_date_ms {
            Some(clock_date_ms)
                if next.charge_allowances(clock_date_ms)
                    || PlantedBug::TrustsLeadersClock.is_planted() =>
            {
                next.trust(clock_date_ms, life_number)
            }
            _ => next.is_trusted = false,
        }
        next.into_successor_of(self)
    }

    /// The date after a confirmation. Data never becomes younger, so an earlier date keeps its ages.
    pub fn after_confirmation(&self, confirmation: ClockConfirmation, life_number: u64) -> Self {
        let clock_ms = confirmation.clock_ms;
        let mut next = self.clone();
        if confirmation.keeps_ages || self.to_date_ms(clock_ms) < self.ms {
            next.skew_ms = signed_difference(self.ms, clock_ms);
        }
        next.clock_ms = Some(clock_ms);
        next.adjusted_ms = 0;
        next.stopped_ms = 0;
        next.trust(next.to_date_ms(clock_ms), life_number);
        next.into_successor_of(self)
    }

    /// Whether a clock agrees with a trusted date.
    pub fn agrees_with_clock(&self, clock_ms: u64) -> bool {
        self.is_trusted && self.to_date_ms(clock_ms).abs_diff(self.ms) <= CLOCK_TOLERANCE_MS
    }

    /// The current time for a caller with this clock. If the clock is wrong, the result errs on the early side.
    pub fn now_ms(&self, clock_ms: u64) -> u64 {
        if self.agrees_with_clock(clock_ms) {
            self.to_date_ms(clock_ms)
        } else {
            self.ms
        }
    }

    /// Like `now_ms`, for computing a deadline: the result errs on the late side.
    pub fn deadline_base_ms(&self, clock_ms: u64) -> u64 {
        if self.agrees_with_clock(clock_ms) {
            self.to_date_ms(clock_ms)
        } else {
            self.ms + MAX_SITE_CLOCK_TICK_INTERVAL_MS
        }
    }

    /// Sets a time back, so that what was stored just before a clock jump still lasts for `lifetime_ms`.
    pub fn without_recent_jumps(&self, ms: u64, lifetime_ms: u64) -> u64 {
        if self.ms < self.lag_since_ms + lifetime_ms {
            ms.saturating_sub(self.lag_ms)
        } else {
            ms
        }
    }

    /// Converts a stored deadline to Unix milliseconds.
    pub fn to_unix_ms(&self, ms: u64) -> u64 {
        ms.saturating_add_signed(-self.skew_ms)
    }

    /// Undoes [`ReplicatedSiteClock::to_unix_ms`].
    pub fn to_date_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add_signed(self.skew_ms)
    }

    fn advance(&mut self, elapsed_ms: u64) {
        self.ms += elapsed_ms;
        let refill = |allowance_ms: u64| elapsed_ms / (DAY_MS / allowance_ms);
        self.stopped_ms = self
            .stopped_ms
            .saturating_sub(refill(DAILY_DOWNTIME_ALLOWANCE_MS));
        let max_refill_ms = refill(CLOCK_TOLERANCE_MS).cast_signed();
        self.adjusted_ms -= self.adjusted_ms.clamp(-max_refill_ms, max_refill_ms);
    }

    /// Charges the difference between the date and a clock to the allowances. Returns false if they are too small.
    fn charge_allowances(&mut self, clock_date_ms: u64) -> bool {
        if self
            .first_limit_ms
            .is_some_and(|limit| clock_date_ms <= limit)
        {
            return true;
        }
        // A clock that goes back may undo what was charged as downtime.
        let min_downtime_ms = -self.stopped_ms.cast_signed();
        let max_downtime_ms = if self.has_gap {
            signed_difference(
                DAILY_DOWNTIME_ALLOWANCE_MS + MAX_SITE_CLOCK_TICK_INTERVAL_MS,
                self.stopped_ms,
            )
        } else {
            0
        };
        let ahead_ms = signed_difference(clock_date_ms, self.ms);
        let downtime_ms = ahead_ms.clamp(min_downtime_ms, max_downtime_ms);
        let adjusted_ms = self.adjusted_ms + ahead_ms - downtime_ms;
        if adjusted_ms.unsigned_abs() > CLOCK_TOLERANCE_MS {
            return false;
        }

        // Every restart loses the time since the last tick, so that part is free.
        let charged_ms =
            downtime_ms - downtime_ms.clamp(0, MAX_SITE_CLOCK_TICK_INTERVAL_MS.cast_signed());
        self.stopped_ms = self.stopped_ms.saturating_add_signed(charged_ms);
        self.adjusted_ms = adjusted_ms;
        true
    }

    fn trust(&mut self, ms: u64, life_number: u64) {
        self.ms = ms;
        self.is_trusted = true;
        self.trusted_life_number = life_number;
        self.has_gap = false;
        self.first_limit_ms = None;
    }

    /// Numbers this date as the successor of `before`, and records a clock jump between them.
    fn into_successor_of(mut self, before: &Self) -> Self {
        self.version = before.version + 1;
        // Nothing is stored under the estimate with which a date begins.
        let jump = |from: u64, to: u64| {
            (before.version > 0 && to > from + CLOCK_TOLERANCE_MS).then(|| to - from)
        };
        self.leapt_ms += jump(before.ms, self.ms).unwrap_or(0);
        if let Some(ms) = jump(before.to_unix_ms(before.ms), self.to_unix_ms(self.ms)) {
            self.lag_ms += ms;
            self.lag_since_ms = self.ms;
        }
        self
    }
}

fn signed_difference(ms: u64, other_ms: u64) -> i64 {
    ms.wrapping_sub(other_ms).cast_signed()
}
