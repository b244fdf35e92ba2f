//! Waits until a request may run, as long as its client stays connected. First, its quota must have tokens that no
//! other request has reserved (`quota_wait`). Next, if its API key is at its concurrency limit, another request of the
//! key has to end. Then the request waits in the queue of its deployment, unless its answer needs no worker.

use std::pin::pin;
use std::time::Duration;

use izar_admin_types::TurnStage;
use izar_common::chat::PriorityClass;
use izar_common::id::TenantId;
use izar_scheduler::queue::latency_model::JobSize;
use izar_scheduler::queue::{
    self, MAX_BATCH_CLASS_WAIT, MAX_INTERACTIVE_WAIT, URGENT_CLASS_ANSWER_TIMEOUT,
};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::client::ClientSink;
use super::outcome::PendingTurnOutcome;
use super::quota_wait;
use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::cache::{self, AnswerCacheLookupResult, AnswerCacheWriter, CachedAnswerReader};
use crate::cacheable::CacheableRequest;
use crate::error::Error;
use crate::queues::{EnqueueOutcome, RefusedQueueRequest, WorkerDispatchPermit};
use crate::request_context::RequestUrgency;
use crate::running_turns::RunningTurnHandle;

/// After this much silence, a streaming client gets a keep-alive, because some proxies close
/// connections after 30 s. From then on, an error can only be an event of the stream.
pub(super) const WAITING_KEEP_ALIVE_DELAY: Duration = Duration::from_secs(15);

