//! The wrapper of every route that needs a key. Before the handler runs, it authenticates the caller, checks scopes and
//! reads the body. Afterwards, it writes errors in the route's dialect, adds the caller's quotas to the response, and
//! records calls without a turn in the audit trail.
//!
//! A handler need not check its key again: it runs after this controller has caught up with the Raft log, and the state
//! machine checks whatever it proposes. Only routes that open a turn skip catching up, because committing the turn
//! checks the key.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::handler::Handler;
use axum::http::{Request, Response, request};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::clock::wall_ms;
use izar_common::id::ApiKeyId;
use izar_inference::auth::{AccessRecheckInputs, ApiCaller};
use izar_inference::body_size::is_within_limit;
use izar_inference::error::Error;
use izar_inference::keys::on_behalf_of;
use izar_inference::output::EventIdPlacement;
use izar_inference::permits::Permit;
use izar_inference::request_context::{RequestContext, RequestUrgency};
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::access::policy::ApiOperationScope;

use super::{acquire_intake_permit, authenticate, parse_and_respond, read_event_id_placement};
use crate::call_recorder::ApiCallRecorder;
use crate::dialect::{ApiDialect, RequestCredential};
use crate::middleware::{client_address, request_context};
use crate::response::count_refusal;
use crate::{Gateway, body, headers, urgency};

/// The handler of a request with a longer body is offloaded from the runtime. Parsing this much can take a millisecond.
const BODY_OFFLOAD_THRESHOLD_BYTES: usize = 32 << 10;

/// The axum handler of a route that needs a key. It authorizes each request, and then calls the route's own handler.
#[derive(Clone)]
pub struct AuthorizingRouteHandler {
    /// Decides how callers authenticate and how errors look.
    dialect: &'static dyn ApiDialect,
    /// `None`: any valid key may call.
    operation: Option<ApiOperationScope>,
    /// Narrower operations that also allow a key without `operation` to call.
    narrower_operations: &'static [ApiOperationScope],
    body_kind: BodySizeLimitKind,
    catch_up_policy: RaftCatchUpPolicy,
    is_rate_limited: bool,
    handler:
        Arc<dyn Fn(Gateway, AuthorizedRequest) -> BoxFuture<'static, HandlerResult> + Send + Sync>,
}

/// What the bodies of a route may hold besides text. It decides their limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodySizeLimitKind {
    Text,
    Images,
    Upload,
    Adapter,
}

/// When a route catches up with the Raft log, so that it checks the current state of the key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RaftCatchUpPolicy {
    BeforeHandler,
    /// Before the handler, but a project that prefers availability is served without a quorum.
    IfPossible,
    /// Not separately: committing the request's turn checks the key.
    WithTurnCommit,
}

/// A request whose caller is known and may use the route.
pub struct AuthorizedRequest {
    pub ctx: RequestContext,
    /// Where the client expects the ids of events.
    pub event_id_placement: EventIdPlacement,
    pub http_head: request::Parts,
    pub caller: ApiCaller,
    pub body: Bytes,
    /// Replaces `body` on a route that [accepts adapters](AuthorizingRouteHandler::accepting_adapters).
    pub streaming_body: Option<Box<body::StreamingRequestBody>>,
    /// Limits how many requests of the key are being read and admitted. Released as soon as this one is admitted.
    pub intake_permit: Permit<ApiKeyId>,
}

type HandlerResult = Result<Response<Body>, Error>;

