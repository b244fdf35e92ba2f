//! One metric with labels: a series for each set of label values.

use std::collections::HashMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Mutex, MutexGuard};

use prometheus_client::encoding::{EncodeLabel, EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::{TypedMetric, family};
use prometheus_client::registry::{Metric, Registry};

/// Most series of one metric; further ones are counted together, with `other` as every label value.
/// Only deployments make the number of series grow, and operators create those: the limit is for
/// mistakes.
const MAX_SERIES_PER_METRIC: usize = 1024;

/// A metric with labels.
pub struct MetricFamily<M> {
    label_names: &'static [&'static str],
    series: SeriesByLabels<M>,
    /// The same series, because the library cannot list them.
    created: Mutex<HashMap<MetricLabelSet, M>>,
}

type SeriesByLabels<M> = family::Family<MetricLabelSet, M, fn() -> M>;

impl<M: Metric + TypedMetric + Clone> MetricFamily<M> {
    /// Registers a metric, without any series yet.
    pub fn register(
        registry: &mut Registry,
        name: &str,
        help: &str,
        label_names: &'static [&'static str],
        make: fn() -> M,
    ) -> Self {
        let series = SeriesByLabels::new_with_constructor(make);
        registry.register(name, help, series.clone());
        Self {
            label_names,
            series,
            created: Mutex::default(),
        }
    }

    /// Returns the series with these label values, in the order of the labels. Code that counts
    /// often should keep it.
    pub fn with_labels(&self, values: &[&str]) -> M {
        assert_eq!(
            values.len(),
            self.label_names.len(),
            "one value for each of {:?}",
            self.label_names
        );
        let key = MetricLabelSet::new(self.label_names, values);
        if let Some(found) = self.series.get(&key) {
            return found.clone();
        }
        let mut created = self.created();
        let key = if created.len() >= MAX_SERIES_PER_METRIC {
            MetricLabelSet::new(self.label_names, &vec!["other"; values.len()])
        } else {
            key
        };
        let series = self.series.get_or_create(&key).clone();
        created.insert(key, series.clone());
        series
    }

    /// Passes each series to `visit`, with its label values.
    pub fn for_each_series(&self, mut visit: impl FnMut(&[&str], &M)) {
        for (label_set, series) in self.created().iter() {
            visit(
                &label_set
                    .values
                    .split(METRIC_LABEL_VALUE_SEPARATOR)
                    .collect::<Vec<_>>(),
                series,
            );
        }
    }

    fn created(&self) -> MutexGuard<'_, HashMap<MetricLabelSet, M>> {
        self.created
            .lock()
            .expect("no panic while the series are held")
    }
}

/// Separates label values. It occurs in none, because no client chooses them.
const METRIC_LABEL_VALUE_SEPARATOR: char = '\0';

/// Names and values of labels. The values are one string, so that looking up a series allocates
/// once.
#[derive(Debug, Clone, Eq)]
struct MetricLabelSet {
    names: &'static [&'static str],
    values: String,
}

impl MetricLabelSet {
    fn new(names: &'static [&'static str], values: &[&str]) -> Self {
        let mut joined = String::with_capacity(96);
        for (i, value) in values.iter().enumerate() {
            if i > 0 {
                joined.push(METRIC_LABEL_VALUE_SEPARATOR);
            }
            joined.push_str(value);
        }
        Self {
            names,
            values: joined,
        }
    }
}

// All series of a metric have the same names.
impl PartialEq for MetricLabelSet {
    fn eq(&self, other: &Self) -> bool {
        self.values == other.values
    }
}

impl Hash for MetricLabelSet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.values.hash(state);
    }
}

impl EncodeLabelSet for MetricLabelSet {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        for label in self
            .names
            .iter()
            .copied()
            .zip(self.values.split(METRIC_LABEL_VALUE_SEPARATOR))
        {
            EncodeLabel::encode(&label, encoder.encode_label())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Counter;

    #[test]
    fn series_beyond_the_limit_are_counted_together() {
        let mut registry = Registry::default();
        let labels = &["a", "b"];
        let family = MetricFamily::register(&mut registry, "x", "X", labels, Counter::default);
        for i in 0..MAX_SERIES_PER_METRIC + 5 {
            family.with_labels(&[&i.to_string(), "b"]).add(1);
        }
        assert_eq!(family.with_labels(&["0", "b"]).get(), 1);
        assert_eq!(family.with_labels(&["other", "other"]).get(), 5);
    }
}
