//! Counters, gauges, histograms, and metrics whose values a callback reads at each scrape.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use izar_history::distribution::ValueHistogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric, counter, gauge};

/// A number that only grows. Clones count together, as with everything here.
#[derive(Debug, Clone, Default)]
pub struct Counter(counter::Counter);

impl Counter {
    pub fn add(&self, n: u64) {
        self.0.inc_by(n);
    }

    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

impl EncodeMetric for Counter {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl TypedMetric for Counter {
    const TYPE: MetricType = MetricType::Counter;
}

/// How many of something exist now.
#[derive(Debug, Clone, Default)]
pub struct Gauge(gauge::Gauge);

impl Gauge {
    /// Counts one more until the guard is dropped.
    pub fn track(&self) -> GaugeGuard {
        self.0.inc();
        GaugeGuard(self.clone())
    }

    pub fn get(&self) -> i64 {
        self.0.get()
    }
}

impl EncodeMetric for Gauge {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Decrements its [`Gauge`] when it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.0.dec();
    }
}

/// Counts durations by upper bounds.
///
/// The library's own histogram takes a lock for each observation. This one is made of atomic
/// counters, because every token of every stream is observed.
#[derive(Debug, Clone)]
pub struct Histogram(Arc<DurationHistogramState>);

#[derive(Debug)]
struct DurationHistogramState {
    bounds: &'static [f64],
    /// One for each bound, and one for longer durations.
    counts: Box<[AtomicU64]>,
    sum_ns: AtomicU64,
    /// The same durations in microseconds, if Izar itself shows their quantiles.
    distribution: Option<Mutex<ValueHistogram>>,
}

impl Histogram {
    /// `bounds` are seconds, in ascending order.
    pub fn new(bounds: &'static [f64]) -> Self {
        Self::build(bounds, None)
    }

    /// Also keeps [`Histogram::buckets_us`], for which each observation takes a lock.
    pub fn with_quantiles(bounds: &'static [f64]) -> Self {
        Self::build(bounds, Some(Mutex::default()))
    }

    fn build(bounds: &'static [f64], distribution: Option<Mutex<ValueHistogram>>) -> Self {
        Self(Arc::new(DurationHistogramState {
            distribution,
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum_ns: AtomicU64::new(0),
        }))
    }

    pub fn observe(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let at = self.0.bounds.partition_point(|bound| *bound < seconds);
        self.0.counts[at].fetch_add(1, Relaxed);
        self.0.sum_ns.fetch_add(duration.as_nanos() as u64, Relaxed);
        if let Some(mut distribution) = self.distribution() {
            distribution.add(duration.as_micros() as u64, 1);
        }
    }

    /// See [`ValueHistogram::buckets`].
    pub fn buckets_us(&self) -> Vec<(u32, u64)> {
        self.distribution()
            .map_or_else(Vec::new, |distribution| distribution.buckets())
    }

    pub fn count(&self) -> u64 {
        self.0.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    fn distribution(&self) -> Option<MutexGuard<'_, ValueHistogram>> {
        let guard = self.0.distribution.as_ref()?.lock();
        Some(guard.expect("no panic while the distribution is held"))
    }
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = self.0.bounds.iter().copied().chain([f64::INFINITY]);
        let counts = self.0.counts.iter().map(|count| count.load(Relaxed));
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = self.0.sum_ns.load(Relaxed) as f64 / 1e9;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

/// Whether a value from a callback only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
}

/// What a callback calls with each set of labels and its value.
pub type MetricSampleSink<'a> = &'a mut dyn FnMut(&[(&str, &str)], f64);

/// A metric whose values `read` returns at each scrape.
pub(super) struct CallbackMetric<F> {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    read: F,
}

impl<F> CallbackMetric<F> {
    pub fn new(name: &'static str, help: &'static str, kind: MetricKind, read: F) -> Self {
        // The encoder adds `_total` to the name of every counter. Counters of NVIDIA's exporter
        // have other names, which must stay as they are, so these have no type.
        let (name, kind) = match (kind, name.strip_suffix("_total")) {
            (MetricKind::Gauge, _) => (name, MetricType::Gauge),
            (MetricKind::Counter, Some(name)) => (name, MetricType::Counter),
            (MetricKind::Counter, None) => (name, MetricType::Unknown),
        };
        Self {
            name,
            help,
            kind,
            read,
        }
    }

    fn encode_sample(&self, encoder: &mut MetricEncoder<'_>, value: f64) -> fmt::Result {
        // Whole numbers are easier to read without a fraction.
        let integer = value as i64;
        match self.kind {
            MetricType::Counter => {
                encoder.encode_counter::<NoLabelSet, _, f64>(&(integer as u64), None)
            }
            _ if integer as f64 == value => encoder.encode_gauge(&integer),
            _ => encoder.encode_gauge(&value),
        }
    }
}

impl<F: Fn(MetricSampleSink<'_>) + Send + Sync + 'static> Collector for CallbackMetric<F> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = encoder.encode_descriptor(self.name, self.help, None, self.kind)?;
        let mut result = Ok(());
        (self.read)(&mut |labels, value| {
            if result.is_ok() {
                result = if labels.is_empty() {
                    self.encode_sample(&mut metric, value)
                } else {
                    metric
                        .encode_family(&labels)
                        .and_then(|mut series| self.encode_sample(&mut series, value))
                };
            }
        });
        result
    }
}

impl<F> fmt::Debug for CallbackMetric<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CallbackMetric").field(&self.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_gauge_counts_down_when_dropped() {
        let gauge = Gauge::default();
        let guard = gauge.track();
        assert_eq!(gauge.get(), 1);
        drop(guard);
        assert_eq!(gauge.get(), 0);
    }
}
