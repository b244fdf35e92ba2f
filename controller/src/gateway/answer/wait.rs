//! Waits until a request may be computed, as long as its client stays connected. First, if its key
//! is at its limit, another request of the key has to end. Then the request waits in the queue of
//! its deployment, unless its answer needs no worker.

use std::pin::pin;
use std::time::Duration;

use izar_common::chat::Class;
use izar_common::id::TenantId;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Client, Ended, Supply, record};
use crate::cache::{self, Found, Player};
use crate::gateway::Gateway;
use crate::gateway::admit::Admitted;
use crate::gateway::error::Error;
use crate::gateway::queues::{Entered, Pass, Refused};
use crate::gateway::reuse::Reuse;
use crate::gateway::running::{Listed, Stage};
use crate::gateway::urgency::Urgency;
use crate::queue::estimate::Size;
use crate::queue::{self, BATCH_WAIT, INTERACTIVE_WAIT, URGENT_WITHIN};

/// After this much silence, a streaming client gets a keep-alive, because some proxies close
/// connections after 30 s. From then on, an error can only be an event of the stream.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Waits until a request may be computed, or returns how it ended before that.
pub(super) async fn wait(
    gateway: &Gateway,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<Supply, Ended> {
    record::check_begin(gateway, request)
        .await
        .map_err(Ended::Failed)?;
    let waited = wait_for_key(gateway, request, listed, client).await?;
    let place = gateway.places.clone().try_acquire_owned();
    request.place = Some(place.map_err(|_| Ended::Failed(Error::Overloaded))?);
    if request.stop().is_some() {
        return Ok(Supply::Tape(Player::empty()));
    }
    let mut supply = Supply::Workers(None);
    if let Some(reuse) = &request.reuse {
        supply = Box::pin(while_client_stays(
            gateway,
            client,
            look_up(gateway, request, reuse),
        ))
        .await?;
        reuse.set_hit(matches!(supply, Supply::Tape(_)));
        gateway.metrics.cache_lookups.with(&[reuse.result()]).add(1);
        if reuse.is_hit() {
            return Ok(supply);
        }
    }

    let done = wait_for_workers(gateway, request, listed, client).await;
    if let Some(wait) = &mut request.wait {
        wait.waited_ms += waited.as_millis() as u64;
    }
    done.map(|()| supply)
}

/// Looks in the cache. If an equal request is waiting for a worker, this one waits for its first token.
async fn look_up(gateway: &Gateway, request: &Admitted, reuse: &Reuse) -> Supply {
    let epoch = gateway
        .raft
        .state()
        .read(|state| state.cache_epoch(&request.caller.tenant));
    let key = cache::Key::new(&gateway.pepper, reuse.request, epoch.as_bytes());
    // Only the queue can tell whether a deadline will be met.
    let Urgency { class, deadline } = request.arrival.urgency;
    let patience = Instant::now() + longest_wait(class);
    loop {
        match gateway.cache.look_up(key.clone(), class).await {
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
    gateway: &Gateway,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<Duration, Ended> {
    let (key, limit) = (&request.caller.key.id, request.caller.key.max_concurrent);
    if let Some(permit) = gateway.permits.take(key, limit) {
        request.permit = Some(permit);
        return Ok(Duration::ZERO);
    }
    listed.enter(Stage::Queued);
    let (began, urgency) = (Instant::now(), request.arrival.urgency);
    let longest = longest_wait(urgency.class);
    let patience = urgency
        .deadline
        .map_or(longest, |deadline| longest.min(deadline - began));
    let permit =
        while_client_stays(gateway, client, gateway.permits.wait(key, limit, patience)).await?;
    request.permit = Some(permit.map_err(|busy| Ended::Failed(Error::too_many(limit, busy)))?);
    listed.enter(Stage::Opening);
    Ok(began.elapsed())
}

/// Waits for a pass from the deployment's queue. A request that continues an earlier turn does not
/// wait, because that turn already did.
async fn wait_for_workers(
    gateway: &Gateway,
    request: &mut Admitted,
    listed: &Listed,
    client: &mut Client,
) -> Result<(), Ended> {
    if !request.is_new() {
        return Ok(());
    }
    let mut waiting = match gateway.queues.enter(
        &request.served.deployment,
        request.served.revision,
        entry(request),
    ) {
        Entered::Passed(pass) => return enter(request, pass),
        Entered::Refused(refused) => return refuse(request, refused),
        Entered::Waits(waiting) => waiting,
    };
    listed.enter(Stage::Queued);
    match while_client_stays(gateway, client, waiting.verdict()).await? {
        Ok(pass) => {
            listed.enter(Stage::Opening);
            enter(request, pass)
        }
        Err(refused) => refuse(request, refused),
    }
}

/// Waits for `until` as long as the client stays, and sends keep-alives to a streaming client.
async fn while_client_stays<T>(
    gateway: &Gateway,
    client: &mut Client,
    until: impl Future<Output = T>,
) -> Result<T, Ended> {
    let (mut until, mut beat) = (pin!(until), Instant::now() + KEEP_ALIVE);
    loop {
        tokio::select! {
            biased;
            done = &mut until => return Ok(done),
            () = client.gone() => return Err(Ended::Gone),
            () = gateway.kill.cancelled() => return Err(Ended::Failed(Error::Stopping)),
            () = sleep_until(beat) => {
                let now = Instant::now();
                beat = client.beat(now).unwrap_or(now + KEEP_ALIVE);
            }
        }
    }
}

/// The request as the queue sees it.
fn entry(request: &Admitted) -> queue::Request {
    let (urgency, caller) = (request.arrival.urgency, &request.caller);
    let tenant: TenantId = caller.tenant.clone();
    let size = Size {
        prompt_tokens: request.prompt.len() as u32,
        max_tokens: request.sampling.max_tokens,
        choices: request.choices,
    };
    queue::Request {
        class: urgency.class,
        tenant,
        weight: caller.weight,
        deadline: urgency.deadline.map(Instant::into_std),
        size,
    }
}

fn enter(request: &mut Admitted, pass: Pass) -> Result<(), Ended> {
    request.wait = Some(pass.wait());
    request.pass = Some(pass);
    Ok(())
}

fn refuse(request: &mut Admitted, refused: Refused) -> Result<(), Ended> {
    request.wait = Some(refused.wait);
    Err(Ended::Failed(refused.error))
}
