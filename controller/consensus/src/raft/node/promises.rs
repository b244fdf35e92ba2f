//! The node's defences against an old copy of its log (`old_copy`): it notices a leader that relies on
//! acknowledgements that are not in this log, and helps to elect no log that is known to lack entries.

use raft::eraftpb::{Message, MessageType};

use super::{Effects, Node};
use crate::raft::inbox::Inputs;
use crate::raft::log::Position;
use crate::raft::reports::Reach;

impl Node {
    /// How far this log has got.
    pub fn reach(&self) -> Reach {
        let log = &self.raw.raft.raft_log;
        Reach {
            term: self.raw.raft.term,
            stored: self.position(log.persisted),
            committed: self.position(log.committed),
            announced: self.announced.max(log.committed),
        }
    }

    /// Leaves only the inputs from this member's own threads, and forgets the leader.
    pub(super) fn abstain(&mut self, inputs: Inputs) -> Inputs {
        let raft = &mut self.raw.raft;
        if raft.leader_id != raft::INVALID_ID {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
        Inputs {
            persisted: inputs.persisted,
            applied: inputs.applied,
            compact: inputs.compact,
            purge: inputs.purge,
            members: inputs.members,
            log_commit: inputs.log_commit,
            ..Inputs::default()
        }
    }

    /// Returns the message if the crate may see it.
    pub(super) fn screen(
        &mut self,
        mut message: Message,
        effects: &mut Effects,
    ) -> Option<Message> {
        let (term, log) = (self.raw.raft.term, &self.raw.raft.raft_log);
        let named = Position {
            index: message.index,
            term: message.log_term,
        };
        match message.msg_type {
            _ if message.term < term => {}
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote if named < self.floor => {
                return None;
            }
            // A heartbeat commits only what this member has acknowledged to that leader.
            MessageType::MsgHeartbeat if message.commit > 0 => {
                self.acknowledged = (message.term, message.commit);
                if message.term > term || message.commit > log.last_index() {
                    effects.forgotten = Some(message.commit);
                }
                // An old copy can have other entries at these indices. Appends compare them, and commit too.
                if log.last_term() != message.term {
                    message.commit = 0;
                }
            }
            MessageType::MsgAppend => {
                self.announced = self.announced.max(message.commit);
                let (to_term, through) = self.acknowledged;
                if to_term == message.term
                    && (log.committed + 1..=through).contains(&named.index)
                    && !log.match_term(named.index, named.term)
                {
                    effects.forgotten = Some(named.index);
                }
            }
            MessageType::MsgReadIndexResp => self.announced = self.announced.max(message.index),
            _ => {}
        }
        effects.forgotten.is_none().then_some(message)
    }

    /// A candidate votes for itself, so the floor applies to its own log, too.
    pub(super) fn withhold_campaign(&mut self) {
        let floor = self.floor;
        self.raw.raft.msgs.retain(|message| {
            let own = Position {
                index: message.index,
                term: message.log_term,
            };
            let campaigns = matches!(
                message.msg_type,
                MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
            );
            !campaigns || own >= floor
        });
    }

    fn position(&self, index: u64) -> Position {
        let term = self.raw.raft.raft_log.term(index).unwrap_or(0);
        Position { index, term }
    }
}
