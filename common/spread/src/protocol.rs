//! The messages of an `Open::Pieces` stream, which an agent opens for one request. Needs level 2.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use izar_common::id::{Hash, NodeId};
use izar_common::quic::{Connection, Receiver, Sender};
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::raw;
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// The longest wait for a message, or for more bytes of a piece.
pub(crate) const STALL: Duration = Duration::from_secs(30);
/// The most files that a controller remembers for one agent.
pub(crate) const FILES: usize = 8192;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// To a controller, at the start of a session. Answered by `Noted`.
    Offer(Tagged<Offer>),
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
impl Wire for Request {
    const TYPE: u16 = 90;
    const LIMIT: usize = 10 * FILES;
}

/// What an agent passes on to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Its UDP port, at the address that its session comes from.
    pub port: u16,
    /// [`Hash::short`] of each file.
    pub files: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Noted,
    Peers(Vec<Tagged<Peer>>),
    /// The hash of the file, and then that of each piece.
    List(#[serde(with = "raw")] Vec<u8>),
    /// The list is not ready. The number grows for as long as the controller makes progress.
    Hashing(u64),
    /// The source is free to send.
    Turn,
    /// The raw bytes of this piece follow.
    Piece(u32),
    /// The source is busy, or has none of the pieces.
    NotYet,
    /// The source does not have the file, or may not pass it on.
    Missing,
    Failed(String),
}
impl Wire for Answer {
    const TYPE: u16 = 91;
    /// The list of the largest file.
    const LIMIT: usize = 17 << 20;
}

/// A node that has pieces.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Peer {
    pub node: NodeId,
    pub address: SocketAddr,
}

/// Sends a request on a new stream, and returns its answer.
pub(crate) async fn ask(connection: &Connection, request: &Request) -> anyhow::Result<Answer> {
    let (mut tx, mut rx) = connection.open_bi(Open::Pieces).await?;
    exchange(&mut tx, &mut rx, request).await
}

pub(crate) async fn exchange(
    tx: &mut Sender,
    rx: &mut Receiver,
    request: &Request,
) -> anyhow::Result<Answer> {
    timeout(STALL, tx.send(request)).await??;
    match timeout(STALL, rx.expect::<Answer>())
        .await
        .context("no answer")??
    {
        Answer::Failed(reason) => bail!("{reason:.500}"),
        answer => Ok(answer),
    }
}

pub(crate) async fn reply(tx: &mut Sender, answer: &Answer) -> anyhow::Result<()> {
    Ok(timeout(STALL, tx.send(answer)).await??)
}
