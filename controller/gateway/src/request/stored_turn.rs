//! Reads a stored turn by its id, on any controller: as a whole, or as the events of its stream.
//!
//! A background request has the same events whether they come from its worker or from storage. So the reader only
//! counts events, and starts over from the best source whenever one source ends early.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::Response;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use izar_common::chat::TokenUsage;
use izar_common::id::TurnId;
use izar_common::tasks;
use izar_inference::auth::ApiCaller;
use izar_inference::contexts::StoredAnswerParts;
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::gate::GatedTextPurpose;
use izar_inference::generation::StreamEventContent;
use izar_inference::memory::{self, MemoryReservation};
use izar_inference::output::{
    AnswerChoice, AnswerMetadata, ChoiceEnding, CompleteAnswer, StreamEventWriter,
    UnansweredBackgroundStatus,
};
use izar_services::background::{BackgroundTurnStatus, MIN_BACKGROUND_RESPONSE_POLL_INTERVAL};
use izar_state::access::policy::ApiOperationScope;
use izar_state::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::background;
use crate::Gateway;
use crate::dialect::ApiDialect;
use crate::response::{json_response, sse_response};

/// An SSE comment: it keeps a connection alive, and is not an event.
const SSE_KEEP_ALIVE_COMMENT: &[u8] = b":\n\n";
/// The backoff before a reader tries again to join a running answer.
const RUNNING_ANSWER_REJOIN_BACKOFF: std::time::Duration = std::time::Duration::from_millis(500);

/// A turn's [`BackgroundTurnStatus`], with its text.
enum BackgroundTurnContent {
    Answered(StoredAnswerParts, ChoiceEnding, TokenUsage),
    Unanswered(Box<BackgroundRequest>, UnansweredBackgroundStatus),
}

/// A stored turn, with the memory reservation for its text.
struct LoadedTurn {
    metadata: AnswerMetadata,
    content: BackgroundTurnContent,
    memory: MemoryReservation,
}

/// Reads one stored turn for a caller.
struct StoredTurnReader {
    gateway: Gateway,
    dialect: &'static dyn ApiDialect,
    caller: ApiCaller,
    turn: TurnId,
}

/// Sends the events of a stream to the client, and skips those that it already has.
struct DedupEventSink {
    sender: mpsc::Sender<Bytes>,
    /// How many events the client has, and how many the current source has produced.
    sent_events: u64,
    source_events: u64,
}

