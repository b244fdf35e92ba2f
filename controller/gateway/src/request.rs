//! The path of a request, from its headers to the response.
//!
//! Every dialect takes the same path: authenticate the caller, read the body, parse it once, find the turn that the
//! request belongs to, admit it, answer it. Only the first and the last steps depend on the dialect ([`ApiDialect`]).
//!
//! A new chat goes from [`AuthorizingRouteHandler`] through `parse_and_respond`, `start_turn`, `admit_and_respond` and
//! `respond_with_model` to `admit_request`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{self, HeaderMap, HeaderName, HeaderValue, Response};
use bytes::Bytes;
use izar_common::chat::MAX_SEALED_REQUEST_BYTES;
use izar_common::clock::wall_ms;
use izar_common::id::{ApiKeyId, ItemId, TurnId};
use izar_common::seal::MasterKey;
use izar_inference::admit::images::{all_attachments, attachment_item_id};
use izar_inference::admit::{AdmittedRequest, NewOrExistingTurn, PromptAwaitingAdmission};
use izar_inference::auth::{AccessRecheckInputs, ApiCaller};
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::input::{InferenceRequest, Prompt, PromptOverflowPolicy};
use izar_inference::memory;
use izar_inference::offload::offload_if_large;
use izar_inference::output::{AnswerMetadata, EventIdPlacement, RetrievedPassages};
use izar_inference::permits::Permit;
use izar_inference::request_context::RequestContext;
use izar_services::knowledge;
use izar_state::turns::{IdempotencyHashes, TurnRecord};
use tokio::time::Instant;

use crate::call_recorder::{
    ApiCallRecorder, note_invalid_body_for_audit, note_user_and_model_for_audit,
};
use crate::dialect::{ApiDialect, RequestCredential};
use crate::middleware::{
    REQUEST_ID_HEADER, StreamedResponseMarker, client_address, request_context,
};
use crate::response::{self, EventStreamBody, json_response};
use crate::sealed_request::{self, UnsealedRequest};
use crate::{Gateway, headers, idempotency};
pub use endpoint::{AuthorizedRequest, AuthorizingRouteHandler};

mod authenticate;
pub mod background;
pub mod batch_line;
mod endpoint;
mod model_fallback;
mod multi_prompt;
mod replica;
pub mod stored_turn;
pub mod vectors;

/// The id of the last event that a client has received. With it, the client repeats a request whose
/// stream was cut off.
const LAST_EVENT_ID_HEADER: HeaderName = HeaderName::from_static("last-event-id");
/// `true`: the client wants event ids as `id:` lines instead of in the JSON.
const SSE_ID_LINES_REQUEST_HEADER: HeaderName = HeaderName::from_static("x-izar-event-ids");
/// Has the value `estimated` on an answer whose provider has not reported its usage.
const USAGE_ESTIMATED_HEADER: HeaderName = HeaderName::from_static("x-izar-usage");
/// Marks the answer to a repeated request.
const IDEMPOTENT_REPLAYED_HEADER: HeaderName = HeaderName::from_static("idempotent-replayed");

/// How often a request with an Idempotency-Key is attempted. An attempt fails if another request
/// with the same key was recorded first, or has just ended.
const MAX_IDEMPOTENCY_ATTEMPTS: usize = 3;

/// Why a stream cannot be resumed by its id alone.
const RESUME_REQUEST_GONE_REASON: &str = "no agent has the request any more (agents keep it for 30 s after the end of the answer, or after the loss of the controller), or another API key sent it";
const TOO_LONG_TO_RESUME_REASON: &str = "the request was too long to be kept";

/// An authorized request with its unparsed body. It accompanies the parsed request, because admission audits and seals
/// the body, and retries parse it again.
#[derive(Clone)]
struct AuthorizedRawRequest {
    dialect: &'static dyn ApiDialect,
    ctx: RequestContext,
    event_id_placement: EventIdPlacement,
    caller: ApiCaller,
    body: Bytes,
}

