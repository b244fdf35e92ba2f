//! The inbox of the raft loop: the one place where other threads and tasks leave something for it.
//!
//! Leaving something here never blocks on the loop, so the loop, the log writer and the applier
//! cannot wait for each other in a circle. Of progress only the newest number is kept; messages and
//! proposals have limited queues.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use izar_state::cluster::members::Membership;
use raft::eraftpb::Message;
use tokio::sync::Notify;

use super::{Position, message};

/// Votes and heartbeats that may wait; peers send a few in each tick. When there are more, the
/// oldest are dropped.
const URGENT_LIMIT: usize = 256;
/// Bytes of other messages that may wait. When there are more, reading from peers pauses and QUIC
/// slows them down.
const BULK_BYTES: usize = 32 << 20;
/// Proposals that may wait. Each controller has only a few unsettled ones, so the limit is reached
/// only if the loop hangs. A proposal that does not fit is dropped, and its proposer sends it
/// again.
const PROPOSALS: usize = 256;

/// Everything that the loop takes out at once.
#[derive(Debug, Default)]
pub struct Inputs {
    /// The log writer has written every ready up to this number.
    pub persisted: u64,
    /// The applier has applied every entry up to this index.
    pub applied: u64,
    /// Every entry up to this index may be dropped from the log.
    pub compact: u64,
    /// Those up to this index must leave no trace in the log's file.
    pub purge: u64,
    pub urgent: VecDeque<Message>,
    pub bulk: VecDeque<Message>,
    pub proposals: VecDeque<Bytes>,
    /// The newest proposal that changes the members, and its list.
    pub change: Option<(Bytes, Membership)>,
    /// The members as of `applied` or a later entry, if they may have changed.
    pub members: Option<Membership>,
    /// The newest read-index request; its answer also answers older ones.
    pub read: Option<Vec<u8>>,
    /// Peers to which a message could not be delivered.
    pub unreachable: BTreeSet<u64>,
    /// Members that are copying the state.
    pub rejoining: BTreeSet<u64>,
    /// Whether the state is about to become durable and needs its commit index in the log first.
    pub log_commit: bool,
    /// If this node leads, it hands leadership to one of these members.
    pub hand_over: BTreeSet<u64>,
    /// Whether this member must ignore its peers, its proposals and the time.
    pub abstains: bool,
    /// Whether this process has just been suspended for longer than its connections last.
    pub was_suspended: bool,
    /// No log that is behind this position may be elected.
    pub floor: Position,
    pub shutdown: bool,
    /// Whether something was added since the inbox was last emptied.
    pub(super) filled: bool,
    pub(super) bulk_bytes: usize,
}

/// The inbox itself; shared by reference.
#[derive(Debug, Default)]
pub struct Inbox {
    inputs: Mutex<Inputs>,
    filled: Condvar,
    space: Notify,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, Inputs> {
        self.inputs
            .lock()
            .expect("no panic while the inbox is held")
    }
    fn put(&self, change: impl FnOnce(&mut Inputs)) {
        let mut inputs = self.lock();
        change(&mut inputs);
        inputs.filled = true;
        self.filled.notify_one();
    }

    pub fn persisted(&self, number: u64) {
        self.put(|inputs| inputs.persisted = inputs.persisted.max(number));
    }
    pub fn applied(&self, index: u64) {
        self.put(|inputs| inputs.applied = inputs.applied.max(index));
    }
    pub fn compact(&self, index: u64, purge: u64) {
        self.put(|inputs| {
            inputs.compact = inputs.compact.max(index);
            inputs.purge = inputs.purge.max(purge);
        });
    }
    pub fn read(&self, context: Vec<u8>) {
        self.put(|inputs| inputs.read = Some(context));
    }
    pub fn unreachable(&self, peer: u64) {
        self.put(|inputs| {
            inputs.unreachable.insert(peer);
        });
    }
    pub fn rejoining(&self, peer: u64) {
        self.put(|inputs| {
            inputs.rejoining.insert(peer);
        });
    }
    pub fn log_commit(&self) {
        self.put(|inputs| inputs.log_commit = true);
    }
    pub fn hand_over(&self, to: BTreeSet<u64>) {
        self.put(|inputs| inputs.hand_over = to);
    }
    pub fn shutdown(&self) {
        self.put(|inputs| inputs.shutdown = true);
        self.space.notify_waiters();
    }

