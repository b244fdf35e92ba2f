//! Decides which segments are merged, and how many vectors a search compares. Pure.

/// The sizes that shape an index.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// The largest segment that merging makes. It limits the memory of a merge, and the cost of a removal.
    pub segment_bytes: usize,
    /// A segment with this many passages sorts its vectors into lists.
    pub clustered: usize,
    /// The mean number of vectors in a list.
    pub list: usize,
    /// A search among this many passages compares all of them.
    pub exact: usize,
}

/// Beyond this many times [`Sizes::exact`] passages, a search grows with their square root.
const STEADY_FACTOR: usize = 25;

/// Segments that together have less than this part of the largest size are cheap to merge.
const TINY_PART: usize = 256;

impl Default for Sizes {
    fn default() -> Self {
        Self {
            segment_bytes: 256 << 20,
            clustered: 8192,
            list: 64,
            exact: 20_000,
        }
    }
}

impl Sizes {
    /// How many vectors a search among these passages compares.
    pub(crate) fn compared(&self, passages: usize) -> usize {
        let grown = (passages * self.exact / STEADY_FACTOR).isqrt();
        grown.max(self.exact).min(passages)
    }

    /// How many segments to merge, given the bytes of all in ascending order.
    ///
    /// A merge must triple its largest input, or end above half of the limit. So a passage is written
    /// only a few times, and there are few small segments.
    pub(crate) fn merged(&self, ascending: &[usize]) -> usize {
        let half = self.segment_bytes / 2;
        let mut total = 0;
        let mut merged = 0;
        for (count, &largest) in (1..).zip(ascending) {
            total += largest;
            if largest > half || total > self.segment_bytes {
                break;
            }
            let is_tiny = count > 2 && total < self.segment_bytes / TINY_PART;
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
        let sizes = Sizes::default();
        let mut segments = Vec::new();
        let mut written = 0;
        for step in 0..20_000 {
            segments.push(20_000 + step % 7 * 30_000);
            loop {
                segments.sort_unstable();
                let merged: usize = segments.drain(..sizes.merged(&segments)).sum();
                if merged == 0 {
                    break;
                }
                assert!(merged <= sizes.segment_bytes);
                written += merged;
                segments.push(merged);
            }
            assert!(segments.partition_point(|bytes| *bytes <= sizes.segment_bytes / 2) <= 16);
        }
        assert!(written < 10 * segments.iter().sum::<usize>());
    }
}
