//! Sends the tokens of a busy worker in rounds.
//!
//! Passing on an event costs wake-ups on the agent and on the controller, and a write to the client's socket. That is
//! far more than what a token in the event costs. So while a worker has many answers, their readers are woken together
//! and at intervals, and each finds the tokens of a few steps. The first and the last event of a job never wait.

use std::time::Duration;

use super::WorkerJobTable;

/// With fewer running answers, every token is passed on at once.
pub const MIN_COALESCED_ANSWERS: usize = 64;

/// The interval grows with the load, so that a worker causes about 4,000 events a second.
const INTERVAL_PER_ANSWER: Duration = Duration::from_micros(250);

/// Text that arrives this often still seems to flow. A limit near the time of a loaded engine's step would leave almost
/// nothing to send together, just when the cores are scarce.
const MAX_INTERVAL: Duration = Duration::from_millis(100);

/// The connections send only once the woken readers have run. Behind thousands, the agent would seem dead. This many
/// stay in the queue of Tokio's thread; what overflows it waits far longer.
const MAX_READERS_WOKEN_AT_ONCE: usize = 64;

/// The time between two rounds, if there are any.
pub(super) fn interval(running_answers: usize) -> Option<Duration> {
    let interval = (INTERVAL_PER_ANSWER * running_answers as u32).min(MAX_INTERVAL);
    (running_answers >= MIN_COALESCED_ANSWERS).then_some(interval)
}

impl WorkerJobTable {
    /// Wakes the readers whose tokens [`Self::deliver`] has held back. Steps that take longer than the interval are not
    /// delayed.
    pub async fn release_held_tokens(&self) -> ! {
        loop {
            self.tokens_held.notified().await;
            let (inboxes, running_answers) = {
                let state = self.lock();
                let inboxes = Vec::from_iter(state.inboxes.values().cloned());
                (inboxes, state.meter.running_answers())
            };
            for portion in inboxes.chunks(MAX_READERS_WOKEN_AT_ONCE) {
                for inbox in portion {
                    inbox.wake_if_it_has_tokens();
                }
                tokio::task::yield_now().await;
            }
            drop(inboxes);
            if let Some(interval) = interval(running_answers) {
                tokio::time::sleep(interval).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use futures_util::FutureExt;
    use izar_common::chat::{JobEvent, PriorityClass, WorkerJob};

    use super::super::RunningJob;
    use super::super::tests::{done, job, tokens};
    use super::*;

    /// Whether a reader that waits is woken by `event`.
    fn wakes(jobs: &WorkerJobTable, running: &RunningJob, event: JobEvent) -> bool {
        while running.try_next_event().is_some() {}
        let mut next = pin!(running.next_event());
        assert_eq!(next.as_mut().now_or_never(), None);
        jobs.deliver(vec![(running.id, event)]);
        next.now_or_never().is_some()
    }

    #[tokio::test]
    async fn only_a_busy_worker_holds_tokens_and_never_the_first_the_last_or_urgent_ones() {
        let jobs = Arc::new(WorkerJobTable::new(256));
        let begin = |class| {
            let running = jobs.submit(WorkerJob { class, ..job(9, 0) }).unwrap();
            assert!(wakes(&jobs, &running, tokens(0, &[1])));
            running
        };
        let answer = begin(PriorityClass::Interactive);
        assert!(wakes(&jobs, &answer, tokens(1, &[2])));

        let crowd = [PriorityClass::Urgent; MIN_COALESCED_ANSWERS].map(begin);
        assert!(wakes(&jobs, &crowd[0], tokens(1, &[2])));
        assert!(!wakes(&jobs, &answer, tokens(2, &[3])));
        assert!(wakes(&jobs, &answer, done()));

        let answer = begin(PriorityClass::Interactive);
        let mut next = pin!(answer.next_event());
        assert_eq!(next.as_mut().now_or_never(), None);
        jobs.deliver(vec![(answer.id, tokens(1, &[2]))]);
        jobs.deliver(vec![(answer.id, tokens(2, &[3]))]);
        tokio::select! {
            event = next => assert_eq!(event, tokens(1, &[2, 3])),
            never = jobs.release_held_tokens() => never,
        }
    }
}