    /// Adds votes and heartbeats; drops the oldest if there are too many.
    pub fn urgent(&self, messages: impl IntoIterator<Item = Message>) {
        self.put(|inputs| {
            inputs.urgent.extend(messages);
            let excess = inputs.urgent.len().saturating_sub(URGENT_LIMIT);
            inputs.urgent.drain(..excess);
        });
    }

    /// Adds other messages once there is room. If the future is dropped, the messages are lost,
    /// which Raft tolerates.
    pub async fn bulk(&self, messages: Vec<Message>) {
        loop {
            let space = self.space.notified();
            tokio::pin!(space);
            space.as_mut().enable();
            {
                let inputs = self.lock();
                if inputs.shutdown {
                    return;
                }
                if inputs.bulk_bytes < BULK_BYTES {
                    break;
                }
            }
            space.await;
        }
        self.put(|inputs| {
            inputs.bulk_bytes += messages.iter().map(message::size).sum::<usize>();
            inputs.bulk.extend(messages);
        });
    }

    /// Adds an encoded batch; returns whether there was room.
    pub fn propose(&self, batch: Bytes) -> bool {
        let mut inputs = self.lock();
        let room = inputs.proposals.len() < PROPOSALS;
        if room {
            inputs.proposals.push_back(batch);
            inputs.filled = true;
            self.filled.notify_one();
        }
        room
    }

    /// Adds an encoded batch that sets `list`. It replaces one that waits, which is then sent again.
    pub fn propose_change(&self, batch: Bytes, list: Membership) {
        self.put(|inputs| inputs.change = Some((batch, list)));
    }

    /// Takes everything out. If there is nothing, waits until `deadline`.
    pub fn take(&self, deadline: Instant) -> Inputs {
        let mut inputs = self.lock();
        while !inputs.filled {
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            inputs = self
                .filled
                .wait_timeout(inputs, deadline - now)
                .expect("no panic while the inbox is held")
                .0;
        }
        let was_full = inputs.bulk_bytes >= BULK_BYTES;
        let next = Inputs {
            persisted: inputs.persisted,
            applied: inputs.applied,
            compact: inputs.compact,
            purge: inputs.purge,
            shutdown: inputs.shutdown,
            ..Inputs::default()
        };
        let taken = std::mem::replace(&mut *inputs, next);
        drop(inputs);
        if was_full {
            self.space.notify_waiters();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[test]
    fn progress_is_kept_as_the_newest_number() {
        let inbox = Inbox::default();
        inbox.persisted(3);
        inbox.persisted(2);
        inbox.applied(5);
        let taken = inbox.take(soon());
        assert_eq!((taken.persisted, taken.applied), (3, 5));
        let nothing = inbox.take(Instant::now());
        assert_eq!(
            (nothing.persisted, nothing.applied, nothing.filled),
            (3, 5, false)
        );
    }

    #[test]
    fn a_full_queue_drops_its_oldest_messages_or_refuses_new_ones() {
        let inbox = Inbox::default();
        inbox.urgent((0..URGENT_LIMIT as u64 + 2).map(|term| Message {
            term,
            ..Message::default()
        }));
        let proposed = (0..PROPOSALS + 1)
            .filter(|_| inbox.propose(Bytes::new()))
            .count();
        assert_eq!(proposed, PROPOSALS);
        let taken = inbox.take(soon());
        assert_eq!(
            (taken.urgent.len(), taken.urgent[0].term),
            (URGENT_LIMIT, 2)
        );
        assert!(inbox.propose(Bytes::new()));
    }

    #[tokio::test]
    async fn a_full_inbox_holds_bulk_messages_back_until_they_are_taken() {
        let inbox = std::sync::Arc::new(Inbox::default());
        let mut entry = raft::eraftpb::Entry::default();
        entry.data = vec![0; BULK_BYTES].into();
        let mut big = Message::default();
        big.entries = vec![entry].into();
        inbox.bulk(vec![big]).await;
        let waiting = tokio::spawn({
            let inbox = inbox.clone();
            async move { inbox.bulk(vec![Message::default()]).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        assert_eq!(inbox.take(soon()).bulk.len(), 1);
        waiting.await.unwrap();
        assert_eq!(inbox.take(soon()).bulk.len(), 1);
    }
}
