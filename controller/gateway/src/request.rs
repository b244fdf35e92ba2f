//! The path of a request, from its headers to the response.
//!
//! Every dialect takes the same path: authenticate the caller, read the body, parse it once, find
//! the turn that the request belongs to, admit it, answer it. Only the first and the last steps
//! depend on the dialect ([`Dialect`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{self, HeaderMap, HeaderName, HeaderValue, Response};
use bytes::Bytes;
use izar_common::chat::CAPSULE_BYTES;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, KeyId, TurnId};
use izar_common::seal::MasterKey;
use izar_inference::admit::images::{attachments, item_id};
use izar_inference::admit::{Admitted, Claim, Query};
use izar_inference::aside::at_length;
use izar_inference::auth::{Caller, Grant};
use izar_inference::cursor::Cursor;
use izar_inference::error::Error;
use izar_inference::input::{Prompt, Request};
use izar_inference::memory;
use izar_inference::output::{EventIds, Grounds, Head};
use izar_inference::permits::Permit;
use izar_inference::request_context::RequestContext;
use izar_services::knowledge;
use izar_state::turns::{Once, Turn};
use tokio::time::Instant;

use crate::capsule::{self, Content};
use crate::dialect::{Dialect, Proof};
use crate::front::{REQUEST_ID, Streamed, client_address, context};
use crate::response::{self, EventBody, json};
use crate::visit::{Visit, note_body, note_invalid_body};
use crate::{Gateway, headers, idempotency};
pub use endpoint::{Endpoint, Taken};

pub mod background;
mod endpoint;
mod identify;
mod prompts;
mod replica;
mod routed;
pub mod stored;
pub mod unattended;
pub mod vectors;

/// The id of the last event that a client has received. With it, the client repeats a request whose
/// stream was cut off.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// `true`: the client wants event ids as `id:` lines instead of in the JSON.
const EVENT_IDS: HeaderName = HeaderName::from_static("x-izar-event-ids");
/// Marks an answer whose provider has not reported its usage.
const USAGE: HeaderName = HeaderName::from_static("x-izar-usage");
/// Marks the answer to a repeated request.
const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// How often a request with an Idempotency-Key is attempted. An attempt fails if another request
/// with the same key was recorded first, or has just ended.
const ROUNDS: usize = 3;
/// How often a request is admitted while others take the quota that it has counted on. Each halves the rest.
const QUOTA_ROUNDS: usize = 8;

/// Why a stream cannot be resumed by its id alone.
const NOT_KEPT: &str = "no agent has the request any more (agents keep it for 30 s after the end of the answer, or after the loss of the controller), or another API key sent it";
const TOO_LONG: &str = "the request was too long to be kept";

/// A request whose body has arrived.
#[derive(Clone)]
struct Received {
    dialect: &'static dyn Dialect,
    ctx: RequestContext,
    event_ids: EventIds,
    caller: Caller,
    body: Bytes,
}

/// Resumes a stream whose request an agent keeps (`GET /v1/streams/{id}`). Browsers that reconnect
/// send the id of a later event in the header; it replaces the one in the path.
pub async fn resume(
    State(gateway): State<Gateway>,
    Path(id): Path<String>,
    request: http::Request<Body>,
) -> Response<Body> {
    let (parts, _) = request.into_parts();
    let ctx = context(&parts.extensions);
    let mut visit = Visit::new(&parts.method, &parts.uri, ctx);
    let resumed = resume_kept(&gateway, ctx, &id, &parts.headers, &mut visit).await;
    let mut response = resumed.unwrap_or_else(|error| {
        let error = gateway.keys.doubt_wrong_key(error);
        visit.fail(&error);
        gateway.refuse(&error)
    });
    visit.end(&gateway, &mut response);
    response
}

