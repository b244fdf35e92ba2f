//! Builds, submits and resubmits the worker jobs of a turn, one for each choice.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{FutureExt, MaybeDone};
use izar_cluster::agents::{JobEventStream, JobLocation, RequestCrashAttribution, RoutingError};
use izar_common::chat::WorkerJob;
use izar_common::id::WorkerId;
use izar_common::tune::TuningUploadKind;
use izar_common::wire::faults::RequestRetryFingerprint;
use tokio::time::Instant;

use crate::InferenceService;
use crate::adapters::TuningWorkerSession;
use crate::admit::AdmittedRequest;
use crate::error::Error;

/// Backoff before a failed job is sent to another worker. The second value applies from the second failure in a row: it
/// may take a moment to notice that an agent is dead.
pub const JOB_RETRY_BACKOFF: [Duration; 2] =
    [Duration::from_millis(20), Duration::from_millis(250)];

/// How long a request without output waits for a replica, if the client's retry would get a fall-back.
const REPLICA_TIMEOUT_WITH_FALLBACK: Duration = Duration::from_secs(10);

/// The most times that a choice sends its adapter. It needs that once for each worker that it runs on.
const MAX_ADAPTER_SENDS_PER_CHOICE: usize = 8;

pub fn build_job(
    inference: &InferenceService,
    request: &AdmittedRequest,
    choice: u32,
    attempt: u32,
) -> WorkerJob {
    WorkerJob {
        turn: request.ctx.turn_id,
        choice,
        attempt,
        deployment: request.model.deployment.clone(),
        revision: request.model.revision,
        task: request.job_spec.task.clone(),
        prompt: request.job_spec.prompt.clone(),
        delivered: Vec::new(),
        sampling: request.job_spec.sampling.clone(),
        cache_salt: request
            .model
            .cache_salt(inference.cache_salt(&request.caller)),
        // A resumed stream continues with exactly the same tokens only on a worker with the same
        // numerics.
        numerics: request.delivery.cursor.numerics,
        class: request.ctx.urgency.class,
        sealed_request: request.job_spec.sealed_request.clone(),
    }
}

/// Sends a choice to a worker, which computes it from the start.
pub fn submit_choice<'a>(
    inference: &'a InferenceService,
    request: &'a AdmittedRequest,
    choice: u32,
) -> impl Future<Output = Result<JobEventStream, RoutingError>> + 'a {
    let job = build_job(inference, request, choice, 0);
    inference
        .agents
        .submit(job, crash_watch(inference, request))
}

/// Returns what identifies a request if a worker crashes, and creates it on first use.
pub fn crash_watch<'a>(
    inference: &InferenceService,
    request: &'a AdmittedRequest,
) -> &'a RequestCrashAttribution {
    let AdmittedRequest {
        caller,
        model,
        job_spec,
        record,
        ..
    } = request;
    request.resources.crash_watch.get_or_init(|| {
        // With a route, the body's digest identifies the request on each of its models. That holds only for answers: a
        // job with another `JobTask`, such as an embedding, may cover only one of many inputs in the body.
        let is_routed = model.route_choice.is_some() && job_spec.task.is_answer();
        let fingerprint = RequestRetryFingerprint::new(
            &inference.pepper,
            &caller.project.id,
            &model.deployment,
            (&job_spec.task, &job_spec.prompt, &job_spec.sampling),
            is_routed.then_some(record.audited_body.digest),
        );
        let mut crash_watch = RequestCrashAttribution::new(fingerprint, caller.key.id.clone());
        // A request may also use other deployments, such as the one that embeds its question.
        if let Some(replica) = &caller.pinned_replica
            && replica.deployment == model.deployment
        {
            crash_watch.pinned_worker = Some(replica.worker.clone());
        }
        crash_watch
    })
}

