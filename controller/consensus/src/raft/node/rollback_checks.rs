//! The node's defences against a rollback of its data directory (`rollback`). It detects a leader that relies on
//! acknowledgements which are not in this log. And it votes for no candidate whose log is known to lack committed
//! entries.

use raft::eraftpb::{Message, MessageType};

use super::{IndexAckedToLeader, RaftNode, RaftStepOutputs};
use crate::raft::inbox::RaftStepInputs;
use crate::raft::log::LogPosition;
use crate::raft::reports::LogProgress;

impl RaftNode {
    /// This node's term, last persisted entry and commit index.
    pub fn log_progress(&self) -> LogProgress {
        let log = &self.raw_node.raft.raft_log;
        LogProgress {
            term: self.raw_node.raft.term,
            stored: self.position_at(log.persisted),
            committed: self.position_at(log.committed),
            announced: self.announced_commit_index.max(log.committed),
        }
    }

    /// Keeps only the inputs from this member's own threads, and becomes a follower without a leader.
    pub(super) fn stay_silent(&mut self, inputs: RaftStepInputs) -> RaftStepInputs {
        let raft = &mut self.raw_node.raft;
        if raft.leader_id != raft::INVALID_ID {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
        RaftStepInputs {
            persisted_ready: inputs.persisted_ready,
            applied_index: inputs.applied_index,
            compactable_index: inputs.compactable_index,
            secure_purge_index: inputs.secure_purge_index,
            membership: inputs.membership,
            must_persist_commit: inputs.must_persist_commit,
            ..RaftStepInputs::default()
        }
    }

    /// Returns the message if raft-rs may see it. Drops the vote requests of logs that end before
    /// `min_candidate_log_end`, and the rest of this step's messages once one has revealed a rollback.
    pub(super) fn filter_message(
        &mut self,
        mut message: Message,
        effects: &mut RaftStepOutputs,
    ) -> Option<Message> {
        let term = self.raw_node.raft.term;
        let log = &self.raw_node.raft.raft_log;
        // A candidate's last entry, or the entry that precedes an append.
        let message_position = LogPosition {
            index: message.index,
            term: message.log_term,
        };
        match message.msg_type {
            _ if message.term < term => {}
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
                if message_position < self.min_candidate_log_end =>
            {
                return None;
            }
            // A heartbeat's commit index never exceeds what this member has acknowledged to that leader.
            MessageType::MsgHeartbeat if message.commit > 0 => {
                self.acknowledged_to_leader = IndexAckedToLeader {
                    term: message.term,
                    index: message.commit,
                };
                if message.term > term || message.commit > log.last_index() {
                    effects.lost_acknowledged_index = Some(message.commit);
                }
                // A rolled-back log can have other entries at these indices. Appends compare the entries, and advance
                // the commit index too.
                if log.last_term() != message.term {
                    message.commit = 0;
                }
            }
            MessageType::MsgAppend => {
                self.announced_commit_index = self.announced_commit_index.max(message.commit);
                let acknowledged = self.acknowledged_to_leader;
                if acknowledged.term == message.term
                    && (log.committed + 1..=acknowledged.index).contains(&message_position.index)
                    && !log.match_term(message_position.index, message_position.term)
                {
                    effects.lost_acknowledged_index = Some(message_position.index);
                }
            }
            MessageType::MsgReadIndexResp => {
                self.announced_commit_index = self.announced_commit_index.max(message.index)
            }
            _ => {}
        }
        effects.lost_acknowledged_index.is_none().then_some(message)
    }

    /// Drops this node's vote requests while its own log ends before `min_candidate_log_end`, because a candidate votes
    /// for itself.
    pub(super) fn suppress_campaign_if_log_too_short(&mut self) {
        let min_candidate_log_end = self.min_candidate_log_end;
        self.raw_node.raft.msgs.retain(|message| {
            let own_last_entry = LogPosition {
                index: message.index,
                term: message.log_term,
            };
            let is_vote_request = matches!(
                message.msg_type,
                MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
            );
            !is_vote_request || own_last_entry >= min_candidate_log_end
        });
    }

    fn position_at(&self, index: u64) -> LogPosition {
        let term = self.raw_node.raft.raft_log.term(index).unwrap_or(0);
        LogPosition { index, term }
    }
}