/// Parses a request and answers it. Rare paths are boxed, because every request copies this future.
async fn receive(
    gateway: Gateway,
    dialect: &'static dyn Dialect,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    let Taken {
        ctx,
        event_ids,
        head,
        caller,
        body,
        permit,
        ..
    } = taken;
    let (gateway, headers) = (&gateway, &head.headers);
    let dialect = dialect.variant(headers).unwrap_or(dialect);
    let request = parse(dialect, &body).inspect_err(|_| note_invalid_body(&body))?;
    note_body(request.options.user, &request.model);

    let mut received = Received {
        dialect,
        ctx,
        event_ids,
        caller,
        body,
    };
    if let Some(name) = headers.get(replica::HEADER) {
        replica::choose(gateway, name, &request, &mut received)?;
    }
    if request.prompts.is_empty() {
        received.caller = Box::pin(gateway.keys.confirm(&received.caller)).await?;
        gateway.quotas.count_request(&mut received.caller).await?;
        gateway.models.find(&received.caller, &request.model)?;
        return Ok(json(dialect.unprompted(&request)));
    }
    if request.options.background {
        if headers.contains_key(LAST_EVENT_ID) {
            return Err(Error::invalid(
                "Last-Event-ID",
                "to resume a background request, fetch it by id with `starting_after`",
            ));
        }
        // Its turn opens only after it is answered.
        received.caller = Box::pin(gateway.keys.confirm(&received.caller)).await?;
        let (once, stream) = (once(gateway, headers, &received)?, request.options.stream);
        gateway.quotas.count_request(&mut received.caller).await?;
        let caller = received.caller.clone();
        let (turn, omitted) =
            Box::pin(background::submit(gateway, received, request, once)).await?;
        drop(permit);
        let from = stream.then_some(0);
        let mut response = Box::pin(stored::fetch(gateway, dialect, caller, turn, from)).await?;
        response.headers_mut().insert(REQUEST_ID, request_id(turn));
        headers::write_omitted(&omitted, response.headers_mut());
        return Ok(response);
    }
    if let Some(cursor) = last_event(headers)? {
        gateway.quotas.count_request(&mut received.caller).await?;
        return respond(
            gateway,
            received,
            request,
            Claim::Resume(cursor),
            Some(permit),
        )
        .await;
    }
    let once = once(gateway, headers, &received)?;
    match request.options.max_tokens.is_none() && received.caller.has_quota() {
        true => Box::pin(begin_within_quota(gateway, received, request, once, permit)).await,
        false => begin(gateway, received, request, once, Some(permit)).await,
    }
}

async fn begin(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    once: Option<Once>,
    permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    match once {
        Some(once) => Box::pin(respond_once(gateway, received, request, once, permit)).await,
        None => {
            respond(
                gateway,
                received,
                request,
                Claim::Begin { once: None },
                permit,
            )
            .await
        }
    }
}

/// Begins a request whose limit depends on what its quota has left. If another request has reserved a part of
/// that first, this one is admitted again, and gets a lower limit.
async fn begin_within_quota(
    gateway: &Gateway,
    mut received: Received,
    mut request: Box<Request>,
    once: Option<Once>,
    permit: Permit<KeyId>,
) -> Result<Response<Body>, Error> {
    let (mut permit, mut rounds) = (Some(permit), 1..QUOTA_ROUNDS);
    loop {
        let left = gateway.quotas.tokens_left(&received.caller);
        let is_single = request.prompts.len() == 1;
        match begin(gateway, received.clone(), request, once, permit.take()).await {
            Err(Error::RateLimited { .. } | Error::QuotaSpent { .. })
                if is_single
                    && gateway.quotas.tokens_left(&received.caller) < left
                    && rounds.next().is_some() =>
            {
                // A worker may have begun the refused turn.
                received.ctx.turn = TurnId::random(wall_ms());
                request = parse(received.dialect, &received.body)?;
            }
            answered => return answered,
        }
    }
}

/// Waits until another request of a key may be read and prepared. The limit is the same as for
/// running requests. So a key that sends its bodies slowly only delays itself.
async fn wait_for_intake(
    gateway: &Gateway,
    caller: &Caller,
    ctx: &RequestContext,
) -> Result<Permit<KeyId>, Error> {
    let (limit, patience) = (caller.key.max_concurrent, gateway.limits.body());
    let patience = ctx
        .urgency
        .deadline
        .map_or(patience, |deadline| patience.min(deadline - Instant::now()));
    let permit = gateway.intake.wait(&caller.key.id, limit, patience).await;
    permit.map_err(|busy| Error::too_many(limit, busy))
}

