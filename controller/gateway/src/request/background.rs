//! Requests that no client waits for. Any controller stores one, and the leader has it answered.
//!
//! The leader acts like a client that repeats its request until it has an answer. So a new leader
//! needs no hand-over: it reads on from the agent, or has the same tokens computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use izar_common::chat::Class;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, ProjectId, TurnId};
use izar_common::tasks;
use izar_inference::admit::history::TURN_BYTES;
use izar_inference::admit::{Admitted, Claim};
use izar_inference::auth::Caller;
use izar_inference::error::{Error, fallible};
use izar_inference::input::Request;
use izar_inference::mandate::Mandate;
use izar_inference::omitted::Omitted;
use izar_inference::output::{EventIds, Head};
use izar_inference::request_context::{Label, RequestContext, Urgency};
use izar_inference::{answer, contexts, items, memory};
use izar_state::State;
use izar_state::background::{Background, Stop};
use izar_state::command::{Command, Rejection, Reply};
use izar_state::items::Kind;
use izar_state::policy::Operation;
use izar_state::text::TextId;
use izar_state::turns::Once;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Received, parse, prepare};
use crate::Gateway;
use crate::body::is_within;
use crate::front::client_address;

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
    /// Empty if an item has it.
    body: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    item: Option<ItemId>,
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
        ctx,
        caller,
        body,
        ..
    } = received.clone();
    if !is_within(&body, TURN_BYTES) {
        return Err(Error::LargeBody { limit: TURN_BYTES });
    }
    let outcome = |rejection| match rejection {
        Rejection::Repeats(first) => Ok(first),
        other => Err(Error::from(other)),
    };
    if let Some(once) = once
        && let Err(rejection) = gateway
            .inference
            .raft
            .state()
            .read(|state| state.check_unrepeated(&caller.project.id, once))
    {
        return Ok((outcome(rejection)?, request.options.omitted));
    }
    let (admitted, head) = prepare(gateway, received, request, Claim::Begin { once }).await?;
    if let Some(blocked) = admitted.blocked() {
        // Running it records the attempt, and stores nothing.
        return Err(answer::whole(&gateway.inference, admitted)
            .await
            .err()
            .unwrap_or(blocked));
    }
    match answer::check_begin(&gateway.inference, &admitted).await {
        // It has just been counted against the rate. From here on, such limits only delay it.
        Ok(()) | Err(Error::RateLimited { .. }) => {}
        Err(error) => return Err(error),
    }

    let (body, item) = if body.len() <= TURN_BYTES {
        (String::from_utf8_lossy(&body).into_owned(), None)
    } else {
        let item = items::new(
            &gateway.inference,
            &caller,
            Kind::Request,
            vec![ItemId(ctx.turn)],
        );
        let item = Box::pin(items::put(&gateway.inference, item, &(), &body)).await?;
        (String::new(), Some(item.id))
    };
    let submitted = Submitted {
        route: dialect.route().to_owned(),
        body,
        item,
        address: client_address(&ctx),
        class: ctx.urgency.class,
        // Passages must not outlive their documents here.
        head: Head {
            grounds: None,
            ..head
        },
    };
    let sealed = contexts::seal(
        &gateway.inference,
        &caller.tenant,
        TextId::request(ctx.turn),
        &submitted,
    )
    .await?;
    let _room = Box::pin(
        gateway
            .inference
            .raft
            .reserve(Some(&caller.tenant), sealed.len()),
    )
    .await?;
    let request = Background {
        tenant: caller.tenant,
        project: caller.project.id,
        key: caller.key.id,
        turn: ctx.turn,
        parent: admitted.pending.and_then(|pending| pending.link.parent),
        once,
        bytes: sealed.len() as u32,
        expires_ms: 0,
        stop: None,
    };
    match gateway
        .inference
        .raft
        .propose(Command::Submit { request, sealed })
        .await?
    {
        Reply::Done => Ok((ctx.turn, admitted.omitted)),
        Reply::Rejected(rejection) => Ok((outcome(rejection)?, admitted.omitted)),
    }
}

/// Has stored requests answered whenever this controller leads. Dropping the future cancels them here.
pub async fn run(gateway: Gateway) {
    let (mut applied, mut running) = (gateway.inference.raft.applied(), BTreeMap::new());
    loop {
        let leads = gateway.inference.leadership.borrow().here;
        let due = gateway.inference.raft.state().read(|state| {
            // What runs here goes on under another leader, until it has ended in the state.
            running.retain(|name, task: &mut AbortOnDropHandle<()>| {
                !task.is_finished() && state.unfinished_backgrounds().contains(name)
            });
            if leads { due(state) } else { BTreeSet::new() }
        });
        for name in due {
            let start = || {
                AbortOnDropHandle::new(tokio::spawn(tasks::job(
                    "background-retries",
                    complete(gateway.clone(), name.clone()),
                )))
            };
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
        .inference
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
            .run(
                &gateway.inference,
                answer::whole(&gateway.inference, admitted),
            )
            .await
    };
    let (began, mut interruptions) = (Instant::now(), 0);
    while gateway.inference.leadership.borrow().here {
        let Err(error) = fallible("background-response", attempt()).await else {
            return;
        };
        interruptions += usize::from(matches!(error, Error::Interrupted { .. }));
        let row = error.row();
        if !row.repeatable || interruptions > INTERRUPTIONS || began.elapsed() > PATIENCE {
            let stop = Stop::Failed {
                reason: format!("{:.500}", izar_common::key_text::redact(&error.to_string())),
            };
            // Without a quorum it stays unfinished, and is attempted again.
            let _ = gateway
                .inference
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
    let mut charge = gateway.inference.memory.open(&stored.tenant, &stored.key);
    charge.grow(memory::BODY_COPIES * stored.bytes as usize)?;
    let Submitted {
        route,
        body,
        item,
        address,
        class,
        ..
    } = read(gateway, stored).await?;
    let body = match item {
        Some(id) => {
            let item = items::find(&gateway.inference, &stored.project, id, |_| true)?;
            charge.grow(memory::BODY_COPIES * item.bytes as usize)?;
            items::content(&gateway.inference, &item).await?
        }
        None => body.into_bytes(),
    };
    let dialect = gateway.dialect_at(&route).ok_or(Error::MissingText)?;
    let caller = Caller::of(&stored.key, &gateway.inference.config())?;
    caller.check(dialect.operation(), address, wall_ms())?;

    let mut request = parse(dialect, &body)?;
    request.options.stream = stream;
    let claim = match gateway
        .inference
        .raft
        .state()
        .read(|state| state.turn(&stored.turn).cloned())
    {
        Some(first) => Claim::Repeat(Box::new(first)),
        None => Claim::Begin { once: stored.once },
    };
    let ctx = RequestContext {
        turn: stored.turn,
        at: Instant::now(),
        address: Some(address),
        label: Label {
            dialect: dialect.name(),
            route: dialect.route(),
        },
        urgency: Urgency {
            class,
            deadline: None,
        },
        // Its headers are not stored.
        may_reuse: false,
    };
    prepare(
        gateway,
        Received {
            dialect,
            ctx,
            caller,
            event_ids: EventIds::default(),
            body: body.into(),
        },
        request,
        claim,
    )
    .await
}

pub(super) async fn read(gateway: &Gateway, stored: &Background) -> Result<Submitted, Error> {
    let texts = contexts::open(
        &gateway.inference,
        &stored.tenant,
        vec![TextId::request(stored.turn)],
    );
    Ok(texts.await?.remove(0))
}
