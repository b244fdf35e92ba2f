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
//! `Http2StreamCountingSocket` sits between hyper and the socket. It counts streams by the frames that pass, and
//! returns the socket when hyper drops it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::frames::{
    END_STREAM_FLAG, HTTP2_DATA_FRAME, HTTP2_HEADERS_FRAME, HTTP2_RST_STREAM_FRAME,
    Http2FrameScanner,
};

/// Knows whether a connection has open streams, and sends GOAWAY once hyper has dropped it.
#[derive(Debug)]
pub struct GoawaySender<S>(Arc<GoawayShared<S>>);

#[derive(Debug)]
struct GoawayShared<S> {
    /// No stream is open, and no frame is partly sent.
    is_quiet: AtomicBool,
    /// The last stream that the client has opened; 0: none yet.
    last_stream_id: AtomicU32,
    /// The socket, after hyper has dropped it.
    returned_socket: Mutex<Option<S>>,
}

impl<S> GoawaySender<S> {
    /// Whether no request is running.
    pub fn is_quiet(&self) -> bool {
        self.0.is_quiet.load(Relaxed)
    }
    /// Whether the client has sent a request.
    pub fn has_seen_request(&self) -> bool {
        self.0.last_stream_id.load(Relaxed) > 0
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> GoawaySender<S> {
    /// Sends GOAWAY, then reads and discards everything until the client closes the connection. If
    /// we closed it at once while a request was on its way, the kernel would reset the connection,
    /// and the client might never read GOAWAY.
    ///
    /// Panics if hyper still has the socket.
    pub async fn send(self) -> io::Result<()> {
        let returned = self
            .0
            .returned_socket
            .lock()
            .expect("no code panics while it holds this lock")
            .take();
        let mut stream = returned.expect("hyper has dropped the connection");
        // The frame's header: length 8, type GOAWAY (7), no flags, stream 0. The payload: the last stream, and the
        // error code NO_ERROR.
        let mut frame = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        frame[9..13].copy_from_slice(&self.0.last_stream_id.load(Relaxed).to_be_bytes());
        stream.write_all(&frame).await?;
        stream.shutdown().await?;
        let mut discarded = [0; 1024];
        while stream.read(&mut discarded).await? > 0 {}
        Ok(())
    }
}

/// A socket whose HTTP/2 streams are counted.
#[derive(Debug)]
pub struct Http2StreamCountingSocket<S> {
    /// `None` only while this is being dropped.
    socket: Option<S>,
    incoming: Http2FrameScanner,
    outgoing: Http2FrameScanner,
    /// The ids of open streams.
    open_streams: Vec<u32>,
    shared: Arc<GoawayShared<S>>,
}

/// Wraps the socket of a client that speaks HTTP/2.
pub fn track_streams<S>(socket: S) -> (Http2StreamCountingSocket<S>, GoawaySender<S>) {
    let shared = Arc::new(GoawayShared {
        is_quiet: AtomicBool::new(true),
        last_stream_id: AtomicU32::new(0),
        returned_socket: Mutex::new(None),
    });
    let incoming = Http2FrameScanner::incoming();
    let outgoing = Http2FrameScanner::default();
    let open_streams = Vec::new();
    (
        Http2StreamCountingSocket {
            socket: Some(socket),
            incoming,
            outgoing,
            open_streams,
            shared: shared.clone(),
        },
        GoawaySender(shared),
    )
}

impl<S> Http2StreamCountingSocket<S> {
    fn socket(&mut self) -> Pin<&mut S>
    where
        S: Unpin,
    {
        Pin::new(self.socket.as_mut().expect("only `drop` takes it"))
    }

    fn on_bytes_received(&mut self, bytes: &[u8]) {
        let open = &mut self.open_streams;
        let last_stream_id = &self.shared.last_stream_id;
        self.incoming.scan(bytes, |kind, _, stream| match kind {
            HTTP2_HEADERS_FRAME if stream > last_stream_id.load(Relaxed) => {
                last_stream_id.store(stream, Relaxed);
                open.push(stream);
            }
            HTTP2_RST_STREAM_FRAME => open.retain(|open| *open != stream),
            _ => {}
        });
        self.update_is_quiet();
    }

    fn on_bytes_sent(&mut self, bytes: &[u8]) {
        let open = &mut self.open_streams;
        self.outgoing.scan(bytes, |kind, flags, stream| {
            if kind == HTTP2_RST_STREAM_FRAME
                || (matches!(kind, HTTP2_DATA_FRAME | HTTP2_HEADERS_FRAME)
                    && flags & END_STREAM_FLAG != 0)
            {
                open.retain(|open| *open != stream);
            }
        });
        self.update_is_quiet();
    }

    fn update_is_quiet(&self) {
        self.shared.is_quiet.store(
            self.open_streams.is_empty() && self.outgoing.is_at_frame_boundary(),
            Relaxed,
        );
    }
}

impl<S> Drop for Http2StreamCountingSocket<S> {
    fn drop(&mut self) {
        *self
            .shared
            .returned_socket
            .lock()
            .expect("no code panics while it holds this lock") = self.socket.take();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Http2StreamCountingSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.socket().poll_read(cx, buf))?;
        self.on_bytes_received(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Http2StreamCountingSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.socket().poll_write(cx, bytes))?;
        self.on_bytes_sent(&bytes[..written]);
        Poll::Ready(Ok(written))
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.socket().poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let (part, _) = slice.split_at(left.min(slice.len()));
            self.on_bytes_sent(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }
    fn is_write_vectored(&self) -> bool {
        self.socket
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::HTTP2_PREFACE_BYTES;
    use super::super::frames::tests::frame;
    use super::*;

    #[test]
    fn a_connection_is_quiet_when_every_stream_has_ended() {
        let (mut watched, goaway) = track_streams(());
        watched.on_bytes_received(&[b'P'; HTTP2_PREFACE_BYTES]);
        assert!(goaway.is_quiet() && !goaway.has_seen_request());
        watched.on_bytes_received(
            &[
                frame(HTTP2_HEADERS_FRAME, 4, 1, b"x"),
                frame(HTTP2_HEADERS_FRAME, 4, 3, b"x"),
            ]
            .concat(),
        );
        watched.on_bytes_sent(&frame(HTTP2_DATA_FRAME, END_STREAM_FLAG, 1, b"answer"));
        assert!(!goaway.is_quiet(), "the other stream is open");
        let end = frame(HTTP2_DATA_FRAME, END_STREAM_FLAG, 3, b"answer");
        watched.on_bytes_sent(&end[..12]);
        assert!(!goaway.is_quiet(), "its last frame is partly sent");
        watched.on_bytes_sent(&end[12..]);
        assert!(goaway.is_quiet());
        watched.on_bytes_received(&frame(HTTP2_HEADERS_FRAME, 4, 5, b"x"));
        assert!(!goaway.is_quiet());
        watched.on_bytes_received(&frame(HTTP2_RST_STREAM_FRAME, 0, 5, &[0; 4]));
        assert!(goaway.is_quiet(), "the client has cancelled its stream");
    }
}