/// What a parsed request asks for.
enum RequestIntent {
    /// It has no prompt, and only asks whether the model exists.
    CheckModel,
    /// Its turn opens later, when the runner of background requests admits it.
    RunInBackground,
    ResumeStream(StreamCursor),
    StartTurn,
}

impl RequestIntent {
    fn read(request: &InferenceRequest, headers: &HeaderMap) -> Result<Self, Error> {
        if request.prompts.is_empty() {
            return Ok(Self::CheckModel);
        }
        if !request.options.background {
            return Ok(read_resume_cursor(headers)?.map_or(Self::StartTurn, Self::ResumeStream));
        }
        if headers.contains_key(LAST_EVENT_ID_HEADER) {
            return Err(Error::invalid(
                "Last-Event-ID",
                "to resume a background request, fetch it by id with `starting_after`",
            ));
        }
        Ok(Self::RunInBackground)
    }

    /// Whether the response depends on a turn, whose admission confirms the key.
    fn awaits_turn(&self) -> bool {
        matches!(self, Self::ResumeStream(_) | Self::StartTurn)
    }

    /// Whether it opens a turn now, which counts it against rate limits.
    fn opens_turn(&self) -> bool {
        matches!(self, Self::StartTurn)
    }
}

/// Resumes a stream whose request an agent keeps (`GET /v1/streams/{id}`). Browsers that reconnect
/// send the id of a later event in the header; it replaces the one in the path.
pub async fn resume_stream(
    State(gateway): State<Gateway>,
    Path(event_id): Path<String>,
    request: http::Request<Body>,
) -> Response<Body> {
    let (parts, _) = request.into_parts();
    let ctx = request_context(&parts.extensions);
    let mut call_recorder = ApiCallRecorder::new(&parts.method, &parts.uri, ctx);
    let result =
        resume_from_sealed_request(&gateway, ctx, &event_id, &parts.headers, &mut call_recorder)
            .await;
    let mut response = result.unwrap_or_else(|error| {
        let error = gateway.keys.retryable_if_misconfigured(error);
        call_recorder.set_error(&error);
        gateway.refuse(&error)
    });
    call_recorder.finish(&gateway, &mut response);
    response
}

/// Parses a request in its dialect and responds to it. Rare paths are boxed, because every request copies this future.
async fn parse_and_respond(
    gateway: Gateway,
    dialect: &'static dyn ApiDialect,
    authorized_request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let AuthorizedRequest {
        ctx,
        event_id_placement,
        http_head,
        caller,
        body,
        intake_permit,
        ..
    } = authorized_request;
    let gateway = &gateway;
    let headers = &http_head.headers;
    let dialect = dialect.variant_for_client(headers).unwrap_or(dialect);
    let request =
        parse_request(dialect, &body).inspect_err(|_| note_invalid_body_for_audit(&body))?;
    note_user_and_model_for_audit(request.options.user, &request.model);

    let mut envelope = AuthorizedRawRequest {
        dialect,
        ctx,
        event_id_placement,
        caller,
        body,
    };
    if let Some(replica_name) = headers.get(replica::PINNED_REPLICA_REQUEST_HEADER) {
        replica::pin_request(gateway, replica_name, &request, &mut envelope)?;
    }

    let intent = RequestIntent::read(&request, headers)?;
    if !intent.awaits_turn() {
        envelope.caller = Box::pin(gateway.keys.confirm_caller(&envelope.caller)).await?;
    }
    if !intent.opens_turn() {
        gateway.quotas.count_request(&mut envelope.caller).await?;
    }

    match intent {
        RequestIntent::CheckModel => {
            gateway.models.resolve(&envelope.caller, &request.model)?;
            Ok(json_response(dialect.write_no_prompt_response(&request)))
        }
        RequestIntent::RunInBackground => {
            let idempotency = read_idempotency_hashes(gateway, headers, &envelope)?;
            Box::pin(submit_and_respond(
                gateway,
                envelope,
                request,
                idempotency,
                intake_permit,
            ))
            .await
        }
        RequestIntent::ResumeStream(cursor) => {
            let turn_kind = NewOrExistingTurn::Resume(cursor);
            admit_and_respond(gateway, envelope, request, turn_kind, Some(intake_permit)).await
        }
        RequestIntent::StartTurn => {
            let idempotency = read_idempotency_hashes(gateway, headers, &envelope)?;
            start_turn(gateway, envelope, request, idempotency, Some(intake_permit)).await
        }
    }
}

