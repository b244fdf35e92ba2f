//! Handles the unread part of a request's body after the request is answered, for example of an
//! upload that was refused.
//!
//! An HTTP/1.1 connection can only be reused once the whole body has been read. So a small rest is
//! read and discarded. If the rest is large, the response closes the connection.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{Version, header, request};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// The largest rest that is read to keep the connection.
const SMALL_BYTES: u64 = 64 << 10;
/// How long reading it may take. Usually it has already arrived.
const SMALL_TIME: Duration = Duration::from_millis(250);
/// For how long, and how many bytes, a client may continue to send before its connection is closed, and how
/// long it may pause. Java's client reads no response before it has sent its whole body, and others lose it if
/// the kernel resets the connection.
const LINGER: Duration = Duration::from_secs(60);
const LINGER_BYTES: u64 = 1 << 30;
const LINGER_PAUSE: Duration = Duration::from_secs(2);

/// A body that returns to its [`Leftover`] if it is dropped before its end.
pub struct Lent<B: HttpBody> {
    body: Option<B>,
    /// The client waits for `100 Continue`, which the first read sends.
    waits: bool,
    home: Home<B>,
}

/// The body, and whether its client still waits.
type Home<B> = Arc<Mutex<Option<(B, bool)>>>;

/// Receives the unread part of a lent body.
pub struct Leftover<B> {
    home: Home<B>,
}

/// Splits a body into one for the handler and the handle that receives what the handler leaves.
pub fn lend<B: HttpBody>(body: B, head: &request::Parts) -> (Lent<B>, Leftover<B>) {
    let home = Home::default();
    let leftover = Leftover { home: home.clone() };
    (
        Lent {
            body: Some(body),
            // Over HTTP/2, the listener has sent it already.
            waits: head.version < Version::HTTP_2 && head.headers.contains_key(header::EXPECT),
            home,
        },
        leftover,
    )
}

impl<B: HttpBody + Unpin> HttpBody for Lent<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.waits = false;
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }
    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(B::is_end_stream)
    }
    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), B::size_hint)
    }
}

impl<B: HttpBody> Drop for Lent<B> {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            *self
                .home
                .lock()
                .expect("no code panics while it holds this lock") = Some((body, self.waits));
        }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> Leftover<B> {
    /// Reads and discards the rest of the body, if it is small. Otherwise returns an error: the
    /// connection must be closed after the response, and the returned body passed to [`linger`].
    pub async fn read(self) -> Result<(), Option<B>> {
        let left = self
            .home
            .lock()
            .expect("no code panics while it holds this lock")
            .take();
        let Some((mut body, waits)) = left else {
            return Ok(());
        };
        if waits {
            return Err(None);
        }
        if body.size_hint().lower() > SMALL_BYTES {
            return Err(Some(body));
        }
        match tokio::time::timeout(SMALL_TIME, skip(&mut body, SMALL_BYTES)).await {
            Ok(true) => Ok(()),
            _ => Err(Some(body)),
        }
    }
}

/// Reads and discards what a client still sends, for a limited time.
pub async fn linger<B: HttpBody<Data = Bytes> + Unpin>(mut body: B) {
    let _ = tokio::time::timeout(LINGER, skip(&mut body, LINGER_BYTES)).await;
}

/// Reads a body and discards it. Returns false if it is longer than `limit` bytes, or stalls.
async fn skip<B: HttpBody<Data = Bytes> + Unpin>(body: &mut B, limit: u64) -> bool {
    let mut bytes = 0;
    loop {
        let Ok(next) = tokio::time::timeout(LINGER_PAUSE, body.frame()).await else {
            return false;
        };
        let Some(Ok(frame)) = next else { return true };
        bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        if bytes > limit {
            return false;
        }
    }
}
