//! The inbox of the raft loop: the only way for other threads and tasks to pass it input.
//!
//! Adding input never blocks on the loop, so the loop, the log writer and the applier cannot deadlock. For progress
//! notifications only the highest number is kept; messages and proposals have bounded queues.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use izar_state::cluster::members::RaftMembership;
use raft::eraftpb::Message;
use tokio::sync::Notify;

use super::{LogPosition, message};

/// Votes and heartbeats that may wait; peers send a few in each tick. When there are more, the
/// oldest are dropped.
const MAX_INBOX_CONTROL_MESSAGES: usize = 256;
/// Bytes of appends and append responses that may wait. When there are more, reading from peers pauses, and QUIC's flow
/// control slows them down.
const MAX_INBOX_APPEND_BYTES: usize = 32 << 20;
/// Proposals that may wait. Each controller has only a few batches in flight, so the limit is reached only if the loop
/// hangs. A proposal that does not fit is dropped, and its proposer sends it again.
const MAX_INBOX_PROPOSALS: usize = 256;

/// Everything that the raft loop takes from the inbox for one step of the node.
#[derive(Debug, Default)]
pub struct RaftStepInputs {
    /// The log writer has persisted every `Ready` up to this number.
    pub persisted_ready: u64,
    /// The applier has applied every entry up to this index.
    pub applied_index: u64,
    /// Every entry up to this index may be compacted.
    pub compactable_index: u64,
    /// Compacted entries up to this index must be erased securely: they may leave no trace in the log file.
    pub secure_purge_index: u64,
    /// Every Raft message but appends and append responses: votes, heartbeats, read index and so on.
    pub control_messages: VecDeque<Message>,
    /// Appends and append responses.
    pub append_messages: VecDeque<Message>,
    pub proposals: VecDeque<Bytes>,
    /// The newest proposal that is a conf change, and the membership that it sets.
    pub conf_change: Option<(Bytes, RaftMembership)>,
    /// The membership as of `applied_index` or a later entry, if it may have changed.
    pub membership: Option<RaftMembership>,
    /// The context of the newest read-index request. Its response also serves the older ones.
    pub read_index_context: Option<Vec<u8>>,
    /// Peers to which a message could not be delivered.
    pub unreachable_peers: BTreeSet<u64>,
    /// Members that are installing a snapshot, and for which compaction must wait.
    pub compaction_hold_requests: BTreeSet<u64>,
    /// Whether the flusher needs the commit index persisted in the log before it can flush the state.
    pub must_persist_commit: bool,
    /// If this node is the leader, it transfers leadership to one of these members.
    pub transfer_candidates: BTreeSet<u64>,
    /// Whether this member must ignore its peers' messages, its proposals and ticks: until the first peer reports
    /// arrive, and after a rollback was detected.
    pub must_stay_silent: bool,
    /// Whether this process has just been suspended for longer than its connections last.
    pub was_suspended: bool,
    /// This node votes for no candidate, itself included, whose log ends before this position.
    pub min_candidate_log_end: LogPosition,
    pub shutdown: bool,
    /// Whether something was added since the inbox was last emptied.
    pub(super) has_input: bool,
    pub(super) append_bytes: usize,
}

/// Collects the next [`RaftStepInputs`]. All threads and tasks share it.
#[derive(Debug, Default)]
pub struct RaftInbox {
    inputs: Mutex<RaftStepInputs>,
    input_added: Condvar,
    space_freed: Notify,
}

