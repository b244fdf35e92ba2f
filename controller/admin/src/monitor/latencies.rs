//! Latency histograms in a form that controllers can send, add and subtract. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_cluster::metrics::Histogram;
use izar_history::distribution::{ValueHistogram, bucket_midpoint};
use serde::{Deserialize, Serialize};

/// The counts of a [`ValueHistogram`] of microseconds, by bucket. No count is zero.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencyBucketCounts(BTreeMap<u32, u64>);

impl LatencyBucketCounts {
    pub fn from_histogram(histogram: &Histogram) -> Self {
        Self(histogram.buckets_us().into_iter().collect())
    }

    pub fn record(&mut self, time: Duration, count: u64) {
        if count > 0 {
            *self
                .0
                .entry(bucket_midpoint(time.as_micros() as u64))
                .or_default() += count;
        }
    }

    pub fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// In seconds, within 3.2 %; `None` without any times.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let mut all = ValueHistogram::default();
        for (&us, &count) in &self.0 {
            all.add(us.into(), count);
        }
        Some(all.quantile(quantile)? as f64 / 1e6)
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (us, count) in &other.0 {
            *self.0.entry(*us).or_default() += count;
        }
    }

    pub(super) fn subtract(&mut self, before: &Self) {
        self.0.retain(|us, count| {
            *count = count.saturating_sub(before.0.get(us).copied().unwrap_or(0));
            *count > 0
        });
    }
}