/// Responds with a turn of the caller's project, as far as this controller has applied the log. With `skip_events`, the
/// response is a stream without that many events at its beginning.
pub async fn fetch(
    gateway: &Gateway,
    dialect: &'static dyn ApiDialect,
    caller: ApiCaller,
    turn: TurnId,
    skip_events: Option<u64>,
) -> Result<Response<Body>, Error> {
    let reader = StoredTurnReader {
        gateway: gateway.clone(),
        dialect,
        caller,
        turn,
    };
    let LoadedTurn {
        metadata,
        content,
        memory: _memory,
    } = reader.load().await?;
    match (skip_events, content) {
        (Some(_), _) if !metadata.background => Err(Error::invalid(
            "stream",
            "only a response that was created with `background` can be streamed again",
        )),
        (Some(skip_events), _) => Ok(sse_response(
            reader.into_event_stream(metadata, skip_events),
        )),
        (None, BackgroundTurnContent::Unanswered(_, background_status)) => Ok(json_response(
            dialect.write_background_status(&metadata, &background_status),
        )),
        (None, BackgroundTurnContent::Answered(pieces, ending, usage)) => {
            let choices = vec![AnswerChoice {
                ending,
                ..pieces.to_choice()
            }];
            Ok(json_response(dialect.write_answer(
                &metadata,
                &CompleteAnswer {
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
    dialect: &'static dyn ApiDialect,
    caller: ApiCaller,
    turn: TurnId,
) -> Result<(), Error> {
    let project = caller.project.id.clone();
    let reader = StoredTurnReader {
        gateway: gateway.clone(),
        dialect,
        caller,
        turn,
    };
    if !reader.load().await?.metadata.background {
        return Err(Error::invalid(
            "id",
            "only a response that was created with `background` can be cancelled",
        ));
    }

    gateway.background_service.cancel(project, turn).await
}

impl StoredTurnReader {
    fn status(&self) -> Option<BackgroundTurnStatus> {
        self.gateway
            .background_service
            .status(&self.caller, self.turn)
    }

    async fn load(&self) -> Result<LoadedTurn, Error> {
        loop {
            let status = self.status().ok_or(Error::UnknownContext)?;
            match self.load_for_status(&status).await {
                // It was finished or erased meanwhile.
                Err(Error::StorageUnreadable) if self.status() != Some(status) => {}
                result => return self.mask_echo(result?).await,
            }
        }
    }

    /// Only a key that may open originals reads a request's instructions as they were sent.
    async fn mask_echo(&self, mut loaded: LoadedTurn) -> Result<LoadedTurn, Error> {
        if !self.caller.is_allowed(ApiOperationScope::Documents) {
            let inference = &self.gateway.inference;
            let gate =
                inference.content_gate(&self.caller, self.turn, None, GatedTextPurpose::StoredEcho);
            gate.await?
                .mask_echoed_fields(&mut loaded.metadata.echoed_fields)?;
        }
        Ok(loaded)
    }

    async fn load_for_status(&self, status: &BackgroundTurnStatus) -> Result<LoadedTurn, Error> {
        let gateway = &self.gateway;
        let tenant = &self.caller.tenant;
        let mut reservation = gateway.budget.new_reservation(tenant, &self.caller.key.id);
        match status {
            BackgroundTurnStatus::Answered { bytes } => {
                reservation.grow(memory::BODY_COPIES_IN_MEMORY * *bytes as usize)?;
                let exchange = gateway.contexts.read_exchange(tenant, self.turn).await?;
                let (metadata, ending, usage) = exchange.receipt.ok_or(Error::UnknownContext)?;
                Ok(LoadedTurn {
                    metadata,
                    content: BackgroundTurnContent::Answered(exchange.answer, ending, usage),
                    memory: reservation,
                })
            }
            BackgroundTurnStatus::Unanswered(request, background_status) => {
                reservation.grow(memory::BODY_COPIES_IN_MEMORY * request.bytes as usize)?;
                let metadata = gateway.background_service.read_head(request).await?;
                Ok(LoadedTurn {
                    metadata,
                    content: BackgroundTurnContent::Unanswered(
                        request.clone(),
                        background_status.clone(),
                    ),
                    memory: reservation,
                })
            }
        }
    }

    fn into_event_stream(self, metadata: AnswerMetadata, sent_events: u64) -> Body {
        let (events, receiver) = mpsc::channel(16);
        let tasks = self.gateway.tasks.clone();
        let keep_alive_interval = self.gateway.limits.stream_keepalive_interval();
        tasks.spawn(tasks::reporting_panic("stored-stream", async move {
            let mut sink = DedupEventSink {
                sender: events.clone(),
                sent_events,
                source_events: 0,
            };
            let result = tokio::select! {
                result = self.send_until_ended(&mut sink) => result,
                () = events.closed() => Ok(()),
                () = self.gateway.abort.cancelled() => Err(Error::ShuttingDown),
            };
            if let Err(error) = result {
                let mut out = BytesMut::new();
                self.dialect.event_writer(&metadata).fail(&error, &mut out);
                let _ = timeout(keep_alive_interval, events.send(out.freeze())).await;
            }
        }));
        Body::from_stream(futures_util::stream::unfold(
            receiver,
            move |mut receiver| async move {
                let next = timeout(keep_alive_interval, receiver.recv())
                    .await
                    .unwrap_or(Some(SSE_KEEP_ALIVE_COMMENT.into()))?;
                Some((Ok::<_, Infallible>(next), receiver))
            },
        ))
    }

    /// Sends events until the turn has ended.
    async fn send_until_ended(&self, sink: &mut DedupEventSink) -> Result<(), Error> {
        loop {
            let LoadedTurn {
                metadata,
                content,
                memory: _memory,
            } = self.load().await?;
            let mut event_writer = self.dialect.event_writer(&metadata);
            sink.source_events = 0;
            sink.write(|out| event_writer.begin_choice(0, out)).await;

            let (request, background_status) = match content {
                BackgroundTurnContent::Unanswered(request, background_status) => {
                    (request, background_status)
                }
                BackgroundTurnContent::Answered(pieces, ending, usage) => {
                    for piece in pieces.iter() {
                        sink.write(|out| event_writer.write_piece(0, None, piece, out))
                            .await;
                    }
                    sink.write(|out| event_writer.end_choice(0, None, &ending, out))
                        .await;
                    sink.write(|out| event_writer.finish(usage, out)).await;
                    return Ok(());
                }
            };
            let status = Some(BackgroundTurnStatus::Unanswered(
                request.clone(),
                background_status.clone(),
            ));
            let status_changed = async {
                while self.status() == status {
                    sleep(MIN_BACKGROUND_RESPONSE_POLL_INTERVAL).await;
                }
            };
            match background_status {
                UnansweredBackgroundStatus::Stopped(BackgroundRequestStopReason::Failed {
                    reason,
                }) => {
                    return Err(Error::Failed { reason });
                }
                UnansweredBackgroundStatus::Stopped(BackgroundRequestStopReason::Cancelled) => {
                    return Err(Error::Failed {
                        reason: "it was cancelled".into(),
                    });
                }
                UnansweredBackgroundStatus::Queued => status_changed.await,
                UnansweredBackgroundStatus::Running => tokio::select! {
                    () = status_changed => {}
                    () = self.join_running_answer(&request, sink) => {}
                },
            }
        }
    }

    /// Forwards the events of the running answer from its worker. Errors are left to the leader, which runs the
    /// request.
    async fn join_running_answer(&self, request: &BackgroundRequest, sink: &mut DedupEventSink) {
        if let Ok(loaded) = self.gateway.background_service.load(request).await
            && let Ok((admitted, metadata)) =
                background::admit_stored(&self.gateway, loaded, true).await
            && let events = Box::new(ReplayableEventWriter(self.dialect.event_writer(&metadata)))
            && let Ok(mut body) = self
                .gateway
                .inference
                .answer_streaming(admitted, events)
                .await
        {
            sink.source_events = 0;
            while let Some(Ok(events)) = body.next().await {
                sink.send_new_events(events).await;
            }
        }
        sleep(RUNNING_ANSWER_REJOIN_BACKOFF).await;
    }
}

impl DedupEventSink {
    async fn write(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let mut out = BytesMut::new();
        write(&mut out);
        self.send_new_events(out.freeze()).await;
    }

    /// Sends those of the complete `events` that the client does not have yet. Cancellation-safe.
    async fn send_new_events(&mut self, mut events: Bytes) {
        while let Some(end) = events.windows(2).position(|pair| pair == b"\n\n") {
            let event = events.split_to(end + 2);
            self.source_events += u64::from(event != SSE_KEEP_ALIVE_COMMENT);
            if self.source_events > self.sent_events && self.sender.send(event).await.is_ok() {
                self.sent_events = self.source_events;
            }
        }
    }
}

/// Writes only the events that storage can repeat.
struct ReplayableEventWriter(Box<dyn StreamEventWriter>);

impl StreamEventWriter for ReplayableEventWriter {
    fn keeps_answer(&self) -> bool {
        self.0.keeps_answer()
    }

    fn begin_choice(&mut self, choice: u32, out: &mut BytesMut) {
        self.0.begin_choice(choice, out);
    }

    fn write_piece(
        &mut self,
        choice: u32,
        _: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        self.0.write_piece(choice, None, piece, out);
    }

    // The end always comes from storage, which has the answer that counts.
    fn end_choice(&mut self, _: u32, _: Option<&StreamCursor>, _: &ChoiceEnding, _: &mut BytesMut) {
    }

    fn finish(&mut self, _: TokenUsage, _: &mut BytesMut) {}

    fn fail(&mut self, _: &Error, _: &mut BytesMut) {}

    fn keep_alive(&mut self, _: u32, out: &mut BytesMut) {
        out.extend_from_slice(SSE_KEEP_ALIVE_COMMENT);
    }
}
