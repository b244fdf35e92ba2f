//! What applies to every request, whatever its route: it gets an id, is counted and timed, and its
//! unread body is dealt with.
//!
//! Behind it is a plain axum router, so it can be tested without a cluster.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Request, Response, Version, header};
use bytes::Bytes;
use hyper::body::Body as HttpBody;
use izar_cluster::metrics::Metrics;
use izar_cluster::traces::{self, TRACEPARENT};
use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_common::tasks;
use izar_config::limits::Limits;
use izar_inference::error::Error;
use izar_inference::request_context::{Label, RequestContext, Urgency};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tower::Service;

use crate::headers;
use crate::leftover::{self, lend};
use crate::response::count_refusal;

/// The header of a response with the request's id. If the request is recorded, that is the turn's
/// id.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Handlers put this into the extensions of a response whose duration they measure themselves.
#[derive(Debug, Clone, Copy)]
pub struct Streamed;

/// Stands between the listener and the router.
#[derive(Clone)]
pub struct Front {
    pub router: Router,
    /// Finds the labels of a path.
    pub label: fn(&str) -> Label,
    /// Writes the error of a request that has panicked, or was not admitted.
    pub refuse: fn(Label, &Error) -> Response<Body>,
    pub limits: Arc<Limits>,
    pub metrics: Arc<Metrics>,
    /// Tasks that outlive their responses.
    pub tasks: TaskTracker,
}

impl Front {
    /// Answers one request, or refuses it if the listener has not admitted its `client`.
    pub async fn handle<B>(
        &self,
        request: Request<B>,
        client: Result<IpAddr, Error>,
    ) -> Response<Body>
    where
        B: HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + Unpin + 'static,
    {
        let (turn, label) = (
            TurnId::random(wall_ms()),
            (self.label)(request.uri().path()),
        );
        let ctx = RequestContext {
            turn,
            at: Instant::now(),
            address: client.as_ref().ok().copied(),
            label,
            urgency: Urgency::default(),
            may_reuse: headers::allows_cache(request.headers()),
            user: None,
        };
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(ctx);
        let version = parts.version;
        let traceparent = traces::traceparent(None, &parts.headers);
        let (body, leftover) = lend(body, &parts);
        let request = Request::from_parts(parts, Body::new(body));
        let mut response = match client {
            Ok(_) => {
                let answering = self.router.clone().call(request);
                match tasks::attempt("request", answering).await {
                    Ok(Ok(response)) => response,
                    Err(panicked) => (self.refuse)(label, &panicked.into()),
                }
            }
            Err(refusal) => {
                // Gives the body back to `leftover`.
                drop(request);
                count_refusal(&self.metrics, &refusal);
                (self.refuse)(label, &refusal)
            }
        };
        if !response.status().is_success() {
            response = Box::pin(crate::misplaced::redact(response)).await;
        }
        if let Err(rest) = leftover.read().await {
            // The client may still be sending. Reading on gives it time to read the
            // response.
            if let Some(rest) = rest {
                self.tasks
                    .spawn(tasks::job("linger", leftover::linger(rest)));
            }
            if version < Version::HTTP_2 {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }
        let id = HeaderValue::try_from(ctx.turn.to_string()).expect("a turn id is plain ASCII");
        // A resumed stream already has the id of its turn.
        response.headers_mut().entry(REQUEST_ID).or_insert(id);
        // A request that has a span already names that.
        if let Some(value) = traceparent {
            response.headers_mut().entry(TRACEPARENT).or_insert(value);
        }
        let Label { dialect, route } = ctx.label;
        self.metrics
            .requests
            .with(&[dialect, route, response.status().as_str()])
            .add(1);
        if response.extensions().get::<Streamed>().is_none() {
            self.metrics
                .request_seconds
                .with(&[dialect, route])
                .observe(ctx.at.elapsed());
        }
        response
    }
}

/// The context of a request to the API's listener. Its urgency is the default until an endpoint has
/// read the headers.
pub fn context(extensions: &axum::http::Extensions) -> RequestContext {
    *extensions
        .get()
        .expect("every request came through the front")
}

/// Where a request to the API's listener comes from.
pub fn client_address(ctx: &RequestContext) -> IpAddr {
    ctx.address
        .expect("the front notes every request's address")
}
