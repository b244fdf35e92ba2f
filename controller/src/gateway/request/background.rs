//! Requests that no client waits for. Any controller stores one, and the leader has it answered.
//!
//! The leader acts like a client that repeats its request until it has an answer. So a new leader
//! needs no hand-over: it reads on from the agent, or has the same tokens computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use izar_common::chat::Class;
use izar_common::clock::wall_ms;
use izar_common::id::{ProjectId, TurnId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Received, parse, prepare};
use crate::gateway::admit::history::TURN_BYTES;
use crate::gateway::admit::{Admitted, Claim};
use crate::gateway::auth::Caller;
use crate::gateway::dialect::{EventIds, Head, Request};
use crate::gateway::error::Error;
use crate::gateway::front::Arrival;
use crate::gateway::mandate::Mandate;
use crate::gateway::omitted::Omitted;
use crate::gateway::urgency::Urgency;
use crate::gateway::{Gateway, answer, contexts, dialect_at, label, memory};
use crate::state::State;
use crate::state::background::{Background, Stop};
use crate::state::command::{Command, Rejection, Reply};
use crate::state::policy::Operation;
use crate::state::text::TextId;
use crate::state::turns::Once;

/// Requests of a project that run at once. The others wait in the state, where they cost little.
const AT_ONCE: usize = 32;
/// The shortest time between two looks at the state.
pub(super) const LOOK: Duration = Duration::from_millis(50);
/// How long a request is repeated while there is no room or no replica for it.
const PATIENCE: Duration = Duration::from_secs(3600);
/// How often its answer may break off. The request itself may be what makes workers fail.
const INTERRUPTIONS: usize = 5;

/// The text of a stored request.
#[derive(Serialize, Deserialize)]
pub(super) struct Submitted {
    route: String,
    body: String,
    address: IpAddr,
    class: Class,
    pub head: Head,
}

/// Checks a request and stores it. Returns its turn, or that of the request which it repeats, and
/// what is left out of it.
pub(super) async fn submit(
    gateway: &Gateway,
    received: Received,
    request: Request,
    once: Option<Once>,
) -> Result<(TurnId, Omitted), Error> {
    let Received {
        dialect,
        arrival,
        caller,
        body,
    } = received.clone();
    if body.len() > TURN_BYTES {
        return Err(Error::LargeBody { limit: TURN_BYTES });
    }
    let outcome = |rejection| match rejection {
        Rejection::Repeats(first) => Ok(first),
        other => Err(Error::from(other)),
    };
    if let Some(once) = once
        && let Err(rejection) = gateway
            .raft
            .state()
            .read(|state| state.check_unrepeated(&caller.project.id, once))
    {
        return Ok((outcome(rejection)?, request.options.omitted));
    }
    let (admitted, head) = prepare(gateway, received, request, Claim::Begin { once }).await?;
    if let Some(blocked) = admitted.blocked() {
        // Running it records the attempt, and stores nothing.
        return Err(answer::whole(gateway, admitted)
            .await
            .err()
            .unwrap_or(blocked));
    }
    match answer::check_begin(gateway, &admitted).await {
        // It has just been counted against the rate. From here on, such limits only delay it.
        Ok(()) | Err(Error::RateLimited { .. }) => {}
        Err(error) => return Err(error),
    }

    let submitted = Submitted {
        route: dialect.route().to_owned(),
        body: String::from_utf8_lossy(&body).into_owned(),
        address: arrival.address,
        class: arrival.urgency.class,
        // Passages must not outlive their documents here.
        head: Head {
            grounds: None,
            ..head
        },
    };
    let sealed = contexts::seal(
        gateway,
        &caller.tenant,
        TextId::request(arrival.turn),
        &submitted,
    )
    .await?;
    let request = Background {
        tenant: caller.tenant,
        project: caller.project.id,
        key: caller.key.id,
        turn: arrival.turn,
        parent: admitted.pending.and_then(|pending| pending.link.parent),
        once,
        bytes: sealed.len() as u32,
        expires_ms: 0,
        stop: None,
    };
    match gateway
        .raft
        .propose(Command::Submit { request, sealed })
        .await?
    {
        Reply::Done => Ok((arrival.turn, admitted.omitted)),
        Reply::Rejected(rejection) => Ok((outcome(rejection)?, admitted.omitted)),
    }
}

