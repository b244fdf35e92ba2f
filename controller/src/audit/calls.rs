//! Calls that opened no turn, on their way into the trail.
//!
//! They are recorded after their response, so that a refusal needs no quorum and no wait. The queue has
//! limits, so that nobody can fill the disk by being refused; calls beyond them are counted.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::raft::Raft;
use crate::state::audit::{Call, Order};
use crate::state::command::Command;

/// How often the queue is emptied.
pub const EVERY: Duration = Duration::from_millis(500);
/// Calls that may wait, and how many of them may be failed attempts to authenticate.
const WAITING: usize = 1_000;
const UNAUTHENTICATED: usize = 25;

#[derive(Debug, Default)]
pub struct Queue(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    calls: Vec<Call>,
    unauthenticated: usize,
    omitted: u64,
}

impl Queue {
    pub fn push(&self, call: Call) {
        let mut waiting = self.waiting();
        let is_stranger = call.key.is_none() || call.status == 401;
        if waiting.calls.len() >= WAITING
            || is_stranger && waiting.unauthenticated >= UNAUTHENTICATED
        {
            waiting.omitted += 1;
        } else {
            waiting.unauthenticated += usize::from(is_stranger);
            waiting.calls.push(call);
        }
    }

    /// If the quorum is lost meanwhile, the calls wait again, and may be recorded twice.
    pub async fn record(&self, raft: &Raft) {
        let Waiting { calls, omitted, .. } = std::mem::take(&mut *self.waiting());
        if calls.is_empty() && omitted == 0 {
            return;
        }
        let order = Order::Calls {
            calls: calls.clone(),
            omitted,
        };
        if raft.propose(Command::Audit(order)).await.is_err() {
            self.waiting().omitted += omitted;
            calls.into_iter().for_each(|call| self.push(call));
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().expect("no panic while the queue is held")
    }
}
