//! The bounded queue between the threads that log and the one that writes. It drops what does not fit.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Bytes of text that may wait: about 25,000 usual lines.
const MAX_QUEUED_LOG_BYTES: usize = 4 << 20;
/// An entry counts as at least this much, so that empty lines have a limit too.
const MIN_LOG_ENTRY_COST_BYTES: usize = 128;

pub struct LogQueue<T> {
    state: Mutex<LogQueueState<T>>,
    not_empty: Condvar,
    drained: Condvar,
}

struct LogQueueState<T> {
    entries: VecDeque<SizedLogQueueEntry<T>>,
    /// Includes the entry that is being written.
    bytes: usize,
    dropped: u64,
    reported_drops: u64,
    /// A flush has timed out, and the queue has not been empty since.
    is_stalled: bool,
}

struct SizedLogQueueEntry<T> {
    entry: T,
    /// What the entry counts towards the queue's limit.
    bytes: usize,
}

impl<T> LogQueue<T> {
    pub const fn new() -> Self {
        Self {
            state: Mutex::new(LogQueueState {
                entries: VecDeque::new(),
                bytes: 0,
                dropped: 0,
                reported_drops: 0,
                is_stalled: false,
            }),
            not_empty: Condvar::new(),
            drained: Condvar::new(),
        }
    }

    /// Never waits for the writer.
    pub fn push(&self, entry: T, bytes: usize) {
        let bytes = bytes.max(MIN_LOG_ENTRY_COST_BYTES);
        let mut state = self.state();
        if state.bytes + bytes > MAX_QUEUED_LOG_BYTES {
            state.dropped += 1;
            return;
        }
        state.bytes += bytes;
        state.entries.push_back(SizedLogQueueEntry { entry, bytes });
        drop(state);
        self.not_empty.notify_one();
    }

    /// Waits for an entry, and writes it. Returns how many entries were dropped since the last report, or 0 while the
    /// queue is too full for such a report.
    pub fn write_next(&self, write: impl FnOnce(T)) -> u64 {
        let mut state = self
            .not_empty
            .wait_while(self.state(), |state| state.entries.is_empty())
            .unwrap_or_else(PoisonError::into_inner);
        let SizedLogQueueEntry { entry, bytes } =
            state.entries.pop_front().expect("it is not empty");
        drop(state);
        write(entry);

        let mut state = self.state();
        state.bytes -= bytes;
        if state.bytes == 0 {
            state.is_stalled = false;
            self.drained.notify_all();
        }
        if state.bytes > MAX_QUEUED_LOG_BYTES / 2 {
            return 0;
        }
        let unreported = state.dropped - state.reported_drops;
        state.reported_drops = state.dropped;
        unreported
    }

    /// Waits until everything is written, for at most `timeout`. Each stall is waited for only once.
    pub fn flush(&self, timeout: Duration) {
        let is_writing = |state: &mut LogQueueState<T>| state.bytes > 0 && !state.is_stalled;
        let (mut state, _) = self
            .drained
            .wait_timeout_while(self.state(), timeout, is_writing)
            .unwrap_or_else(PoisonError::into_inner);
        state.is_stalled = state.bytes > 0;
    }

    pub fn dropped(&self) -> u64 {
        self.state().dropped
    }

    fn state(&self) -> MutexGuard<'_, LogQueueState<T>> {
        // No panic can leave the queue half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_new_entries_and_reports_them_once() {
        let queue = LogQueue::new();
        (0..7).for_each(|entry| queue.push(entry, MAX_QUEUED_LOG_BYTES / 4));
        let mut written = Vec::new();
        let reports = [(); 4].map(|()| queue.write_next(|entry| written.push(entry)));
        assert_eq!(written, [0, 1, 2, 3]);
        assert_eq!(reports, [0, 3, 0, 0]);
        assert_eq!(queue.dropped(), 3);
    }

    #[test]
    fn a_flush_gives_up_on_a_stalled_writer() {
        let queue = LogQueue::new();
        queue.push((), 0);
        queue.write_next(|()| {
            queue.flush(Duration::from_millis(1));
            assert!(queue.state().is_stalled);
            queue.flush(Duration::from_secs(86_400));
        });
        assert!(!queue.state().is_stalled);
    }
}
