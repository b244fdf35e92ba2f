//! Answers `Expect: 100-continue` over HTTP/2. hyper does not, and Java's client waits for ever.
//!
//! `Inviting` sits between hyper and the socket, and writes the frame itself. hyper does not say which stream
//! a request came on, but it delivers them in the order in which they were opened.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{CONTINUATION, END_HEADERS, Frames, HEADERS, RST_STREAM};

/// `:status: 100` as a literal that HPACK does not index, so that hyper's table stays right.
const CONTINUE: &[u8] = b"\x08\x03100";

/// The streams of a connection that have no response yet.
#[derive(Debug, Clone, Default)]
pub struct Streams(Arc<Mutex<Unanswered>>);

#[derive(Debug, Default)]
struct Unanswered {
    /// Those whose requests hyper has not delivered.
    undelivered: VecDeque<u32>,
    /// Those whose clients wait for `100 Continue`.
    waiting: Vec<u32>,
}

/// A socket that invites clients to send their bodies.
#[derive(Debug)]
pub struct Inviting<S> {
    socket: S,
    streams: Streams,
    incoming: Frames,
    outgoing: Frames,
    /// The last stream that the client has opened.
    last: u32,
    /// The headers of a response are partly sent, so that no other frame may follow.
    is_in_headers: bool,
    /// What is left to write of our own frames.
    unsent: Vec<u8>,
}

impl Streams {
    /// Must be called for each request, as soon as hyper delivers it.
    pub fn deliver(&self, headers: &HeaderMap) {
        let expectation = headers.get(header::EXPECT);
        let waits =
            expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        let mut streams = self.lock();
        let stream = streams.undelivered.pop_front();
        streams.waiting.extend(stream.filter(|_| waits));
    }

    fn lock(&self) -> MutexGuard<'_, Unanswered> {
        self.0
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl Unanswered {
    fn remove(&mut self, stream: u32) {
        self.undelivered.retain(|other| *other != stream);
        self.waiting.retain(|other| *other != stream);
    }
}

impl<S: AsyncWrite + Unpin> Inviting<S> {
    pub fn new(socket: S, streams: Streams) -> Self {
        Self {
            socket,
            streams,
            incoming: Frames::incoming(),
            outgoing: Frames::default(),
            last: 0,
            is_in_headers: false,
            unsent: Vec::new(),
        }
    }

    /// Writes the invitations that are due, if hyper is between two frames.
    fn poll_invite(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.outgoing.is_between() && !self.is_in_headers {
            for stream in self.streams.lock().waiting.drain(..) {
                self.unsent
                    .extend([0, 0, CONTINUE.len() as u8, HEADERS, END_HEADERS]);
                self.unsent.extend(stream.to_be_bytes());
                self.unsent.extend(CONTINUE);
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

    fn sent(&mut self, bytes: &[u8]) {
        self.outgoing.pass(bytes, |kind, flags, stream| {
            self.is_in_headers = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            if matches!(kind, HEADERS | RST_STREAM) {
                self.streams.lock().remove(stream);
            }
        });
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Inviting<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buf.filled().len());
        ready!(Pin::new(&mut this.socket).poll_read(cx, buf))?;
        this.incoming
            .pass(&buf.filled()[before..], |kind, _, stream| match kind {
                HEADERS if stream > this.last => {
                    this.last = stream;
                    this.streams.lock().undelivered.push_back(stream);
                }
                // hyper still delivers its request.
                RST_STREAM => this.streams.lock().waiting.retain(|other| *other != stream),
                _ => {}
            });
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Inviting<S> {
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
        ready!(self.poll_invite(cx))?;
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            self.sent(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }
    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_invite(cx))?;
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
    use crate::listener::frames::{DATA, PREFACE_BYTES};

    #[tokio::test]
    async fn only_the_stream_that_waits_is_invited_and_only_between_frames() {
        let (mut client, socket) = tokio::io::duplex(1024);
        let streams = Streams::default();
        let mut server = Inviting::new(socket, streams.clone());
        let mut opened = vec![b'P'; PREFACE_BYTES];
        opened.extend(
            [1, 3, 5]
                .into_iter()
                .flat_map(|stream| frame(HEADERS, END_HEADERS, stream, b"x")),
        );
        client.write_all(&opened).await.unwrap();
        server.read_exact(&mut opened).await.unwrap();

        let data = frame(DATA, 0, 1, b"answer");
        let expects = HeaderMap::from_iter([(header::EXPECT, "100-Continue".parse().unwrap())]);
        server.write_all(&data[..11]).await.unwrap();
        for headers in [HeaderMap::new(), expects, HeaderMap::new()] {
            streams.deliver(&headers);
        }
        server.write_all(&data[11..]).await.unwrap();
        server.flush().await.unwrap();
        drop(server);

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(
            received,
            [data, frame(HEADERS, END_HEADERS, 3, CONTINUE)].concat()
        );
    }
}