/// The request is boxed, because each future that passes it on would hold copies of it.
fn parse(dialect: &dyn Dialect, body: &[u8]) -> Result<Box<Request>, Error> {
    at_length(body.len(), || dialect.parse(body).map(Box::new))
}

/// Reads the `Idempotency-Key`. Its hash depends on the pepper, so a request that was first sent
/// under another pepper is looked up under that one.
fn once(
    gateway: &Gateway,
    headers: &HeaderMap,
    received: &Received,
) -> Result<Option<Once>, Error> {
    let (key, route) = (&received.caller.key.id, received.dialect.route());
    let read = |pepper| idempotency::read(headers, pepper, key, route, &received.body);
    let is_known = |once: &Once| gateway.turns.named(once).is_some();
    for pepper in gateway.pepper.others() {
        if let Some(once) = read(pepper)?.filter(is_known) {
            return Ok(Some(once));
        }
    }
    read(&gateway.pepper)
}

/// Responds with the answer of the first request with this Idempotency-Key, whichever controller
/// received that. If this is the first one, it runs normally.
async fn respond_once(
    gateway: &Gateway,
    mut received: Received,
    request: Box<Request>,
    once: Once,
    permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    let (mut round, mut request, mut permit) = (1, request, permit);
    loop {
        let once = gateway.turns.after_hosted_failures(once);
        let claim = match gateway.turns.named(&once) {
            None => Claim::Begin { once: Some(once) },
            Some(first) if first.opening.once == Some(once) => Claim::Repeat(Box::new(first)),
            Some(_) => return Err(Error::OtherRequest),
        };
        if claim.turn().is_some() {
            gateway.quotas.count_request(&mut received.caller).await?;
        }
        match respond(gateway, received.clone(), request, claim, permit.take()).await {
            Err(Error::Repeats { .. }) if round < ROUNDS => {
                round += 1;
                request = parse(received.dialect, &received.body)?;
            }
            answered => return answered,
        }
    }
}

async fn resume_kept(
    gateway: &Gateway,
    ctx: RequestContext,
    id: &str,
    headers: &HeaderMap,
    visit: &mut Visit,
) -> Result<Response<Body>, Error> {
    let (proof, address) = (Proof::Bearer(headers::key(headers)?), client_address(&ctx));
    let caller = identify::caller(&gateway.keys, &proof, address, visit).await?;
    let mut caller = gateway.keys.confirm(&caller).await?;
    caller.check_validity(address, wall_ms())?;

    let in_path: Cursor = id.parse().map_err(|_| Error::UnknownStream)?;
    let cursor = match last_event(headers)? {
        None => in_path,
        Some(in_header) if in_header.turn == in_path.turn => in_header,
        Some(_) => {
            return Err(Error::invalid(
                "Last-Event-ID",
                "Last-Event-ID and the path belong to different streams",
            ));
        }
    };
    let event_ids = event_ids(headers, true)?;
    let ctx = ctx.or_user(gateway.header_user(headers)?);
    let permit = wait_for_intake(gateway, &caller, &ctx).await?;
    let mut charge = gateway.budget.open(&caller.tenant, &caller.key.id);
    charge.grow(memory::BODY_COPIES * CAPSULE_BYTES)?;
    let sealed = gateway.turns.recall(cursor.turn).await;
    let open = |sealed: Vec<u8>| {
        let open = |key: &MasterKey| capsule::open(key, cursor.turn, &caller.key.id, &sealed);
        open(&gateway.capsules).or_else(|| {
            gateway
                .pepper
                .others()
                .find_map(|pepper| open(&pepper.capsule_key()))
        })
    };
    let (dialect, body) = match sealed.and_then(open) {
        Some(Content::Request { route, body }) => (gateway.dialect_at(&route), body),
        Some(Content::TooLong) => return Err(Error::NoRequest { reason: TOO_LONG }),
        None => return Err(Error::NoRequest { reason: NOT_KEPT }),
    };
    let dialect = dialect.ok_or(Error::NoRequest { reason: NOT_KEPT })?;
    let dialect = dialect.variant(headers).unwrap_or(dialect);
    let grant = Grant {
        operation: Some(dialect.operation()),
        address,
        secret: None,
    };
    caller.allow(grant, wall_ms())?;
    gateway.quotas.count_request(&mut caller).await?;
    let request = parse(dialect, &body)?;
    let received = Received {
        dialect,
        ctx,
        event_ids,
        caller,
        body,
    };
    let claim = Claim::Resume(cursor);
    respond(gateway, received, request, claim, Some(permit)).await
}

