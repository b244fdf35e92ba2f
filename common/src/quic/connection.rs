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

use super::endpoint::describe;
use super::refusal::{Kind, Refusals};
use super::{Error, Receiver, Sender, code, round_trips};
use crate::id::{Identity, Role};
use crate::tasks;
use crate::wire;
use crate::wire::handshake::Open;

/// How long to wait for the first frame of a new stream. It usually arrives in the same packet.
const FIRST_FRAME: Duration = Duration::from_secs(2);
/// How many streams of each direction may wait for their first frame. Beyond that, new streams are
/// not accepted until one is ready.
const LATE_STREAMS: usize = 64;
/// How long to wait until the peer allows another stream. A peer that takes longer already has a
/// thousand open streams and is overloaded.
const ROOM: Duration = Duration::from_secs(5);

/// quinn's own ids are addresses, which differ from run to run and are used again.
static NEXT_ID: AtomicUsize = AtomicUsize::new(0);

/// A connection to a node whose identity was checked. Cheap to clone; it closes when the last clone
/// and the last stream are dropped.
#[derive(Clone)]
pub struct Connection(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) quinn: quinn::Connection,
    pub(super) peer: Identity,
    id: usize,
    level: u16,
    own_role: Role,
    refusals: Arc<Refusals>,
    // The accepting caller holds the lock while it waits, so several callers take turns.
    late_bi: Mutex<JoinSet<Arrived<(Sender, Receiver)>>>,
    late_uni: Mutex<JoinSet<Arrived<Receiver>>>,
}

/// A stream and its first frame; `None` if the frame did not arrive in time.
type Arrived<S> = (S, Option<Result<Open, wire::Error>>);

/// The two directions of streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Both,
    One,
}

/// Reads the first frame of a stream of either direction.
trait Arriving: Send + 'static {
    fn receiver(&mut self) -> &mut Receiver;
}
impl Arriving for (Sender, Receiver) {
    fn receiver(&mut self) -> &mut Receiver {
        &mut self.1
    }
}
impl Arriving for Receiver {
    fn receiver(&mut self) -> &mut Receiver {
        self
    }
}

impl Connection {
    pub(super) fn new(
        quinn: quinn::Connection,
        peer: Identity,
        level: u16,
        own_role: Role,
        refusals: Arc<Refusals>,
    ) -> Self {
        let (late_bi, late_uni) = (Mutex::default(), Mutex::default());
        let inner = Arc::new(Inner {
            quinn,
            peer,
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            level,
            own_role,
            refusals,
            late_bi,
            late_uni,
        });
        let watching = round_trips::close_if_above(Arc::downgrade(&inner), round_trips::LIMIT);
        tokio::spawn(tasks::job("round-trips", watching));
        Self(inner)
    }

