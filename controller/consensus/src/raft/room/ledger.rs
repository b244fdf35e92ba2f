//! How many bytes of entries have followed a given entry. Pure.

use std::collections::VecDeque;

/// The distance between two marks, by which an answer can be too high.
const STEP_BYTES: u64 = 64 << 10;
/// These reach back for at least 4 GiB. A member that lags by more counts as lagging by that much.
const MARKS: usize = 1 << 16;

/// The sizes of the entries that this process has applied.
#[derive(Debug, Default)]
pub struct Ledger {
    total: u64,
    /// Indices, each with the total through it.
    marks: VecDeque<(u64, u64)>,
    /// The total before the first mark.
    forgotten: u64,
}

impl Ledger {
    /// Counts entries, of which `index` is the last.
    pub fn add(&mut self, index: u64, bytes: u64) {
        self.total += bytes;
        if self.total - self.marks.back().map_or(0, |(_, total)| *total) >= STEP_BYTES {
            self.marks.push_back((index, self.total));
        }
        if self.marks.len() > MARKS
            && let Some((_, total)) = self.marks.pop_front()
        {
            self.forgotten = total;
        }
    }

    pub fn after(&self, index: u64) -> u64 {
        let later = self.marks.partition_point(|(marked, _)| *marked <= index);
        let through = later.checked_sub(1).map(|place| self.marks[place].1);
        self.total - through.unwrap_or(self.forgotten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_after_an_entry_are_rounded_up_by_less_than_a_step() {
        let mut ledger = Ledger::default();
        (1..=100).for_each(|index| ledger.add(index, 10_000));
        for index in 0..=100 {
            let exact = (100 - index) * 10_000;
            assert!((exact..exact + STEP_BYTES).contains(&ledger.after(index)));
        }
    }

    #[test]
    fn the_oldest_marks_are_forgotten() {
        let mut ledger = Ledger::default();
        (1..MARKS as u64 + 9).for_each(|index| ledger.add(index, STEP_BYTES));
        assert_eq!(ledger.after(0), MARKS as u64 * STEP_BYTES);
    }
}
