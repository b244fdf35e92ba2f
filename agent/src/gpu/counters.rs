//! Deltas of monotonic counters, and event counts over a sliding time window. Pure.

use std::collections::VecDeque;

use super::limits::GpuErrorRateThreshold;

/// A window is divided into this many buckets, which bounds its memory: whole buckets expire.
const ERROR_RATE_WINDOW_BUCKETS: u64 = 60;

/// Counts events within the time span of a threshold.
#[derive(Debug, Clone)]
pub struct SlidingWindowCounter {
    threshold: GpuErrorRateThreshold,
    buckets: VecDeque<SlidingWindowBucket>,
}

/// The events of one part of the window.
#[derive(Debug, Clone)]
struct SlidingWindowBucket {
    start_ms: u64,
    count: u64,
}

impl SlidingWindowCounter {
    pub fn new(threshold: GpuErrorRateThreshold) -> Self {
        Self {
            threshold,
            buckets: VecDeque::new(),
        }
    }

    /// Adds `n` events.
    pub fn add(&mut self, now_ms: u64, n: u64) {
        if n == 0 {
            return;
        }
        let bucket_ms = (self.threshold.window_ms / ERROR_RATE_WINDOW_BUCKETS).max(1);
        match self.buckets.back_mut() {
            Some(bucket) if now_ms.saturating_sub(bucket.start_ms) < bucket_ms => {
                bucket.count = bucket.count.saturating_add(n)
            }
            _ => self.buckets.push_back(SlidingWindowBucket {
                start_ms: now_ms,
                count: n,
            }),
        }
        self.expire_buckets(now_ms);
    }

    fn expire_buckets(&mut self, now_ms: u64) {
        while self.buckets.front().is_some_and(|bucket| {
            now_ms.saturating_sub(bucket.start_ms) >= self.threshold.window_ms
        }) {
            self.buckets.pop_front();
        }
    }

    /// Returns the number of events in the window if it reaches the threshold.
    pub fn total_at_threshold(&mut self, now_ms: u64) -> Option<u64> {
        let total = self.total(now_ms);
        (total >= self.threshold.count).then_some(total)
    }

    /// Returns the number of events in the window.
    pub fn total(&mut self, now_ms: u64) -> u64 {
        self.expire_buckets(now_ms);
        self.buckets
            .iter()
            .fold(0_u64, |sum, bucket| sum.saturating_add(bucket.count))
    }
}

/// The last value of one of the driver's counters.
#[derive(Debug, Clone, Default)]
pub struct GpuCounterBaseline(Option<u64>);

impl GpuCounterBaseline {
    /// Returns by how much the counter has grown. Returns 0 for the first value, for a lower one
    /// (the driver was reloaded), and if the driver gives none.
    pub fn advance(&mut self, value: Option<u64>) -> u64 {
        let Some(value) = value else { return 0 };
        let before = self.0.replace(value);
        before.map_or(0, |before| value.saturating_sub(before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_counter_returns_only_growth() {
        let mut counter = GpuCounterBaseline::default();
        let values = [
            Some(70),
            Some(70),
            Some(73),
            None,
            Some(74),
            Some(2),
            Some(4),
        ];
        assert_eq!(
            values.map(|value| counter.advance(value)),
            [0, 0, 3, 0, 1, 0, 2]
        );
    }

    proptest! {
        #[test]
        fn a_window_counts_its_time_span_to_within_a_bucket(events in prop::collection::vec((0..400_u64, 0..5_u64), 1..120)) {
            let threshold = GpuErrorRateThreshold { count: 1, window_ms: 6_000 };
            let mut window = SlidingWindowCounter::new(threshold);
            let mut now = 0;
            let mut seen = Vec::new();
            for (pause, n) in events {
                now += pause;
                window.add(now, n);
                seen.push((now, n));
                let within = |span: u64| seen.iter().filter(|(at, _)| now - at < span).map(|(_, n)| n).sum::<u64>();
                let total = window.total_at_threshold(now).unwrap_or(0);
                // A bucket may have started up to one bucket's length before the events it counts.
                prop_assert!(total <= within(threshold.window_ms) && total >= within(threshold.window_ms - threshold.window_ms / ERROR_RATE_WINDOW_BUCKETS));
                prop_assert!(window.buckets.len() as u64 <= ERROR_RATE_WINDOW_BUCKETS + 1);
            }
        }
    }
}