/// Admits a parsed request and answers it. `permit` is for preparing the request, and is returned
/// as soon as that is done.
async fn respond(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    claim: Claim,
    permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    match gateway.models.is_route(&request.model) {
        true => Box::pin(routed::respond(gateway, received, request, claim, permit)).await,
        false => respond_by_model(gateway, received, request, claim, permit).await,
    }
}

/// The same, once it is settled which model answers.
async fn respond_by_model(
    gateway: &Gateway,
    received: Received,
    request: Box<Request>,
    claim: Claim,
    permit: Option<Permit<KeyId>>,
) -> Result<Response<Body>, Error> {
    if request.prompts.len() > 1 {
        // Each prompt waits for its own permit.
        drop(permit);
        return Box::pin(prompts::answer(gateway, received, *request, &claim)).await;
    }
    let (dialect, is_repeated) = (received.dialect, matches!(claim, Claim::Repeat(_)));
    let (admitted, head) = prepare(gateway, received, request, claim).await?;
    drop(permit);

    let reuse = admitted.delivery.reuse.clone();
    let omitted = admitted.delivery.omitted.clone();
    let mut response = if admitted.delivery.stream {
        let events = dialect.events(&head);
        let body = gateway.inference.stream(admitted, events).await?;
        let mut response = response::stream(dialect.stream_type(), Body::new(EventBody(body)));
        response.extensions_mut().insert(Streamed);
        response
    } else {
        let answer = gateway.inference.answer(admitted).await?;
        let mut response = json(dialect.answer(&head, &answer));
        if answer.usage.is_estimate {
            response
                .headers_mut()
                .insert(USAGE, HeaderValue::from_static("estimated"));
        }
        response
    };
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID, request_id(head.turn));
    headers::write_omitted(&omitted, headers);
    if let Some(reuse) = reuse {
        headers::write_cache(&reuse, headers);
    }
    if is_repeated {
        headers.insert(REPLAYED, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Admits a request with one prompt.
async fn prepare(
    gateway: &Gateway,
    received: Received,
    mut request: Box<Request>,
    claim: Claim,
) -> Result<(Box<Admitted>, Head), Error> {
    let background = request.options.background;
    let (stream, include_usage) = (request.options.stream, request.options.include_usage);
    let (reasoning, repeated) = (request.options.reasoning, request.options.repeated.clone());
    if matches!(claim, Claim::Resume(_)) && !stream {
        return Err(Error::invalid(
            "Last-Event-ID",
            "Last-Event-ID resumes a stream, but `stream` is not true",
        ));
    }

    let Received {
        dialect,
        ctx,
        event_ids,
        caller,
        body,
    } = received;
    let turn = claim.turn().unwrap_or(ctx.turn);
    let ctx = RequestContext { turn, ..ctx }.or_user(request.options.user);
    let (key, model) = (caller.key.id.clone(), request.model.clone());

    let grounds = match (request.options.retrieval.clone(), &mut request.prompts[0]) {
        (Some(wanted), Prompt::Chat(chat)) => {
            let served =
                gateway
                    .models
                    .find_routed(&caller, &model, request.options.routed.as_ref())?;
            let grounds = knowledge::ground(
                &gateway.knowledge,
                &caller,
                &ctx,
                served,
                &wanted,
                chat,
                &mut request.options,
            );
            Some(Arc::new(Box::pin(grounds).await?))
        }
        _ => None,
    };
    let sources = sources(gateway, &claim, &request, grounds.as_deref())?;
    let query = Query {
        asked: gateway.inference.asked(&caller, &body),
        ctx,
        caller,
        model: request.model,
        prompt: request.prompts.remove(0),
        prompt_field: request.prompt_field,
        options: request.options,
        claim,
    };
    let mut admitted = gateway
        .inference
        .admit(query)
        .await
        .inspect_err(|error| gateway.turns.note_refusal(&ctx, &key, &model, error))?;
    if stream && !background {
        let route = dialect.route();
        admitted.keep(capsule::seal(&gateway.capsules, turn, &key, route, &body));
    }

    admitted.held.memory.grow(repeated.len())?;
    admitted.record.sources.extend(sources);
    let head = Head {
        turn,
        background,
        context: admitted
            .record
            .pending
            .as_ref()
            .map(|pending| pending.link.context),
        created: turn.ms() / 1000,
        model: admitted.served.name().clone(),
        prompt_tokens: admitted.work.prompt.len() as u32,
        include_usage,
        event_ids,
        temperature: admitted.work.sampling.temperature,
        top_p: admitted.work.sampling.top_p,
        reasoning,
        repeated,
        grounds,
    };
    if let Some(pending) = admitted
        .record
        .pending
        .as_mut()
        .filter(|pending| pending.link.branches)
    {
        pending.head = Some(head.clone());
    }
    Ok((admitted, head))
}

/// The items whose passages a prompt has. A turn that is repeated or resumed must have found the same.
fn sources(
    gateway: &Gateway,
    claim: &Claim,
    request: &Request,
    grounds: Option<&Grounds>,
) -> Result<BTreeSet<ItemId>, Error> {
    let (Some(retrieval), Some(grounds)) = (&request.options.retrieval, grounds) else {
        return Ok(BTreeSet::new());
    };
    let items = grounds
        .sources
        .iter()
        .flat_map(|source| [source.file, source.document]);
    let sources: BTreeSet<_> = items.chain(retrieval.stores.iter().copied()).collect();
    // The record also has the uploaded files that the request shows as images.
    let shown: BTreeSet<_> = match &request.prompts[0] {
        Prompt::Chat(chat) => attachments(&chat.messages).filter_map(item_id).collect(),
        Prompt::Text(_) | Prompt::Tokens(_) => BTreeSet::new(),
    };
    let differs = |turn: &Turn| {
        let recorded = turn.opening.details.sources.iter();
        !recorded
            .filter(|id| !shown.contains(id))
            .eq(sources.difference(&shown))
    };
    let earlier = claim.turn().and_then(|id| gateway.turns.find(id));
    let is_changed = earlier.as_ref().is_some_and(differs);
    match claim {
        Claim::Resume(_) if is_changed => Err(Error::UnknownStream),
        _ if is_changed => Err(Error::AnswerLost {
            reason: "the knowledge base has changed".to_owned(),
        }),
        _ => Ok(sources),
    }
}

fn request_id(turn: TurnId) -> HeaderValue {
    HeaderValue::try_from(turn.to_string()).expect("a turn id is plain ASCII")
}

/// Reads from the headers where a client that reconnects was in its stream.
fn last_event(headers: &HeaderMap) -> Result<Option<Cursor>, Error> {
    let Some(id) = headers.get(LAST_EVENT_ID) else {
        return Ok(None);
    };
    let cursor = id.to_str().ok().and_then(|id| id.parse().ok());
    cursor.map(Some).ok_or(Error::UnknownStream)
}

/// Where a client expects the ids of events. If it resumes a stream without the header, it may
/// expect them in either place.
fn event_ids(headers: &HeaderMap, resumes: bool) -> Result<EventIds, Error> {
    match headers.get(EVENT_IDS).map(HeaderValue::as_bytes) {
        Some(b"true") => Ok(EventIds::Line),
        None | Some(b"false") if resumes || headers.contains_key(LAST_EVENT_ID) => {
            Ok(EventIds::Both)
        }
        None | Some(b"false") => Ok(EventIds::Field),
        Some(_) => Err(Error::invalid(
            "X-Izar-Event-Ids",
            "X-Izar-Event-Ids must be `true` or `false`",
        )),
    }
}

/// Reads the query of a URL. An error names the parameter.
pub fn query<T: serde::de::DeserializeOwned>(uri: &http::Uri) -> Result<T, Error> {
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(pairs)).map_err(|error| {
        let (field, cause) = (error.path().to_string(), error.inner());
        match field.as_str() {
            "." => Error::Invalid {
                field: None,
                message: format!("the query is invalid: {cause}"),
            },
            _ => Error::invalid(&field, format!("`{field}`: {cause}")),
        }
    })
}