impl RaftInbox {
    fn lock(&self) -> MutexGuard<'_, RaftStepInputs> {
        self.inputs
            .lock()
            .expect("no panic while the inbox is held")
    }
    fn update(&self, change: impl FnOnce(&mut RaftStepInputs)) {
        let mut inputs = self.lock();
        change(&mut inputs);
        inputs.has_input = true;
        self.input_added.notify_one();
    }

    pub fn report_persisted(&self, ready_number: u64) {
        self.update(|inputs| inputs.persisted_ready = inputs.persisted_ready.max(ready_number));
    }
    pub fn report_applied(&self, index: u64) {
        self.update(|inputs| inputs.applied_index = inputs.applied_index.max(index));
    }
    pub fn request_compaction(&self, compactable_index: u64, secure_purge_index: u64) {
        self.update(|inputs| {
            inputs.compactable_index = inputs.compactable_index.max(compactable_index);
            inputs.secure_purge_index = inputs.secure_purge_index.max(secure_purge_index);
        });
    }
    pub fn request_read_index(&self, context: Vec<u8>) {
        self.update(|inputs| inputs.read_index_context = Some(context));
    }
    pub fn report_unreachable(&self, peer: u64) {
        self.update(|inputs| {
            inputs.unreachable_peers.insert(peer);
        });
    }
    pub fn request_compaction_hold(&self, peer: u64) {
        self.update(|inputs| {
            inputs.compaction_hold_requests.insert(peer);
        });
    }
    pub fn request_commit_persist(&self) {
        self.update(|inputs| inputs.must_persist_commit = true);
    }
    pub fn request_leadership_transfer(&self, candidates: BTreeSet<u64>) {
        self.update(|inputs| inputs.transfer_candidates = candidates);
    }
    pub fn shutdown(&self) {
        self.update(|inputs| inputs.shutdown = true);
        self.space_freed.notify_waiters();
    }

    /// Adds votes and heartbeats; drops the oldest if there are too many.
    pub fn push_control(&self, messages: impl IntoIterator<Item = Message>) {
        self.update(|inputs| {
            inputs.control_messages.extend(messages);
            let excess = inputs
                .control_messages
                .len()
                .saturating_sub(MAX_INBOX_CONTROL_MESSAGES);
            inputs.control_messages.drain(..excess);
        });
    }

    /// Adds appends and append responses once there is capacity. If the future is dropped, the messages are lost, which
    /// Raft tolerates.
    pub async fn push_appends(&self, messages: Vec<Message>) {
        loop {
            let space_freed = self.space_freed.notified();
            tokio::pin!(space_freed);
            space_freed.as_mut().enable();
            {
                let inputs = self.lock();
                if inputs.shutdown {
                    return;
                }
                if inputs.append_bytes < MAX_INBOX_APPEND_BYTES {
                    break;
                }
            }
            space_freed.await;
        }
        self.update(|inputs| {
            inputs.append_bytes += messages.iter().map(message::message_size).sum::<usize>();
            inputs.append_messages.extend(messages);
        });
    }

    /// Adds an encoded command batch; returns whether there was capacity.
    pub fn propose(&self, batch: Bytes) -> bool {
        let mut inputs = self.lock();
        let has_capacity = inputs.proposals.len() < MAX_INBOX_PROPOSALS;
        if has_capacity {
            inputs.proposals.push_back(batch);
            inputs.has_input = true;
            self.input_added.notify_one();
        }
        has_capacity
    }

    /// Adds an encoded batch that sets `membership`. It replaces a waiting conf change, which its proposer then sends
    /// again.
    pub fn propose_conf_change(&self, batch: Bytes, membership: RaftMembership) {
        self.update(|inputs| inputs.conf_change = Some((batch, membership)));
    }

    /// Takes everything out. If there is nothing, waits until `deadline`.
    pub fn take(&self, deadline: Instant) -> RaftStepInputs {
        let mut inputs = self.lock();
        while !inputs.has_input {
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            inputs = self
                .input_added
                .wait_timeout(inputs, deadline - now)
                .expect("no panic while the inbox is held")
                .0;
        }
        let was_full = inputs.append_bytes >= MAX_INBOX_APPEND_BYTES;
        let carried_over = RaftStepInputs {
            persisted_ready: inputs.persisted_ready,
            applied_index: inputs.applied_index,
            compactable_index: inputs.compactable_index,
            secure_purge_index: inputs.secure_purge_index,
            shutdown: inputs.shutdown,
            ..RaftStepInputs::default()
        };
        let taken = std::mem::replace(&mut *inputs, carried_over);
        drop(inputs);
        if was_full {
            self.space_freed.notify_waiters();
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
        let inbox = RaftInbox::default();
        inbox.report_persisted(3);
        inbox.report_persisted(2);
        inbox.report_applied(5);
        let taken = inbox.take(soon());
        assert_eq!((taken.persisted_ready, taken.applied_index), (3, 5));
        let nothing = inbox.take(Instant::now());
        assert_eq!(
            (
                nothing.persisted_ready,
                nothing.applied_index,
                nothing.has_input
            ),
            (3, 5, false)
        );
    }

    #[test]
    fn a_full_queue_drops_its_oldest_messages_or_refuses_new_ones() {
        let inbox = RaftInbox::default();
        inbox.push_control(
            (0..MAX_INBOX_CONTROL_MESSAGES as u64 + 2).map(|term| Message {
                term,
                ..Message::default()
            }),
        );
        let proposed = (0..MAX_INBOX_PROPOSALS + 1)
            .filter(|_| inbox.propose(Bytes::new()))
            .count();
        assert_eq!(proposed, MAX_INBOX_PROPOSALS);
        let taken = inbox.take(soon());
        assert_eq!(
            (taken.control_messages.len(), taken.control_messages[0].term),
            (MAX_INBOX_CONTROL_MESSAGES, 2)
        );
        assert!(inbox.propose(Bytes::new()));
    }

    #[tokio::test]
    async fn a_full_inbox_holds_bulk_messages_back_until_they_are_taken() {
        let inbox = std::sync::Arc::new(RaftInbox::default());
        let mut entry = raft::eraftpb::Entry::default();
        entry.data = vec![0; MAX_INBOX_APPEND_BYTES].into();
        let mut big = Message::default();
        big.entries = vec![entry].into();
        inbox.push_appends(vec![big]).await;
        let waiting = tokio::spawn({
            let inbox = inbox.clone();
            async move { inbox.push_appends(vec![Message::default()]).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        assert_eq!(inbox.take(soon()).append_messages.len(), 1);
        waiting.await.unwrap();
        assert_eq!(inbox.take(soon()).append_messages.len(), 1);
    }
}
