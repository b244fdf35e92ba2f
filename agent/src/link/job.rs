//! The stream of one job: passes the job to its worker, and the events back to the controller. Also the streams on
//! which another controller takes over a job. `replay_buffer` decides how long a job runs.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::quic::{self, PeerConnection, ReaderDeparture, StreamReceiver, StreamSender};
use izar_common::wire::agent::{
    FetchSealedRequestResponse, ResumeJobRequest, ResumeJobResponse, SealedRequestLookup, SubmitJob,
};
use izar_common::wire::computed_tokens::{ComputedTokensRequest, ComputedTokensResponse};
use izar_common::wire::faults::{JobRequestIdentity, WorkerFaultCommand};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_common::wire::work::{ExpectedCacheHit, JobStage, PROGRESS_REPORT_INTERVAL};
use izar_common::wire::{self, Extensible, WireMessage};

use super::ControllerLinkShared;
use super::replay_buffer::{AnswerReader, AnswerReplayBuffer, AnswerWorker, AnswerWriter};
use super::token_counts::{JobTokenCounter, JobTokenCounts};
use crate::worker::RunningJob;

/// How long the job itself, and then its images, may take to arrive. The largest jobs are a few
/// megabytes, and their images 256 MiB.
const JOB_RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// If several events are ready at once, up to this many bytes are sent together.
const EVENT_FLUSH_BYTES: usize = 64 << 10;

/// Where the events for a controller come from.
trait JobEventSource {
    /// Cancellation-safe.
    async fn next(&mut self) -> JobEvent;
    fn try_next(&mut self) -> Option<JobEvent>;
}

/// A job in its worker, whose events are counted and kept as they are taken.
struct RecordedJob {
    job: RunningJob,
    answer: AnswerWriter,
    token_counter: JobTokenCounter,
    has_ended: bool,
}

/// Serves a job's stream, and runs the job until it ends or nobody wants it any more.
pub(super) async fn serve_job(
    stream_kind: StreamKind,
    shared: Arc<ControllerLinkShared>,
    connection: PeerConnection,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
) {
    let ControllerLinkShared {
        workers,
        replay_buffer,
        token_counts,
        pixel_cache,
        ..
    } = &*shared;
    let receiving = receive_job(stream_kind, &mut rx);
    let (SubmitJob { worker, mut job }, origin, cache_hit) =
        match tokio::time::timeout(JOB_RECEIVE_TIMEOUT, receiving).await {
            Ok(Ok(submit)) => submit,
            Ok(Err(error)) => {
                connection.refuse_frame(&error);
                return quic::reset(&mut tx);
            }
            Err(_) => return quic::reset(&mut tx),
        };
    let token_counter = token_counts.start_counting(job.turn, job.choice, job.delivered.len());
    let fetching = pixel_cache.fetch(&mut job, &mut tx, &mut rx);
    let Ok(fetched) = tokio::time::timeout(JOB_RECEIVE_TIMEOUT, fetching).await else {
        return quic::reset(&mut tx);
    };
    let answer_worker = AnswerWorker {
        id: worker.clone(),
        numerics: workers.numerics(&worker),
        is_external: workers.is_external(&worker),
    };
    let (answer, reader) = replay_buffer.start_answer(&mut job, answer_worker);
    let mut departure = pin!(quic::reader_departure(&mut tx));
    let failure = |reason| JobEvent::Failed {
        reason,
        retryable: true,
    };
    let submitted = match (&fetched, origin) {
        (Err(error), _) => Err(failure(format!("{error:#}"))),
        (Ok(_memory), None) => workers.submit(&worker, job).map_err(failure),
        (Ok(_memory), Some(origin)) => {
            let mut submitting = pin!(workers.submit_crash_watched(&worker, job, origin));
            loop {
                tokio::select! {
                    biased;
                    result = &mut submitting => break result.map_err(|loss| JobEvent::Lost(Box::new(Extensible(loss)))),
                    // Nothing has been computed, so another reader loses nothing by sending the job again.
                    _ = &mut departure => return,
                    // A suspect waits for another one, which is watched for hangs itself.
                    () = tokio::time::sleep(PROGRESS_REPORT_INTERVAL) => {}
                }
                let waiting = JobEvent::Progress(JobStage::Waiting);
                answer.push(&waiting);
                // After an error, `departure` ends the wait.
                let _ = tx.send(&waiting).await;
            }
        }
    };
    let job = match submitted {
        Ok(job) => job,
        Err(failure) => {
            answer.push(&failure);
            if tx.send(&failure).await.is_ok() {
                quic::finish(&mut tx);
            }
            return;
        }
    };
    job.expect_cache_hit(cache_hit);

    let mut job = RecordedJob {
        job,
        answer,
        token_counter,
        has_ended: false,
    };
    reader.leave(forward_events(&mut job, &connection, &mut tx, departure).await);
    drop((tx, rx, connection));
    job.run_for_other_readers().await;
}

async fn receive_job(
    stream_kind: StreamKind,
    rx: &mut StreamReceiver,
) -> Result<(SubmitJob, Option<JobRequestIdentity>, ExpectedCacheHit), wire::Error> {
    let submit = rx.expect().await?;
    let mut origin = None;
    let mut cache_hit = ExpectedCacheHit::default();
    if stream_kind == StreamKind::WatchedJob {
        origin = Some(rx.expect().await?);
        cache_hit = rx.expect().await?;
    }
    Ok((submit, origin, cache_hit))
}

