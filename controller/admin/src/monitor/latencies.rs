//! Latency histograms in a form that controllers can send, add and subtract. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_cluster::metrics::{Histogram, LONG_LATENCY_BUCKETS};
use izar_history::distribution::{ValueHistogram, bucket_midpoint};
use serde::{Deserialize, Serialize};

/// The counts of a [`ValueHistogram`] of microseconds, by bucket. No count is zero.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencyBucketCounts(BTreeMap<u32, u64>);

/// The counts by the bounds of [`LONG_LATENCY_BUCKETS`], and beyond the last. Versions before 0.4.0 know only these.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CoarseLatencyCounts(Vec<u64>);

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

    pub(super) fn to_coarse(&self) -> CoarseLatencyCounts {
        let mut counts = vec![0; LONG_LATENCY_BUCKETS.len() + 1];
        for (&us, count) in &self.0 {
            counts[LONG_LATENCY_BUCKETS.partition_point(|bound| bound * 1e6 < f64::from(us))] +=
                count;
        }
        CoarseLatencyCounts(counts)
    }
}

impl CoarseLatencyCounts {
    /// Takes each time to be in the middle of its bucket.
    pub(super) fn estimate(&self) -> LatencyBucketCounts {
        let mut latencies = LatencyBucketCounts::default();
        let mut lower = 0.0;
        for (count, upper) in self.0.iter().zip(
            LONG_LATENCY_BUCKETS
                .iter()
                .chain(LONG_LATENCY_BUCKETS.last()),
        ) {
            latencies.record(Duration::from_secs_f64((lower + upper) / 2.0), *count);
            lower = *upper;
        }
        latencies
    }
}
