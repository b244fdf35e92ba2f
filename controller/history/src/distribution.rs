//! Quantiles of measured values, in HdrHistogram's buckets. Pure.

use std::sync::LazyLock;

use hdrhistogram::Histogram;

/// Gives 16 buckets for each power of two, so the middle of a bucket is within 3.2 % of its values.
const HISTOGRAM_SIGNIFICANT_DIGITS: u8 = 1;
/// Larger values count as this one, which limits a distribution to 464 buckets.
const MAX_HISTOGRAM_VALUE: u64 = u32::MAX as u64;

/// A histogram of values in any unit.
#[derive(Debug, Clone)]
pub struct ValueHistogram(Histogram<u64>);

impl Default for ValueHistogram {
    fn default() -> Self {
        Self(
            Histogram::new(HISTOGRAM_SIGNIFICANT_DIGITS)
                .expect("the library supports up to five digits"),
        )
    }
}

impl ValueHistogram {
    pub fn add(&mut self, value: u64, count: u64) {
        let recorded = self.0.record_n(value.min(MAX_HISTOGRAM_VALUE), count);
        recorded.expect("the histogram grows as needed");
    }

    pub fn merge(&mut self, other: &Self) {
        for (value, count) in other.buckets() {
            self.add(value.into(), count);
        }
    }

    /// The smallest value that this share of all values does not exceed; `None` without any.
    pub fn quantile(&self, share: f64) -> Option<u64> {
        (!self.0.is_empty()).then(|| bucket_midpoint(self.0.value_at_quantile(share)).into())
    }

    /// The [`bucket_midpoint`]s that are in use, with their counts.
    pub fn buckets(&self) -> Vec<(u32, u64)> {
        let used = self.0.iter_recorded();
        used.map(|entry| {
            (
                bucket_midpoint(entry.value_iterated_to()),
                entry.count_at_value(),
            )
        })
        .collect()
    }
}

/// The middle of a value's bucket.
pub fn bucket_midpoint(value: u64) -> u32 {
    static EMPTY_HISTOGRAM: LazyLock<ValueHistogram> = LazyLock::new(ValueHistogram::default);
    EMPTY_HISTOGRAM
        .0
        .median_equivalent(value.min(MAX_HISTOGRAM_VALUE)) as u32
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn quantiles_of_any_size_are_within_a_thirty_second() {
        assert_eq!(ValueHistogram::default().quantile(0.5), None);
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let count: usize = random.random_range(1..60);
            let mut values: Vec<u64> = (0..count)
                .map(|_| u64::from(random.random::<u32>()) >> random.random_range(0..32u32))
                .collect();
            values.sort();
            let mut distribution = ValueHistogram::default();
            values.iter().for_each(|value| distribution.add(*value, 1));

            for share in [0.5, 0.95] {
                let exact = values[(share * count as f64).ceil() as usize - 1];
                let shown = distribution.quantile(share).unwrap();
                assert!(shown.abs_diff(exact) <= exact / 32, "seed {seed}");
            }
        }
    }
}
