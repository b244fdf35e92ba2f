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
const SERIES_LIMIT: usize = 1024;

/// A metric with labels.
pub struct Family<M> {
    labels: &'static [&'static str],
    series: Series<M>,
    /// The same series, because the library cannot list them.
    made: Mutex<HashMap<Labels, M>>,
}

type Series<M> = family::Family<Labels, M, fn() -> M>;

impl<M: Metric + TypedMetric + Clone> Family<M> {
    /// Puts a metric on the page, without any series yet.
    pub fn register(
        registry: &mut Registry,
        name: &str,
        help: &str,
        labels: &'static [&'static str],
        make: fn() -> M,
    ) -> Self {
        let series = Series::new_with_constructor(make);
        registry.register(name, help, series.clone());
        Self {
            labels,
            series,
            made: Mutex::default(),
        }
    }

    /// Returns the series with these label values, in the order of the labels. Code that counts
    /// often should keep it.
    pub fn with(&self, values: &[&str]) -> M {
        assert_eq!(
            values.len(),
            self.labels.len(),
            "one value for each of {:?}",
            self.labels
        );
        let key = Labels::new(self.labels, values);
        if let Some(found) = self.series.get(&key) {
            return found.clone();
        }
        let mut made = self.made();
        let key = if made.len() >= SERIES_LIMIT {
            Labels::new(self.labels, &vec!["other"; values.len()])
        } else {
            key
        };
        let series = self.series.get_or_create(&key).clone();
        made.insert(key, series.clone());
        series
    }

    /// Shows each series to `visit`, with its label values.
    pub fn each(&self, mut visit: impl FnMut(&[&str], &M)) {
        for (labels, series) in self.made().iter() {
            visit(&labels.values.split(SEPARATOR).collect::<Vec<_>>(), series);
        }
    }

    fn made(&self) -> MutexGuard<'_, HashMap<Labels, M>> {
        self.made
            .lock()
            .expect("no panic while the series are held")
    }
}

/// Separates label values. It occurs in none, because no client chooses them.
const SEPARATOR: char = '\0';

/// Names and values of labels. The values are one string, so that looking up a series allocates
/// once.
#[derive(Debug, Clone, Eq)]
struct Labels {
    names: &'static [&'static str],
    values: String,
}

impl Labels {
    fn new(names: &'static [&'static str], values: &[&str]) -> Self {
        let mut joined = String::with_capacity(96);
        for (i, value) in values.iter().enumerate() {
            if i > 0 {
                joined.push(SEPARATOR);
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
impl PartialEq for Labels {
    fn eq(&self, other: &Self) -> bool {
        self.values == other.values
    }
}

impl Hash for Labels {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.values.hash(state);
    }
}

impl EncodeLabelSet for Labels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        for label in self.names.iter().copied().zip(self.values.split(SEPARATOR)) {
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
        let family = Family::register(&mut registry, "x", "X", labels, Counter::default);
        for i in 0..SERIES_LIMIT + 5 {
            family.with(&[&i.to_string(), "b"]).add(1);
        }
        assert_eq!(family.with(&["0", "b"]).get(), 1);
        assert_eq!(family.with(&["other", "other"]).get(), 5);
    }
}
