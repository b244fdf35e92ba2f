//! Reads a stored turn by its id, on any controller: as a whole, or as the events of its stream.
//!
//! A background request has the same events whether they come from its worker or from storage. So a
//! reader only counts them, and starts over from the best source whenever one ends early.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::Response;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use izar_common::chat::Usage;
use izar_common::id::TurnId;
use izar_common::tasks;
use izar_inference::auth::Caller;
use izar_inference::contexts::Pieces;
use izar_inference::cursor::Cursor;
use izar_inference::error::Error;
use izar_inference::generation::Piece;
use izar_inference::memory::{self, Charge};
use izar_inference::output::{Answer, Choice, Ending, Events, Head, Progress};
use izar_services::background::{LOOK, Status};
use izar_state::conversations::background::{Background, Stop};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::background;
use crate::Gateway;
use crate::dialect::Dialect;
use crate::response::{event_stream, json};

/// A comment: it keeps a connection alive, and is not an event.
const COMMENT: &[u8] = b":\n\n";
/// Pause before a reader tries again to join a running answer.
const JOIN_AGAIN: std::time::Duration = std::time::Duration::from_millis(500);

/// A turn's [`Status`], with its text.
enum Found {
    Answered(Pieces, Ending, Usage),
    Unanswered(Box<Background>, Progress),
}

/// A turn that a caller reads.
struct Reader {
    gateway: Gateway,
    dialect: &'static dyn Dialect,
    caller: Caller,
    turn: TurnId,
}

/// The client's end of a stream.
struct Sink {
    events: mpsc::Sender<Bytes>,
    /// How many events the client has, and how many the current source has produced.
    sent: u64,
    seen: u64,
}

/// Answers with a turn of the caller's project, as far as this controller has applied the log. With
/// `skip`, the answer is a stream without that many events at its beginning.
pub async fn fetch(
    gateway: &Gateway,
    dialect: &'static dyn Dialect,
    caller: Caller,
    turn: TurnId,
    skip: Option<u64>,
) -> Result<Response<Body>, Error> {
    let reader = Reader {
        gateway: gateway.clone(),
        dialect,
        caller,
        turn,
    };
    let (head, found, _memory) = reader.load().await?;
    match (skip, found) {
        (Some(_), _) if !head.background => Err(Error::invalid(
            "stream",
            "only a response that was created with `background` can be streamed again",
        )),
        (Some(skip), _) => Ok(event_stream(reader.stream(head, skip))),
        (None, Found::Unanswered(_, progress)) => Ok(json(dialect.unanswered(&head, &progress))),
        (None, Found::Answered(pieces, ending, usage)) => {
            let choices = vec![Choice {
                ending,
                ..pieces.joined()
            }];
            Ok(json(dialect.answer(
                &head,
                &Answer {
                    choices,
                    usage,
                    numerics: None,
                },
            )))
        }
    }
}

/// Cancels a background request, unless it has ended.
pub async fn cancel(
    gateway: &Gateway,
    dialect: &'static dyn Dialect,
    caller: Caller,
    turn: TurnId,
) -> Result<(), Error> {
    let project = caller.project.id.clone();
    let reader = Reader {
        gateway: gateway.clone(),
        dialect,
        caller,
        turn,
    };
    if !reader.load().await?.0.background {
        return Err(Error::invalid(
            "id",
            "only a response that was created with `background` can be cancelled",
        ));
    }

    gateway.backgrounds.cancel(project, turn).await
}

impl Reader {
    fn status(&self) -> Option<Status> {
        self.gateway.backgrounds.status(&self.caller, self.turn)
    }

    async fn load(&self) -> Result<(Head, Found, Charge), Error> {
        loop {
            let status = self.status().ok_or(Error::UnknownContext)?;
            match self.read(&status).await {
                // It was finished or erased meanwhile.
                Err(Error::MissingText) if self.status() != Some(status) => {}
                read => return read,
            }
        }
    }

    async fn read(&self, status: &Status) -> Result<(Head, Found, Charge), Error> {
        let (gateway, tenant) = (&self.gateway, &self.caller.tenant);
        let mut charge = gateway.budget.open(tenant, &self.caller.key.id);
        match status {
            Status::Answered { bytes } => {
                charge.grow(memory::BODY_COPIES * *bytes as usize)?;
                let stored = gateway.contexts.exchange(tenant, self.turn).await?;
                let (head, ending, usage) = stored.receipt.ok_or(Error::UnknownContext)?;
                Ok((head, Found::Answered(stored.answer, ending, usage), charge))
            }
            Status::Unanswered(request, progress) => {
                charge.grow(memory::BODY_COPIES * request.bytes as usize)?;
                let head = gateway.backgrounds.head(request).await?;
                Ok((
                    head,
                    Found::Unanswered(request.clone(), progress.clone()),
                    charge,
                ))
            }
        }
    }

