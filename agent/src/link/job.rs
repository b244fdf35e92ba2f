//! The stream of one job: passes the job to its worker, the events back to the controller, and a
//! cancellation to the worker. Also the streams on which another controller takes over a job.

use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::quic::{self, Connection, Receiver, Sender};
use izar_common::wire::agent::{Recall, Recalled, Resume, Resumed, Submit};
use izar_common::wire::computed::{ComputedReply, ComputedRequest};
use izar_common::wire::faults::Origin;
use izar_common::wire::handshake::Open;
use izar_common::wire::{self, Tagged, Wire};

use super::Parts;
use super::counts::Counts;
use super::kept::{GRACE, Kept};
use crate::worker::{RunningJob, Workers};

/// How long the job itself, and then its images, may take to arrive. The largest jobs are a few
/// megabytes, and their images 256 MiB.
const SUBMIT_LIMIT: Duration = Duration::from_secs(30);

/// How long to wait until the controller has received the end of an answer. Otherwise a stopping
/// agent could close the connection too early.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// If several events are ready at once, up to this many bytes are sent together.
const FLUSH_BYTES: usize = 64 << 10;

/// Serves a job's stream until the job ends or the controller cancels it. If the connection is
/// lost, the job runs on for [`GRACE`], because another controller may take over its turn.
pub(super) async fn serve(
    open: Open,
    parts: Arc<Parts>,
    connection: Connection,
    mut tx: Sender,
    mut rx: Receiver,
) {
    let Parts {
        workers,
        kept,
        counts,
        pixels,
        ..
    } = &*parts;
    let (Submit { worker, mut job }, origin) =
        match tokio::time::timeout(SUBMIT_LIMIT, receive(open, &mut rx)).await {
            Ok(Ok(submit)) => submit,
            Ok(Err(error)) => {
                connection.refuse_frame(&error);
                return quic::reset(&mut tx);
            }
            Err(_) => return quic::reset(&mut tx),
        };
    let mut count = counts.begin(job.turn, job.choice, job.delivered.len());
    let fetching = pixels.fetch(&mut job, &mut tx, &mut rx);
    let Ok(fetched) = tokio::time::timeout(SUBMIT_LIMIT, fetching).await else {
        return quic::reset(&mut tx);
    };
    let entry = kept.begin(&mut job, &worker, workers.numerics(&worker), Instant::now());
    let failed = |reason| JobEvent::Failed {
        reason,
        retryable: true,
    };
    let submitted = match (&fetched, origin) {
        (Err(error), _) => Err(failed(format!("{error:#}"))),
        (Ok(_memory), None) => workers.submit(&worker, job).map_err(failed),
        (Ok(_memory), Some(origin)) => tokio::select! {
            biased;
            watched = workers.watch(&worker, job, origin) => {
                watched.map_err(|loss| JobEvent::Lost(Box::new(Tagged(loss))))
            }
            () = abandoned(&mut tx, &mut rx) => return kept.forget(&entry, Instant::now()),
        },
    };
    let job = match submitted {
        Ok(job) => job,
        Err(failed) => {
            kept.push(&entry, &failed, Instant::now());
            if tx.send(&failed).await.is_ok() {
                quic::finish(&mut tx);
            }
            return;
        }
    };
    let passed = pass_events(&job, &mut tx, &mut rx, |event| {
        count.add(event);
        kept.push(&entry, event, Instant::now())
    })
    .await;
    count.detach(Instant::now());
    match passed {
        Ok(true) => drop(tokio::time::timeout(LAST_WORDS, quic::stopped(&mut tx)).await),
        // The controller cancelled the job. Dropping `job` cancels it in the worker.
        Ok(false) if connection.close_reason().is_none() => kept.forget(&entry, Instant::now()),
        _ => {
            let rest = async {
                loop {
                    let event = job.next().await;
                    count.add(&event);
                    kept.push(&entry, &event, Instant::now());
                    if event.is_last() {
                        return;
                    }
                }
            };
            if tokio::time::timeout(GRACE, rest).await.is_err() {
                kept.forget(&entry, Instant::now());
            }
        }
    }
}

async fn receive(open: Open, rx: &mut Receiver) -> Result<(Submit, Option<Origin>), wire::Error> {
    let submit = rx.expect().await?;
    match open {
        Open::WatchedJob => Ok((submit, Some(rx.expect().await?))),
        _ => Ok((submit, None)),
    }
}

