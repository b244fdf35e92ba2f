//! Tells failures that recur from single ones. Pure.
//!
//! A crash loop looks healthy between its crashes, so its condition never holds for long. After a few
//! failures in a row, the pauses between them count as failing too. The subject has recovered once it
//! has worked several times as long as in those pauses, so a fast loop also resolves fast.

use std::collections::VecDeque;

/// This many failures in a row recur. One bad request or one rolling restart causes fewer.
const FAILURES: u32 = 4;
/// Working for this long ends any streak.
const STABLE_MS: u64 = 300_000;
/// The pauses that are remembered. With fewer, a random long one would often pass for a recovery.
const PAUSES: usize = 8;

/// The recent failures of one subject.
#[derive(Debug, Clone, Default)]
pub struct Streak {
    pub failures: u32,
    /// The reason of the latest failure that had one.
    pub detail: String,
    /// For how long it worked before each of the latest failures.
    pauses_ms: VecDeque<u64>,
    /// When it was last not seen working.
    failing_ms: u64,
    is_working: bool,
}

impl Streak {
    /// Notes that it fails. That is a further failure if it has worked or restarted meanwhile.
    pub fn fail(&mut self, has_restarted: bool, now_ms: u64) {
        if self.failures == 0 {
            self.failures = 1;
        } else if self.is_working || has_restarted {
            self.failures = self.failures.saturating_add(1);
            self.pauses_ms.push_front(self.working_for_ms(now_ms));
            self.pauses_ms.truncate(PAUSES);
        }
        self.is_working = false;
        self.failing_ms = now_ms;
    }

    /// Notes that there is no data, as while a worker loads.
    pub fn wait(&mut self, now_ms: u64) {
        if !self.is_working {
            self.failing_ms = now_ms;
        }
    }

    /// Notes that it works.
    pub fn work(&mut self, now_ms: u64) {
        self.is_working = true;
        // The clock may have gone back.
        self.failing_ms = self.failing_ms.min(now_ms);
    }

    /// Whether the next failure must be expected.
    pub fn recurs(&self, now_ms: u64) -> bool {
        // The longest pause may only separate an unrelated failure from a short burst.
        let longest_ms = self.pauses_ms.iter().max().unwrap_or(&0);
        let expected_ms = self.pauses_ms.iter().sum::<u64>() - longest_ms;
        self.failures >= FAILURES && self.working_for_ms(now_ms) <= expected_ms
    }

    pub fn is_over(&self, now_ms: u64) -> bool {
        self.working_for_ms(now_ms) >= STABLE_MS
    }

    fn working_for_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.failing_ms)
    }
}
