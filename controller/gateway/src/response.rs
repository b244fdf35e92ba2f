//! Builds the responses that every dialect shares.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::StreamExt;
use hyper::body::Frame;
use izar_cluster::metrics::ControllerMetrics;
use izar_inference::error::Error;
use izar_inference::stream_buffer::{StreamBufferReader, StreamClosedError};

/// A streamed answer as a body. It knows that it has ended, so a short answer leaves in one write.
pub struct EventStreamBody(pub StreamBufferReader);

impl hyper::body::Body for EventStreamBody {
    type Data = Bytes;
    type Error = StreamClosedError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamClosedError>>> {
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
const ACCEL_BUFFERING_HEADER: HeaderName = HeaderName::from_static("x-accel-buffering");

pub const SSE_MEDIA_TYPE: &str = "text/event-stream; charset=utf-8";

/// A response of server-sent events.
pub fn sse_response(body: Body) -> Response<Body> {
    streaming_response(SSE_MEDIA_TYPE, body)
}

/// A response that is sent chunk by chunk.
pub fn streaming_response(media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = typed_response(media_type, body);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Otherwise, nginx would buffer events until it has a full page.
    headers.insert(ACCEL_BUFFERING_HEADER, HeaderValue::from_static("no"));
    response
}

pub fn json_response(body: impl Into<Body>) -> Response<Body> {
    typed_response("application/json", body)
}

pub fn typed_response(media_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Counts a refused request in the metrics. A request that failed after its admission does not count.
pub fn count_refusal(metrics: &ControllerMetrics, error: &Error) {
    if !matches!(error, Error::Interrupted { .. } | Error::Failed { .. }) {
        metrics
            .refused
            .with_labels(&[error.http_spec().code])
            .add(1);
    }
}
