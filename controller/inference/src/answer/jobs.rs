//! The jobs that a turn gives to workers, one for each choice.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{FutureExt, MaybeDone};
use izar_cluster::agents::{JobStream, NoPlace, Seat, Watch};
use izar_common::chat::Job;
use izar_common::id::WorkerId;
use izar_common::tune::Content;
use izar_common::wire::faults::Fingerprint;
use tokio::time::Instant;

use crate::Inference;
use crate::adapters::Visit;
use crate::admit::Admitted;
use crate::error::Error;

/// Pause before a failed job is sent to another worker. The second value applies from the second
/// failure in a row: it may take a moment to notice that an agent is dead.
pub const RETRY_PAUSE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(250)];

/// How often a job that has no replica to run on looks for one.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How long a request without output waits for a replica, if the client's retry would get a fall-back.
const WAIT_WITH_FALLBACK: Duration = Duration::from_secs(10);

/// How often a choice sends its adapter to a worker. It needs that once for each worker that it runs on.
const SUPPLIES: usize = 8;

pub fn job(inference: &Inference, request: &Admitted, choice: u32, attempt: u32) -> Job {
    Job {
        turn: request.ctx.turn,
        choice,
        attempt,
        deployment: request.served.deployment.clone(),
        revision: request.served.revision,
        task: request.work.task.clone(),
        prompt: request.work.prompt.clone(),
        delivered: Vec::new(),
        sampling: request.work.sampling.clone(),
        cache_salt: request
            .served
            .cache_salt(inference.pepper.cache_salt(&request.caller.tenant)),
        // A resumed stream continues with exactly the same tokens only on a worker with the same
        // numerics.
        numerics: request.delivery.cursor.numerics,
        class: request.ctx.urgency.class,
        capsule: request.work.capsule.clone(),
    }
}

/// Sends a choice to a worker, which computes it from the start.
pub fn start<'a>(
    inference: &'a Inference,
    request: &'a Admitted,
    choice: u32,
) -> impl Future<Output = Result<JobStream, NoPlace>> + 'a {
    let job = job(inference, request, choice, 0);
    inference.agents.submit(job, watch(inference, request))
}

/// What identifies a request if a worker crashes.
pub fn watch<'a>(inference: &Inference, request: &'a Admitted) -> &'a Watch {
    let Admitted {
        caller,
        served,
        work,
        record,
        ..
    } = request;
    request.held.watch.get_or_init(|| {
        // Other work may be one of many pieces of its body.
        let is_routed = served.routed.is_some() && work.task.is_answer();
        let fingerprint = Fingerprint::new(
            &inference.pepper,
            &caller.project.id,
            &served.deployment,
            (&work.task, &work.prompt, &work.sampling),
            is_routed.then_some(record.asked.digest),
        );
        let mut watch = Watch::new(fingerprint, caller.key.id.clone());
        // A request may also use other deployments, such as the one that embeds its question.
        if let Some(replica) = &caller.replica
            && replica.0 == served.deployment
        {
            watch.chosen = Some(replica.1.clone());
        }
        watch
    })
}

/// Polls each job once and returns the first refusal. Whether a worker has room is known without
/// waiting, and a request without a worker needs no record.
pub async fn refused<F>(jobs: &mut [MaybeDone<F>]) -> Option<NoPlace>
where
    F: Future<Output = Result<JobStream, NoPlace>> + Unpin,
{
    for job in jobs {
        let _ = poll_fn(|cx| Poll::Ready(job.poll_unpin(cx))).await;
        if matches!(job, MaybeDone::Done(Err(_))) {
            return Pin::new(job).take_output()?.err();
        }
    }
    None
}

/// Continues every choice of a turn.
pub async fn resume_all(
    inference: &Inference,
    request: &Admitted,
) -> Result<Vec<JobStream>, Error> {
    let resumed = (0..request.work.choices).map(|choice| resume(inference, request, choice));
    futures_util::future::join_all(resumed)
        .await
        .into_iter()
        .collect()
}

/// Reads a choice from the agent that keeps its tokens. If no agent has them, a worker computes the
/// choice again from the start.
async fn resume(
    inference: &Inference,
    request: &Admitted,
    choice: u32,
) -> Result<JobStream, Error> {
    let has_begun = request.delivery.cursor.events[choice as usize] > 0;
    match inference.agents.attach(request.ctx.turn, choice).await {
        Some(stream) => Ok(stream),
        // An external engine would not repeat the part that the client has.
        None if has_begun && request.served.engine.external.is_some() => Err(Error::UnknownStream),
        None => Ok(start(inference, request, choice).await?),
    }
}

/// Sends a worker the adapter that it lacks, and then the job again. `tried` are the workers that have lacked
/// it, with this one.
pub async fn supply(
    inference: &Inference,
    request: &Admitted,
    seat: Seat,
    job: Job,
    tried: Vec<WorkerId>,
) -> Result<Box<JobStream>, Error> {
    if tried.len() > SUPPLIES {
        let reason = "the workers keep dropping the adapter to make room for others".to_owned();
        return Err(Error::Interrupted { reason });
    }
    let began = Instant::now();
    // An answer that has begun is worth a longer wait.
    let may_wait =
        || began.elapsed() < inference.limits.replica_wait() || !job.delivered.is_empty();
    let adapter = request
        .served
        .adapter
        .as_ref()
        .ok_or_else(crate::adapters::unexpected)?;
    let mut visit = Visit::new(&inference.adapters, &request.served, Some(seat.clone()));
    match visit.supply(adapter.id, Content::Adapter, adapter).await {
        Ok(()) => {
            let watch = Some(watch(inference, request));
            Ok(Box::new(
                inference.agents.submit_to(&seat, job, watch).await,
            ))
        }
        Err(Error::Interrupted { .. }) if tried.len() < SUPPLIES && may_wait() => {
            place_again(inference, request, job, tried, RETRY_PAUSE[1]).await
        }
        Err(error) => Err(error),
    }
}

/// Places a job as soon as a replica has room for it. If the deployment has only one replica, that
/// means waiting for its restart.
pub async fn place_again(
    inference: &Inference,
    request: &Admitted,
    job: Job,
    failed: Vec<WorkerId>,
    pause: Duration,
) -> Result<Box<JobStream>, Error> {
    tokio::time::sleep(pause).await;
    let began = Instant::now();
    let may_fall_back = request.served.has_fallback() && job.delivered.is_empty();
    let limit = inference.limits.replica_wait();
    let limit = if may_fall_back {
        limit.min(WAIT_WITH_FALLBACK)
    } else {
        limit
    };
    let watch = Some(watch(inference, request));
    loop {
        match inference
            .agents
            .submit_avoiding(job.clone(), &failed, watch)
            .await
        {
            // A replica could take it, so it must not fail because the model takes long to load.
            Err(NoPlace::Spared {
                is_awaited: true, ..
            }) => {}
            Err(
                NoPlace::NoReplicaReady { .. } | NoPlace::AllFull { .. } | NoPlace::Spared { .. },
            ) if began.elapsed() < limit => {}
            placed => return Ok(Box::new(placed?)),
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}
