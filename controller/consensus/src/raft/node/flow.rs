//! Keeps the leader from flooding a follower that catches up.
//!
//! The crate takes each answer to a heartbeat as leave to send one more append, in case the earlier ones
//! were lost. But heartbeats overtake appends here, and every read causes one. So copies of a probe would
//! pile up ahead of the entries that the follower needs. An empty append finds a loss just as well.
//!
//! The crate also counts appends in flight, not their bytes. A backlog of large entries would overflow
//! the peer's queue each time that it is sent.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};

use super::{APPEND_BYTES, APPENDS_IN_FLIGHT, Node};

/// Appends in flight to a follower with a backlog. Even the largest entries fill only half of its queue.
const CATCH_UP_APPENDS: usize = 8;

impl Node {
    /// Passes a peer's message to the crate.
    pub(super) fn receive(&mut self, message: Message) -> raft::Result<()> {
        let raft = &self.raw.raft;
        let is_from_follower = raft.state == StateRole::Leader
            && message.term == raft.term
            && raft.prs().get(message.from).is_some();
        match message.msg_type {
            MessageType::MsgHeartbeatResponse if is_from_follower => {
                self.on_heartbeat_answer(message)
            }
            MessageType::MsgAppendResponse if is_from_follower => self.on_append_answer(message),
            _ => self.raw.step(message),
        }
    }

    fn on_heartbeat_answer(&mut self, message: Message) -> raft::Result<()> {
        let from = message.from;
        let follower = self.follower(from);
        if !follower.is_paused() {
            return self.raw.step(message);
        }
        let before = (follower.next_idx, follower.ins.clone());
        let queued = self.raw.raft.msgs.len();

        // This makes the crate read only one entry.
        self.raw.raft.max_msg_size = 0;
        let stepped = self.raw.step(message);
        self.raw.raft.max_msg_size = APPEND_BYTES;

        for sent in &mut self.raw.raft.msgs[queued..] {
            if sent.msg_type == MessageType::MsgAppend {
                sent.clear_entries();
            }
        }
        let follower = self.follower(from);
        (follower.next_idx, follower.ins) = before;
        stepped
    }

    fn on_append_answer(&mut self, message: Message) -> raft::Result<()> {
        let from = message.from;
        let follower = self.follower(from);
        if follower.state == ProgressState::Probe {
            follower.ins.set_cap(CATCH_UP_APPENDS);
            // The crate ignores the answer to an empty probe, because it acknowledges nothing new.
            let answers_probe =
                !message.reject && follower.next_idx.checked_sub(1) == Some(message.index);
            if answers_probe && message.index == follower.matched {
                follower.become_replicate();
                self.raw.raft.send_append(from);
            }
        }
        self.raw.step(message)?;

        let last = self.raw.raft.raft_log.last_index();
        let follower = self.follower(from);
        if follower.state == ProgressState::Replicate && follower.next_idx > last {
            follower.ins.set_cap(APPENDS_IN_FLIGHT);
        }
        Ok(())
    }

    fn follower(&mut self, id: u64) -> &mut raft::Progress {
        let found = self.raw.raft.mut_prs().get_mut(id);
        found.expect("`receive` has found it")
    }
}
