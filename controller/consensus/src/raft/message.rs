//! Converts Raft messages between our wire structs and those of raft-rs.
//!
//! The protobuf of raft-rs is never parsed from the network or the disk (RUSTSEC-2024-0437). Messages from a peer are
//! checked here, because raft-rs panics on messages that no correct peer sends.

use izar_common::wire::peer::{RaftEntry, RaftMessage};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::terms::life_number_of_term;

/// Why a peer's message is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRaftMessage {
    #[error("message of kind {0}, which peers may not send")]
    ForbiddenType(i32),
    #[error("message from {from} to {to}, but the peer is {peer} and this node is {me}")]
    WrongAddress {
        from: u64,
        to: u64,
        peer: u64,
        me: u64,
    },
    #[error("message without a term")]
    NoTerm,
    #[error("entries whose indices have a gap")]
    InvalidEntries,
    #[error("a read-index request without exactly one context")]
    InvalidReadIndex,
}

/// Returns the message in the form in which it is sent.
pub fn to_wire(message: Message) -> RaftMessage {
    RaftMessage {
        msg_type: message.msg_type as i32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.iter().map(entry_to_wire).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context.to_vec(),
        priority: message.priority,
    }
}

/// Checks a message that `peer` sent to `me`.
pub fn from_wire(message: RaftMessage, peer: u64, me: u64) -> Result<Message, InvalidRaftMessage> {
    if message.from != peer || message.to != me {
        return Err(InvalidRaftMessage::WrongAddress {
            from: message.from,
            to: message.to,
            peer,
            me,
        });
    }
    let kind = peer_message_type(message.msg_type)
        .ok_or(InvalidRaftMessage::ForbiddenType(message.msg_type))?;
    // raft-rs takes a message of term 0 for a local one. Only read-index requests really have no term.
    if message.term == 0 && kind != MessageType::MsgReadIndex {
        return Err(InvalidRaftMessage::NoTerm);
    }
    check_entries(&message, kind)?;
    let mut out = Message::default();
    out.set_msg_type(kind);
    out.to = message.to;
    out.from = message.from;
    out.term = message.term;
    out.log_term = message.log_term;
    out.index = message.index;
    out.entries = message
        .entries
        .into_iter()
        .map(|entry| entry_from_wire(entry).ok_or(InvalidRaftMessage::InvalidEntries))
        .collect::<Result<Vec<_>, _>>()?
        .into();
    out.commit = message.commit;
    out.commit_term = message.commit_term;
    out.request_snapshot = message.request_snapshot;
    out.reject = message.reject;
    out.reject_hint = message.reject_hint;
    out.context = message.context.into();
    out.priority = message.priority;
    Ok(out)
}

/// Removes the messages of another site life and returns which life that was. Its terms and indices are not comparable
/// with ours, so a member could mistake one for an acknowledgement. A read-index request has no term and stays; its
/// response has one.
pub fn drop_other_life_messages(messages: &mut Vec<RaftMessage>, life_number: u64) -> Option<u64> {
    let mut other_life_number = None;
    messages.retain(|message| {
        let is_ours = message.term == 0 || life_number_of_term(message.term) == life_number;
        if !is_ours {
            other_life_number = Some(life_number_of_term(message.term));
        }
        is_ours
    });
    other_life_number
}

fn check_entries(message: &RaftMessage, kind: MessageType) -> Result<(), InvalidRaftMessage> {
    match kind {
        MessageType::MsgAppend => {
            let is_consecutive = |(i, entry): (usize, &RaftEntry)| {
                entry.index == message.index + 1 + i as u64
                    && (1..=message.term).contains(&entry.term)
            };
            if message.index < u64::MAX / 2
                && message.entries.iter().enumerate().all(is_consecutive)
            {
                Ok(())
            } else {
                Err(InvalidRaftMessage::InvalidEntries)
            }
        }
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if message.entries.len() == 1 => {
            Ok(())
        }
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            Err(InvalidRaftMessage::InvalidReadIndex)
        }
        _ if message.entries.is_empty() => Ok(()),
        _ => Err(InvalidRaftMessage::InvalidEntries),
    }
}

/// Parses a message type that peers may send. Local types are refused, and proposals have their own stream.
/// `MsgSnapshot` carries no snapshot data: it says where the leader's log begins (`node`).
fn peer_message_type(number: i32) -> Option<MessageType> {
    use MessageType::*;
    [
        MsgAppend,
        MsgAppendResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgTransferLeader,
        MsgTimeoutNow,
        MsgReadIndex,
        MsgReadIndexResp,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgSnapshot,
    ]
    .into_iter()
    .find(|kind| *kind as i32 == number)
}

