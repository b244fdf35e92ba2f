//! Flow control: keeps the leader from flooding a follower that catches up.
//!
//! raft-rs sends one more append for each heartbeat response, in case the earlier ones were lost. But heartbeats
//! overtake appends here, and every read index causes one. So copies of a probe would pile up ahead of the entries that
//! the follower needs. An empty append detects a loss just as well.
//!
//! raft-rs also counts appends in flight, not their bytes. A backlog of large entries would overflow the peer's outbox
//! each time that it is sent.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};

use super::{MAX_APPEND_BYTES, MAX_IN_FLIGHT_APPENDS, RaftNode};

/// Appends in flight to a follower with a backlog. Even the largest entries fill only half of its outbox.
const MAX_CATCH_UP_APPENDS: usize = 8;

impl RaftNode {
    /// Steps raft-rs with a peer's message.
    pub(super) fn receive(&mut self, message: Message) -> raft::Result<()> {
        let raft = &self.raw_node.raft;
        let is_from_follower = raft.state == StateRole::Leader
            && message.term == raft.term
            && raft.prs().get(message.from).is_some();
        match message.msg_type {
            MessageType::MsgHeartbeatResponse if is_from_follower => {
                self.on_heartbeat_response(message)
            }
            MessageType::MsgAppendResponse if is_from_follower => self.on_append_response(message),
            _ => self.raw_node.step(message),
        }
    }

    fn on_heartbeat_response(&mut self, message: Message) -> raft::Result<()> {
        let from = message.from;
        let follower = self.follower_progress(from);
        if !follower.is_paused() {
            return self.raw_node.step(message);
        }
        let saved_progress = (follower.next_idx, follower.ins.clone());
        let queued_messages = self.raw_node.raft.msgs.len();

        // This makes raft-rs read only one entry.
        self.raw_node.raft.max_msg_size = 0;
        let stepped = self.raw_node.step(message);
        self.raw_node.raft.max_msg_size = MAX_APPEND_BYTES;

        for sent in &mut self.raw_node.raft.msgs[queued_messages..] {
            if sent.msg_type == MessageType::MsgAppend {
                sent.clear_entries();
            }
        }
        let follower = self.follower_progress(from);
        (follower.next_idx, follower.ins) = saved_progress;
        stepped
    }

    fn on_append_response(&mut self, message: Message) -> raft::Result<()> {
        let from = message.from;
        let follower = self.follower_progress(from);
        if follower.state == ProgressState::Probe {
            follower.ins.set_cap(MAX_CATCH_UP_APPENDS);
            // raft-rs ignores the response to an empty probe, because it acknowledges nothing new.
            let accepts_probe =
                !message.reject && follower.next_idx.checked_sub(1) == Some(message.index);
            if accepts_probe && message.index == follower.matched {
                follower.become_replicate();
                self.raw_node.raft.send_append(from);
            }
        }
        self.raw_node.step(message)?;

        let last_index = self.raw_node.raft.raft_log.last_index();
        let follower = self.follower_progress(from);
        if follower.state == ProgressState::Replicate && follower.next_idx > last_index {
            follower.ins.set_cap(MAX_IN_FLIGHT_APPENDS);
        }
        Ok(())
    }

    fn follower_progress(&mut self, id: u64) -> &mut raft::Progress {
        let found = self.raw_node.raft.mut_prs().get_mut(id);
        found.expect("`receive` has found it")
    }
}
