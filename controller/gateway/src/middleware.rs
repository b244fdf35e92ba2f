//! The outermost middleware. It gives every request an id, counts and times it, and discards the unread part of its
//! body.
//!
//! Behind it is a plain axum router, so it can be tested without a cluster.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Request, Response, Version, header};
use bytes::Bytes;
use hyper::body::Body as HttpBody;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::traces::{self, TRACEPARENT_HEADER};
use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_common::tasks;
use izar_config::limits::ApiLimits;
use izar_inference::error::Error;
use izar_inference::request_context::{RequestContext, RequestMetricLabels, RequestUrgency};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tower::Service;

use crate::headers;
use crate::response::count_refusal;
use crate::unread_body::{self, track_unread_body};

/// The response header with the request's id. If the request is recorded, that is the turn's id.
pub const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-request-id");

/// Handlers put this into the extensions of a response whose duration they measure themselves.
#[derive(Debug, Clone, Copy)]
pub struct StreamedResponseMarker;

/// The middleware between the listener and the router, which every request passes.
#[derive(Clone)]
pub struct RequestMiddleware {
    pub router: Router,
    /// Returns the metric labels of a path.
    pub metric_labels_for: fn(&str) -> RequestMetricLabels,
    /// Writes the error response to a request whose handler has panicked, or whose client the listener has refused.
    pub error_response: fn(RequestMetricLabels, &Error) -> Response<Body>,
    pub limits: Arc<ApiLimits>,
    pub metrics: Arc<ControllerMetrics>,
    /// Tasks that outlive their responses.
    pub tasks: TaskTracker,
}

impl RequestMiddleware {
    /// Routes one request, or refuses it if the listener has put an error into `client_address`.
    pub async fn handle_request<B>(
        &self,
        request: Request<B>,
        client_address: Result<IpAddr, Error>,
    ) -> Response<Body>
    where
        B: HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + Unpin + 'static,
    {
        let turn_id = TurnId::random(wall_ms());
        let metric_labels = (self.metric_labels_for)(request.uri().path());
        let ctx = RequestContext {
            turn_id,
            arrived_at: Instant::now(),
            address: client_address.as_ref().ok().copied(),
            metric_labels,
            urgency: RequestUrgency::default(),
            may_use_cache: headers::allows_cache(request.headers()),
            accepts_short_answer: true,
            user: None,
        };
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(ctx);
        let http_version = parts.version;
        let traceparent = traces::traceparent(None, &parts.headers);
        let (body, unread_receiver) = track_unread_body(body, &parts);
        let request = Request::from_parts(parts, Body::new(body));
        let mut response = match client_address {
            Ok(_) => {
                let routing = self.router.clone().call(request);
                match tasks::catching_panic("request", routing).await {
                    Ok(Ok(response)) => response,
                    Err(panicked) => (self.error_response)(metric_labels, &panicked.into()),
                }
            }
            Err(refusal) => {
                // Gives the body back to `unread_receiver`.
                drop(request);
                count_refusal(&self.metrics, &refusal);
                (self.error_response)(metric_labels, &refusal)
            }
        };
        if !response.status().is_success() {
            response = Box::pin(crate::misplaced_keys::redact_error_response(response)).await;
        }
        if let Err(unread_body) = unread_receiver.discard_if_small().await {
            // The client may still be sending. Reading on gives it time to read the response.
            if let Some(unread_body) = unread_body {
                self.tasks.spawn(tasks::reporting_panic(
                    "linger",
                    unread_body::linger(unread_body),
                ));
            }
            if http_version < Version::HTTP_2 {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }
        let request_id =
            HeaderValue::try_from(ctx.turn_id.to_string()).expect("a turn id is plain ASCII");
        // A resumed stream already has the id of its turn.
        response
            .headers_mut()
            .entry(REQUEST_ID_HEADER)
            .or_insert(request_id);
        // A request with a tracing span has already set this header.
        if let Some(value) = traceparent {
            response
                .headers_mut()
                .entry(TRACEPARENT_HEADER)
                .or_insert(value);
        }
        let RequestMetricLabels { dialect, route } = ctx.metric_labels;
        self.metrics
            .requests
            .with_labels(&[dialect, route, response.status().as_str()])
            .add(1);
        if response
            .extensions()
            .get::<StreamedResponseMarker>()
            .is_none()
        {
            self.metrics
                .request_seconds
                .with_labels(&[dialect, route])
                .observe(ctx.arrived_at.elapsed());
        }
        response
    }
}

/// The context of a request to the API's listener. Its urgency is the default until an endpoint has
/// read the headers.
pub fn request_context(extensions: &axum::http::Extensions) -> RequestContext {
    *extensions
        .get()
        .expect("every request came through the request middleware")
}

/// Where a request to the API's listener comes from.
pub fn client_address(ctx: &RequestContext) -> IpAddr {
    ctx.address
        .expect("the request middleware notes every request's address")
}