/// Returns an entry in the form in which it is sent and stored.
pub fn entry_to_wire(entry: &Entry) -> RaftEntry {
    RaftEntry {
        entry_type: entry.entry_type as i32,
        term: entry.term,
        index: entry.index,
        data: entry.data.to_vec(),
        context: entry.context.to_vec(),
    }
}

/// Returns an entry in the form of raft-rs, or `None` if its type is unknown.
pub fn entry_from_wire(entry: RaftEntry) -> Option<Entry> {
    let mut out = Entry::default();
    out.entry_type = match entry.entry_type {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return None,
    };
    out.term = entry.term;
    out.index = entry.index;
    out.data = entry.data.into();
    out.context = entry.context.into();
    Some(out)
}

/// Estimates how many bytes a message takes.
pub fn message_size(message: &Message) -> usize {
    /// The numbers of a message or an entry as varints; they rarely take more.
    const MESSAGE_OVERHEAD_BYTES: usize = 64;
    MESSAGE_OVERHEAD_BYTES + message.entries.iter().map(entry_size).sum::<usize>()
}

/// Estimates how many bytes an entry takes.
pub fn entry_size(entry: &Entry) -> usize {
    64 + entry.data.len() + entry.context.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> RaftMessage {
        let entry = |index| RaftEntry {
            term: 2,
            index,
            data: vec![index as u8],
            ..RaftEntry::default()
        };
        RaftMessage {
            msg_type: MessageType::MsgAppend as i32,
            to: 1,
            from: 2,
            term: 3,
            log_term: 2,
            index: 7,
            entries: vec![entry(8), entry(9)],
            commit: 6,
            commit_term: 1,
            request_snapshot: 4,
            reject: true,
            reject_hint: 5,
            context: b"context".to_vec(),
            priority: -1,
        }
    }

    fn check(change: impl FnOnce(&mut RaftMessage), expected: InvalidRaftMessage) {
        let mut message = append();
        change(&mut message);
        assert_eq!(from_wire(message, 2, 1).unwrap_err(), expected);
    }

    #[test]
    fn messages_round_trip() {
        assert_eq!(to_wire(from_wire(append(), 2, 1).unwrap()), append());
    }

    #[test]
    fn messages_from_another_life_are_removed() {
        let of = |term| RaftMessage { term, ..append() };
        let check = |life_number, terms: &[u64], heard: &[u64], other| {
            let mut messages: Vec<_> = terms.iter().map(|term| of(*term)).collect();
            assert_eq!(
                drop_other_life_messages(&mut messages, life_number),
                other,
                "{terms:?}"
            );
            assert_eq!(
                messages
                    .iter()
                    .map(|message| message.term)
                    .collect::<Vec<_>>(),
                heard
            );
        };
        let second = 2 << 32;
        check(0, &[1, second, 0], &[1, 0], Some(2));
        check(0, &[1, 0, 7], &[1, 0, 7], None);
        check(2, &[second + 5, 9, 0], &[second + 5, 0], Some(0));
        check(2, &[3 << 32], &[], Some(3));
    }

    #[test]
    fn messages_that_no_correct_peer_sends_are_refused() {
        check(
            |m| m.from = 3,
            InvalidRaftMessage::WrongAddress {
                from: 3,
                to: 1,
                peer: 2,
                me: 1,
            },
        );
        check(
            |m| m.to = 3,
            InvalidRaftMessage::WrongAddress {
                from: 2,
                to: 3,
                peer: 2,
                me: 1,
            },
        );
        for kind in [-1, 0, 1, 2, 10, 11, 12, 19, 99] {
            check(
                |m| m.msg_type = kind,
                InvalidRaftMessage::ForbiddenType(kind),
            );
        }
        check(|m| m.term = 0, InvalidRaftMessage::NoTerm);
        check(
            |m| m.entries[1].index = 10,
            InvalidRaftMessage::InvalidEntries,
        );
        check(
            |m| m.entries[0].term = 4,
            InvalidRaftMessage::InvalidEntries,
        );
        check(
            |m| m.entries[0].entry_type = 3,
            InvalidRaftMessage::InvalidEntries,
        );
        check(
            |m| m.msg_type = MessageType::MsgHeartbeat as i32,
            InvalidRaftMessage::InvalidEntries,
        );
        check(
            |m| m.msg_type = MessageType::MsgReadIndex as i32,
            InvalidRaftMessage::InvalidReadIndex,
        );
    }
}