/// Sends events to a controller until it has received the last one, or leaves. Events that are ready at the same time
/// are sent together.
async fn forward_events(
    source: &mut impl JobEventSource,
    connection: &PeerConnection,
    tx: &mut StreamSender,
    mut departure: Pin<&mut impl Future<Output = ReaderDeparture>>,
) -> ReaderDeparture {
    let mut is_last = false;
    while tx.flush().await.is_ok() {
        if is_last {
            quic::finish(tx);
            break;
        }
        let mut next = Some(tokio::select! {
            biased;
            event = source.next() => event,
            departure = &mut departure => return departure,
        });
        while let Some(event) = next {
            is_last = event.is_last();
            // An older controller cannot read a cache hit.
            if !matches!(event, JobEvent::CacheHit(_)) || connection.level() >= FEATURE_LEVEL_6 {
                tx.enqueue(&event);
            }
            next = if is_last || tx.buffered_bytes() >= EVENT_FLUSH_BYTES {
                None
            } else {
                source.try_next()
            };
        }
    }
    departure.await
}

impl RecordedJob {
    /// Keeps the job running while another controller reads it, or may come to. Dropping `job` then cancels it.
    async fn run_for_other_readers(mut self) {
        while !self.has_ended {
            let event = tokio::select! {
                biased;
                () = self.answer.until_unwanted() => break,
                event = self.job.next_event() => event,
            };
            self.record(&event);
        }
        let unread_since = self.answer.unread_since();
        (self.token_counter).detach(unread_since.unwrap_or_else(Instant::now));
    }

    fn record(&mut self, event: &JobEvent) {
        self.token_counter.count_event(event);
        self.answer.push(event);
        self.has_ended = event.is_last();
    }
}

impl JobEventSource for RecordedJob {
    async fn next(&mut self) -> JobEvent {
        let event = self.job.next_event().await;
        self.record(&event);
        event
    }

    fn try_next(&mut self) -> Option<JobEvent> {
        self.job
            .try_next_event()
            .inspect(|event| self.record(event))
    }
}

impl JobEventSource for AnswerReader {
    async fn next(&mut self) -> JobEvent {
        self.next_event().await
    }

    fn try_next(&mut self) -> Option<JobEvent> {
        self.try_next_event()
    }
}

/// Sends a job's events to another controller: all past ones, then new ones as they come.
pub(super) async fn serve_resume(
    replay_buffer: AnswerReplayBuffer,
    connection: PeerConnection,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
) {
    let ResumeJobRequest { turn, choice } =
        match tokio::time::timeout(JOB_RECEIVE_TIMEOUT, rx.expect::<ResumeJobRequest>()).await {
            Ok(Ok(resume)) => resume,
            Ok(Err(error)) => {
                connection.refuse_frame(&error);
                return quic::reset(&mut tx);
            }
            Err(_) => return quic::reset(&mut tx),
        };
    let Some(mut reader) = replay_buffer.attach(turn, choice) else {
        if tx.send(&ResumeJobResponse::Missing).await.is_ok() {
            quic::finish(&mut tx);
        }
        return;
    };
    tx.enqueue(&ResumeJobResponse::Found {
        worker: reader.worker().id.clone(),
        numerics: reader.worker().numerics,
    });
    let departure = pin!(quic::reader_departure(&mut tx));
    let departure = forward_events(&mut reader, &connection, &mut tx, departure).await;
    reader.leave(departure);
}

/// Sends another controller the sealed request of a turn, which this agent cannot open.
pub(super) async fn serve_sealed_request(
    replay_buffer: AnswerReplayBuffer,
    connection: PeerConnection,
    tx: StreamSender,
    rx: StreamReceiver,
) {
    serve_request(connection, tx, rx, |SealedRequestLookup { turn }| {
        FetchSealedRequestResponse {
            sealed_request: replay_buffer.sealed_request(turn),
        }
    })
    .await;
}

/// Serves a stream with one `WorkerFaultCommand`. It has no response.
pub(super) async fn serve_remedy(
    shared: Arc<ControllerLinkShared>,
    connection: PeerConnection,
    mut rx: StreamReceiver,
) {
    match tokio::time::timeout(JOB_RECEIVE_TIMEOUT, rx.expect()).await {
        Ok(Ok(WorkerFaultCommand::Acquit(request))) => shared.workers.clear_suspect(&request),
        Ok(Ok(WorkerFaultCommand::Restart(restart))) => shared.workers.restart(restart.0),
        Ok(Ok(WorkerFaultCommand::Supersede(job))) => {
            shared.replay_buffer.supersede(job.turn, job.choice)
        }
        Ok(Err(error)) => connection.refuse_frame(&error),
        Err(_) => {}
    }
}

/// Tells the leader how many tokens some turns got here.
pub(super) async fn serve_computed_tokens(
    token_counts: JobTokenCounts,
    connection: PeerConnection,
    tx: StreamSender,
    rx: StreamReceiver,
) {
    serve_request(connection, tx, rx, |ComputedTokensRequest(query)| {
        ComputedTokensResponse(Extensible(
            token_counts.computed_tokens(&query.turns, Instant::now()),
        ))
    })
    .await;
}

/// Serves a stream that has one request and one response.
pub(super) async fn serve_request<Q: WireMessage, A: WireMessage>(
    connection: PeerConnection,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
    respond: impl FnOnce(Q) -> A,
) {
    let request = match tokio::time::timeout(JOB_RECEIVE_TIMEOUT, rx.expect()).await {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => {
            connection.refuse_frame(&error);
            return quic::reset(&mut tx);
        }
        Err(_) => return quic::reset(&mut tx),
    };
    if tx.send(&respond(request)).await.is_ok() {
        quic::finish(&mut tx);
    }
}
