//! A connection to a known peer: its streams, and the rules about who may open which.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::endpoint::describe_close;
use super::refusal::{PeerRefusalKind, PeerRefusalLog};
use super::{Error, StreamReceiver, StreamSender, close_code, round_trips};
use crate::id::{NodeIdentity, NodeRole};
use crate::tasks;
use crate::wire;
use crate::wire::handshake::StreamKind;

/// How long to wait for the first frame of a new stream. It usually arrives in the same packet.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(2);
/// How many streams of each direction may wait for their first frame. Beyond that, new streams are
/// not accepted until one is ready.
const MAX_PENDING_STREAMS: usize = 64;
/// How long to wait until the peer allows another stream. A peer that takes longer already has a
/// thousand open streams and is overloaded.
const OPEN_STREAM_TIMEOUT: Duration = Duration::from_secs(5);

/// quinn's own ids are addresses, which differ from run to run and are used again.
static NEXT_CONNECTION_ID: AtomicUsize = AtomicUsize::new(0);

/// A connection to a node whose identity was checked. Cheap to clone; it closes when the last clone
/// and the last stream are dropped.
#[derive(Clone)]
pub struct PeerConnection(pub(super) Arc<QuicConnectionShared>);

pub(super) struct QuicConnectionShared {
    pub(super) quinn: quinn::Connection,
    pub(super) peer: NodeIdentity,
    id: usize,
    level: u16,
    own_role: NodeRole,
    refusals: Arc<PeerRefusalLog>,
    // The accepting caller holds the lock while it waits, so several callers accept one after another.
    pending_bi: Mutex<JoinSet<StreamWithFirstFrame<(StreamSender, StreamReceiver)>>>,
    pending_uni: Mutex<JoinSet<StreamWithFirstFrame<StreamReceiver>>>,
}

struct StreamWithFirstFrame<S> {
    stream: S,
    /// `None` if the frame did not arrive in time.
    first_frame: Option<Result<StreamKind, wire::Error>>,
}

/// Whether both ends write to a stream, or only its opener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QuicStreamDirectionality {
    Bidirectional,
    Unidirectional,
}

/// A bidirectional or unidirectional stream whose first frame can be read.
trait IncomingStream: Send + 'static {
    fn receiver(&mut self) -> &mut StreamReceiver;
}
impl IncomingStream for (StreamSender, StreamReceiver) {
    fn receiver(&mut self) -> &mut StreamReceiver {
        &mut self.1
    }
}
impl IncomingStream for StreamReceiver {
    fn receiver(&mut self) -> &mut StreamReceiver {
        self
    }
}

