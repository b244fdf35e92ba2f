//! Decides which segments are merged, and how many vectors a search compares. Pure.

/// The sizes that shape an index.
#[derive(Debug, Clone, Copy)]
pub struct IndexParams {
    /// The largest segment that merging makes. It limits the memory of a merge, and the cost of a removal.
    pub max_segment_bytes: usize,
    /// A segment with this many passages sorts its vectors into lists.
    pub min_clustered_passages: usize,
    /// The mean number of vectors in a list.
    pub mean_list_length: usize,
    /// A search among up to this many passages compares all of them.
    pub max_exact_passages: usize,
}

/// Beyond this many times [`IndexParams::max_exact_passages`] passages, a search grows with their square root.
const SQRT_SCAN_BUDGET_THRESHOLD_FACTOR: usize = 25;

/// Segments are cheap to merge if together they are smaller than the largest size divided by this.
const CHEAP_MERGE_SIZE_DIVISOR: usize = 256;

impl Default for IndexParams {
    fn default() -> Self {
        Self {
            max_segment_bytes: 256 << 20,
            min_clustered_passages: 8192,
            mean_list_length: 64,
            max_exact_passages: 20_000,
        }
    }
}

impl IndexParams {
    /// How many vectors a search among these passages compares.
    pub(crate) fn comparison_budget(&self, passages: usize) -> usize {
        let grown =
            (passages * self.max_exact_passages / SQRT_SCAN_BUDGET_THRESHOLD_FACTOR).isqrt();
        grown.max(self.max_exact_passages).min(passages)
    }

    /// How many segments to merge, given the bytes of all in ascending order.
    ///
    /// A merge must triple its largest input, or end above half of the limit. So a passage is written
    /// only a few times, and there are few small segments.
    pub(crate) fn merge_count(&self, ascending_bytes: &[usize]) -> usize {
        let half = self.max_segment_bytes / 2;
        let mut total = 0;
        let mut merged = 0;
        for (count, &largest) in (1..).zip(ascending_bytes) {
            total += largest;
            if largest > half || total > self.max_segment_bytes {
                break;
            }
            let is_tiny = count > 2 && total < self.max_segment_bytes / CHEAP_MERGE_SIZE_DIVISOR;
            if is_tiny || total >= 3 * largest || total > half {
                merged = count;
            }
        }
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_stay_few_and_bounded_and_are_seldom_written() {
        let params = IndexParams::default();
        let mut segments = Vec::new();
        let mut written = 0;
        for step in 0..20_000 {
            segments.push(20_000 + step % 7 * 30_000);
            loop {
                segments.sort_unstable();
                let merged: usize = segments.drain(..params.merge_count(&segments)).sum();
                if merged == 0 {
                    break;
                }
                assert!(merged <= params.max_segment_bytes);
                written += merged;
                segments.push(merged);
            }
            assert!(segments.partition_point(|bytes| *bytes <= params.max_segment_bytes / 2) <= 16);
        }
        assert!(written < 10 * segments.iter().sum::<usize>());
    }
}
