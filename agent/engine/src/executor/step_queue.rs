//! The steps that wait for the executor's thread.

use std::sync::mpsc::Receiver;
use std::time::Duration;

/// A channel in which the current step can look at the next one.
pub struct StepQueue<S> {
    receiver: Receiver<S>,
    peeked: Option<S>,
}

impl<S> StepQueue<S> {
    pub(super) fn new(receiver: Receiver<S>) -> Self {
        Self {
            receiver,
            peeked: None,
        }
    }

    /// Waits for the next step. Returns `None` once the executor's handle is dropped.
    pub(super) fn pop(&mut self) -> Option<S> {
        self.peeked.take().or_else(|| self.receiver.recv().ok())
    }

    /// The next step, if it comes within the `timeout`.
    pub(super) fn peek(&mut self, timeout: Duration) -> Option<&S> {
        if self.peeked.is_none() {
            self.peeked = self.receiver.recv_timeout(timeout).ok();
        }
        self.peeked.as_ref()
    }
}
