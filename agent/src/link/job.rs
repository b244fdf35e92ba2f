//! The stream of one job: passes the job to its worker, the events back to the controller, and a
//! cancellation to the worker. Also the streams on which another controller takes over a job.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::quic::{self, PeerConnection, StreamReceiver, StreamSender};
use izar_common::wire::agent::{
    FetchSealedRequestResponse, ResumeJobRequest, ResumeJobResponse, SealedRequestLookup, SubmitJob,
};
use izar_common::wire::computed_tokens::{ComputedTokensRequest, ComputedTokensResponse};
use izar_common::wire::faults::JobRequestIdentity;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_common::wire::work::{ExpectedCacheHit, JobStage, PROGRESS_REPORT_INTERVAL};
use izar_common::wire::{self, Extensible, WireMessage};

use super::ControllerLinkShared;
use super::replay_buffer::{AnswerReplayBuffer, JOB_TAKEOVER_GRACE_PERIOD};
use super::token_counts::JobTokenCounts;
use crate::worker::{RunningJob, WorkerSupervisor};

/// How long the job itself, and then its images, may take to arrive. The largest jobs are a few
/// megabytes, and their images 256 MiB.
const JOB_RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait until the controller has received the end of an answer. Otherwise a stopping
/// agent could close the connection too early.
const FINAL_EVENT_ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// If several events are ready at once, up to this many bytes are sent together.
const EVENT_FLUSH_BYTES: usize = 64 << 10;

/// Serves a job's stream until the job ends or the controller cancels it. If the connection is
/// lost, the job runs on for [`JOB_TAKEOVER_GRACE_PERIOD`], because another controller may take over its turn.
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
    let mut token_counter = token_counts.start_counting(job.turn, job.choice, job.delivered.len());
    let fetching = pixel_cache.fetch(&mut job, &mut tx, &mut rx);
    let Ok(fetched) = tokio::time::timeout(JOB_RECEIVE_TIMEOUT, fetching).await else {
        return quic::reset(&mut tx);
    };
    let buffered =
        replay_buffer.start_answer(&mut job, &worker, workers.numerics(&worker), Instant::now());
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
                    () = until_cancelled(&mut tx, &mut rx) => return replay_buffer.discard_answer(&buffered, Instant::now()),
                    // A suspect waits for another one, which is watched for hangs itself.
                    () = tokio::time::sleep(PROGRESS_REPORT_INTERVAL) => {}
                }
                let waiting = JobEvent::Progress(JobStage::Waiting);
                replay_buffer.push(&buffered, &waiting, Instant::now());
                // After an error, `until_cancelled` ends the wait.
                let _ = tx.send(&waiting).await;
            }
        }
    };
    let job = match submitted {
        Ok(job) => job,
        Err(failure) => {
            replay_buffer.push(&buffered, &failure, Instant::now());
            if tx.send(&failure).await.is_ok() {
                quic::finish(&mut tx);
            }
            return;
        }
    };
    job.expect_cache_hit(cache_hit);
    let forwarded = forward_events(&job, &connection, &mut tx, &mut rx, |event| {
        token_counter.count_event(event);
        replay_buffer.push(&buffered, event, Instant::now())
    })
    .await;
    token_counter.detach(Instant::now());
    match forwarded {
        Ok(true) => {
            drop(tokio::time::timeout(FINAL_EVENT_ACK_TIMEOUT, quic::stopped(&mut tx)).await)
        }
        // The controller cancelled the job. Dropping `job` cancels it in the worker.
        Ok(false) if connection.close_reason().is_none() => {
            replay_buffer.discard_answer(&buffered, Instant::now())
        }
        _ => {
            let buffer_remaining = async {
                loop {
                    let event = job.next_event().await;
                    token_counter.count_event(&event);
                    replay_buffer.push(&buffered, &event, Instant::now());
                    if event.is_last() {
                        return;
                    }
                }
            };
            if tokio::time::timeout(JOB_TAKEOVER_GRACE_PERIOD, buffer_remaining)
                .await
                .is_err()
            {
                replay_buffer.discard_answer(&buffered, Instant::now());
            }
        }
    }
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

/// Sends the job's events to the controller, and passes each to `record` first. Events that are
/// ready at the same time are sent together. Returns true after the last event, and false if the
/// controller no longer wants the job.
async fn forward_events(
    job: &RunningJob,
    connection: &PeerConnection,
    tx: &mut StreamSender,
    rx: &mut StreamReceiver,
    record: impl Fn(&JobEvent),
) -> std::io::Result<bool> {
    loop {
        let mut next = Some(tokio::select! {
            biased;
            event = job.next_event() => event,
            () = until_cancelled(tx, rx) => return Ok(false),
        });
        let mut is_last = false;
        while let Some(event) = next {
            is_last = event.is_last();
            record(&event);
            enqueue_if_known(connection, tx, &event);
            next = if is_last || tx.buffered_bytes() >= EVENT_FLUSH_BYTES {
                None
            } else {
                job.try_next_event()
            };
        }
        let flushed = tx.flush().await;
        if is_last {
            if flushed.is_ok() {
                quic::finish(tx);
            }
            return Ok(true);
        }
        flushed?;
    }
}

/// Leaves out an event that the controller is too old to read.
fn enqueue_if_known(connection: &PeerConnection, tx: &mut StreamSender, event: &JobEvent) {
    if !matches!(event, JobEvent::CacheHit(_)) || connection.level() >= FEATURE_LEVEL_6 {
        tx.enqueue(event);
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
    let Some(buffered) = replay_buffer.find(turn, choice) else {
        if tx.send(&ResumeJobResponse::Missing).await.is_ok() {
            quic::finish(&mut tx);
        }
        return;
    };
    tx.enqueue(&ResumeJobResponse::Found {
        worker: buffered.worker.clone(),
        numerics: buffered.numerics,
    });
    let replaying = async {
        let mut changes = buffered.subscribe();
        let mut position = 0;
        loop {
            changes.mark_unchanged();
            while let Some(event) = buffered.event_after(position) {
                if position == 0
                    && let Some(hit) = buffered.cache_hit()
                {
                    enqueue_if_known(&connection, &mut tx, &hit);
                }
                tx.enqueue(&event);
                let JobEvent::Tokens { tokens, .. } = &event else {
                    tx.flush().await?;
                    quic::finish(&mut tx);
                    return Ok(());
                };
                position += tokens.len();
                if tx.buffered_bytes() >= EVENT_FLUSH_BYTES {
                    tx.flush().await?;
                }
            }
            if let Some(stage) = buffered.stage() {
                tx.enqueue(&JobEvent::Progress(stage));
            }
            tx.flush().await?;
            if changes.changed().await.is_err() {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    // An error means that this controller is gone as well.
    let _ = replaying.await;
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

/// Serves a stream with one `WorkerFaultCommand`: restart a worker, or clear a request of the suspicion of crashing
/// one. It has no response.
pub(super) async fn serve_restart_or_acquittal(
    workers: WorkerSupervisor,
    connection: PeerConnection,
    mut rx: StreamReceiver,
) {
    match tokio::time::timeout(JOB_RECEIVE_TIMEOUT, rx.expect()).await {
        Ok(Ok(remedy)) => workers.apply_remedy(remedy),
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

/// Resolves when the controller no longer wants the job: it stopped our stream, reset its own, or
/// is gone. A controller that has only finished its own stream is still waiting for the answer.
async fn until_cancelled(tx: &mut StreamSender, rx: &mut StreamReceiver) {
    let reset = async {
        if let Ok(None) = rx.next::<SubmitJob>().await {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = quic::stopped(tx) => {}
        () = reset => {}
    }
}
