//! Waits until a request may be computed, as long as its client stays connected. First, if its key
//! is at its limit, another request of the key has to end. Then the request waits in the queue of
//! its deployment, unless its answer needs no worker.

use std::pin::pin;
use std::time::Duration;

use izar_admin_types::Stage;
use izar_common::chat::Class;
use izar_common::id::TenantId;
use izar_scheduler::queue::estimate::Size;
use izar_scheduler::queue::{self, BATCH_WAIT, INTERACTIVE_WAIT, URGENT_WITHIN};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::client::Client;
use super::outcome::Ended;
use crate::Inference;
use crate::admit::Admitted;
use crate::cache::{self, Found, Player, Recording};
use crate::error::Error;
use crate::queues::{Entered, Pass, Refused};
use crate::request_context::Urgency;
use crate::reuse::Reuse;
use crate::running::Listed;

/// After this much silence, a streaming client gets a keep-alive, because some proxies close
/// connections after 30 s. From then on, an error can only be an event of the stream.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// How often a queued request that has a fall-back checks that its deployment still has a replica.
const REPLICA_CHECK: Duration = Duration::from_millis(250);

/// Waits until a request may be computed, or returns how it ended before that.
pub(super) async fn wait(
    inference: &Inference,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<Supply, Ended> {
    inference
        .check_begin(request)
        .await
        .map_err(Ended::Failed)?;
    let waited = wait_for_key(inference, request, listed, client).await?;
    take_place(inference, request)?;
    if request.is_stopped() {
        return Ok(Supply::Tape(Player::empty()));
    }
    if request.work.outgoing.is_some() {
        return Ok(Supply::Hosted);
    }
    let mut supply = Supply::Workers(None);
    if let Some(reuse) = &request.delivery.reuse {
        supply = Box::pin(while_client_stays(
            inference,
            request,
            client,
            look_up(inference, request, reuse),
        ))
        .await?;
        reuse.set_hit(matches!(supply, Supply::Tape(_)));
        inference
            .metrics
            .cache_lookups
            .with(&[reuse.result()])
            .add(1);
        if reuse.is_hit() {
            return Ok(supply);
        }
    }

    let watch = super::jobs::watch(inference, request);
    inference.agents.check(watch).map_err(Error::from)?;
    if inference.agents.needs_waking(&request.served.deployment) {
        Box::pin(wake(inference, request, listed, client)).await?;
    }
    let done = wait_for_workers(inference, request, listed, client).await;
    if let Some(wait) = &mut request.held.wait {
        wait.waited_ms += waited.as_millis() as u64;
    }
    done.map(|()| supply)
}

/// Counts a request among those that this controller runs.
fn take_place(inference: &Inference, request: &mut Admitted) -> Result<(), Ended> {
    let place = inference.running_total.clone().try_acquire_owned();
    request.held.place = Some(place.map_err(|_| Ended::Failed(Error::Overloaded))?);
    Ok(())
}

/// Waits until a deployment that was idle has loaded its model.
async fn wake(
    inference: &Inference,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<(), Ended> {
    // That can take minutes, in which requests for other models must find a place. The limits of the
    // key and of the tenant's memory still bound those that wait.
    request.held.place = None;
    listed.enter(Stage::Queued);
    // A fall-back answers while the model loads.
    let deadline = request
        .served
        .has_fallback()
        .then(Instant::now)
        .or(request.ctx.urgency.deadline);
    let awake = inference.agents.wake(&request.served.deployment, deadline);
    let awake = while_client_stays(inference, request, client, awake).await?;
    awake.map_err(|reason| Ended::Failed(Error::NoReplica { reason }))?;
    listed.enter(Stage::Opening);
    take_place(inference, request)
}

/// Looks in the cache. If an equal request is waiting for a worker, this one waits for its first token.
async fn look_up(inference: &Inference, request: &Admitted, reuse: &Reuse) -> Supply {
    let epoch = inference
        .raft
        .state()
        .read(|state| state.cache_epoch(&request.caller.tenant));
    let key = cache::Key::new(&inference.pepper, reuse.request, epoch.as_bytes());
    // Only the queue can tell whether a deadline will be met.
    let Urgency { class, deadline } = request.ctx.urgency;
    let patience = Instant::now() + longest_wait(class);
    loop {
        match inference.cache.look_up(key.clone(), class).await {
            Found::Nothing(recording) => return Supply::Workers(Some(recording)),
            Found::Answer(player) if player.has_begun() => return Supply::Tape(player),
            Found::Answer(_) if deadline.is_some() => return Supply::Workers(None),
            Found::Answer(mut player) => match timeout_at(patience, player.begins()).await {
                Ok(true) => return Supply::Tape(player),
                // That request has ended without a token, so one of its readers takes its place.
                Ok(false) => {}
                Err(_) => return Supply::Workers(None),
            },
        }
    }
}

fn longest_wait(class: Class) -> Duration {
    match class {
        Class::Urgent => URGENT_WITHIN,
        Class::Interactive => INTERACTIVE_WAIT,
        Class::Batch => BATCH_WAIT,
    }
}

/// Waits for one of the key's permits. Returns how long that took.
async fn wait_for_key(
    inference: &Inference,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<Duration, Ended> {
    let (key, limit) = (&request.caller.key.id, request.caller.key.max_concurrent);
    if let Some(permit) = inference.running_per_key.take(key, limit) {
        request.held.permit = Some(permit);
        return Ok(Duration::ZERO);
    }
    listed.enter(Stage::Queued);
    let (began, urgency) = (Instant::now(), request.ctx.urgency);
    let longest = longest_wait(urgency.class);
    let patience = urgency
        .deadline
        .map_or(longest, |deadline| longest.min(deadline - began));
    let permit = while_client_stays(
        inference,
        request,
        client,
        inference
            .running_per_key
            .wait_as(key, user(request), limit, patience),
    )
    .await?;
    request.held.permit = Some(permit.map_err(|busy| Ended::Failed(Error::too_many(limit, busy)))?);
    listed.enter(Stage::Opening);
    Ok(began.elapsed())
}

/// Waits for a pass from the deployment's queue. A request that continues an earlier turn does not
/// wait, because that turn already did.
async fn wait_for_workers(
    inference: &Inference,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<(), Ended> {
    if !request.is_new() {
        return Ok(());
    }
    let mut waiting = match inference.queues.enter(
        &request.served.deployment,
        request.served.revision,
        entry(request),
    ) {
        Entered::Passed(pass) => return enter(request, pass),
        Entered::Refused(refused) => return refuse(request, refused),
        Entered::Waits(waiting) => waiting,
    };
    listed.enter(Stage::Queued);
    let verdict = tokio::select! {
        verdict = while_client_stays(inference, request, client, waiting.verdict()) => verdict?,
        error = last_replica_lost(inference, request), if request.served.has_fallback() => return Err(error.into()),
    };
    match verdict {
        Ok(pass) => {
            listed.enter(Stage::Opening);
            enter(request, pass)
        }
        Err(refused) => refuse(request, refused),
    }
}

/// The queue would wait for a replica to come back.
async fn last_replica_lost(inference: &Inference, request: &Admitted) -> Error {
    let served = &request.served;
    while inference
        .agents
        .room(&served.deployment, served.revision)
        .replicas
        > 0
    {
        tokio::time::sleep(REPLICA_CHECK).await;
    }
    crate::routes::not_ready(&served.deployment)
}

/// Waits for `until` as long as the client stays, and sends keep-alives to a streaming client.
///
/// A request that may still fall back gets none, because the first event of a stream names its model.
async fn while_client_stays<T>(
    inference: &Inference,
    request: &Admitted,
    client: &mut Client,
    until: impl Future<Output = T>,
) -> Result<T, Ended> {
    let (mut until, mut beat) = (pin!(until), Instant::now() + KEEP_ALIVE);
    loop {
        tokio::select! {
            biased;
            done = &mut until => return Ok(done),
            () = client.gone() => return Err(Ended::Gone),
            () = inference.kill.cancelled() => return Err(Ended::Failed(Error::Stopping)),
            () = sleep_until(beat), if !request.served.has_fallback() => {
                let now = Instant::now();
                beat = client.beat(now).unwrap_or(now + KEEP_ALIVE);
            }
        }
    }
}

/// The request as the queue sees it.
fn entry(request: &Admitted) -> queue::Request {
    let (urgency, caller) = (request.ctx.urgency, &request.caller);
    let tenant: TenantId = caller.tenant.clone();
    let size = Size {
        prompt_tokens: request.work.prompt.len() as u32,
        max_tokens: request.work.sampling.max_tokens,
        choices: request.work.choices,
    };
    queue::Request {
        class: urgency.class,
        tenant,
        sender: queue::Sender {
            project: caller.project.id.clone(),
            user: user(request),
        },
        weight: caller.weight,
        deadline: urgency.deadline.map(Instant::into_std),
        size,
    }
}

/// Tells the end users of waiting requests apart.
fn user(request: &Admitted) -> Option<u64> {
    request
        .ctx
        .user?
        .0
        .first_chunk()
        .copied()
        .map(u64::from_le_bytes)
}

fn enter(request: &mut Admitted, pass: Pass) -> Result<(), Ended> {
    request.held.wait = Some(pass.wait());
    request.held.pass = Some(pass);
    Ok(())
}

fn refuse(request: &mut Admitted, refused: Refused) -> Result<(), Ended> {
    request.held.wait = Some(refused.wait);
    Err(Ended::Failed(refused.error))
}

/// Where the tokens of a turn come from.
pub enum Supply {
    /// Workers compute them, and the cache may record them.
    Workers(Option<Recording>),
    /// The cache has them, or gets them from an equal request. A prompt that the word filter has stopped
    /// has an empty tape.
    Tape(Player),
    /// A hosted model sends text instead.
    Hosted,
}
