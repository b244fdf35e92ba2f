//! The messages of a `StreamKind::Pieces` stream, which an agent opens for one request.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use izar_common::id::{Hash, NodeId};
use izar_common::quic::{PeerConnection, StreamReceiver, StreamSender};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// The longest wait for a message, or for more bytes of a piece.
pub(crate) const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The most files that a controller remembers for one agent.
pub(crate) const MAX_TRACKED_FILES_PER_AGENT: usize = 8192;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PieceRequest {
    /// To a controller, at the start of a session. Answered by `Noted`.
    Offer(Extensible<AgentSharedFiles>),
    /// To a controller: which agents have pieces of this file? The asking one will have some, too.
    Locate(Hash),
    /// To a controller: the hashes of a file's pieces. Answered by `List` or `Hashing`.
    List(Hash),
    /// Any one of these pieces of a file. Answered by `Turn` or `NotYet`.
    Want(Hash, Vec<u32>),
    /// After `Turn`: the pieces that are wanted by now. Answered by `Piece` or `NotYet`.
    Take(Vec<u32>),
    /// A piece of this file arrived with a wrong hash. Answered by `Noted`.
    Damaged(Hash),
}
impl WireMessage for PieceRequest {
    const MESSAGE_TYPE: u16 = 90;
    const MAX_PAYLOAD_BYTES: usize = 10 * MAX_TRACKED_FILES_PER_AGENT;
}

/// What an agent passes on to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSharedFiles {
    /// Its UDP port, at the address that its session comes from.
    pub port: u16,
    /// [`Hash::short`] of each file.
    pub files: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PieceResponse {
    Noted,
    Peers(Vec<Extensible<SwarmPeer>>),
    /// The hash of the file, and then that of each piece.
    List(#[serde(with = "raw_bytes")] Vec<u8>),
    /// The list is not ready. The number grows for as long as the controller makes progress.
    Hashing(u64),
    /// The source has granted an upload slot, and is free to send.
    Turn,
    /// The raw bytes of this piece follow.
    Piece(u32),
    /// The source is busy, or has none of the pieces.
    NotYet,
    /// The source does not have the file, or may not pass it on.
    Missing,
    Failed(String),
}
impl WireMessage for PieceResponse {
    const MESSAGE_TYPE: u16 = 91;
    /// The list of the largest file.
    const MAX_PAYLOAD_BYTES: usize = 17 << 20;
}

/// A node that has pieces.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SwarmPeer {
    pub node: NodeId,
    pub address: SocketAddr,
}

/// Sends a request on a new stream, and returns its response.
pub(crate) async fn send_request(
    connection: &PeerConnection,
    request: &PieceRequest,
) -> anyhow::Result<PieceResponse> {
    let (mut tx, mut rx) = connection.open_bi(StreamKind::Pieces).await?;
    round_trip(&mut tx, &mut rx, request).await
}

pub(crate) async fn round_trip(
    tx: &mut StreamSender,
    rx: &mut StreamReceiver,
    request: &PieceRequest,
) -> anyhow::Result<PieceResponse> {
    timeout(STREAM_STALL_TIMEOUT, tx.send(request)).await??;
    match timeout(STREAM_STALL_TIMEOUT, rx.expect::<PieceResponse>())
        .await
        .context("no answer")??
    {
        PieceResponse::Failed(reason) => bail!("{reason:.500}"),
        response => Ok(response),
    }
}

pub(crate) async fn send_response(
    tx: &mut StreamSender,
    response: &PieceResponse,
) -> anyhow::Result<()> {
    Ok(timeout(STREAM_STALL_TIMEOUT, tx.send(response)).await??)
}
