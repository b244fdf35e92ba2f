//! The bounded queue between the threads that log and the one that writes. It drops what does not fit.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Bytes of text that may wait: about 25,000 usual lines.
const LIMIT_BYTES: usize = 4 << 20;
/// An entry counts as at least this much, so that empty lines have a limit too.
const SMALLEST_BYTES: usize = 128;

pub struct Queue<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
    emptied: Condvar,
}

struct State<T> {
    entries: VecDeque<(T, usize)>,
    /// Includes the entry that is being written.
    bytes: usize,
    dropped: u64,
    reported: u64,
    /// A flush has timed out, and the queue has not been empty since.
    is_stalled: bool,
}

impl<T> Queue<T> {
    pub const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                entries: VecDeque::new(),
                bytes: 0,
                dropped: 0,
                reported: 0,
                is_stalled: false,
            }),
            filled: Condvar::new(),
            emptied: Condvar::new(),
        }
    }

    /// Never waits for the writer.
    pub fn push(&self, entry: T, bytes: usize) {
        let bytes = bytes.max(SMALLEST_BYTES);
        let mut state = self.state();
        if state.bytes + bytes > LIMIT_BYTES {
            state.dropped += 1;
            return;
        }
        state.bytes += bytes;
        state.entries.push_back((entry, bytes));
        drop(state);
        self.filled.notify_one();
    }

    /// Waits for an entry, and writes it. Once there is room to report them, returns how many entries
    /// were dropped since the last report.
    pub fn write_next(&self, write: impl FnOnce(T)) -> u64 {
        let mut state = self
            .filled
            .wait_while(self.state(), |state| state.entries.is_empty())
            .unwrap_or_else(PoisonError::into_inner);
        let (entry, bytes) = state.entries.pop_front().expect("it is not empty");
        drop(state);
        write(entry);

        let mut state = self.state();
        state.bytes -= bytes;
        if state.bytes == 0 {
            state.is_stalled = false;
            self.emptied.notify_all();
        }
        if state.bytes > LIMIT_BYTES / 2 {
            return 0;
        }
        let unreported = state.dropped - state.reported;
        state.reported = state.dropped;
        unreported
    }

    /// Waits until everything is written, for at most `limit`. Each stall is waited for only once.
    pub fn flush(&self, limit: Duration) {
        let is_writing = |state: &mut State<T>| state.bytes > 0 && !state.is_stalled;
        let (mut state, _) = self
            .emptied
            .wait_timeout_while(self.state(), limit, is_writing)
            .unwrap_or_else(PoisonError::into_inner);
        state.is_stalled = state.bytes > 0;
    }

    pub fn dropped(&self) -> u64 {
        self.state().dropped
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        // No panic can leave the queue half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_new_entries_and_reports_them_once() {
        let queue = Queue::new();
        (0..7).for_each(|entry| queue.push(entry, LIMIT_BYTES / 4));
        let mut written = Vec::new();
        let reports = [(); 4].map(|()| queue.write_next(|entry| written.push(entry)));
        assert_eq!(written, [0, 1, 2, 3]);
        assert_eq!(reports, [0, 3, 0, 0]);
        assert_eq!(queue.dropped(), 3);
    }

    #[test]
    fn a_flush_gives_up_on_a_stalled_writer() {
        let queue = Queue::new();
        queue.push((), 0);
        queue.write_next(|()| {
            queue.flush(Duration::from_millis(1));
            assert!(queue.state().is_stalled);
            queue.flush(Duration::from_secs(86_400));
        });
        assert!(!queue.state().is_stalled);
    }
}