/// How often a queued request that has a fall-back checks that its deployment still has a replica.
const FALLBACK_REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a request may run, and returns where its tokens come from, or how it ended before that.
pub(super) async fn wait_for_capacity(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> Result<AnswerTokenSource, PendingTurnOutcome> {
    quota_wait::wait_for_quota(inference, request, running_turn, client).await?;
    let key_wait = wait_for_key_permit(inference, request, running_turn, client).await?;
    acquire_controller_permit(inference, request)?;
    if request.is_prompt_rejected() {
        return Ok(AnswerTokenSource::Precomputed(CachedAnswerReader::empty()));
    }
    if request.job_spec.hosted_request.is_some() {
        return Ok(AnswerTokenSource::Hosted);
    }
    let mut token_source = AnswerTokenSource::Workers(None);
    if let Some(cacheable) = &request.delivery.cacheable {
        token_source = Box::pin(while_connected(
            inference,
            request,
            client,
            look_up_cache(inference, request, cacheable),
        ))
        .await?;
        cacheable.set_hit(matches!(token_source, AnswerTokenSource::Precomputed(_)));
        inference
            .metrics
            .cache_lookups
            .with_labels(&[cacheable.result_label()])
            .add(1);
        if cacheable.is_hit() {
            return Ok(token_source);
        }
    }

    let watch = super::jobs::crash_watch(inference, request);
    inference
        .agents
        .check_not_crashing(watch)
        .map_err(Error::from)?;
    if inference.agents.needs_waking(&request.model.deployment) {
        Box::pin(wake_deployment(inference, request, running_turn, client)).await?;
    }
    let result = wait_for_queue_permit(inference, request, running_turn, client).await;
    if let Some(queue_wait) = &mut request.resources.queue_wait {
        queue_wait.waited_ms += key_wait.as_millis() as u64;
    }
    result.map(|()| token_source)
}

/// Counts a request among those that this controller runs.
fn acquire_controller_permit(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
) -> Result<(), PendingTurnOutcome> {
    let permit = inference.controller_permits.clone().try_acquire_owned();
    request.resources.controller_permit =
        Some(permit.map_err(|_| PendingTurnOutcome::Failed(Error::Overloaded))?);
    Ok(())
}

/// Waits until a deployment that was idle has loaded its model.
async fn wake_deployment(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> Result<(), PendingTurnOutcome> {
    // Loading can take minutes, in which requests for other models need the controller's permits. The limits of the key
    // and of the tenant's memory still bound the waiting requests.
    request.resources.controller_permit = None;
    running_turn.set_stage(TurnStage::Queued);
    // A fall-back answers while the model loads.
    let deadline = request
        .model
        .has_fallback()
        .then(Instant::now)
        .or(request.ctx.urgency.deadline);
    let awake = inference.agents.wake(&request.model.deployment, deadline);
    let awake = while_connected(inference, request, client, awake).await?;
    awake.map_err(|reason| PendingTurnOutcome::Failed(Error::NoReplica { reason }))?;
    running_turn.set_stage(TurnStage::Opening);
    acquire_controller_permit(inference, request)
}

/// Looks in the answer cache. If an equal request is waiting for a worker, this one waits for its first token.
async fn look_up_cache(
    inference: &InferenceService,
    request: &AdmittedRequest,
    cacheable: &CacheableRequest,
) -> AnswerTokenSource {
    let epoch = inference
        .raft
        .state()
        .read(|state| state.cache_epoch(&request.caller.tenant));
    let cache_key =
        cache::AnswerCacheKey::new(&inference.pepper, cacheable.request_hash, epoch.as_bytes());
    // Only the queue can tell whether a deadline will be met.
    let RequestUrgency { class, deadline } = request.ctx.urgency;
    let wait_deadline = Instant::now() + max_wait(class);
    loop {
        match inference
            .answer_cache
            .look_up(cache_key.clone(), class)
            .await
        {
            AnswerCacheLookupResult::Miss(cache_writer) => {
                return AnswerTokenSource::Workers(Some(cache_writer));
            }
            AnswerCacheLookupResult::Hit(cache_reader) if cache_reader.has_begun() => {
                return AnswerTokenSource::Precomputed(cache_reader);
            }
            AnswerCacheLookupResult::Hit(_) if deadline.is_some() => {
                return AnswerTokenSource::Workers(None);
            }
            AnswerCacheLookupResult::Hit(mut cache_reader) => {
                match timeout_at(wait_deadline, cache_reader.wait_for_start()).await {
                    Ok(true) => return AnswerTokenSource::Precomputed(cache_reader),
                    // The equal request has ended without a token, so one of its readers computes the answer instead.
                    Ok(false) => {}
                    Err(_) => return AnswerTokenSource::Workers(None),
                }
            }
        }
    }
}

pub(super) fn max_wait(class: PriorityClass) -> Duration {
    match class {
        PriorityClass::Urgent => URGENT_CLASS_ANSWER_TIMEOUT,
        PriorityClass::Interactive => MAX_INTERACTIVE_WAIT,
        PriorityClass::Batch => MAX_BATCH_CLASS_WAIT,
    }
}

/// Waits for one of the key's permits. Returns how long that took.
async fn wait_for_key_permit(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> Result<Duration, PendingTurnOutcome> {
    let key_id = &request.caller.key.id;
    let limit = request.caller.key.max_concurrent;
    if let Some(permit) = inference.key_permits.try_acquire(key_id, limit) {
        request.resources.key_permit = Some(permit);
        return Ok(Duration::ZERO);
    }
    running_turn.set_stage(TurnStage::Queued);
    let began = Instant::now();
    let urgency = request.ctx.urgency;
    let class_timeout = max_wait(urgency.class);
    let timeout = urgency.deadline.map_or(class_timeout, |deadline| {
        class_timeout.min(deadline - began)
    });
    let permit = while_connected(
        inference,
        request,
        client,
        inference
            .key_permits
            .acquire_for_user(key_id, end_user_hash(request), limit, timeout),
    )
    .await?;
    request.resources.key_permit = Some(permit.map_err(|timeout_error| {
        PendingTurnOutcome::Failed(Error::too_many_requests(limit, timeout_error))
    })?);
    running_turn.set_stage(TurnStage::Opening);
    Ok(began.elapsed())
}

/// Waits for a permit from the deployment's queue. A request that continues an earlier turn does not wait, because that
/// turn already did.
async fn wait_for_queue_permit(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> Result<(), PendingTurnOutcome> {
    if !request.is_new_turn() {
        return Ok(());
    }
    let mut queued = match inference.queues.enqueue(
        &request.model.deployment,
        request.model.revision,
        queue_request(request),
    ) {
        EnqueueOutcome::Dispatched(queue_permit) => {
            return store_queue_permit(request, queue_permit);
        }
        EnqueueOutcome::Refused(refused) => return fail_with_refusal(request, refused),
        EnqueueOutcome::Queued(queued) => queued,
    };
    running_turn.set_stage(TurnStage::Queued);
    let decision = tokio::select! {
        decision = while_connected(inference, request, client, queued.wait_for_dispatch()) => decision?,
        error = last_replica_lost(inference, request), if request.model.has_fallback() => return Err(error.into()),
    };
    match decision {
        Ok(queue_permit) => {
            running_turn.set_stage(TurnStage::Opening);
            store_queue_permit(request, queue_permit)
        }
        Err(refused) => fail_with_refusal(request, refused),
    }
}

/// Returns an error once the deployment has no ready replica. The queue would wait for one to come back.
async fn last_replica_lost(inference: &InferenceService, request: &AdmittedRequest) -> Error {
    let model = &request.model;
    while inference
        .agents
        .dispatch_capacity(&model.deployment, model.revision)
        .ready_replicas
        > 0
    {
        tokio::time::sleep(FALLBACK_REPLICA_CHECK_INTERVAL).await;
    }
    crate::routes::not_ready_error(&model.deployment)
}

/// Awaits `future` as long as the client stays connected, and sends keep-alives to a streaming client.
///
/// A request that may still fall back gets none, because the first event of a stream names its model.
pub(super) async fn while_connected<T>(
    inference: &InferenceService,
    request: &AdmittedRequest,
    client: &mut ClientSink,
    future: impl Future<Output = T>,
) -> Result<T, PendingTurnOutcome> {
    let mut future = pin!(future);
    let mut next_keep_alive = Instant::now() + WAITING_KEEP_ALIVE_DELAY;
    loop {
        tokio::select! {
            biased;
            output = &mut future => return Ok(output),
            () = client.disconnected() => return Err(PendingTurnOutcome::Cancelled),
            () = inference.abort.cancelled() => return Err(PendingTurnOutcome::Failed(Error::ShuttingDown)),
            () = sleep_until(next_keep_alive), if !request.model.has_fallback() || client.has_sent_status() => {
                let now = Instant::now();
                next_keep_alive = client.keep_alive_if_due(now).unwrap_or(now + WAITING_KEEP_ALIVE_DELAY);
            }
        }
    }
}

/// The request as the queue sees it.
fn queue_request(request: &AdmittedRequest) -> queue::QueueRequest {
    let urgency = request.ctx.urgency;
    let caller = &request.caller;
    let tenant: TenantId = caller.tenant.clone();
    let size = JobSize {
        prompt_tokens: request.job_spec.prompt.len() as u32,
        max_tokens: request.job_spec.sampling.max_tokens,
        choices: request.job_spec.choice_count,
    };
    queue::QueueRequest {
        class: urgency.class,
        tenant,
        sender: queue::RequestOriginator {
            project: caller.project.id.clone(),
            user: end_user_hash(request),
        },
        weight: caller.weight,
        deadline: urgency.deadline.map(Instant::into_std),
        size,
    }
}

/// Tells the end users of waiting requests apart.
pub(super) fn end_user_hash(request: &AdmittedRequest) -> Option<u64> {
    request
        .ctx
        .user?
        .0
        .first_chunk()
        .copied()
        .map(u64::from_le_bytes)
}

fn store_queue_permit(
    request: &mut AdmittedRequest,
    queue_permit: WorkerDispatchPermit,
) -> Result<(), PendingTurnOutcome> {
    request.resources.queue_wait = Some(queue_permit.queue_wait());
    request.resources.queue_permit = Some(queue_permit);
    Ok(())
}

fn fail_with_refusal(
    request: &mut AdmittedRequest,
    refusal: RefusedQueueRequest,
) -> Result<(), PendingTurnOutcome> {
    request.resources.queue_wait = Some(refusal.queue_wait);
    Err(PendingTurnOutcome::Failed(refusal.error))
}

/// Where the tokens of a turn come from.
pub enum AnswerTokenSource {
    /// Workers compute them, and the answer cache may record them.
    Workers(Option<AnswerCacheWriter>),
    /// No worker is needed: the answer cache has them, or gets them from an equal request. A prompt that the word list
    /// or the guard has rejected gets an empty answer in this way.
    Precomputed(CachedAnswerReader),
    /// A hosted model sends text instead.
    Hosted,
}
