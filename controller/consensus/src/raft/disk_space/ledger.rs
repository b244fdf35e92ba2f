//! Counts how many bytes of entries were applied after a given log index. Pure.

use std::collections::VecDeque;

/// The distance between two marks, by which a result can be too high.
const APPLIED_BYTES_MARK_SPACING: u64 = 64 << 10;
/// The marks reach back for at least 4 GiB. A member that lags by more counts as lagging by that much.
const MAX_APPLIED_BYTES_MARKS: usize = 1 << 16;

/// The sizes of the entries that this process has applied.
#[derive(Debug, Default)]
pub struct AppliedBytesLedger {
    total_bytes: u64,
    marks: VecDeque<AppliedBytesMark>,
    /// The total before the first mark.
    bytes_before_marks: u64,
}

#[derive(Debug)]
struct AppliedBytesMark {
    index: u64,
    /// The size of all entries through `index`.
    total_bytes: u64,
}

impl AppliedBytesLedger {
    /// Counts entries, of which `index` is the last.
    pub fn add(&mut self, index: u64, bytes: u64) {
        self.total_bytes += bytes;
        let marked_bytes = self.marks.back().map_or(0, |mark| mark.total_bytes);
        if self.total_bytes - marked_bytes >= APPLIED_BYTES_MARK_SPACING {
            self.marks.push_back(AppliedBytesMark {
                index,
                total_bytes: self.total_bytes,
            });
        }
        if self.marks.len() > MAX_APPLIED_BYTES_MARKS
            && let Some(oldest) = self.marks.pop_front()
        {
            self.bytes_before_marks = oldest.total_bytes;
        }
    }

    pub fn bytes_after(&self, index: u64) -> u64 {
        let later = self.marks.partition_point(|mark| mark.index <= index);
        let bytes_through_index = later
            .checked_sub(1)
            .map(|position| self.marks[position].total_bytes);
        self.total_bytes - bytes_through_index.unwrap_or(self.bytes_before_marks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_after_an_entry_are_rounded_up_by_less_than_a_step() {
        let mut ledger = AppliedBytesLedger::default();
        (1..=100).for_each(|index| ledger.add(index, 10_000));
        for index in 0..=100 {
            let exact = (100 - index) * 10_000;
            assert!(
                (exact..exact + APPLIED_BYTES_MARK_SPACING).contains(&ledger.bytes_after(index))
            );
        }
    }

    #[test]
    fn the_oldest_marks_are_forgotten() {
        let mut ledger = AppliedBytesLedger::default();
        (1..MAX_APPLIED_BYTES_MARKS as u64 + 9)
            .for_each(|index| ledger.add(index, APPLIED_BYTES_MARK_SPACING));
        assert_eq!(
            ledger.bytes_after(0),
            MAX_APPLIED_BYTES_MARKS as u64 * APPLIED_BYTES_MARK_SPACING
        );
    }
}