/// Stores a background request, and responds with its state or its stream.
async fn submit_and_respond(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    idempotency: Option<IdempotencyHashes>,
    intake_permit: Permit<ApiKeyId>,
) -> Result<Response<Body>, Error> {
    let dialect = envelope.dialect;
    let caller = envelope.caller.clone();
    let skip_events = request.options.stream.then_some(0);
    let (turn, omissions) =
        Box::pin(background::submit(gateway, envelope, request, idempotency)).await?;
    drop(intake_permit);

    let fetching = stored_turn::fetch(gateway, dialect, caller, turn, skip_events);
    let mut response = Box::pin(fetching).await?;
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID_HEADER, request_id_value(turn));
    headers::write_omitted(&omissions, headers);
    Ok(response)
}

/// Starts a new turn, or repeats the earlier one that has the same `Idempotency-Key`.
async fn start_turn(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    idempotency: Option<IdempotencyHashes>,
    intake_permit: Option<Permit<ApiKeyId>>,
) -> Result<Response<Body>, Error> {
    match idempotency {
        Some(idempotency) => {
            Box::pin(respond_idempotently(
                gateway,
                envelope,
                request,
                idempotency,
                intake_permit,
            ))
            .await
        }
        None => {
            admit_and_respond(
                gateway,
                envelope,
                request,
                NewOrExistingTurn::New { idempotency: None },
                intake_permit,
            )
            .await
        }
    }
}

/// Waits until another request of a key may be read and admitted. The limit is the same as for running requests. So a
/// key that sends its bodies slowly only delays itself.
async fn acquire_intake_permit(
    gateway: &Gateway,
    caller: &ApiCaller,
    ctx: &RequestContext,
) -> Result<Permit<ApiKeyId>, Error> {
    let max_concurrent = caller.key.max_concurrent;
    let timeout = gateway.limits.body_timeout();
    let timeout = ctx
        .urgency
        .deadline
        .map_or(timeout, |deadline| timeout.min(deadline - Instant::now()));
    let intake_permit = gateway
        .intake_permits
        .acquire(&caller.key.id, max_concurrent, timeout)
        .await;
    intake_permit.map_err(|permit_timeout| Error::too_many_requests(max_concurrent, permit_timeout))
}

/// Parses a body. The request is boxed, because each future that passes it on would hold copies of it.
fn parse_request(dialect: &dyn ApiDialect, body: &[u8]) -> Result<Box<InferenceRequest>, Error> {
    offload_if_large(body.len(), || dialect.parse_request(body).map(Box::new))
}

/// Reads the `Idempotency-Key`. Its hash depends on the pepper, so a request that was first sent
/// under another pepper is looked up under that one.
fn read_idempotency_hashes(
    gateway: &Gateway,
    headers: &HeaderMap,
    envelope: &AuthorizedRawRequest,
) -> Result<Option<IdempotencyHashes>, Error> {
    let key_id = &envelope.caller.key.id;
    let route = envelope.dialect.path();
    let hash_with =
        |pepper| idempotency::read_hashes(headers, pepper, key_id, route, &envelope.body);
    let is_known = |idempotency: &IdempotencyHashes| {
        gateway.turns.find_by_idempotency_key(idempotency).is_some()
    };
    for pepper in gateway.pepper.others() {
        if let Some(idempotency) = hash_with(pepper)?.filter(is_known) {
            return Ok(Some(idempotency));
        }
    }
    hash_with(&gateway.pepper)
}