/// Has stored requests answered whenever this controller leads. Dropping the future cancels them here.
pub async fn run(gateway: Gateway) {
    let (mut applied, mut running) = (gateway.raft.applied(), BTreeMap::new());
    loop {
        let leads = gateway.leadership.borrow().here;
        let due = gateway.raft.state().read(|state| {
            // What runs here goes on under another leader, until it has ended in the state.
            running.retain(|name, task: &mut AbortOnDropHandle<()>| {
                !task.is_finished() && state.unfinished_backgrounds().contains(name)
            });
            if leads { due(state) } else { BTreeSet::new() }
        });
        for name in due {
            let start =
                || AbortOnDropHandle::new(tokio::spawn(complete(gateway.clone(), name.clone())));
            running.entry(name.clone()).or_insert_with(start);
        }

        sleep(LOOK).await;
        if running.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}

/// The oldest unfinished requests of each project.
fn due(state: &State) -> BTreeSet<(ProjectId, TurnId)> {
    let all: Vec<_> = state.unfinished_backgrounds().iter().collect();
    let projects = all.chunk_by(|a, b| a.0 == b.0);
    projects
        .flat_map(|names| names.iter().take(AT_ONCE))
        .map(|name| (*name).clone())
        .collect()
}

/// Repeats a request while this controller leads, until it has an answer or cannot get one.
async fn complete(gateway: Gateway, (project, turn): (ProjectId, TurnId)) {
    let Some(request) = gateway
        .raft
        .state()
        .read(|state| state.background(&project, turn).cloned())
    else {
        return;
    };
    let attempt = async || {
        let (admitted, _) = admit(&gateway, &request, false).await?;
        let mandate = Mandate {
            key: request.key.clone(),
            operation: Operation::Chat,
            model: admitted.served.deployment.clone(),
        };
        mandate
            .run(&gateway, answer::whole(&gateway, admitted))
            .await
    };
    let (began, mut interruptions) = (Instant::now(), 0);
    while gateway.leadership.borrow().here {
        let Err(error) = attempt().await else { return };
        interruptions += usize::from(matches!(error, Error::Interrupted { .. }));
        let row = error.row();
        if !row.repeatable || interruptions > INTERRUPTIONS || began.elapsed() > PATIENCE {
            let stop = Stop::Failed {
                reason: format!("{:.500}", error.to_string()),
            };
            // Without a quorum it stays unfinished, and is attempted again.
            let _ = gateway
                .raft
                .propose(Command::StopBackground {
                    project,
                    turn,
                    stop,
                })
                .await;
            return;
        }
        sleep(Duration::from_secs(row.retry_after_s.unwrap_or(1).into())).await;
    }
}

/// Admits a stored request as if its client had sent it again.
pub(super) async fn admit(
    gateway: &Gateway,
    stored: &Background,
    stream: bool,
) -> Result<(Box<Admitted>, Head), Error> {
    let mut charge = gateway.memory.open(&stored.tenant, &stored.key);
    charge.grow(memory::BODY_COPIES * stored.bytes as usize)?;
    let Submitted {
        route,
        body,
        address,
        class,
        ..
    } = read(gateway, stored).await?;
    let dialect = dialect_at(&route).ok_or(Error::MissingText)?;
    let caller = Caller::of(&stored.key, &gateway.config())?;
    caller.check(dialect.operation(), address, wall_ms())?;

    let mut request = parse(dialect, body.as_bytes())?;
    request.options.stream = stream;
    let claim = match gateway
        .raft
        .state()
        .read(|state| state.turn(&stored.turn).cloned())
    {
        Some(first) => Claim::Repeat(Box::new(first)),
        None => Claim::Begin { once: stored.once },
    };
    let arrival = Arrival {
        turn: stored.turn,
        at: Instant::now(),
        address,
        label: label(&route),
        urgency: Urgency {
            class,
            deadline: None,
        },
        event_ids: EventIds::default(),
        // Its headers are not stored.
        may_reuse: false,
    };
    prepare(
        gateway,
        Received {
            dialect,
            arrival,
            caller,
            body: body.into(),
        },
        request,
        claim,
    )
    .await
}

pub(super) async fn read(gateway: &Gateway, stored: &Background) -> Result<Submitted, Error> {
    let texts = contexts::open(gateway, &stored.tenant, vec![TextId::request(stored.turn)]);
    Ok(texts.await?.remove(0))
}