impl AuthorizingRouteHandler {
    /// A route that `handler` serves, with only the dependencies that it needs.
    pub fn new<H, F>(
        dialect: &'static dyn ApiDialect,
        operation: impl Into<Option<ApiOperationScope>>,
        deps: &Arc<H>,
        handler: impl Fn(Arc<H>, AuthorizedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        H: Send + Sync + 'static,
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        let deps = deps.clone();
        Self::with_gateway(dialect, operation, move |_, request| {
            handler(deps.clone(), request)
        })
    }

    /// A route whose `handler` gets the whole gateway, because it continues on the gateway's request path.
    pub fn with_gateway<F>(
        dialect: &'static dyn ApiDialect,
        operation: impl Into<Option<ApiOperationScope>>,
        handler: impl Fn(Gateway, AuthorizedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        Self {
            dialect,
            operation: operation.into(),
            narrower_operations: &[],
            body_kind: BodySizeLimitKind::Text,
            catch_up_policy: RaftCatchUpPolicy::BeforeHandler,
            is_rate_limited: false,
            handler: Arc::new(move |gateway, request| Box::pin(handler(gateway, request))),
        }
    }

    /// Also lets in keys that have one of these operations. A refusal names the last, which should allow the least.
    pub fn also_allowing(self, narrower_operations: &'static [ApiOperationScope]) -> Self {
        Self {
            narrower_operations,
            ..self
        }
    }

    /// Allows bodies as large as an upload.
    pub fn accepting_uploads(self) -> Self {
        Self {
            body_kind: BodySizeLimitKind::Upload,
            ..self
        }
    }

    /// Allows bodies as large as an adapter, and leaves reading them to the handler. Not for a dialect
    /// whose signatures cover the body.
    pub fn accepting_adapters(self) -> Self {
        Self {
            body_kind: BodySizeLimitKind::Adapter,
            ..self
        }
    }

    /// Allows larger bodies, if what they have beyond the usual limit is images.
    pub fn accepting_images(self) -> Self {
        Self {
            body_kind: BodySizeLimitKind::Images,
            ..self
        }
    }

    /// Counts each request against rate limits, for a route that opens no turn.
    pub fn rate_limited(self) -> Self {
        Self {
            is_rate_limited: true,
            ..self
        }
    }

    /// Serves projects that prefer availability even without a quorum.
    pub fn available_without_quorum(self) -> Self {
        Self {
            catch_up_policy: RaftCatchUpPolicy::IfPossible,
            ..self
        }
    }

    /// Skips the round trip that catches up with the Raft log. Only for a route whose every answer comes from a turn,
    /// because committing the turn checks the key instead.
    pub fn without_catch_up(self) -> Self {
        Self {
            catch_up_policy: RaftCatchUpPolicy::WithTurnCommit,
            ..self
        }
    }

    /// The route at which a dialect generates text, such as `POST /v1/chat/completions`.
    pub fn for_dialect(dialect: &'static dyn ApiDialect) -> Self {
        let handler = move |gateway, request| parse_and_respond(gateway, dialect, request);
        Self::with_gateway(dialect, dialect.operation(), handler)
            .accepting_images()
            .without_catch_up()
    }

    /// Authorizes a request, runs the route's handler, and records the call.
    async fn serve(self, gateway: Gateway, request: Request<Body>) -> Response<Body> {
        let mut ctx = request_context(request.extensions());
        let mut call_recorder = ApiCallRecorder::new(request.method(), request.uri(), ctx);
        let mut caller_with_quota = None;
        let result = match self
            .authorize_request(&gateway, &mut ctx, &mut call_recorder, request)
            .await
        {
            Ok(authorized_request) => {
                caller_with_quota = authorized_request
                    .caller
                    .has_quota()
                    .then(|| authorized_request.caller.clone());
                let handler_future = pin!(self.run_handler_as_caller(&gateway, authorized_request));
                call_recorder.run_handler(handler_future).await
            }
            Err(error) => Err(gateway.keys.retryable_if_misconfigured(error)),
        };
        let mut response = result.unwrap_or_else(|error| {
            call_recorder.set_error(&error);
            self.refuse(&gateway, &error.for_client(), ctx.urgency)
        });
        if let Some(caller) = caller_with_quota {
            headers::write_quotas(&gateway.quotas, &caller, response.headers_mut());
        }
        call_recorder.finish(&gateway, &mut response);
        response
    }

    /// Runs the handler with the caller's authority, against which the state machine checks its proposals.
    async fn run_handler_as_caller(
        &self,
        gateway: &Gateway,
        request: AuthorizedRequest,
    ) -> HandlerResult {
        let authority = CallerAndRequiredScope {
            key: Some(request.caller.key.id.clone()),
            operation: self.operation_for(&request.caller),
            address: client_address(&request.ctx).to_canonical(),
        };
        match on_behalf_of(Some(authority.clone()), self.run_handler(gateway, request)).await {
            Err(error) if self.catch_up_policy == RaftCatchUpPolicy::WithTurnCommit => {
                Err(Box::pin(gateway.keys.recheck_key_on_error(&authority, error)).await)
            }
            result => result,
        }
    }

    /// Catches up and counts the request as the route requires, then calls the route's handler.
    async fn run_handler(
        &self,
        gateway: &Gateway,
        mut request: AuthorizedRequest,
    ) -> HandlerResult {
        match self.catch_up_policy {
            RaftCatchUpPolicy::BeforeHandler => {
                request.caller = Box::pin(gateway.keys.confirm_caller(&request.caller)).await?
            }
            RaftCatchUpPolicy::IfPossible => {
                request.caller =
                    Box::pin(gateway.keys.confirm_unless_no_quorum(&request.caller)).await?
            }
            RaftCatchUpPolicy::WithTurnCommit => {}
        }
        if self.is_rate_limited {
            Box::pin(gateway.quotas.count_request(&mut request.caller)).await?;
        }
        if request.body.len() <= BODY_OFFLOAD_THRESHOLD_BYTES {
            return (self.handler)(gateway.clone(), request).await;
        }
        let tenant = request.caller.tenant.clone();
        let handler_future = (self.handler)(gateway.clone(), request);
        gateway
            .budget
            .pools
            .large_body_handlers
            .run_blocking_future(&tenant, handler_future)
            .await
    }

    /// Authenticates the caller, reads the body within the limits of the caller's key, and checks the key's scopes.
    async fn authorize_request(
        &self,
        gateway: &Gateway,
        ctx: &mut RequestContext,
        call_recorder: &mut ApiCallRecorder,
        request: Request<Body>,
    ) -> Result<AuthorizedRequest, Error> {
        let (http_head, mut body) = request.into_parts();
        let credential = self.dialect.read_credential(&http_head.headers)?;
        let address = client_address(ctx);
        // Authenticate before reading the body, so that other networks cannot use up the key's permits.
        let mut caller =
            authenticate::authenticate_caller(&gateway.keys, &credential, address, call_recorder)
                .await?;
        let class = caller.project.class;
        let deadline_ms = caller.project.deadline_ms;
        ctx.urgency =
            urgency::from_headers(&http_head.headers, class, deadline_ms, ctx.arrived_at)?;
        ctx.user = gateway.read_end_user(&http_head.headers)?;
        call_recorder.set_end_user(ctx.user);
        let event_id_placement = read_event_id_placement(&http_head.headers, false)?;

        let intake_permit = acquire_intake_permit(gateway, &caller, ctx).await?;
        let reservation = gateway
            .budget
            .new_reservation(&caller.tenant, &caller.key.id);
        let default_limits = &gateway.limits;
        let mut streaming_body = None;
        let raised_limits = match (self.body_kind, self.operation) {
            (BodySizeLimitKind::Adapter, _) => {
                streaming_body = Some(Box::new(body::StreamingRequestBody::new(
                    std::mem::take(&mut body),
                    default_limits.for_adapters(),
                    gateway.budget.clone(),
                    caller.tenant.clone(),
                )?));
                None
            }
            (BodySizeLimitKind::Upload, Some(_)) => Some(default_limits.for_uploads()),
            (BodySizeLimitKind::Images, _) => Some(default_limits.for_images()),
            _ => None,
        };
        let body = body::read_all(
            &mut body,
            raised_limits.as_ref().unwrap_or(default_limits),
            reservation,
            Some((&gateway.budget.pools.body_reads, &caller.tenant)),
        )
        .await?;
        if self.body_kind == BodySizeLimitKind::Images
            && !is_within_limit(&body, default_limits.body_bytes)
        {
            let limit = default_limits.body_bytes;
            return Err(Error::BodyTooLarge { limit });
        }

        let authorize = |caller: &mut ApiCaller| {
            let secret_index = match &credential {
                RequestCredential::Signed(signature) => {
                    Some(signature.verify(caller, &gateway.master_key, &http_head, &body)?)
                }
                RequestCredential::Bearer(_) => None,
            };
            let operation = self.operation_for(caller);
            caller.authorize(
                AccessRecheckInputs {
                    operation,
                    address,
                    secret_index,
                },
                wall_ms(),
            )
        };
        if let Err(refusal) = authorize(&mut caller) {
            Box::pin(
                gateway
                    .keys
                    .catch_up_after_refusal(Some(&caller.key), refusal),
            )
            .await?;
            caller = gateway.keys.recheck_caller(&caller)?;
            authorize(&mut caller)?;
        }
        Ok(AuthorizedRequest {
            ctx: *ctx,
            event_id_placement,
            http_head,
            caller,
            body,
            streaming_body,
            intake_permit,
        })
    }

    /// The operation under which a caller uses the route. That is the route's own, or else the first narrower one
    /// that the caller has. It is written to the Raft log with the request's commands (`CallerAndRequiredScope`).
    fn operation_for(&self, caller: &ApiCaller) -> Option<ApiOperationScope> {
        let [.., narrowest] = self.narrower_operations else {
            return self.operation;
        };
        let mut operations = self.operation.iter().chain(self.narrower_operations);
        Some(
            *operations
                .find(|operation| caller.is_allowed(**operation))
                .unwrap_or(narrowest),
        )
    }

    /// Counts a refusal and writes its error response. If the request's deadline will have passed when the client may
    /// retry, the response tells it not to.
    fn refuse(&self, gateway: &Gateway, error: &Error, urgency: RequestUrgency) -> Response<Body> {
        count_refusal(&gateway.metrics, error);
        let spec = error.http_spec();
        let retry_after = Duration::from_secs(spec.retry_after_s.unwrap_or(0).into());
        self.dialect.error_response(
            error,
            spec.is_retryable && !urgency.is_too_late_after(retry_after),
        )
    }
}

impl Handler<(), Gateway> for AuthorizingRouteHandler {
    type Future = BoxFuture<'static, Response<Body>>;

    fn call(self, request: Request<Body>, gateway: Gateway) -> Self::Future {
        Box::pin(self.serve(gateway, request))
    }
}