/// Polls each submission once and returns the first routing error. Whether a worker has capacity is known without
/// waiting, and a request without a worker needs no record.
pub async fn first_routing_error<F>(jobs: &mut [MaybeDone<F>]) -> Option<RoutingError>
where
    F: Future<Output = Result<JobEventStream, RoutingError>> + Unpin,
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
pub async fn resume_choices(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> Result<Vec<JobEventStream>, Error> {
    let resumed =
        (0..request.job_spec.choice_count).map(|choice| resume_choice(inference, request, choice));
    futures_util::future::join_all(resumed)
        .await
        .into_iter()
        .collect()
}

/// Reads a choice from the agent that keeps its tokens. If no agent has them, a worker computes the
/// choice again from the start.
async fn resume_choice(
    inference: &InferenceService,
    request: &AdmittedRequest,
    choice: u32,
) -> Result<JobEventStream, Error> {
    let has_begun = request.delivery.cursor.received_events[choice as usize] > 0;
    match inference
        .agents
        .resume_job(request.ctx.turn_id, choice)
        .await
    {
        Some(stream) => Ok(stream),
        // An external engine would not repeat the part that the client has.
        None if has_begun && request.model.engine.external.is_some() => Err(Error::UnknownStream),
        None => Ok(submit_choice(inference, request, choice).await?),
    }
}

/// Sends a worker the adapter that it lacks, and then the job again. `tried_workers` have lacked the adapter, this one
/// included.
pub async fn send_adapter_and_resubmit(
    inference: &InferenceService,
    request: &AdmittedRequest,
    location: JobLocation,
    job: WorkerJob,
    tried_workers: Vec<WorkerId>,
) -> Result<Box<JobEventStream>, Error> {
    if tried_workers.len() > MAX_ADAPTER_SENDS_PER_CHOICE {
        let reason = "the workers keep dropping the adapter to make room for others".to_owned();
        return Err(Error::Interrupted { reason });
    }
    let began = Instant::now();
    // An answer that has begun is worth a longer wait.
    let may_wait =
        || began.elapsed() < inference.limits.replica_wait_timeout() || !job.delivered.is_empty();
    let adapter = request
        .model
        .adapter
        .as_ref()
        .ok_or_else(crate::adapters::unexpected_response)?;
    let mut session =
        TuningWorkerSession::new(&inference.adapters, &request.model, Some(location.clone()));
    match session
        .send_item(adapter.id, TuningUploadKind::Adapter, adapter)
        .await
    {
        Ok(()) => {
            let watch = Some(crash_watch(inference, request));
            Ok(Box::new(
                inference.agents.submit_to(&location, job, watch).await,
            ))
        }
        Err(Error::Interrupted { .. })
            if tried_workers.len() < MAX_ADAPTER_SENDS_PER_CHOICE && may_wait() =>
        {
            resubmit(inference, request, job, tried_workers, JOB_RETRY_BACKOFF[1]).await
        }
        Err(error) => Err(error),
    }
}

/// Resubmits a job as soon as a replica has capacity for it. If the deployment has only one replica, that means waiting
/// for its restart.
pub async fn resubmit(
    inference: &InferenceService,
    request: &AdmittedRequest,
    job: WorkerJob,
    failed_workers: Vec<WorkerId>,
    backoff: Duration,
) -> Result<Box<JobEventStream>, Error> {
    tokio::time::sleep(backoff).await;
    let began = Instant::now();
    let may_fall_back = request.model.has_fallback() && job.delivered.is_empty();
    let timeout = inference.limits.replica_wait_timeout();
    let timeout = if may_fall_back {
        timeout.min(REPLICA_TIMEOUT_WITH_FALLBACK)
    } else {
        timeout
    };
    let watch = crash_watch(inference, request);
    let choice = job.choice;
    let prepared = inference.agents.prepare(job);
    let mut capacity = inference.agents.watch_capacity(request.deployment());
    loop {
        match inference
            .agents
            .submit_prepared(&prepared, choice, &failed_workers, watch)
            .await
        {
            // A replica is on its way, so the job must not fail because the model takes long to load.
            Err(RoutingError::NoSpareReplica {
                is_replica_expected: true,
                ..
            }) => {}
            Err(
                RoutingError::NoReplicaReady { .. }
                | RoutingError::AllFull { .. }
                | RoutingError::NoSpareReplica { .. },
            ) if began.elapsed() < timeout => {}
            submitted => return Ok(Box::new(submitted?)),
        }
        capacity.changed(Some(began + timeout)).await;
    }
}
