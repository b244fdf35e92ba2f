//! Measured times in a form that controllers can send, add and subtract. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_cluster::metrics::{Histogram, LONG};
use izar_history::distribution::{Distribution, bucket};
use serde::{Deserialize, Serialize};

/// The counts of a [`Distribution`] of microseconds, by bucket. None is zero.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Latencies(BTreeMap<u32, u64>);

/// The counts by the bounds of [`LONG`], and beyond the last. Versions before 0.4.0 know only these.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Coarse(Vec<u64>);

impl Latencies {
    pub fn of(histogram: &Histogram) -> Self {
        Self(histogram.buckets_us().into_iter().collect())
    }

    pub fn record(&mut self, time: Duration, count: u64) {
        if count > 0 {
            *self.0.entry(bucket(time.as_micros() as u64)).or_default() += count;
        }
    }

    pub fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// In seconds, within 3.2 %; `None` without any times.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut all = Distribution::default();
        for (&us, &count) in &self.0 {
            all.add(us.into(), count);
        }
        Some(all.quantile(share)? as f64 / 1e6)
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

    pub(super) fn coarse(&self) -> Coarse {
        let mut counts = vec![0; LONG.len() + 1];
        for (&us, count) in &self.0 {
            counts[LONG.partition_point(|bound| bound * 1e6 < f64::from(us))] += count;
        }
        Coarse(counts)
    }
}

impl Coarse {
    /// Takes each time to be in the middle of its bucket.
    pub(super) fn estimate(&self) -> Latencies {
        let mut latencies = Latencies::default();
        let mut lower = 0.0;
        for (count, upper) in self.0.iter().zip(LONG.iter().chain(LONG.last())) {
            latencies.record(Duration::from_secs_f64((lower + upper) / 2.0), *count);
            lower = *upper;
        }
        latencies
    }
}
