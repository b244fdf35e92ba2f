//! Hybrid logical time: wall-clock milliseconds that never run backwards and that order events
//! across nodes.
//!
//! Replicated state stores these times as data; only the node that proposes a command reads a
//! clock. Source: Kulkarni et al. 2014, "Logical Physical Clocks".

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;
use serde::{Deserialize, Serialize};

/// 48 bits of Unix milliseconds and a 16-bit counter, in one integer that sorts by time.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Hlc(pub u64);

impl Hlc {
    pub fn from_ms(ms: u64) -> Self {
        Self(ms << 16)
    }
    /// Unix time in milliseconds.
    pub fn ms(self) -> u64 {
        self.0 >> 16
    }
    /// Returns the smallest time that is later than `self` and not before the wall clock.
    pub fn next(self, wall_ms: u64) -> Self {
        Self((self.0 + 1).max(wall_ms << 16))
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.ms(), self.0 & 0xffff)
    }
}

/// Times further ahead of the wall clock than this are ignored. Otherwise one clock that runs ahead
/// would freeze everybody's time until the others have caught up.
const MAX_CLOCK_SKEW_MS: u64 = 5 * 60_000;
/// How long [`HybridClock::rate_time_ms`] can stand still.
const MAX_RATE_CLOCK_STANDSTILL_MS: u64 = 5_000;

/// Dates are counted from here, because a `jiff::Timestamp` ends a day before certificates that never expire.
const UNIX_EPOCH_DATETIME: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// A node's hybrid clock.
#[derive(Debug, Default)]
pub struct HybridClock {
    last: Mutex<Hlc>,
    /// How far this node's wall clock is behind the majority's, if it is far off; otherwise 0.
    behind_ms: AtomicI64,
}

impl HybridClock {
    /// Returns a time later than every one this clock has returned or seen, except those that were
    /// too far ahead.
    pub fn now(&self) -> Hlc {
        let mut last = self.last.lock().expect("no panic while the clock is held");
        let now_ms = self.wall_ms();
        let before = if last.ms() > now_ms + MAX_CLOCK_SKEW_MS {
            Hlc::default()
        } else {
            *last
        };
        *last = before.next(now_ms);
        *last
    }
    /// Milliseconds for measuring rates. Hybrid time evens out small differences between clocks, but
    /// stands still after it has seen one that is far ahead; then the wall clock is used instead.
    pub fn rate_time_ms(&self) -> u64 {
        let hybrid_ms = self.now().ms();
        let wall_ms = self.wall_ms();
        if hybrid_ms > wall_ms + MAX_RATE_CLOCK_STANDSTILL_MS {
            wall_ms
        } else {
            hybrid_ms
        }
    }

    /// Advances the clock past a timestamp from another node, unless that is too far ahead.
    pub fn observe(&self, other: Hlc) {
        let mut last = self.last.lock().expect("no panic while the clock is held");
        if other.ms() <= self.wall_ms() + MAX_CLOCK_SKEW_MS {
            *last = (*last).max(other);
        }
    }
    /// Corrects this node's clock if the majority disagrees with it. `ahead_ms`: how far the clock
    /// of each node that answered is ahead of this one's. `nodes`: the size of the group, this node
    /// included.
    pub fn align_with_majority(&self, ahead_ms: impl IntoIterator<Item = i64>, nodes: usize) {
        let is_far = |ms: &i64| ms.unsigned_abs() > MAX_CLOCK_SKEW_MS;
        let mut ahead_ms: Vec<i64> = ahead_ms.into_iter().filter(is_far).collect();
        ahead_ms.sort_unstable();
        let median = ahead_ms.get(ahead_ms.len() / 2).copied().unwrap_or(0);
        // Clocks that are wrong independently do not agree with each other, so agreement means they
        // are right.
        let agreeing = ahead_ms
            .iter()
            .filter(|ms| ms.abs_diff(median) <= MAX_CLOCK_SKEW_MS)
            .count();
        self.behind_ms
            .store(if agreeing > nodes / 2 { median } else { 0 }, Relaxed);
    }
    fn wall_ms(&self) -> u64 {
        wall_ms().saturating_add_signed(self.behind_ms.load(Relaxed))
    }
}

/// Unix time in milliseconds; 0 if the clock is set before 1970.
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

/// The date and time in UTC of a Unix time in milliseconds. Times after the year 9999 become its last moment.
pub fn utc_datetime(ms: u64) -> DateTime {
    UNIX_EPOCH_DATETIME.saturating_add(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_always_moves_forward() {
        let clock = HybridClock::default();
        let ahead = Hlc::from_ms(wall_ms() + 60_000);
        let first = clock.now();
        clock.observe(ahead);
        let second = clock.now();
        let third = clock.now();
        assert!(first < ahead && ahead < second && second < third);
        assert_eq!(ahead.next(5), Hlc(ahead.0 + 1));
    }

    #[test]
    fn a_clock_that_is_a_day_off_is_ignored_by_the_others_and_corrected_by_them() {
        const DAY_MS: u64 = 86_400_000;
        let near = |time: Hlc, ms: u64| time.ms().abs_diff(ms) < MAX_CLOCK_SKEW_MS;
        let clock = HybridClock::default();
        clock.observe(Hlc::from_ms(wall_ms() + DAY_MS));
        assert!(near(clock.now(), wall_ms()));
        for (others, ahead_ms) in [
            ([DAY_MS as i64, 3], 0),
            ([-(DAY_MS as i64); 2], -1),
            ([DAY_MS as i64; 2], 1),
        ] {
            clock.align_with_majority(others, 3);
            let right = wall_ms().saturating_add_signed(ahead_ms * DAY_MS as i64);
            assert!(near(clock.now(), right), "{others:?}");
            clock.observe(Hlc::from_ms(right + 60_000));
            assert!(clock.now() > Hlc::from_ms(right + 60_000), "{others:?}");
        }
        // One of the three nodes does not answer: no majority, so nothing is corrected.
        clock.align_with_majority([DAY_MS as i64], 3);
        assert!(near(clock.now(), wall_ms()));
    }

    #[test]
    fn every_time_has_a_date() {
        let date = |ms| utc_datetime(ms).strftime("%F %T").to_string();
        assert_eq!(date(1_709_210_096_999), "2024-02-29 12:34:56");
        assert_eq!(date(u64::MAX), "9999-12-31 23:59:59");
    }

    #[test]
    fn the_time_for_rates_ignores_a_clock_that_is_minutes_ahead() {
        let clock = HybridClock::default();
        clock.observe(Hlc::from_ms(wall_ms() + 120_000));
        assert!(clock.rate_time_ms() <= wall_ms());
    }
}