    fn stream(self, head: Head, sent: u64) -> Body {
        let (events, received) = mpsc::channel(16);
        let (tasks, silence) = (
            self.gateway.tasks.clone(),
            self.gateway.limits.stream_silence(),
        );
        tasks.spawn(tasks::job("stored-stream", async move {
            let mut sink = Sink {
                events: events.clone(),
                sent,
                seen: 0,
            };
            let ended = tokio::select! {
                ended = self.follow(&mut sink) => ended,
                () = events.closed() => Ok(()),
                () = self.gateway.kill.cancelled() => Err(Error::Stopping),
            };
            if let Err(error) = ended {
                let mut out = BytesMut::new();
                self.dialect.events(&head).fail(&error, &mut out);
                let _ = timeout(silence, events.send(out.freeze())).await;
            }
        }));
        Body::from_stream(futures_util::stream::unfold(
            received,
            move |mut received| async move {
                let next = timeout(silence, received.recv())
                    .await
                    .unwrap_or(Some(COMMENT.into()))?;
                Some((Ok::<_, Infallible>(next), received))
            },
        ))
    }

    /// Sends events until the turn has ended.
    async fn follow(&self, sink: &mut Sink) -> Result<(), Error> {
        loop {
            let (head, found, _memory) = self.load().await?;
            let mut events = self.dialect.events(&head);
            sink.seen = 0;
            sink.write(|out| events.begin(0, out)).await;

            let (request, progress) = match found {
                Found::Unanswered(request, progress) => (request, progress),
                Found::Answered(pieces, ending, usage) => {
                    for piece in pieces.iter() {
                        sink.write(|out| events.text(0, None, piece, out)).await;
                    }
                    sink.write(|out| events.end(0, None, &ending, out)).await;
                    sink.write(|out| events.finish(usage, out)).await;
                    return Ok(());
                }
            };
            let status = Some(Status::Unanswered(request.clone(), progress.clone()));
            let changed = async {
                while self.status() == status {
                    sleep(LOOK).await;
                }
            };
            match progress {
                Progress::Stopped(Stop::Failed { reason }) => return Err(Error::Failed { reason }),
                Progress::Stopped(Stop::Cancelled) => {
                    return Err(Error::Failed {
                        reason: "it was cancelled".into(),
                    });
                }
                Progress::Queued => changed.await,
                Progress::Running => tokio::select! {
                    () = changed => {}
                    () = self.join(&request, sink) => {}
                },
            }
        }
    }

    /// Reads along while a worker answers. Errors are left to the leader, which runs the request.
    async fn join(&self, request: &Background, sink: &mut Sink) {
        if let Ok(loaded) = self.gateway.backgrounds.load(request).await
            && let Ok((admitted, head)) = background::admit(&self.gateway, loaded, true).await
            && let events = Box::new(Replayable(self.dialect.events(&head)))
            && let Ok(mut body) = self.gateway.inference.stream(admitted, events).await
        {
            sink.seen = 0;
            while let Some(Ok(events)) = body.next().await {
                sink.pass(events).await;
            }
        }
        sleep(JOIN_AGAIN).await;
    }
}

impl Sink {
    async fn write(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let mut out = BytesMut::new();
        write(&mut out);
        self.pass(out.freeze()).await;
    }

    /// Sends those of some whole events that the client does not have. Cancellation-safe.
    async fn pass(&mut self, mut events: Bytes) {
        while let Some(end) = events.windows(2).position(|two| two == b"\n\n") {
            let event = events.split_to(end + 2);
            self.seen += u64::from(event != COMMENT);
            if self.seen > self.sent && self.events.send(event).await.is_ok() {
                self.sent = self.seen;
            }
        }
    }
}

/// Writes only the events that storage can repeat.
struct Replayable(Box<dyn Events>);

impl Events for Replayable {
    fn begin(&mut self, choice: u32, out: &mut BytesMut) {
        self.0.begin(choice, out);
    }

    fn text(&mut self, choice: u32, _: Option<&Cursor>, piece: Piece<'_>, out: &mut BytesMut) {
        self.0.text(choice, None, piece, out);
    }

    // The end always comes from storage, which has the answer that counts.
    fn end(&mut self, _: u32, _: Option<&Cursor>, _: &Ending, _: &mut BytesMut) {}

    fn finish(&mut self, _: Usage, _: &mut BytesMut) {}

    fn fail(&mut self, _: &Error, _: &mut BytesMut) {}

    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        out.extend_from_slice(COMMENT);
    }
}
