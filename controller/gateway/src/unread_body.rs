//! Handles the unread part of a request's body after the request is answered, for example of an
//! upload that was refused.
//!
//! An HTTP/1.1 connection can only be reused once the whole body has been read. So a small unread part is read and
//! discarded. If it is large, the response closes the connection.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{Version, header, request};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// The largest unread part that is read and discarded to keep the connection.
const MAX_UNREAD_BODY_DISCARD_BYTES: u64 = 64 << 10;
/// How long reading that part may take. Usually it has already arrived.
const UNREAD_BODY_DISCARD_TIMEOUT: Duration = Duration::from_millis(250);
/// For how long, and how many bytes, a client may continue to send before its connection is closed, and how
/// long it may pause. Java's client reads no response before it has sent its whole body, and others lose it if
/// the kernel resets the connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_LINGER_BYTES: u64 = 1 << 30;
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A body that returns to its [`UnreadBodyReceiver`] if it is dropped before its end.
pub struct TrackedRequestBody<B: HttpBody> {
    body: Option<B>,
    /// The client waits for `100 Continue`, which the first read sends.
    expects_continue: bool,
    return_slot: UnreadRequestBodySlot<B>,
}

type UnreadRequestBodySlot<B> = Arc<Mutex<Option<LeftoverRequestBody<B>>>>;

/// A body that was dropped before its end.
struct LeftoverRequestBody<B> {
    body: B,
    /// The client still waits for `100 Continue`.
    expects_continue: bool,
}

/// Receives the unread part of a [`TrackedRequestBody`].
pub struct UnreadBodyReceiver<B> {
    return_slot: UnreadRequestBodySlot<B>,
}

/// Splits a body into one for the handler and the handle that receives what the handler leaves.
pub fn track_unread_body<B: HttpBody>(
    body: B,
    head: &request::Parts,
) -> (TrackedRequestBody<B>, UnreadBodyReceiver<B>) {
    let return_slot = UnreadRequestBodySlot::default();
    let unread_receiver = UnreadBodyReceiver {
        return_slot: return_slot.clone(),
    };
    (
        TrackedRequestBody {
            body: Some(body),
            // Over HTTP/2, the listener has already sent `100 Continue`.
            expects_continue: head.version < Version::HTTP_2
                && head.headers.contains_key(header::EXPECT),
            return_slot,
        },
        unread_receiver,
    )
}

impl<B: HttpBody + Unpin> HttpBody for TrackedRequestBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.expects_continue = false;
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

impl<B: HttpBody> Drop for TrackedRequestBody<B> {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            *self
                .return_slot
                .lock()
                .expect("no code panics while it holds this lock") = Some(LeftoverRequestBody {
                body,
                expects_continue: self.expects_continue,
            });
        }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> UnreadBodyReceiver<B> {
    /// Reads and discards the unread part of the body, if it is small. Otherwise returns an error: the connection must
    /// be closed after the response, and the returned body passed to [`linger`].
    pub async fn discard_if_small(self) -> Result<(), Option<B>> {
        let returned = self
            .return_slot
            .lock()
            .expect("no code panics while it holds this lock")
            .take();
        let Some(LeftoverRequestBody {
            mut body,
            expects_continue,
        }) = returned
        else {
            return Ok(());
        };
        if expects_continue {
            return Err(None);
        }
        if body.size_hint().lower() > MAX_UNREAD_BODY_DISCARD_BYTES {
            return Err(Some(body));
        }
        match tokio::time::timeout(
            UNREAD_BODY_DISCARD_TIMEOUT,
            discard(&mut body, MAX_UNREAD_BODY_DISCARD_BYTES),
        )
        .await
        {
            Ok(true) => Ok(()),
            _ => Err(Some(body)),
        }
    }
}

/// Reads and discards what a client still sends, for a limited time.
pub async fn linger<B: HttpBody<Data = Bytes> + Unpin>(mut body: B) {
    let _ = tokio::time::timeout(LINGER_TIMEOUT, discard(&mut body, MAX_LINGER_BYTES)).await;
}

/// Reads a body and discards it. Returns false if it is longer than `max_bytes` bytes, or stalls.
async fn discard<B: HttpBody<Data = Bytes> + Unpin>(body: &mut B, max_bytes: u64) -> bool {
    let mut discarded_bytes = 0;
    loop {
        let Ok(next) = tokio::time::timeout(LINGER_IDLE_TIMEOUT, body.frame()).await else {
            return false;
        };
        let Some(Ok(frame)) = next else { return true };
        discarded_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        if discarded_bytes > max_bytes {
            return false;
        }
    }
}
