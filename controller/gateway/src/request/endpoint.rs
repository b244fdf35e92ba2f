//! The way into every route that needs a key: authenticate, check scopes, read the body. On the way
//! out, errors are written in the route's dialect, responses get the caller's quotas, and calls
//! without a turn are noted for the audit trail.
//!
//! A handler need not check its key again: it runs after this controller has caught up, and the state
//! checks whatever it proposes. Only routes that open a turn skip the first, because their commit does it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::handler::Handler;
use axum::http::{Request, Response, request};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::clock::wall_ms;
use izar_common::id::KeyId;
use izar_inference::auth::{Caller, Grant};
use izar_inference::body_size::is_within;
use izar_inference::error::Error;
use izar_inference::keys::on_behalf_of;
use izar_inference::output::EventIds;
use izar_inference::permits::Permit;
use izar_inference::request_context::{RequestContext, Urgency};
use izar_state::access::authority::Authority;
use izar_state::access::policy::Operation;

use super::{event_ids, identify, receive, wait_for_intake};
use crate::dialect::{Dialect, Proof};
use crate::front::{client_address, context};
use crate::response::count_refusal;
use crate::visit::Visit;
use crate::{Gateway, body, headers, urgency};

/// A request with a longer body is handled off the runtime. Parsing this much can take a millisecond.
const INLINE_BYTES: usize = 32 << 10;

/// The handler of a route that needs a key.
#[derive(Clone)]
pub struct Endpoint {
    /// Decides how callers authenticate and how errors look.
    dialect: &'static dyn Dialect,
    /// `None`: any valid key may call.
    operation: Option<Operation>,
    /// What will also do for a key without `operation`.
    narrower: &'static [Operation],
    holds: Holds,
    catch_up: CatchUp,
    is_counted: bool,
    answer: Arc<dyn Fn(Gateway, Taken) -> BoxFuture<'static, Answered> + Send + Sync>,
}

/// What the bodies of a route may hold besides text. It decides their limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holds {
    Text,
    Images,
    Upload,
    Adapter,
}

/// How a route makes sure that it has the current state of the key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CatchUp {
    First,
    /// First, but a project that prefers availability is served without a quorum.
    IfPossible,
    WithTurn,
}

/// A request whose caller is known and may use the route.
pub struct Taken {
    pub ctx: RequestContext,
    /// Where the client expects the ids of events.
    pub event_ids: EventIds,
    pub head: request::Parts,
    pub caller: Caller,
    pub body: Bytes,
    /// Takes the place of `body` on a route [for adapters](Endpoint::for_adapters).
    pub unread: Option<Box<body::Unread>>,
    /// For preparing the request; returned as soon as that is done.
    pub permit: Permit<KeyId>,
}

type Answered = Result<Response<Body>, Error>;

impl Endpoint {
    /// A route that `answer` serves, with only the `handles` that it needs.
    pub fn new<H, F>(
        dialect: &'static dyn Dialect,
        operation: impl Into<Option<Operation>>,
        handles: &Arc<H>,
        answer: impl Fn(Arc<H>, Taken) -> F + Send + Sync + 'static,
    ) -> Self
    where
        H: Send + Sync + 'static,
        F: Future<Output = Answered> + Send + 'static,
    {
        let handles = handles.clone();
        Self::on_gateway(dialect, operation, move |_, taken| {
            answer(handles.clone(), taken)
        })
    }

