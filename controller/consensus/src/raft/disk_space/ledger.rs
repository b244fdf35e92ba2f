//! Counts how many bytes of entries were applied after a given log index. Pure.

use std::collections::VecDeque;

/// The distance between two marks, by which a result can be too high.
const LEDGER_MARK_SPACING_BYTES: u64 = 64 << 10;
/// The marks reach back for at least 4 GiB. A member that lags by more counts as lagging by that much.
const MAX_LEDGER_MARKS: usize = 1 << 16;

/// The sizes of the entries that this process has applied.
#[derive(Debug, Default)]
pub struct AppliedBytesLedger {
    total_bytes: u64,
    /// Log indices, each with the total bytes through it.
    marks: VecDeque<(u64, u64)>,
    /// The total before the first mark.
    bytes_before_marks: u64,
}

impl AppliedBytesLedger {
    /// Counts entries, of which `index` is the last.
    pub fn add(&mut self, index: u64, bytes: u64) {
        self.total_bytes += bytes;
        if self.total_bytes - self.marks.back().map_or(0, |(_, total)| *total)
            >= LEDGER_MARK_SPACING_BYTES
        {
            self.marks.push_back((index, self.total_bytes));
        }
        if self.marks.len() > MAX_LEDGER_MARKS
            && let Some((_, total)) = self.marks.pop_front()
        {
            self.bytes_before_marks = total;
        }
    }

    pub fn bytes_after(&self, index: u64) -> u64 {
        let later = self.marks.partition_point(|(marked, _)| *marked <= index);
        let bytes_through_index = later.checked_sub(1).map(|position| self.marks[position].1);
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
                (exact..exact + LEDGER_MARK_SPACING_BYTES).contains(&ledger.bytes_after(index))
            );
        }
    }

    #[test]
    fn the_oldest_marks_are_forgotten() {
        let mut ledger = AppliedBytesLedger::default();
        (1..MAX_LEDGER_MARKS as u64 + 9)
            .for_each(|index| ledger.add(index, LEDGER_MARK_SPACING_BYTES));
        assert_eq!(
            ledger.bytes_after(0),
            MAX_LEDGER_MARKS as u64 * LEDGER_MARK_SPACING_BYTES
        );
    }
}