    /// The peer's identity, from its certificate.
    pub fn peer(&self) -> &Identity {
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
    /// For `Job`, `Blob` and `Pieces`, the opener sends the first message. Their `Open` frame stays in
    /// the buffer until then, so that both leave in one packet; before that, the peer does not see
    /// the stream.
    pub async fn open_bi(&self, open: Open) -> Result<(Sender, Receiver), Error> {
        self.may_open(open, Direction::Both)?;
        let (tx, rx) = timeout(ROOM, self.0.quinn.open_bi())
            .await
            .map_err(|_| Error::Busy)?
            .map_err(lost)?;
        let mut tx = Sender::new(tx);
        tx.put(&open);
        if !matches!(
            open,
            Open::Job | Open::WatchedJob | Open::Blob | Open::Pieces
        ) {
            tx.flush()
                .await
                .map_err(|error| Error::Lost(error.to_string()))?;
        }
        Ok((tx, Receiver::new(rx)))
    }

    /// Opens a stream that only this side writes to. Waits while the peer allows no more streams.
    pub async fn open_uni(&self, open: Open) -> Result<Sender, Error> {
        self.may_open(open, Direction::One)?;
        let tx = timeout(ROOM, self.0.quinn.open_uni())
            .await
            .map_err(|_| Error::Busy)?
            .map_err(lost)?;
        let mut tx = Sender::new(tx);
        tx.send(&open)
            .await
            .map_err(|error| Error::Lost(error.to_string()))?;
        Ok(tx)
    }

    fn may_open(&self, open: Open, direction: Direction) -> Result<(), Error> {
        let allowed = allowed(self.0.own_role, self.0.peer.role, open) == Some(direction);
        if allowed {
            Ok(())
        } else {
            Err(Error::Forbidden(open))
        }
    }

    /// Waits for the next bidirectional stream that the peer may open. Cancellation-safe.
    ///
    /// Closes the connection if the peer's role does not allow the stream, or if the first frame is
    /// invalid.
    pub async fn accept_bi(&self) -> Result<(Open, Sender, Receiver), Error> {
        let mut late = self.0.late_bi.lock().await;
        loop {
            let arrived = tokio::select! {
                Some(done) = late.join_next(), if !late.is_empty() => done.ok(),
                stream = self.0.quinn.accept_bi(), if late.len() < LATE_STREAMS => {
                    let (tx, rx) = stream.map_err(lost)?;
                    first_frame((Sender::new(tx), Receiver::new(rx)), &mut late)
                }
            };
            if let Some(arrived) = arrived
                && let Some(((tx, rx), open)) = self.check(arrived, Direction::Both)?
            {
                return Ok((open, tx, rx));
            }
        }
    }

    /// Like `accept_bi`, for streams that only the peer writes to.
    pub async fn accept_uni(&self) -> Result<(Open, Receiver), Error> {
        let mut late = self.0.late_uni.lock().await;
        loop {
            let arrived = tokio::select! {
                Some(done) = late.join_next(), if !late.is_empty() => done.ok(),
                stream = self.0.quinn.accept_uni(), if late.len() < LATE_STREAMS => {
                    first_frame(Receiver::new(stream.map_err(lost)?), &mut late)
                }
            };
            if let Some(arrived) = arrived
                && let Some((rx, open)) = self.check(arrived, Direction::One)?
            {
                return Ok((open, rx));
            }
        }
    }

    /// Accepts a stream, ignores one that was abandoned, or closes the connection because of it.
    fn check<S>(
        &self,
        (stream, first): Arrived<S>,
        direction: Direction,
    ) -> Result<Option<(S, Open)>, Error> {
        match first {
            Some(Ok(open))
                if allowed(self.0.peer.role, self.0.own_role, open) == Some(direction) =>
            {
                Ok(Some((stream, open)))
            }
            Some(Ok(open)) => {
                let reason = format!("{} may not open a {open:?} stream here", self.0.peer.role);
                Err(self.violation(Kind::Role, reason))
            }
            Some(Err(error)) if !error.is_lost() => {
                Err(self.violation(Kind::Frame, error.to_string()))
            }
            // The peer cancelled the stream, or sent nothing for too long. Other streams are not
            // affected.
            Some(Err(_)) | None => Ok(None),
        }
    }

    fn violation(&self, kind: Kind, reason: String) -> Error {
        self.0
            .refusals
            .report(kind, self.remote_addr(), Some(&self.0.peer.node), &reason);
        self.0
            .quinn
            .close(code::VIOLATION.into(), reason.as_bytes());
        Error::Violation(reason)
    }

    /// Closes the connection because of an invalid frame, and counts and logs it once.
    ///
    /// Call this with every error from reading a stream. It ignores errors that only mean that the
    /// peer is gone.
    pub fn refuse_frame(&self, error: &wire::Error) {
        if !error.is_lost() {
            self.violation(Kind::Frame, error.to_string());
        }
    }

    /// Closes the connection because the peer's certificate was revoked.
    pub(super) fn revoked(&self) {
        self.0.refusals.add();
        self.0
            .quinn
            .close(code::REFUSED.into(), b"the certificate is revoked");
    }

    /// Closes the connection and all its streams at once.
    pub fn close(&self, reason: &str) {
        self.0.quinn.close(code::DONE.into(), reason.as_bytes());
    }

    /// Waits until the connection is closed by either side.
    pub async fn closed(&self) {
        self.0.quinn.closed().await;
    }

    /// Why the connection was closed, or `None` while it is open.
    pub fn close_reason(&self) -> Option<String> {
        self.0.quinn.close_reason().map(|error| describe(&error))
    }

    /// Distinguishes this connection from all others of this process. Later ones have higher ids.
    pub fn stable_id(&self) -> usize {
        self.0.id
    }

    /// The current estimate of the round-trip time.
    pub fn rtt(&self) -> Duration {
        self.0.quinn.rtt()
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({} at {})", self.0.peer, self.remote_addr())
    }
}

fn lost(error: quinn::ConnectionError) -> Error {
    Error::Lost(describe(&error))
}

/// Reads a stream's first frame if it has already arrived, which is the usual case; otherwise
/// leaves that to a task.
fn first_frame<S: Arriving>(mut stream: S, late: &mut JoinSet<Arrived<S>>) -> Option<Arrived<S>> {
    // Polled once without a real waker; the task below polls again with its own.
    let mut context = Context::from_waker(Waker::noop());
    let polled = pin!(stream.receiver().expect::<Open>()).poll(&mut context);
    if let Poll::Ready(first) = polled {
        return Some((stream, Some(first)));
    }
    late.spawn(tasks::job("first-frame", async move {
        let first = timeout(FIRST_FRAME, stream.receiver().expect::<Open>())
            .await
            .ok();
        (stream, first)
    }));
    None
}

/// The direction of a stream that `opener` may open to `other`, or `None` if it may not.
fn allowed(opener: Role, other: Role, open: Open) -> Option<Direction> {
    use Role::{Agent, Controller};
    match (opener, other, open) {
        (Agent, Controller, Open::Session | Open::Blob | Open::ModelKey) => Some(Direction::Both),
        (Agent, Controller | Agent, Open::Pieces) => Some(Direction::Both),
        (
            Controller,
            Agent,
            Open::Job | Open::Resume | Open::Recall | Open::Logs | Open::Computed,
        )
        | (Controller, Agent, Open::WatchedJob | Open::Remedy | Open::Support)
        | (
            Controller,
            Controller,
            Open::Blob
            | Open::Explain
            | Open::Rejoin
            | Open::About
            | Open::Partner
            | Open::Reading
            | Open::Members
            | Open::Report,
        ) => Some(Direction::Both),
        (Controller, Controller, Open::RaftUrgent | Open::RaftBulk | Open::Propose) => {
            Some(Direction::One)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_controllers_may_open_raft_and_job_streams() {
        use Role::{Agent, Controller};
        let all = [
            Open::Session,
            Open::Job,
            Open::Blob,
            Open::RaftUrgent,
            Open::RaftBulk,
            Open::Propose,
            Open::Resume,
            Open::Explain,
            Open::Recall,
            Open::Rejoin,
            Open::About,
            Open::ModelKey,
        ];
        let may = |opener, other| -> Vec<Open> {
            all.into_iter()
                .filter(|open| allowed(opener, other, *open).is_some())
                .collect()
        };
        assert_eq!(
            may(Agent, Controller),
            [Open::Session, Open::Blob, Open::ModelKey]
        );
        assert_eq!(
            may(Controller, Agent),
            [Open::Job, Open::Resume, Open::Recall]
        );
        assert_eq!(
            may(Controller, Controller),
            [
                Open::Blob,
                Open::RaftUrgent,
                Open::RaftBulk,
                Open::Propose,
                Open::Explain,
                Open::Rejoin,
                Open::About
            ]
        );
        assert_eq!(may(Agent, Agent), []);
    }
}
