//! Detects flapping: distinguishes recurring failures from single ones. Pure.
//!
//! A crash loop looks healthy between its crashes, so its condition never holds for long. After a few failures in a
//! row, the healthy gaps between them count as failing too. The subject has recovered once it has worked several times
//! as long as in those gaps, so a fast loop also resolves fast.

use std::collections::VecDeque;

/// This many failures in a row count as recurring. One bad request or one rolling restart causes fewer.
const MIN_RECURRING_FAILURES: u32 = 4;
/// Working for this long ends any streak.
const FAILURE_STREAK_RESET_AFTER_MS: u64 = 300_000;
/// How many gaps between failures are remembered. With fewer, a random long one would often pass for a recovery.
const FAILURE_STREAK_INTERVALS_KEPT: usize = 8;

/// The recent failures of one subject.
#[derive(Debug, Clone, Default)]
pub struct FailureStreak {
    pub failures: u32,
    /// The reason of the latest failure that had one.
    pub detail: String,
    /// For how long the subject worked before each of the latest failures.
    gaps_ms: VecDeque<u64>,
    /// When the subject was last not seen working.
    last_failing_ms: u64,
    is_working: bool,
}

impl FailureStreak {
    /// Records that the subject fails. That is a further failure if it has worked or restarted meanwhile.
    pub fn record_failure(&mut self, has_restarted: bool, now_ms: u64) {
        if self.failures == 0 {
            self.failures = 1;
        } else if self.is_working || has_restarted {
            self.failures = self.failures.saturating_add(1);
            self.gaps_ms.push_front(self.working_for_ms(now_ms));
            self.gaps_ms.truncate(FAILURE_STREAK_INTERVALS_KEPT);
        }
        self.is_working = false;
        self.last_failing_ms = now_ms;
    }

    /// Records that there is no data, as while a worker loads.
    pub fn record_no_data(&mut self, now_ms: u64) {
        if !self.is_working {
            self.last_failing_ms = now_ms;
        }
    }

    /// Records that the subject works.
    pub fn record_success(&mut self, now_ms: u64) {
        self.is_working = true;
        // The clock may have gone back.
        self.last_failing_ms = self.last_failing_ms.min(now_ms);
    }

    /// Whether the next failure must be expected.
    pub fn is_recurring(&self, now_ms: u64) -> bool {
        // The longest gap may only separate an unrelated failure from a short burst.
        let longest_ms = self.gaps_ms.iter().max().unwrap_or(&0);
        let expected_ms = self.gaps_ms.iter().sum::<u64>() - longest_ms;
        self.failures >= MIN_RECURRING_FAILURES && self.working_for_ms(now_ms) <= expected_ms
    }

    pub fn is_over(&self, now_ms: u64) -> bool {
        self.working_for_ms(now_ms) >= FAILURE_STREAK_RESET_AFTER_MS
    }

    fn working_for_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_failing_ms)
    }
}
