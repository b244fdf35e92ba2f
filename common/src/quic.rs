//! Connections between nodes: QUIC with mutual TLS, explicit limits, and a handshake that both
//! sides confirm.
//!
//! One UDP socket both dials and accepts; `ports` opens others for peers that it cannot reach.
//! A connection is handed to the caller only after `Hello`
//! and `HandshakeResponse`, so the dialling side knows that the other has accepted it. Every stream begins
//! with an `StreamKind` frame, and the role in the peer's certificate decides which streams it may open.
//! A peer that breaks a rule is disconnected, counted and logged once. Slow peers delay nobody
//! else: a bounded number of late handshakes and first frames wait separately. Only this module
//! uses quinn.

use std::net::SocketAddr;

use crate::wire;
use crate::wire::handshake::StreamKind;

pub mod bulk;
mod connection;
mod endpoint;
mod ports;
mod refusal;
mod registry;
mod round_trips;
mod runtime;
mod settings;

pub use connection::PeerConnection;
pub use endpoint::QuicEndpoint;

/// Writes messages to a stream.
pub type StreamSender = wire::FrameWriter<quinn::SendStream>;
/// Reads messages from a stream.
pub type StreamReceiver = wire::FrameReader<quinn::RecvStream>;

/// How quickly a dialled connection notices that its peer is gone. The dialling side sends the
/// keep-alives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionProfile {
    /// After 3 s without a packet, with a keep-alive every 500 ms: an election waits for it.
    Raft,
    /// After 5 s without a packet, with a keep-alive every second.
    Requests,
    /// After 10 s without a packet. For fetching large files, which yield to all other traffic ([`bulk`]).
    Bulk,
}

/// Why a peer could not be reached.
#[derive(Debug, thiserror::Error)]
pub enum PeerConnectError {
    /// There was no answer, or none in time. A retry may help.
    #[error("no connection to {addr}: {reason}")]
    Unreachable { addr: SocketAddr, reason: String },
    /// The node at this address is not the expected one. It was counted as refused.
    #[error("{addr} is not the expected peer: {reason}")]
    WrongPeer { addr: SocketAddr, reason: String },
    /// The peer refuses this node.
    #[error("{addr} refused this node: {reason}")]
    Refused { addr: SocketAddr, reason: String },
}

/// Why a stream could not be opened or accepted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection is closed for good.
    #[error("connection lost: {0}")]
    Lost(String),
    /// The peer broke a rule, so the connection was closed.
    #[error("peer broke a rule: {0}")]
    Violation(String),
    /// This node's role may not open such a stream to this peer. This is a bug of ours; nothing was
    /// sent.
    #[error("no {0:?} stream may be opened to this peer")]
    Forbidden(StreamKind),
    /// The peer allows no more streams at the moment.
    #[error("the peer has no room for another stream")]
    Busy,
}

/// Application codes for closing connections and streams. They appear on the wire and are never
/// reused.
mod close_code {
    pub(super) const CLOSE_NORMAL: u32 = 0;
    /// The handshake failed.
    pub(super) const CLOSE_REFUSED: u32 = 1;
    /// A rule was broken after the handshake.
    pub(super) const CLOSE_PROTOCOL_VIOLATION: u32 = 2;
    /// The sender abandoned a stream, or its reader no longer wants it.
    pub(super) const STREAM_CANCELLED: u32 = 3;
    /// The reader of a stream leaves, but another may take its place.
    pub(super) const STREAM_DETACHED: u32 = 4;
}

/// Why the peer no longer reads a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderDeparture {
    /// It has received all of the stream, or wants no more of it.
    Released,
    /// It has called [`detach`], or its connection is lost. Another reader may take its place.
    Detached,
}

/// Abandons a stream: unsent data is dropped, and the peer's reads fail. Does nothing on a finished
/// stream.
pub fn reset(sender: &mut StreamSender) {
    let _ = sender.get_mut().reset(close_code::STREAM_CANCELLED.into());
}

/// Ends a stream normally. Messages that were not flushed are lost.
pub fn finish(sender: &mut StreamSender) {
    let _ = sender.get_mut().finish();
}

/// Tells the peer that its messages on this stream are no longer wanted.
pub fn stop(receiver: &mut StreamReceiver) {
    let _ = receiver.get_mut().stop(close_code::STREAM_CANCELLED.into());
}

/// Like [`stop`], but asks the peer to go on with its work for another reader.
pub fn detach(receiver: &mut StreamReceiver) {
    let _ = receiver.get_mut().stop(close_code::STREAM_DETACHED.into());
}

/// Like [`stopped`], but says why, and does not borrow the stream.
pub fn reader_departure(
    sender: &mut StreamSender,
) -> impl Future<Output = ReaderDeparture> + Send + use<> {
    let stopped = sender.get_mut().stopped();
    async move {
        match stopped.await {
            Ok(code) if code != Some(close_code::STREAM_DETACHED.into()) => {
                ReaderDeparture::Released
            }
            _ => ReaderDeparture::Detached,
        }
    }
}

/// Waits until the peer needs nothing more from this stream: it stopped the stream, it received all
/// of a finished one, or the connection is gone. Cancellation-safe.
pub async fn stopped(sender: &mut StreamSender) {
    let _ = sender.get_mut().stopped().await;
}

#[cfg(test)]
mod tests;