impl PeerConnection {
    pub(super) fn new(
        quinn: quinn::Connection,
        peer: NodeIdentity,
        level: u16,
        own_role: NodeRole,
        refusals: Arc<PeerRefusalLog>,
    ) -> Self {
        let pending_bi = Mutex::default();
        let pending_uni = Mutex::default();
        let shared = Arc::new(QuicConnectionShared {
            quinn,
            peer,
            id: NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed),
            level,
            own_role,
            refusals,
            pending_bi,
            pending_uni,
        });
        let rtt_watch = round_trips::close_if_above(Arc::downgrade(&shared), round_trips::MAX_RTT);
        tokio::spawn(tasks::reporting_panic("round-trips", rtt_watch));
        Self(shared)
    }

    /// The peer's identity, from its certificate.
    pub fn peer(&self) -> &NodeIdentity {
        &self.0.peer
    }

    /// The highest feature level that both ends know. A message of a higher level would make the
    /// peer close the connection.
    pub fn level(&self) -> u16 {
        self.0.level
    }

    /// The peer's address.
    pub fn remote_addr(&self) -> SocketAddr {
        self.0.quinn.remote_address()
    }

    /// Opens a bidirectional stream. Waits while the peer allows no more streams.
    ///
    /// For `Job`, `Blob` and `Pieces`, the opener sends the first message. Their `StreamKind` frame stays in
    /// the buffer until then, so that both leave in one packet; before that, the peer does not see
    /// the stream.
    pub async fn open_bi(
        &self,
        stream_kind: StreamKind,
    ) -> Result<(StreamSender, StreamReceiver), Error> {
        self.check_may_open(stream_kind, QuicStreamDirectionality::Bidirectional)?;
        let (tx, rx) = timeout(OPEN_STREAM_TIMEOUT, self.0.quinn.open_bi())
            .await
            .map_err(|_| Error::Busy)?
            .map_err(connection_lost)?;
        let mut tx = StreamSender::new(tx);
        tx.enqueue(&stream_kind);
        if !matches!(
            stream_kind,
            StreamKind::Job | StreamKind::WatchedJob | StreamKind::Blob | StreamKind::Pieces
        ) {
            tx.flush()
                .await
                .map_err(|error| Error::Lost(error.to_string()))?;
        }
        Ok((tx, StreamReceiver::new(rx)))
    }

    /// Opens a stream that only this side writes to. Waits while the peer allows no more streams.
    pub async fn open_uni(&self, stream_kind: StreamKind) -> Result<StreamSender, Error> {
        self.check_may_open(stream_kind, QuicStreamDirectionality::Unidirectional)?;
        let tx = timeout(OPEN_STREAM_TIMEOUT, self.0.quinn.open_uni())
            .await
            .map_err(|_| Error::Busy)?
            .map_err(connection_lost)?;
        let mut tx = StreamSender::new(tx);
        tx.send(&stream_kind)
            .await
            .map_err(|error| Error::Lost(error.to_string()))?;
        Ok(tx)
    }

    fn check_may_open(
        &self,
        stream_kind: StreamKind,
        direction: QuicStreamDirectionality,
    ) -> Result<(), Error> {
        let allowed =
            allowed_direction(self.0.own_role, self.0.peer.role, stream_kind) == Some(direction);
        if allowed {
            Ok(())
        } else {
            Err(Error::Forbidden(stream_kind))
        }
    }

    /// Waits for the next bidirectional stream that the peer may open. Cancellation-safe.
    ///
    /// Closes the connection if the peer's role does not allow the stream, or if the first frame is
    /// invalid.
    pub async fn accept_bi(&self) -> Result<(StreamKind, StreamSender, StreamReceiver), Error> {
        let mut pending = self.0.pending_bi.lock().await;
        loop {
            let arrived = tokio::select! {
                Some(done) = pending.join_next(), if !pending.is_empty() => done.ok(),
                stream = self.0.quinn.accept_bi(), if pending.len() < MAX_PENDING_STREAMS => {
                    let (tx, rx) = stream.map_err(connection_lost)?;
                    read_first_frame((StreamSender::new(tx), StreamReceiver::new(rx)), &mut pending)
                }
            };
            if let Some(arrived) = arrived
                && let Some(((tx, rx), stream_kind)) =
                    self.check_incoming(arrived, QuicStreamDirectionality::Bidirectional)?
            {
                return Ok((stream_kind, tx, rx));
            }
        }
    }

    /// Like `accept_bi`, for streams that only the peer writes to.
    pub async fn accept_uni(&self) -> Result<(StreamKind, StreamReceiver), Error> {
        let mut pending = self.0.pending_uni.lock().await;
        loop {
            let arrived = tokio::select! {
                Some(done) = pending.join_next(), if !pending.is_empty() => done.ok(),
                stream = self.0.quinn.accept_uni(), if pending.len() < MAX_PENDING_STREAMS => {
                    read_first_frame(StreamReceiver::new(stream.map_err(connection_lost)?), &mut pending)
                }
            };
            if let Some(arrived) = arrived
                && let Some((rx, stream_kind)) =
                    self.check_incoming(arrived, QuicStreamDirectionality::Unidirectional)?
            {
                return Ok((stream_kind, rx));
            }
        }
    }

    /// Accepts a stream, ignores one that was abandoned, or closes the connection because of it.
    fn check_incoming<S>(
        &self,
        StreamWithFirstFrame {
            stream,
            first_frame,
        }: StreamWithFirstFrame<S>,
        direction: QuicStreamDirectionality,
    ) -> Result<Option<(S, StreamKind)>, Error> {
        match first_frame {
            Some(Ok(stream_kind))
                if allowed_direction(self.0.peer.role, self.0.own_role, stream_kind)
                    == Some(direction) =>
            {
                Ok(Some((stream, stream_kind)))
            }
            Some(Ok(stream_kind)) => {
                let reason = format!(
                    "{} may not open a {stream_kind:?} stream here",
                    self.0.peer.role
                );
                Err(self.close_for_violation(PeerRefusalKind::Role, reason))
            }
            Some(Err(error)) if !error.is_disconnect() => {
                Err(self.close_for_violation(PeerRefusalKind::Frame, error.to_string()))
            }
            // The peer cancelled the stream, or sent nothing for too long. Other streams are not
            // affected.
            Some(Err(_)) | None => Ok(None),
        }
    }

    fn close_for_violation(&self, kind: PeerRefusalKind, reason: String) -> Error {
        self.0
            .refusals
            .report(kind, self.remote_addr(), Some(&self.0.peer.node), &reason);
        self.0.quinn.close(
            close_code::CLOSE_PROTOCOL_VIOLATION.into(),
            reason.as_bytes(),
        );
        Error::Violation(reason)
    }

    /// Closes the connection because of an invalid frame, and counts and logs it once.
    ///
    /// Call this with every error from reading a stream. It ignores errors that only mean that the
    /// peer is gone.
    pub fn refuse_frame(&self, error: &wire::Error) {
        if !error.is_disconnect() {
            self.close_for_violation(PeerRefusalKind::Frame, error.to_string());
        }
    }

    /// Closes the connection because the peer's certificate was revoked.
    pub(super) fn close_revoked(&self) {
        self.0.refusals.increment();
        self.0.quinn.close(
            close_code::CLOSE_REFUSED.into(),
            b"the certificate is revoked",
        );
    }

    /// Closes the connection and all its streams at once.
    pub fn close(&self, reason: &str) {
        self.0
            .quinn
            .close(close_code::CLOSE_NORMAL.into(), reason.as_bytes());
    }

    /// Waits until the connection is closed by either side.
    pub async fn closed(&self) {
        self.0.quinn.closed().await;
    }

    /// Why the connection was closed, or `None` while it is open.
    pub fn close_reason(&self) -> Option<String> {
        self.0
            .quinn
            .close_reason()
            .map(|error| describe_close(&error))
    }

    /// Distinguishes this connection from all others of this process. Later ones have higher ids.
    pub fn stable_id(&self) -> usize {
        self.0.id
    }

    /// A number that grows whenever the peer sends data on any stream, an acknowledgement or a keep-alive.
    pub fn received_frames(&self) -> u64 {
        let frames = self.0.quinn.stats().frame_rx;
        frames.stream + frames.acks + frames.ping
    }

    /// The current estimate of the round-trip time.
    pub fn rtt(&self) -> Duration {
        self.0.quinn.rtt()
    }
}

