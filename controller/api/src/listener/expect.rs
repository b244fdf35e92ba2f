//! Answers `Expect: 100-continue` over HTTP/2. hyper does not, and Java's client waits for ever.
//!
//! `ExpectContinueSocket` sits between hyper and the socket, and writes the frame itself. hyper does not say which
//! stream a request came on, but it delivers requests in the order in which their streams were opened.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{
    END_HEADERS_FLAG, HTTP2_CONTINUATION_FRAME, HTTP2_HEADERS_FRAME, HTTP2_RST_STREAM_FRAME,
    Http2FrameScanner,
};

/// `:status: 100` as a literal that HPACK does not index, so that hyper's table stays right.
const HPACK_STATUS_100: &[u8] = b"\x08\x03100";

/// The HTTP/2 streams of a connection that have no response yet.
#[derive(Debug, Clone, Default)]
pub struct PendingHttp2Streams(Arc<Mutex<ExpectContinueStreamIds>>);

#[derive(Debug, Default)]
struct ExpectContinueStreamIds {
    /// The streams whose requests hyper has not delivered.
    undelivered: VecDeque<u32>,
    /// The streams whose clients wait for `100 Continue`.
    awaiting_continue: Vec<u32>,
}

/// A socket that sends `100 Continue` to HTTP/2 clients that wait for it before they send their bodies.
#[derive(Debug)]
pub struct ExpectContinueSocket<S> {
    socket: S,
    streams: PendingHttp2Streams,
    incoming: Http2FrameScanner,
    outgoing: Http2FrameScanner,
    /// The last stream that the client has opened.
    last_stream_id: u32,
    /// The headers of a response are partly sent, so that no other frame may follow.
    is_in_headers: bool,
    /// What is left to write of our own frames.
    unsent: Vec<u8>,
}

impl PendingHttp2Streams {
    /// Must be called for each request, as soon as hyper delivers it.
    pub fn on_request_delivered(&self, headers: &HeaderMap) {
        let expectation = headers.get(header::EXPECT);
        let expects_continue =
            expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        let mut streams = self.lock();
        let stream = streams.undelivered.pop_front();
        streams
            .awaiting_continue
            .extend(stream.filter(|_| expects_continue));
    }

    fn lock(&self) -> MutexGuard<'_, ExpectContinueStreamIds> {
        self.0
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl ExpectContinueStreamIds {
    fn remove(&mut self, stream: u32) {
        self.undelivered.retain(|other| *other != stream);
        self.awaiting_continue.retain(|other| *other != stream);
    }
}

impl<S: AsyncWrite + Unpin> ExpectContinueSocket<S> {
    pub fn new(socket: S, streams: PendingHttp2Streams) -> Self {
        Self {
            socket,
            streams,
            incoming: Http2FrameScanner::incoming(),
            outgoing: Http2FrameScanner::default(),
            last_stream_id: 0,
            is_in_headers: false,
            unsent: Vec::new(),
        }
    }

    /// Writes the `100 Continue` frames that are due, if hyper is between two frames.
    fn poll_send_continue(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.outgoing.is_at_frame_boundary() && !self.is_in_headers {
            for stream in self.streams.lock().awaiting_continue.drain(..) {
                self.unsent.extend([
                    0,
                    0,
                    HPACK_STATUS_100.len() as u8,
                    HTTP2_HEADERS_FRAME,
                    END_HEADERS_FLAG,
                ]);
                self.unsent.extend(stream.to_be_bytes());
                self.unsent.extend(HPACK_STATUS_100);
            }
        }
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.unsent.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn on_bytes_sent(&mut self, bytes: &[u8]) {
        self.outgoing.scan(bytes, |kind, flags, stream| {
            self.is_in_headers = matches!(kind, HTTP2_HEADERS_FRAME | HTTP2_CONTINUATION_FRAME)
                && flags & END_HEADERS_FLAG == 0;
            if matches!(kind, HTTP2_HEADERS_FRAME | HTTP2_RST_STREAM_FRAME) {
                self.streams.lock().remove(stream);
            }
        });
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ExpectContinueSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.socket).poll_read(cx, buf))?;
        this.incoming
            .scan(&buf.filled()[before..], |kind, _, stream| match kind {
                HTTP2_HEADERS_FRAME if stream > this.last_stream_id => {
                    this.last_stream_id = stream;
                    this.streams.lock().undelivered.push_back(stream);
                }
                // hyper still delivers its request.
                HTTP2_RST_STREAM_FRAME => this
                    .streams
                    .lock()
                    .awaiting_continue
                    .retain(|other| *other != stream),
                _ => {}
            });
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ExpectContinueSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send_continue(cx))?;
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            self.on_bytes_sent(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }
    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_continue(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::listener::frames::tests::frame;
    use crate::listener::frames::{HTTP2_DATA_FRAME, HTTP2_PREFACE_BYTES};

    #[tokio::test]
    async fn only_the_stream_that_waits_is_invited_and_only_between_frames() {
        let (mut client, socket) = tokio::io::duplex(1024);
        let streams = PendingHttp2Streams::default();
        let mut server = ExpectContinueSocket::new(socket, streams.clone());
        let mut opened = vec![b'P'; HTTP2_PREFACE_BYTES];
        opened.extend(
            [1, 3, 5]
                .into_iter()
                .flat_map(|stream| frame(HTTP2_HEADERS_FRAME, END_HEADERS_FLAG, stream, b"x")),
        );
        client.write_all(&opened).await.unwrap();
        server.read_exact(&mut opened).await.unwrap();

        let data = frame(HTTP2_DATA_FRAME, 0, 1, b"answer");
        let expects = HeaderMap::from_iter([(header::EXPECT, "100-Continue".parse().unwrap())]);
        server.write_all(&data[..11]).await.unwrap();
        for headers in [HeaderMap::new(), expects, HeaderMap::new()] {
            streams.on_request_delivered(&headers);
        }
        server.write_all(&data[11..]).await.unwrap();
        server.flush().await.unwrap();
        drop(server);

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(
            received,
            [
                data,
                frame(HTTP2_HEADERS_FRAME, END_HEADERS_FLAG, 3, HPACK_STATUS_100)
            ]
            .concat()
        );
    }
}
