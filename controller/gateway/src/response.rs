//! Builds the responses that every dialect shares.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::StreamExt;
use hyper::body::Frame;
use izar_cluster::metrics::Metrics;
use izar_inference::error::Error;
use izar_inference::outlet::{Closed, OutletBody};

/// A streamed answer as a body. It knows that it has ended, so a short answer leaves in one write.
pub struct EventBody(pub OutletBody);

impl hyper::body::Body for EventBody {
    type Data = Bytes;
    type Error = Closed;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Closed>>> {
        self.0.poll_next_unpin(cx).map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_ended()
    }
}

/// Converts the status of an error.
pub fn status_code(status: u16) -> StatusCode {
    StatusCode::from_u16(status).expect("the table of errors has only valid statuses")
}

/// `no` tells a proxy not to buffer the answer.
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

pub const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";

/// A response of server-sent events.
pub fn event_stream(body: Body) -> Response<Body> {
    stream(EVENT_STREAM, body)
}

/// A response that is sent piece by piece.
pub fn stream(kind: &'static str, body: Body) -> Response<Body> {
    let mut response = typed(kind, body);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Otherwise, nginx would buffer events until it has a full page.
    headers.insert(ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

pub fn json(body: impl Into<Body>) -> Response<Body> {
    typed("application/json", body)
}

pub fn typed(kind: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Counts a request that was refused, unlike one that failed later.
pub fn count_refusal(metrics: &Metrics, error: &Error) {
    if !matches!(error, Error::Interrupted { .. } | Error::Failed { .. }) {
        metrics.refused.with(&[error.row().code]).add(1);
    }
}