/// Responds with the answer of the first request with this Idempotency-Key, whichever controller
/// received that. If this is the first one, it runs normally.
async fn respond_idempotently(
    gateway: &Gateway,
    mut envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    idempotency: IdempotencyHashes,
    intake_permit: Option<Permit<ApiKeyId>>,
) -> Result<Response<Body>, Error> {
    let mut attempt = 1;
    let mut request = request;
    let mut intake_permit = intake_permit;
    loop {
        let idempotency = gateway.turns.skip_failed_hosted_turns(idempotency);
        let turn_kind = match gateway.turns.find_by_idempotency_key(&idempotency) {
            None => NewOrExistingTurn::New {
                idempotency: Some(idempotency),
            },
            Some(first_turn) if first_turn.opening.idempotency == Some(idempotency) => {
                NewOrExistingTurn::Repeat(Box::new(first_turn))
            }
            Some(_) => return Err(Error::IdempotencyMismatch),
        };
        if turn_kind.existing_turn().is_some() {
            gateway.quotas.count_request(&mut envelope.caller).await?;
        }
        match admit_and_respond(
            gateway,
            envelope.clone(),
            request,
            turn_kind,
            intake_permit.take(),
        )
        .await
        {
            Err(Error::IdempotencyKeyRecorded { .. }) if attempt < MAX_IDEMPOTENCY_ATTEMPTS => {
                attempt += 1;
                request = parse_request(envelope.dialect, &envelope.body)?;
            }
            result => return result,
        }
    }
}

/// Authenticates the caller, fetches the sealed request from an agent, and resumes its stream after `event_id`.
async fn resume_from_sealed_request(
    gateway: &Gateway,
    ctx: RequestContext,
    event_id: &str,
    headers: &HeaderMap,
    call_recorder: &mut ApiCallRecorder,
) -> Result<Response<Body>, Error> {
    let credential = RequestCredential::Bearer(headers::api_key(headers)?);
    let address = client_address(&ctx);
    let caller =
        authenticate::authenticate_caller(&gateway.keys, &credential, address, call_recorder)
            .await?;
    let mut caller = gateway.keys.confirm_caller(&caller).await?;
    caller.check_validity(address, wall_ms())?;

    let path_cursor: StreamCursor = event_id.parse().map_err(|_| Error::UnknownStream)?;
    let cursor = match read_resume_cursor(headers)? {
        None => path_cursor,
        Some(header_cursor) if header_cursor.turn == path_cursor.turn => header_cursor,
        Some(_) => {
            return Err(Error::invalid(
                "Last-Event-ID",
                "Last-Event-ID and the path belong to different streams",
            ));
        }
    };
    let event_id_placement = read_event_id_placement(headers, true)?;
    let ctx = ctx.or_user(gateway.read_end_user(headers)?);
    let intake_permit = acquire_intake_permit(gateway, &caller, &ctx).await?;
    let mut reservation = gateway
        .budget
        .new_reservation(&caller.tenant, &caller.key.id);
    reservation.grow(memory::BODY_COPIES_IN_MEMORY * MAX_SEALED_REQUEST_BYTES)?;
    let sealed = gateway.turns.fetch_sealed_request(cursor.turn).await;
    let open = |sealed: Vec<u8>| {
        let open =
            |key: &MasterKey| sealed_request::open(key, cursor.turn, &caller.key.id, &sealed);
        open(&gateway.sealed_request_key).or_else(|| {
            gateway
                .pepper
                .others()
                .find_map(|pepper| open(&pepper.sealed_request_key()))
        })
    };
    let (dialect, body) = match sealed.and_then(open) {
        Some(UnsealedRequest::Request { route, body }) => (gateway.dialect_for_route(&route), body),
        Some(UnsealedRequest::TooLong) => {
            return Err(Error::SealedRequestUnavailable {
                reason: TOO_LONG_TO_RESUME_REASON,
            });
        }
        None => {
            return Err(Error::SealedRequestUnavailable {
                reason: RESUME_REQUEST_GONE_REASON,
            });
        }
    };
    let dialect = dialect.ok_or(Error::SealedRequestUnavailable {
        reason: RESUME_REQUEST_GONE_REASON,
    })?;
    let dialect = dialect.variant_for_client(headers).unwrap_or(dialect);
    let grant = AccessRecheckInputs {
        operation: Some(dialect.operation()),
        address,
        secret_index: None,
    };
    caller.authorize(grant, wall_ms())?;
    gateway.quotas.count_request(&mut caller).await?;
    let request = parse_request(dialect, &body)?;
    let envelope = AuthorizedRawRequest {
        dialect,
        ctx,
        event_id_placement,
        caller,
        body,
    };
    let turn_kind = NewOrExistingTurn::Resume(cursor);
    admit_and_respond(gateway, envelope, request, turn_kind, Some(intake_permit)).await
}