/// Sends the job's events to the controller, and passes each to `record` first. Events that are
/// ready at the same time are sent together. Returns true after the last event, and false if the
/// controller no longer wants the job.
async fn pass_events(
    job: &RunningJob,
    tx: &mut Sender,
    rx: &mut Receiver,
    record: impl Fn(&JobEvent),
) -> std::io::Result<bool> {
    loop {
        let mut next = Some(tokio::select! {
            biased;
            event = job.next() => event,
            () = abandoned(tx, rx) => return Ok(false),
        });
        let mut last = false;
        while let Some(event) = next {
            last = event.is_last();
            record(&event);
            tx.put(&event);
            next = if last || tx.buffered() >= FLUSH_BYTES {
                None
            } else {
                job.ready()
            };
        }
        let flushed = tx.flush().await;
        if last {
            if flushed.is_ok() {
                quic::finish(tx);
            }
            return Ok(true);
        }
        flushed?;
    }
}

/// Sends a job's events to another controller: all past ones, then new ones as they come.
pub(super) async fn resume(kept: Kept, connection: Connection, mut tx: Sender, mut rx: Receiver) {
    let Resume { turn, choice } =
        match tokio::time::timeout(SUBMIT_LIMIT, rx.expect::<Resume>()).await {
            Ok(Ok(resume)) => resume,
            Ok(Err(error)) => {
                connection.refuse_frame(&error);
                return quic::reset(&mut tx);
            }
            Err(_) => return quic::reset(&mut tx),
        };
    let Some(entry) = kept.find(turn, choice) else {
        if tx.send(&Resumed::Missing).await.is_ok() {
            quic::finish(&mut tx);
        }
        return;
    };
    tx.put(&Resumed::Found {
        worker: entry.worker.clone(),
        numerics: entry.numerics,
    });
    let reading = async {
        let (mut growth, mut position) = (entry.growth(), 0);
        loop {
            growth.mark_unchanged();
            while let Some(mut event) = entry.after(position) {
                if let JobEvent::Lost(loss) = &event
                    && connection.level() < wire::level::FOURTH
                {
                    event = JobEvent::Failed {
                        reason: loss.reason.clone(),
                        retryable: true,
                    };
                }
                tx.put(&event);
                let JobEvent::Tokens { tokens, .. } = &event else {
                    tx.flush().await?;
                    quic::finish(&mut tx);
                    return Ok(());
                };
                position += tokens.len();
                if tx.buffered() >= FLUSH_BYTES {
                    tx.flush().await?;
                }
            }
            tx.flush().await?;
            if growth.changed().await.is_err() {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    // An error means that this controller is gone as well.
    let _ = reading.await;
}

/// Sends another controller the capsule of a turn: the sealed request, which this agent cannot
/// open.
pub(super) async fn recall(kept: Kept, connection: Connection, tx: Sender, rx: Receiver) {
    reply(connection, tx, rx, |Recall { turn }| Recalled {
        capsule: kept.recall(turn),
    })
    .await;
}

/// Serves the stream of one order.
pub(super) async fn remedy(workers: Workers, connection: Connection, mut rx: Receiver) {
    match tokio::time::timeout(SUBMIT_LIMIT, rx.expect()).await {
        Ok(Ok(remedy)) => workers.remedy(remedy),
        Ok(Err(error)) => connection.refuse_frame(&error),
        Err(_) => {}
    }
}

/// Tells the leader how many tokens some turns got here.
pub(super) async fn computed(counts: Counts, connection: Connection, tx: Sender, rx: Receiver) {
    reply(connection, tx, rx, |ComputedRequest(wanted)| {
        ComputedReply(Tagged(counts.computed(&wanted.turns, Instant::now())))
    })
    .await;
}

/// Serves a stream that has one question and one answer.
pub(super) async fn reply<Q: Wire, A: Wire>(
    connection: Connection,
    mut tx: Sender,
    mut rx: Receiver,
    answer: impl FnOnce(Q) -> A,
) {
    let question = match tokio::time::timeout(SUBMIT_LIMIT, rx.expect()).await {
        Ok(Ok(question)) => question,
        Ok(Err(error)) => {
            connection.refuse_frame(&error);
            return quic::reset(&mut tx);
        }
        Err(_) => return quic::reset(&mut tx),
    };
    if tx.send(&answer(question)).await.is_ok() {
        quic::finish(&mut tx);
    }
}

/// Resolves when the controller no longer wants the job: it stopped our stream, reset its own, or
/// is gone. A controller that has only finished its own stream is still waiting for the answer.
async fn abandoned(tx: &mut Sender, rx: &mut Receiver) {
    let reset = async {
        if let Ok(None) = rx.next::<Submit>().await {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = quic::stopped(tx) => {}
        () = reset => {}
    }
}