    /// A route whose `answer` continues on the gateway's path.
    pub fn on_gateway<F>(
        dialect: &'static dyn Dialect,
        operation: impl Into<Option<Operation>>,
        answer: impl Fn(Gateway, Taken) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Answered> + Send + 'static,
    {
        Self {
            dialect,
            operation: operation.into(),
            narrower: &[],
            holds: Holds::Text,
            catch_up: CatchUp::First,
            is_counted: false,
            answer: Arc::new(move |gateway, taken| Box::pin(answer(gateway, taken))),
        }
    }

    /// Also lets in keys that have one of these operations. A refusal names the last, which should allow the least.
    pub fn also_for(self, narrower: &'static [Operation]) -> Self {
        Self { narrower, ..self }
    }

    /// Allows bodies as large as an upload.
    pub fn for_uploads(self) -> Self {
        Self {
            holds: Holds::Upload,
            ..self
        }
    }

    /// Allows bodies as large as an adapter, and leaves reading them to the handler. Not for a dialect
    /// whose signatures cover the body.
    pub fn for_adapters(self) -> Self {
        Self {
            holds: Holds::Adapter,
            ..self
        }
    }

    /// Allows larger bodies, if what they have beyond the usual limit is images.
    pub fn for_images(self) -> Self {
        Self {
            holds: Holds::Images,
            ..self
        }
    }

    /// Counts each request against rate limits, for a route that opens no turn.
    pub fn counted(self) -> Self {
        Self {
            is_counted: true,
            ..self
        }
    }

    /// Serves projects that prefer availability even without a quorum.
    pub fn available(self) -> Self {
        Self {
            catch_up: CatchUp::IfPossible,
            ..self
        }
    }

    /// Saves the round trip that catches up. Only for a route whose every answer comes from a turn.
    pub fn opens_turn(self) -> Self {
        Self {
            catch_up: CatchUp::WithTurn,
            ..self
        }
    }

    /// The dialect's own route, which answers with text.
    pub fn of(dialect: &'static dyn Dialect) -> Self {
        let answer = move |gateway, taken| receive(gateway, dialect, taken);
        Self::on_gateway(dialect, dialect.operation(), answer)
            .for_images()
            .opens_turn()
    }

    async fn serve(self, gateway: Gateway, request: Request<Body>) -> Response<Body> {
        let mut ctx = context(request.extensions());
        let mut visit = Visit::new(request.method(), request.uri(), ctx);
        let mut limited = None;
        let answered = match self.take_in(&gateway, &mut ctx, &mut visit, request).await {
            Ok(taken) => {
                limited = taken.caller.has_quota().then(|| taken.caller.clone());
                let handler = pin!(self.handle_on_behalf(&gateway, taken));
                visit.watch(handler).await
            }
            Err(error) => Err(gateway.keys.doubt_wrong_key(error)),
        };
        let mut response = answered.unwrap_or_else(|error| {
            visit.fail(&error);
            self.refuse(&gateway, &error.for_client(), ctx.urgency)
        });
        if let Some(caller) = limited {
            headers::write_quotas(&gateway.quotas, &caller, response.headers_mut());
        }
        visit.end(&gateway, &mut response);
        response
    }

    async fn handle_on_behalf(&self, gateway: &Gateway, taken: Taken) -> Answered {
        let caller = Authority {
            key: Some(taken.caller.key.id.clone()),
            operation: self.operation_of(&taken.caller),
            address: client_address(&taken.ctx).to_canonical(),
        };
        match on_behalf_of(Some(caller.clone()), self.handle(gateway, taken)).await {
            Err(error) if self.catch_up == CatchUp::WithTurn => {
                Err(Box::pin(gateway.keys.confirm_refusal(&caller, error)).await)
            }
            answered => answered,
        }
    }

    async fn handle(&self, gateway: &Gateway, mut taken: Taken) -> Answered {
        match self.catch_up {
            CatchUp::First => taken.caller = Box::pin(gateway.keys.confirm(&taken.caller)).await?,
            CatchUp::IfPossible => {
                taken.caller = Box::pin(gateway.keys.confirm_or_serve(&taken.caller)).await?
            }
            CatchUp::WithTurn => {}
        }
        if self.is_counted {
            Box::pin(gateway.quotas.count_request(&mut taken.caller)).await?;
        }
        if taken.body.len() <= INLINE_BYTES {
            return (self.answer)(gateway.clone(), taken).await;
        }
        let tenant = taken.caller.tenant.clone();
        let answer = (self.answer)(gateway.clone(), taken);
        gateway.budget.shares.handlers.drive(&tenant, answer).await
    }

    /// Authenticates the caller and reads the body, within the limits of the caller's key.
    async fn take_in(
        &self,
        gateway: &Gateway,
        ctx: &mut RequestContext,
        visit: &mut Visit,
        request: Request<Body>,
    ) -> Result<Taken, Error> {
        let (head, mut body) = request.into_parts();
        let (proof, address) = (self.dialect.proof(&head.headers)?, client_address(ctx));
        // Before the body, so that other networks cannot use up the key's permits.
        let mut caller = identify::caller(&gateway.keys, &proof, address, visit).await?;
        let (class, deadline_ms) = (caller.project.class, caller.project.deadline_ms);
        ctx.urgency = urgency::read(&head.headers, class, deadline_ms, ctx.at)?;
        ctx.user = gateway.header_user(&head.headers)?;
        visit.name_user(ctx.user);
        let event_ids = event_ids(&head.headers, false)?;

        let permit = wait_for_intake(gateway, &caller, ctx).await?;
        let charge = gateway.budget.open(&caller.tenant, &caller.key.id);
        let usual = &gateway.limits;
        let mut unread = None;
        let larger = match (self.holds, self.operation) {
            (Holds::Adapter, _) => {
                unread = Some(Box::new(body::Unread::new(
                    std::mem::take(&mut body),
                    usual.of_adapters(),
                    gateway.budget.clone(),
                    caller.tenant.clone(),
                )?));
                None
            }
            (Holds::Upload, Some(_)) => Some(usual.of_uploads()),
            (Holds::Images, _) => Some(usual.of_images()),
            _ => None,
        };
        let body = body::read(
            &mut body,
            larger.as_ref().unwrap_or(usual),
            charge,
            Some((&gateway.budget.shares.bodies, &caller.tenant)),
        )
        .await?;
        if self.holds == Holds::Images && !is_within(&body, usual.body_bytes) {
            let limit = usual.body_bytes;
            return Err(Error::LargeBody { limit });
        }

        let allow = |caller: &mut Caller| {
            let secret = match &proof {
                Proof::Signed(signature) => {
                    Some(signature.verify(caller, &gateway.master_key, &head, &body)?)
                }
                Proof::Bearer(_) => None,
            };
            let operation = self.operation_of(caller);
            caller.allow(
                Grant {
                    operation,
                    address,
                    secret,
                },
                wall_ms(),
            )
        };
        if let Err(refusal) = allow(&mut caller) {
            Box::pin(gateway.keys.reconsider(Some(&caller.key), refusal)).await?;
            caller = gateway.keys.recheck(&caller)?;
            allow(&mut caller)?;
        }
        Ok(Taken {
            ctx: *ctx,
            event_ids,
            head,
            caller,
            body,
            unread,
            permit,
        })
    }

    /// The operation under which a caller uses the route. The route's own comes first, because the result enters
    /// the log, and older controllers may not know a narrower one.
    fn operation_of(&self, caller: &Caller) -> Option<Operation> {
        let [.., narrowest] = self.narrower else {
            return self.operation;
        };
        let mut all = self.operation.iter().chain(self.narrower);
        Some(*all.find(|one| caller.may(**one)).unwrap_or(narrowest))
    }

    /// Writes an error. If the request's deadline will have passed when the client may retry, the
    /// error tells it not to.
    fn refuse(&self, gateway: &Gateway, error: &Error, urgency: Urgency) -> Response<Body> {
        count_refusal(&gateway.metrics, error);
        let row = error.row();
        let wait = Duration::from_secs(row.retry_after_s.unwrap_or(0).into());
        self.dialect
            .error(error, row.repeatable && !urgency.is_over_after(wait))
    }
}

impl Handler<(), Gateway> for Endpoint {
    type Future = BoxFuture<'static, Response<Body>>;

    fn call(self, request: Request<Body>, gateway: Gateway) -> Self::Future {
        Box::pin(self.serve(gateway, request))
    }
}