/// Admits a parsed request and responds with its answer. If it names a route, the route's models are tried in order.
/// `intake_permit` is released as soon as the request is admitted.
async fn admit_and_respond(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    turn_kind: NewOrExistingTurn,
    intake_permit: Option<Permit<ApiKeyId>>,
) -> Result<Response<Body>, Error> {
    if gateway.models.is_route(&request.model) {
        Box::pin(model_fallback::respond(
            gateway,
            envelope,
            request,
            turn_kind,
            intake_permit,
        ))
        .await
    } else {
        respond_with_model(gateway, envelope, request, turn_kind, intake_permit).await
    }
}

/// Like [`admit_and_respond`], once it is settled which model answers.
async fn respond_with_model(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    request: Box<InferenceRequest>,
    turn_kind: NewOrExistingTurn,
    intake_permit: Option<Permit<ApiKeyId>>,
) -> Result<Response<Body>, Error> {
    if request.prompts.len() > 1 {
        // Each prompt waits for its own permit.
        drop(intake_permit);
        return Box::pin(multi_prompt::respond(
            gateway, envelope, *request, &turn_kind,
        ))
        .await;
    }
    let dialect = envelope.dialect;
    let is_repeated = matches!(turn_kind, NewOrExistingTurn::Repeat(_));
    let (admitted, metadata) = admit_request(gateway, envelope, request, turn_kind).await?;
    drop(intake_permit);

    let cacheable = admitted.delivery.cacheable.clone();
    let quota_limit = admitted.delivery.quota_limit.clone();
    let mut omissions = admitted.delivery.omissions.clone();
    let mut response = if admitted.delivery.stream {
        let event_writer = dialect.event_writer(&metadata);
        let body = gateway
            .inference
            .answer_streaming(admitted, event_writer)
            .await?;
        let mut response = response::streaming_response(
            dialect.stream_media_type(),
            Body::new(EventStreamBody(body)),
        );
        response.extensions_mut().insert(StreamedResponseMarker);
        response
    } else {
        let answer = gateway.inference.answer(admitted).await?;
        let mut response = json_response(dialect.write_answer(&metadata, &answer));
        if answer.usage.is_estimate {
            response.headers_mut().insert(
                USAGE_ESTIMATED_HEADER,
                HeaderValue::from_static("estimated"),
            );
        }
        response
    };
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID_HEADER, request_id_value(metadata.turn));
    if let Some(quota_limit) = quota_limit {
        quota_limit.add_omission(&mut omissions);
    }
    headers::write_omitted(&omissions, headers);
    if let Some(cacheable) = cacheable {
        headers::write_cache_result(&cacheable, headers);
    }
    if is_repeated {
        headers.insert(IDEMPOTENT_REPLAYED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Admits a request with one prompt: retrieves its passages, calls `InferenceService::admit`, and seals the body so
/// that a stream can be resumed.
async fn admit_request(
    gateway: &Gateway,
    envelope: AuthorizedRawRequest,
    mut request: Box<InferenceRequest>,
    turn_kind: NewOrExistingTurn,
) -> Result<(Box<AdmittedRequest>, AnswerMetadata), Error> {
    let is_background = request.options.background;
    let is_streaming = request.options.stream;
    let include_usage = request.options.include_usage;
    let reasoning = request.options.reasoning;
    let mut echoed_fields = request.options.echoed_fields.clone();
    let overflow = request.options.overflow;
    if matches!(turn_kind, NewOrExistingTurn::Resume(_)) && !is_streaming {
        return Err(Error::invalid(
            "Last-Event-ID",
            "Last-Event-ID resumes a stream, but `stream` is not true",
        ));
    }

    let AuthorizedRawRequest {
        dialect,
        ctx,
        event_id_placement,
        caller,
        body,
    } = envelope;
    let turn_id = turn_kind.existing_turn().unwrap_or(ctx.turn_id);
    let ctx = RequestContext { turn_id, ..ctx }.or_user(request.options.user);
    let key_id = caller.key.id.clone();
    let model_name = request.model.clone();

    let passages = match (request.options.retrieval.clone(), &mut request.prompts[0]) {
        (Some(retrieval), Prompt::Chat(chat)) => {
            let model = gateway.models.resolve_routed(
                &caller,
                &model_name,
                request.options.route_choice.as_ref(),
            )?;
            let passages = knowledge::add_retrieved_passages(
                &gateway.knowledge_service,
                &caller,
                &ctx,
                model,
                &retrieval,
                chat,
                &mut request.options,
            );
            Some(Arc::new(Box::pin(passages).await?))
        }
        _ => None,
    };
    let source_items = checked_source_items(gateway, &turn_kind, &request, passages.as_deref())?;
    let admission_request = PromptAwaitingAdmission {
        audited_body: gateway.inference.audited_body(&caller, &body),
        ctx,
        caller,
        model_name: request.model,
        prompt: request.prompts.remove(0),
        prompt_field: request.prompt_field,
        options: request.options,
        turn_kind,
    };
    let mut admitted = gateway
        .inference
        .admit(admission_request)
        .await
        .inspect_err(|error| {
            gateway
                .turns
                .record_refusal(&ctx, &key_id, &model_name, error)
        })?;
    if is_streaming && !is_background {
        let route = dialect.path();
        admitted.attach_sealed_request(sealed_request::seal(
            &gateway.sealed_request_key,
            turn_id,
            &key_id,
            route,
            &body,
        ));
    }

    // A dialect cannot know the operator's setting. Its own field comes before any JSON of the client's.
    if overflow.allows_truncation(&admitted.model) && overflow == PromptOverflowPolicy::Unspecified
    {
        let (off, on) = (r#""truncation":"disabled""#, r#""truncation":"auto""#);
        echoed_fields = echoed_fields.replacen(off, on, 1).into();
    }
    admitted.resources.memory.grow(echoed_fields.len())?;
    admitted.record.source_items.extend(source_items);
    let metadata = AnswerMetadata {
        turn: turn_id,
        background: is_background,
        context: admitted
            .record
            .pending_exchange
            .as_ref()
            .map(|pending_exchange| pending_exchange.link.context),
        created: turn_id.ms() / 1000,
        model: admitted.model.name().clone(),
        prompt_tokens: admitted.job_spec.prompt.len() as u32,
        include_usage,
        event_ids: event_id_placement,
        temperature: admitted.job_spec.sampling.temperature,
        top_p: admitted.job_spec.sampling.top_p,
        reasoning,
        echoed_fields,
        passages,
    };
    if let Some(pending_exchange) = admitted
        .record
        .pending_exchange
        .as_mut()
        .filter(|pending_exchange| pending_exchange.link.branches)
    {
        pending_exchange.metadata = Some(metadata.clone());
    }
    Ok((admitted, metadata))
}

/// Returns the items whose passages are in a prompt. Fails if a repeated or resumed turn had retrieved other items.
fn checked_source_items(
    gateway: &Gateway,
    turn_kind: &NewOrExistingTurn,
    request: &InferenceRequest,
    passages: Option<&RetrievedPassages>,
) -> Result<BTreeSet<ItemId>, Error> {
    let (Some(retrieval), Some(passages)) = (&request.options.retrieval, passages) else {
        return Ok(BTreeSet::new());
    };
    let passage_items = passages
        .sources
        .iter()
        .flat_map(|source| [source.file, source.document]);
    let source_items: BTreeSet<_> = passage_items
        .chain(retrieval.knowledge_bases.iter().copied())
        .collect();
    // The record also has the uploaded files that the request shows as images.
    let attached_items: BTreeSet<_> = match &request.prompts[0] {
        Prompt::Chat(chat) => all_attachments(&chat.messages)
            .filter_map(attachment_item_id)
            .collect(),
        Prompt::Text(_) | Prompt::Tokens(_) => BTreeSet::new(),
    };
    let has_other_sources = |turn: &TurnRecord| {
        let recorded = turn.opening.details.sources.iter();
        !recorded
            .filter(|id| !attached_items.contains(id))
            .eq(source_items.difference(&attached_items))
    };
    let existing_turn = turn_kind
        .existing_turn()
        .and_then(|id| gateway.turns.find(id));
    let is_changed = existing_turn.as_ref().is_some_and(has_other_sources);
    match turn_kind {
        NewOrExistingTurn::Resume(_) if is_changed => Err(Error::UnknownStream),
        _ if is_changed => Err(Error::AnswerLost {
            reason: "the knowledge base has changed".to_owned(),
        }),
        _ => Ok(source_items),
    }
}

fn request_id_value(turn: TurnId) -> HeaderValue {
    HeaderValue::try_from(turn.to_string()).expect("a turn id is plain ASCII")
}

/// Reads `Last-Event-ID`: the position in its stream of a client that reconnects.
fn read_resume_cursor(headers: &HeaderMap) -> Result<Option<StreamCursor>, Error> {
    let Some(id) = headers.get(LAST_EVENT_ID_HEADER) else {
        return Ok(None);
    };
    let cursor = id.to_str().ok().and_then(|id| id.parse().ok());
    cursor.map(Some).ok_or(Error::UnknownStream)
}

/// Where a client expects the ids of events. If it resumes a stream without the header, it may
/// expect them in either place.
fn read_event_id_placement(
    headers: &HeaderMap,
    is_resuming: bool,
) -> Result<EventIdPlacement, Error> {
    match headers
        .get(SSE_ID_LINES_REQUEST_HEADER)
        .map(HeaderValue::as_bytes)
    {
        Some(b"true") => Ok(EventIdPlacement::Line),
        None | Some(b"false") if is_resuming || headers.contains_key(LAST_EVENT_ID_HEADER) => {
            Ok(EventIdPlacement::Both)
        }
        None | Some(b"false") => Ok(EventIdPlacement::Field),
        Some(_) => Err(Error::invalid(
            "X-Izar-Event-Ids",
            "X-Izar-Event-Ids must be `true` or `false`",
        )),
    }
}

/// Parses the query of a URL. An error names the parameter.
pub fn parse_query<T: serde::de::DeserializeOwned>(uri: &http::Uri) -> Result<T, Error> {
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(pairs)).map_err(|error| {
        let field = error.path().to_string();
        let cause = error.inner();
        match field.as_str() {
            "." => Error::Invalid {
                field: None,
                message: format!("the query is invalid: {cause}"),
            },
            _ => Error::invalid(&field, format!("`{field}`: {cause}")),
        }
    })
}
