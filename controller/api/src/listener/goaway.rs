//! Closes an HTTP/2 connection without losing any of its client's requests.
//!
//! An HTTP/2 server closes a connection with a GOAWAY frame: running streams finish, and the client
//! opens new ones on another connection. In practice there are two problems:
//!
//! - Python's `h2` package, which httpx and `openai` use, treats GOAWAY as the end of every stream,
//!   and loses answers that have just arrived. So we only send it after a time without streams.
//! - GOAWAY names the last stream that the server has accepted. If a client has just sent a later
//!   request, it repeats that on a new connection. But hyper's graceful shutdown first names the
//!   highest possible stream, and then the request fails. So we write the frame ourselves.
//!
//! `Watched` sits between hyper and the socket. It counts streams by the frames that pass, and
//! returns the socket when hyper drops it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::frames::{DATA, END_STREAM, Frames, HEADERS, RST_STREAM};

/// Knows whether a connection has open streams, and sends GOAWAY once hyper has dropped it.
#[derive(Debug)]
pub struct Goaway<S>(Arc<Shared<S>>);

#[derive(Debug)]
struct Shared<S> {
    /// No stream is open, and no frame is partly sent.
    quiet: AtomicBool,
    /// The last stream that the client has opened; 0: none yet.
    last: AtomicU32,
    /// The socket, after hyper has dropped it.
    returned: Mutex<Option<S>>,
}

impl<S> Goaway<S> {
    /// Whether no request is running.
    pub fn is_quiet(&self) -> bool {
        self.0.quiet.load(Relaxed)
    }
    /// Whether the client has sent a request.
    pub fn is_used(&self) -> bool {
        self.0.last.load(Relaxed) > 0
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Goaway<S> {
    /// Sends GOAWAY, then reads and discards everything until the client closes the connection. If
    /// we closed it at once while a request was on its way, the kernel would reset the connection,
    /// and the client might never read GOAWAY.
    ///
    /// Panics if hyper still has the socket.
    pub async fn send(self) -> io::Result<()> {
        let returned = self
            .0
            .returned
            .lock()
            .expect("no code panics while it holds this lock")
            .take();
        let mut stream = returned.expect("hyper has dropped the connection");
        // The head: length 8, type GOAWAY (7), no flags, stream 0. The payload: the last stream,
        // and the error code NO_ERROR.
        let mut frame = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        frame[9..13].copy_from_slice(&self.0.last.load(Relaxed).to_be_bytes());
        stream.write_all(&frame).await?;
        stream.shutdown().await?;
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        Ok(())
    }
}

/// A socket whose HTTP/2 streams are counted.
#[derive(Debug)]
pub struct Watched<S> {
    /// `None` only while this is being dropped.
    stream: Option<S>,
    incoming: Frames,
    outgoing: Frames,
    /// The ids of open streams.
    open: Vec<u32>,
    shared: Arc<Shared<S>>,
}

/// Wraps the socket of a client that speaks HTTP/2.
pub fn watch<S>(stream: S) -> (Watched<S>, Goaway<S>) {
    let shared = Arc::new(Shared {
        quiet: AtomicBool::new(true),
        last: AtomicU32::new(0),
        returned: Mutex::new(None),
    });
    let incoming = Frames::incoming();
    let (outgoing, open) = (Frames::default(), Vec::new());
    (
        Watched {
            stream: Some(stream),
            incoming,
            outgoing,
            open,
            shared: shared.clone(),
        },
        Goaway(shared),
    )
}

impl<S> Watched<S> {
    fn stream(&mut self) -> Pin<&mut S>
    where
        S: Unpin,
    {
        Pin::new(self.stream.as_mut().expect("only `drop` takes it"))
    }

    fn received(&mut self, bytes: &[u8]) {
        let (open, last) = (&mut self.open, &self.shared.last);
        self.incoming.pass(bytes, |kind, _, stream| match kind {
            HEADERS if stream > last.load(Relaxed) => {
                last.store(stream, Relaxed);
                open.push(stream);
            }
            RST_STREAM => open.retain(|open| *open != stream),
            _ => {}
        });
        self.update();
    }

    fn sent(&mut self, bytes: &[u8]) {
        let open = &mut self.open;
        self.outgoing.pass(bytes, |kind, flags, stream| {
            if kind == RST_STREAM || (matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0) {
                open.retain(|open| *open != stream);
            }
        });
        self.update();
    }

    fn update(&self) {
        self.shared
            .quiet
            .store(self.open.is_empty() && self.outgoing.is_between(), Relaxed);
    }
}

impl<S> Drop for Watched<S> {
    fn drop(&mut self) {
        *self
            .shared
            .returned
            .lock()
            .expect("no code panics while it holds this lock") = self.stream.take();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.stream().poll_read(cx, buf))?;
        self.received(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream().poll_write(cx, bytes))?;
        self.sent(&bytes[..written]);
        Poll::Ready(Ok(written))
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream().poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let (part, _) = slice.split_at(left.min(slice.len()));
            self.sent(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }
    fn is_write_vectored(&self) -> bool {
        self.stream
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::PREFACE_BYTES;
    use super::super::frames::tests::frame;
    use super::*;

    #[test]
    fn a_connection_is_quiet_when_every_stream_has_ended() {
        let (mut watched, goaway) = watch(());
        watched.received(&[b'P'; PREFACE_BYTES]);
        assert!(goaway.is_quiet() && !goaway.is_used());
        watched.received(&[frame(HEADERS, 4, 1, b"x"), frame(HEADERS, 4, 3, b"x")].concat());
        watched.sent(&frame(DATA, END_STREAM, 1, b"answer"));
        assert!(!goaway.is_quiet(), "the other stream is open");
        let end = frame(DATA, END_STREAM, 3, b"answer");
        watched.sent(&end[..12]);
        assert!(!goaway.is_quiet(), "its last frame is partly sent");
        watched.sent(&end[12..]);
        assert!(goaway.is_quiet());
        watched.received(&frame(HEADERS, 4, 5, b"x"));
        assert!(!goaway.is_quiet());
        watched.received(&frame(RST_STREAM, 0, 5, &[0; 4]));
        assert!(goaway.is_quiet(), "the client has cancelled its stream");
    }
}