impl std::fmt::Debug for PeerConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({} at {})", self.0.peer, self.remote_addr())
    }
}

fn connection_lost(error: quinn::ConnectionError) -> Error {
    Error::Lost(describe_close(&error))
}

/// Reads a stream's first frame if it has already arrived, which is the usual case; otherwise
/// leaves that to a task.
fn read_first_frame<S: IncomingStream>(
    mut stream: S,
    pending: &mut JoinSet<StreamWithFirstFrame<S>>,
) -> Option<StreamWithFirstFrame<S>> {
    // Polled once without a real waker; the task below polls again with its own.
    let mut context = Context::from_waker(Waker::noop());
    let polled = pin!(stream.receiver().expect::<StreamKind>()).poll(&mut context);
    if let Poll::Ready(first_frame) = polled {
        return Some(StreamWithFirstFrame {
            stream,
            first_frame: Some(first_frame),
        });
    }
    pending.spawn(tasks::reporting_panic("first-frame", async move {
        let first_frame = timeout(
            FIRST_FRAME_TIMEOUT,
            stream.receiver().expect::<StreamKind>(),
        )
        .await
        .ok();
        StreamWithFirstFrame {
            stream,
            first_frame,
        }
    }));
    None
}

/// The direction of a stream that `opener` may open to `other`, or `None` if it may not.
fn allowed_direction(
    opener: NodeRole,
    other: NodeRole,
    stream_kind: StreamKind,
) -> Option<QuicStreamDirectionality> {
    use NodeRole::{Agent, Controller};
    match (opener, other, stream_kind) {
        (Agent, Controller, StreamKind::Session | StreamKind::Blob | StreamKind::ModelKey) => {
            Some(QuicStreamDirectionality::Bidirectional)
        }
        (Agent, Controller | Agent, StreamKind::Pieces) => {
            Some(QuicStreamDirectionality::Bidirectional)
        }
        (
            Controller,
            Agent,
            StreamKind::Job
            | StreamKind::Resume
            | StreamKind::Recall
            | StreamKind::Logs
            | StreamKind::Computed,
        )
        | (Controller, Agent, StreamKind::WatchedJob | StreamKind::Remedy | StreamKind::Support)
        | (
            Controller,
            Controller,
            StreamKind::Blob
            | StreamKind::Explain
            | StreamKind::Rejoin
            | StreamKind::About
            | StreamKind::Partner
            | StreamKind::Reading
            | StreamKind::Members
            | StreamKind::Report,
        ) => Some(QuicStreamDirectionality::Bidirectional),
        (
            Controller,
            Controller,
            StreamKind::RaftUrgent | StreamKind::RaftBulk | StreamKind::Propose,
        ) => Some(QuicStreamDirectionality::Unidirectional),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_controllers_may_open_raft_and_job_streams() {
        use NodeRole::{Agent, Controller};
        let all = [
            StreamKind::Session,
            StreamKind::Job,
            StreamKind::Blob,
            StreamKind::RaftUrgent,
            StreamKind::RaftBulk,
            StreamKind::Propose,
            StreamKind::Resume,
            StreamKind::Explain,
            StreamKind::Recall,
            StreamKind::Rejoin,
            StreamKind::About,
            StreamKind::ModelKey,
        ];
        let may = |opener, other| -> Vec<StreamKind> {
            all.into_iter()
                .filter(|stream_kind| allowed_direction(opener, other, *stream_kind).is_some())
                .collect()
        };
        assert_eq!(
            may(Agent, Controller),
            [StreamKind::Session, StreamKind::Blob, StreamKind::ModelKey]
        );
        assert_eq!(
            may(Controller, Agent),
            [StreamKind::Job, StreamKind::Resume, StreamKind::Recall]
        );
        assert_eq!(
            may(Controller, Controller),
            [
                StreamKind::Blob,
                StreamKind::RaftUrgent,
                StreamKind::RaftBulk,
                StreamKind::Propose,
                StreamKind::Explain,
                StreamKind::Rejoin,
                StreamKind::About
            ]
        );
        assert_eq!(may(Agent, Agent), []);
    }
}
