//! Messages between controllers: Raft's, as our own structs; proposals for the leader; and files by
//! hash.
//!
//! Raft's protobuf is never parsed from network or disk; `consensus/raft/message` converts field
//! by field.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::WireMessage;
use crate::id::{Hash, NodeId, TurnId};

/// Encodes bytes in one piece. The frame is the same as for a sequence of bytes, but without a call
/// for each byte.
pub mod raw_bytes {
    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Vec<u8>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.to_vec())
            }
            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
                Ok(bytes)
            }
        }
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

/// Mirrors `eraftpb::ChatMessage`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RaftMessage {
    pub msg_type: i32,
    pub to: u64,
    pub from: u64,
    pub term: u64,
    pub log_term: u64,
    pub index: u64,
    pub entries: Vec<RaftEntry>,
    pub commit: u64,
    pub commit_term: u64,
    pub request_snapshot: u64,
    pub reject: bool,
    pub reject_hint: u64,
    #[serde(with = "raw_bytes")]
    pub context: Vec<u8>,
    pub priority: i64,
}

/// Mirrors `eraftpb::QueuedLogOutput`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RaftEntry {
    /// 0 normal, 1 and 2 membership.
    pub entry_type: i32,
    pub term: u64,
    pub index: u64,
    #[serde(with = "raw_bytes")]
    pub data: Vec<u8>,
    #[serde(with = "raw_bytes")]
    pub context: Vec<u8>,
}

/// Raft messages that travel together on one stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMessageBatch(pub Vec<RaftMessage>);
impl WireMessage for RaftMessageBatch {
    const MESSAGE_TYPE: u16 = 48;
    const MAX_PAYLOAD_BYTES: usize = 32 << 20;
}

/// A batch of commands (encoded by `state/command`), forwarded to the leader. There is
/// no reply: the sender sees the entry when it applies it, and otherwise sends it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedProposal(#[serde(with = "raw_bytes")] pub Vec<u8>);
impl WireMessage for ForwardedProposal {
    const MESSAGE_TYPE: u16 = 49;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// Requests a file, starting at `offset`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRequest {
    pub hash: Hash,
    pub offset: u64,
}
impl WireMessage for BlobRequest {
    const MESSAGE_TYPE: u16 = 50;
    const MAX_PAYLOAD_BYTES: usize = 256;
}

/// The reply: the file's total length, followed by the raw bytes from the offset on; or that the
/// file is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobResponse {
    Found { bytes: u64 },
    Missing,
}
impl WireMessage for BlobResponse {
    const MESSAGE_TYPE: u16 = 51;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// Asks what happened to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainTurnRequest {
    pub turn: TurnId,
}
impl WireMessage for ExplainTurnRequest {
    const MESSAGE_TYPE: u16 = 52;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// The reply: the request's history as JSON for people; `None` if the controller does not know the
/// request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainTurnResponse {
    pub trace: Option<String>,
}
impl WireMessage for ExplainTurnResponse {
    const MESSAGE_TYPE: u16 = 53;
    /// 65 events of at most 800 bytes each.
    const MAX_PAYLOAD_BYTES: usize = 1 << 16;
}

/// A request from a member whose data is lost or too old.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejoinRequest {
    /// The group's current term and leader.
    Standing,
    /// The complete state. Only the leader provides it.
    Snapshot,
    /// The state on the member's disk, for a member that was away for too long.
    State,
}
impl WireMessage for RejoinRequest {
    const MESSAGE_TYPE: u16 = 54;
    const MAX_PAYLOAD_BYTES: usize = 16;
}

/// The reply to a `RejoinRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejoinResponse {
    /// The newest term that the member knows (0 if it has not started), that term's leader, and
    /// whether the state there contains an earlier process of the asking member.
    Standing {
        term: u64,
        leader: Option<NodeId>,
        known: bool,
    },
    /// A backup follows as raw bytes until the stream ends. It contains the state as of an entry of
    /// this term, in which the member leads.
    Snapshot { term: u64 },
    /// The member may ask again.
    Refused { reason: String },
    /// A backup follows as raw bytes until the stream ends. It contains the state as of entry
    /// `applied`, which is of `term`.
    State { applied: u64, term: u64 },
}
impl WireMessage for RejoinResponse {
    const MESSAGE_TYPE: u16 = 55;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

/// The newest list of members that a controller knows, as JSON under the master key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRaftMemberList(#[serde(with = "raw_bytes")] pub Vec<u8>);
impl WireMessage for SealedRaftMemberList {
    const MESSAGE_TYPE: u16 = 63;
    const MAX_PAYLOAD_BYTES: usize = 16 << 10;
}

/// The controllers of a site, for its agents or the other site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerAddressList {
    /// The number of the site's life, from 1.
    #[serde(rename = "life")]
    pub life_number: u64,
    /// Counts the changes in that life. While it is 0, only configured addresses are used.
    pub version: u64,
    pub addresses: BTreeMap<NodeId, SocketAddr>,
}

/// How long a controller intends to stay; the longest comes first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum ControllerLifecycle {
    Serves,
    /// It is draining: clients are asked to move to other controllers.
    Drains,
    /// The process is about to exit.
    Stops,
}

/// A controller's description of itself. Opening the stream is the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerSelfReport {
    pub version: String,
    pub presence: ControllerLifecycle,
    /// Its clock when it replied, in Unix milliseconds.
    pub now_ms: u64,
}
impl WireMessage for ControllerSelfReport {
    const MESSAGE_TYPE: u16 = 56;
    const MAX_PAYLOAD_BYTES: usize = 256;
}

/// A controller's counters as JSON, so that versions can add some (`admin/monitor`). Opening the
/// stream is the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerCountersResponse(pub String);
impl WireMessage for ControllerCountersResponse {
    const MESSAGE_TYPE: u16 = 57;
    /// 1,024 deployments and as many targets of routes, of at most 12 KiB each, and the errors of receivers.
    const MAX_PAYLOAD_BYTES: usize = 32 << 20;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_bytes_are_encoded_like_a_sequence() {
        #[derive(Serialize, Deserialize)]
        struct AsSequence(Vec<u8>);
        impl WireMessage for AsSequence {
            const MESSAGE_TYPE: u16 = ForwardedProposal::MESSAGE_TYPE;
            const MAX_PAYLOAD_BYTES: usize = ForwardedProposal::MAX_PAYLOAD_BYTES;
        }
        for length in [0, 1, 250, 251, 70_000] {
            let bytes: Vec<u8> = (0..length).map(|i: u32| i as u8).collect();
            let frame = crate::wire::to_bytes(&ForwardedProposal(bytes.clone()));
            assert_eq!(frame, crate::wire::to_bytes(&AsSequence(bytes.clone())));
            assert_eq!(
                crate::wire::decode::<ForwardedProposal>(&frame).unwrap().0,
                ForwardedProposal(bytes)
            );
        }
    }
}
