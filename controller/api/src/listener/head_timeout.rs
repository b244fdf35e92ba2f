//! A time limit for the head of an HTTP/1.1 request, counted from its first byte.
//!
//! hyper's own limit counts from the end of the previous response, so it would also close idle connections that clients
//! keep for later. The listener has a separate limit for those.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Counts the requests of a connection.
#[derive(Debug, Default)]
pub struct ConnectionRequestCounts {
    running: AtomicUsize,
    started: AtomicUsize,
}

impl ConnectionRequestCounts {
    /// How many requests have been served, if none is running.
    pub fn count_if_idle(&self) -> Option<usize> {
        (self.running.load(Relaxed) == 0).then(|| self.started.load(Relaxed))
    }
}

/// Counts a request as running, from the end of its head to the end of its response.
#[derive(Debug)]
pub struct RunningRequestGuard(Arc<ConnectionRequestCounts>);

impl RunningRequestGuard {
    pub fn new(request_counts: &Arc<ConnectionRequestCounts>) -> Self {
        request_counts.running.fetch_add(1, Relaxed);
        request_counts.started.fetch_add(1, Relaxed);
        Self(request_counts.clone())
    }
}

impl Drop for RunningRequestGuard {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}

/// A stream that fails if the head of a request takes too long to arrive.
pub struct RequestHeadTimeoutStream<S> {
    stream: S,
    request_counts: Arc<ConnectionRequestCounts>,
    /// `None`: no limit. HTTP/2 uses this.
    timeout: Option<Duration>,
    /// How many heads have arrived.
    heads_seen: usize,
    /// When the first byte of the next head arrived. For the first head: when the connection was
    /// opened.
    head_started_at: Option<Instant>,
    /// Set while the rest of a head is outstanding.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> RequestHeadTimeoutStream<S> {
    pub fn new(
        stream: S,
        request_counts: Arc<ConnectionRequestCounts>,
        timeout: Option<Duration>,
    ) -> Self {
        Self {
            stream,
            request_counts,
            timeout,
            heads_seen: 0,
            head_started_at: Some(Instant::now()),
            deadline: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestHeadTimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let started = self.request_counts.started.load(Relaxed);
        if started != self.heads_seen {
            self.heads_seen = started;
            self.head_started_at = None;
            self.deadline = None;
        }
        // Bytes that arrive while a request runs belong to its body.
        if self.request_counts.running.load(Relaxed) > 0 {
            return read;
        }
        if read.is_ready() {
            if buf.filled().len() > before {
                self.head_started_at.get_or_insert_with(Instant::now);
            }
            return read;
        }
        let Some((since, limit)) = self.head_started_at.zip(self.timeout) else {
            return Poll::Pending;
        };
        let limit = since + limit;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(limit)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(std::io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestHeadTimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
