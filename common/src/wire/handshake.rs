//! The handshake of a connection, and the first frame of each stream.

use serde::{Deserialize, Serialize};

use super::WireMessage;
use crate::id::ClusterId;

/// Sent by the dialling side on the first bidirectional stream of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeHello {
    /// The lowest and the highest feature level that it knows (`wire::level`).
    pub schema_min: u16,
    pub schema_max: u16,
    pub cluster: ClusterId,
    pub version: String,
}
impl WireMessage for HandshakeHello {
    const MESSAGE_TYPE: u16 = 1;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

/// The accepting side's reply, which completes the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandshakeResponse {
    /// `schema` is the highest feature level that both sides know.
    Accepted {
        schema: u16,
        version: String,
    },
    Refused {
        reason: String,
    },
}
impl WireMessage for HandshakeResponse {
    const MESSAGE_TYPE: u16 = 2;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

/// The purpose of a stream. The peer's role decides which ones it may open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamKind {
    /// Agent to controller, bidirectional: reports up, assignments down (`wire::agent`).
    Session,
    /// Controller to agent, bidirectional: one job (`wire::agent`).
    Job,
    /// Anyone to a controller, bidirectional: one file by hash (`wire::peer`).
    Blob,
    /// Controller to controller, unidirectional: Raft's urgent messages (heartbeats, votes).
    RaftUrgent,
    /// Controller to controller, unidirectional: Raft's other messages.
    RaftBulk,
    /// Controller to controller, unidirectional: proposals passed to the leader.
    Propose,
    /// Controller to agent, bidirectional: take over the answer of another controller's job
    /// (`wire::agent`).
    Resume,
    /// Controller to controller, bidirectional: what happened to a request on that controller
    /// (`wire::peer`).
    Explain,
    /// Controller to agent, bidirectional: fetches the sealed request of another controller's turn
    /// (`SealedRequestLookup` in `wire::agent`).
    Recall,
    /// Controller to controller, bidirectional: a member that lost its data asks for the group's
    /// (`wire::peer`).
    Rejoin,
    /// Controller to controller, bidirectional: version, state and clock of the other one
    /// (`wire::peer`).
    About,
    /// Controller to a controller of the other site, bidirectional: one request and its response
    /// (`cluster/sites/protocol`).
    Partner,
    /// Controller to controller, bidirectional: the other one's counters (`wire::peer`).
    Reading,
    /// Agent to controller, bidirectional: the key of an encrypted model (`wire::agent`).
    ModelKey,
    /// Controller to agent, bidirectional: a worker's last lines (`wire::logs`).
    Logs,
    /// Agent to a controller or an agent, bidirectional: pieces of model files (`izar-spread`).
    Pieces,
    /// Controller to controller, bidirectional: both send their lists of members (`wire::peer`).
    Members,
    /// Controller to controller, bidirectional: both report on their logs, disks and secrets
    /// (`consensus/raft/reports`).
    Report,
    /// Controller to agent, bidirectional: the tokens that it has computed for some turns (`wire::computed_tokens`).
    Computed,
    /// Like `Job`, for a request that is remembered if its worker crashes (`wire::faults`).
    WatchedJob,
    /// Controller to agent, bidirectional: one command, without a response (`wire::faults`).
    Remedy,
    /// Controller to agent, bidirectional: its part of a support bundle (`wire::logs`).
    Support,
}
impl WireMessage for StreamKind {
    const MESSAGE_TYPE: u16 = 3;
    const MAX_PAYLOAD_BYTES: usize = 16;
}
