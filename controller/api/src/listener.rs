//! Accepts connections and serves them: HTTPS with HTTP/1.1 and HTTP/2, and plain HTTP/1.1 for
//! programs on this machine.
//!
//! Everything that an unauthenticated client can use up has a limit here: connections, handshakes,
//! slow request heads, idle connections, and clients that do not read. TLS is 1.3 only; no setting
//! allows 1.2.
//!
//! While the controller drains, connections are closed so that clients move to another controller:
//! an HTTP/1.1 connection after its next answer, an HTTP/2 connection as soon as GOAWAY cannot
//! cost its client a request (see `goaway`).

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, header};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use izar_common::descriptors::Direction;
use izar_common::tasks;
use izar_config::api::proxies::TrustedProxies;
use izar_config::limits::Limits;
use izar_gateway::front::Front;
use izar_inference::permits::Permit;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, Sleep};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::{ServerConfig, server};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::paths;
use clients::Clients;
use expect::{Inviting, Streams};
use goaway::Goaway;
use head::{Active, HeadTimeout, Requests};
use source::Source;

mod clients;
mod expect;
mod frames;
mod goaway;
mod head;
mod proxy_header;
mod source;

/// Pause after `accept` has failed, usually because no file descriptor is free. Without it, the
/// loop would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// TCP keep-alive: seconds of silence before the first probe, seconds between probes, and how many
/// may stay unanswered. The client's kernel answers them. An HTTP/2 PING would need an answer from
/// the client program, and Python's clients do not read while they are idle.
const KEEPALIVE_IDLE_S: u32 = 20;
const KEEPALIVE_INTERVAL_S: u32 = 5;
const KEEPALIVE_PROBES: u32 = 4;

/// The HTTP/2 flow-control window of a stream: how much of a body a client may send before we read
/// any of it.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The largest window that HTTP/2 allows.
const WINDOW_LIMIT: u32 = i32::MAX as u32;

/// While the controller drains, an HTTP/2 connection gets GOAWAY after this long without a request,
/// unless its client handles GOAWAY well. Python's clients do not reuse a connection after 5 s.
const QUIET: Duration = Duration::from_secs(6);
/// The same for a connection that was busy for `BUSY`, and when the daemon stops.
const BRIEFLY_QUIET: Duration = Duration::from_millis(300);
/// How long a client that never pauses for `QUIET` may stay on a draining controller. If it does
/// not even pause for `BRIEFLY_QUIET`, it gets GOAWAY after twice this time, in the middle of its
/// answers.
const BUSY: Duration = Duration::from_secs(300);
/// How long a connection stays half open after GOAWAY, so that the client can notice it.
const GOAWAY_LINGER: Duration = Duration::from_secs(10);
/// The same once the daemon stops.
const GOAWAY_LINGER_AT_STOP: Duration = Duration::from_millis(500);

/// User agents of clients that finish reading running answers after GOAWAY. They get it as soon as
/// the drain begins.
const HANDLE_GOAWAY: [&str; 3] = ["Go-http-client/", "OpenAI/Go ", "curl/"];

/// The plaintext listener was given an address that other machines can reach.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a loopback address; plain HTTP is only for programs on this machine")]
pub struct NotLoopback(pub SocketAddr);

/// A listening socket and its protocol.
pub enum Listener {
    Https(TcpListener, Arc<ServerConfig>),
    Plain(TcpListener),
}

impl Listener {
    pub fn https(socket: TcpListener, config: Arc<ServerConfig>) -> Self {
        Self::Https(socket, config)
    }

    /// Uses a socket for plain HTTP, if only this machine can reach it.
    pub fn plain(socket: TcpListener) -> std::io::Result<Result<Self, NotLoopback>> {
        let address = socket.local_addr()?;
        Ok(if address.ip().is_loopback() {
            Ok(Self::Plain(socket))
        } else {
            Err(NotLoopback(address))
        })
    }

    fn socket(&self) -> &TcpListener {
        match self {
            Self::Https(socket, _) | Self::Plain(socket) => socket,
        }
    }
}

/// Accepts connections and serves them. All listeners of a gateway share one, because they share
/// the limits.
pub struct Acceptor {
    front: Arc<Front>,
    builder: auto::Builder<TokioExecutor>,
    connections: Arc<Semaphore>,
    clients: Arc<Clients>,
    /// Limits how many TLS handshakes are computed at the same time.
    handshakes: Semaphore,
    tasks: TaskTracker,
    /// Whether clients should move to another controller.
    draining: watch::Receiver<bool>,
    /// Cancelled to close each connection after its running requests.
    stop: CancellationToken,
    /// Cancelled to close every connection at once.
    abort: CancellationToken,
}

impl Acceptor {
    pub fn new(
        front: Front,
        proxies: TrustedProxies,
        draining: watch::Receiver<bool>,
        stop: CancellationToken,
        abort: CancellationToken,
    ) -> Arc<Self> {
        let limits = &front.limits;
        Arc::new(Self {
            builder: builder(limits),
            connections: Arc::new(Semaphore::new(
                limits.connections.min(Semaphore::MAX_PERMITS),
            )),
            clients: Arc::new(Clients::new(proxies, &front)),
            handshakes: Semaphore::new(limits.handshakes.min(Semaphore::MAX_PERMITS)),
            front: Arc::new(front),
            tasks: TaskTracker::new(),
            draining,
            stop,
            abort,
        })
    }

    /// Accepts connections until `stop`. Each one runs in a task of its own; `ended` waits for
    /// them.
    pub async fn accept(self: Arc<Self>, listener: Listener) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.socket().accept() => accepted,
                () = self.stop.cancelled() => return,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    log::warn!(error:%; "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let place = self.connections.clone().try_acquire_owned().ok();
            let Some(place) = place.filter(|_| Direction::Incoming.has_room_for(&stream)) else {
                self.front.metrics.refused.with(&["connections"]).add(1);
                continue;
            };
            let acceptor = self.clone();
            let tls = match &listener {
                Listener::Https(_, tls) => Some(tls.clone()),
                Listener::Plain(_) => None,
            };
            let source = self.clients.source(peer.ip());
            // Counted here, so that it is the newest connection that is refused, and costs no task.
            let permit = match source {
                Source::Client(address) if tls.is_some() => match self.clients.connect(address) {
                    None => continue,
                    permit => permit,
                },
                _ => None,
            };
            self.tasks.spawn(tasks::job("connection", async move {
                let _places = (place, permit);
                acceptor.connection(stream, source, tls).await;
            }));
        }
    }

    /// Waits until every connection has ended.
    pub async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn connection(
        &self,
        mut stream: TcpStream,
        mut source: Source,
        tls: Option<Arc<ServerConfig>>,
    ) {
        let _open = self.front.metrics.connections.hold();
        let _permit;
        if let Source::Unnamed(proxy) = source {
            let header = self.clients.read_header(&mut stream, proxy);
            let Some(Some(named)) = self.stop.run_until_cancelled(header).await else {
                return;
            };
            source = named;
            if let (Source::Client(address) | Source::Unnamed(address), Some(_)) = (source, &tls) {
                let Some(permit) = self.clients.connect(address) else {
                    return;
                };
                _permit = permit;
            }
        }
        match tls {
            Some(tls) => self.https(stream, source, tls).await,
            None => self.plain(stream, source).await,
        }
    }

    async fn https(&self, stream: TcpStream, source: Source, tls: Arc<ServerConfig>) {
        let handshake = async {
            let stream = Paced::new(stream, self.front.limits.write_stall())?;
            let hello = LazyConfigAcceptor::new(server::Acceptor::default(), stream).await?;
            let accept = {
                // `into_stream` computes keys and signatures, so only this step needs a permit. A
                // client that sends nothing before or after it delays no other handshake.
                let _permit = self
                    .handshakes
                    .acquire()
                    .await
                    .expect("the semaphore is never closed");
                hello.into_stream(tls)
            };
            accept.await
        };
        let result = tokio::select! {
            result = tokio::time::timeout(self.front.limits.handshake(), handshake) => result,
            () = self.stop.cancelled() => return,
        };
        let stream = match result {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                log::debug!(error:%; "a TLS handshake failed");
                return self.front.metrics.refused.with(&["handshake"]).add(1);
            }
            Err(_) => {
                return self
                    .front
                    .metrics
                    .refused
                    .with(&["handshake_timeout"])
                    .add(1);
            }
        };
        // The protocol that TLS has negotiated. Guessing it from the first bytes would let a silent
        // client stall here.
        let http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        self.serve(Box::new(stream), source, http2).await;
    }

    async fn plain(&self, stream: TcpStream, source: Source) {
        if let Ok(stream) = Paced::new(stream, self.front.limits.write_stall()) {
            self.serve(Box::new(stream), source, false).await;
        }
    }

    async fn serve(&self, stream: Box<dyn Io>, source: Source, http2: bool) {
        if !http2 {
            self.drive(stream, source, None).await;
            return;
        }
        let (stream, goaway) = goaway::watch(stream);
        if !self.drive(Box::new(stream), source, Some(&goaway)).await {
            return;
        }
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(GOAWAY_LINGER_AT_STOP).await;
        };
        tokio::select! {
            _ = tokio::time::timeout(GOAWAY_LINGER, goaway.send()) => {}
            () = stopped => {}
            () = self.abort.cancelled() => {}
        }
    }

    /// Serves a connection until it ends. Returns true if it is an HTTP/2 connection (`goaway`)
    /// that should now get GOAWAY from us.
    async fn drive(
        &self,
        stream: Box<dyn Io>,
        source: Source,
        goaway: Option<&Goaway<Box<dyn Io>>>,
    ) -> bool {
        let http2 = goaway.is_some();
        // Cleared by the first request from a client that loses answers after GOAWAY.
        let client_handles_goaway = Arc::new(AtomicBool::new(true));
        let requests = Arc::new(Requests::default());
        let streams = http2.then(Streams::default);
        let stream: Box<dyn Io> = match &streams {
            Some(streams) => Box::new(Inviting::new(stream, streams.clone())),
            None => stream,
        };
        let service = {
            let (front, requests, draining) =
                (self.front.clone(), requests.clone(), self.draining.clone());
            let client_handles_goaway = client_handles_goaway.clone();
            let clients = self.clients.clone();
            service_fn(move |mut request: Request<Incoming>| {
                if let Some(streams) = &streams {
                    streams.deliver(request.headers());
                }
                paths::rename(request.uri_mut());
                if http2 && !handles_goaway(request.headers()) {
                    client_handles_goaway.store(false, Relaxed);
                }
                let (client, permit) = match clients.admit(source, &request) {
                    Ok((address, permit)) => (Ok(address), permit),
                    Err(refusal) => (Err(refusal), None),
                };
                let (front, active, draining) =
                    (front.clone(), Active::new(&requests), draining.clone());
                async move {
                    let mut response = front.handle(request, client).await;
                    if !http2 && *draining.borrow() {
                        response
                            .headers_mut()
                            .insert(header::CONNECTION, HeaderValue::from_static("close"));
                    }
                    Ok::<_, std::convert::Infallible>(response.map(|body| Answer {
                        body,
                        _active: active,
                        _permit: permit,
                    }))
                }
            })
        };
        let builder = self.builder.clone();
        let builder = if http2 {
            builder.http2_only()
        } else {
            builder.http1_only()
        };
        let limits = &self.front.limits;
        let header_timeout = (!http2).then(|| limits.header());
        let stream = HeadTimeout::new(stream, requests.clone(), header_timeout);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));

        let (mut stop, mut abort) = (pin!(self.stop.cancelled()), pin!(self.abort.cancelled()));
        let mut stopping = false;

        // How many requests had been served when the connection was last found idle.
        let mut idle_after = None;
        let mut idle_timer = pin!(tokio::time::sleep(limits.idle()));

        // The rest is about HTTP/2. While `leaving`, the connection gets GOAWAY once it has been
        // quiet for `quiet`. hyper can also send GOAWAY itself, but then the client may lose
        // requests (see `goaway`): this is done at once for clients that handle it well, and as a
        // last resort for those that are always busy.
        let mut draining = self.draining.clone();
        // The drain may have begun before this connection.
        draining.mark_changed();
        let mut leaving = false;
        let (mut quiet, mut was_quiet) = (QUIET, false);
        let mut quiet_timer = pin!(tokio::time::sleep(QUIET));
        let mut busy_timer = pin!(tokio::time::sleep(BUSY));
        let mut hyper_sent_goaway = false;
        loop {
            tokio::select! {
                biased;
                // Errors are the client's: it left, sent invalid data, or was too slow.
                ended = connection.as_mut() => {
                    if let Err(error) = ended {
                        log::debug!(error:%; "a connection ended early");
                    }
                    return false;
                }
                // Resolves once the connection has been quiet for long enough. It is polled again
                // whenever the connection has made progress. A new connection is kept until its
                // first answer.
                () = poll_fn(|cx| {
                    let is_quiet = goaway.is_some_and(|goaway| goaway.is_quiet() && (stopping || goaway.is_used()));
                    if is_quiet && !was_quiet {
                        quiet_timer.as_mut().reset(Instant::now() + quiet);
                    }
                    was_quiet = is_quiet;
                    if is_quiet { quiet_timer.as_mut().poll(cx) } else { Poll::Pending }
                }), if leaving => return true,
                Ok(()) = draining.changed(), if http2 && !stopping => {
                    leaving = *draining.borrow_and_update();
                    busy_timer.as_mut().reset(Instant::now() + BUSY);
                    let safe = client_handles_goaway.load(Relaxed) && goaway.is_some_and(Goaway::is_used);
                    if leaving && safe && !hyper_sent_goaway {
                        hyper_sent_goaway = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
                () = &mut stop, if !stopping => {
                    (stopping, leaving) = (true, http2);
                    (quiet, was_quiet) = (BRIEFLY_QUIET, false);
                    match http2 {
                        // New requests are accepted for half of the time. The other half is for
                        // answers that still run.
                        true => busy_timer.as_mut().reset(Instant::now() + self.front.limits.shutdown() / 2),
                        false => connection.as_mut().graceful_shutdown(),
                    }
                }
                () = &mut busy_timer, if leaving && !hyper_sent_goaway => {
                    if quiet == QUIET {
                        (quiet, was_quiet) = (BRIEFLY_QUIET, false);
                        busy_timer.as_mut().reset(Instant::now() + BUSY);
                    } else {
                        hyper_sent_goaway = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
                () = &mut abort => return false,
                () = &mut idle_timer, if !stopping => {
                    // Closes a connection that was already idle the last time, if no request has
                    // come since.
                    let before = std::mem::replace(&mut idle_after, requests.idle_after());
                    if idle_after.is_some() && idle_after == before {
                        if http2 {
                            return true;
                        }
                        stopping = true;
                        connection.as_mut().graceful_shutdown();
                    }
                    idle_timer.as_mut().reset(Instant::now() + limits.idle());
                }
            }
        }
    }
}

/// Whether a client finishes reading its answers after GOAWAY.
fn handles_goaway(headers: &HeaderMap) -> bool {
    let agent = headers
        .get(header::USER_AGENT)
        .and_then(|agent| agent.to_str().ok())
        .unwrap_or_default();
    HANDLE_GOAWAY.iter().any(|known| agent.starts_with(known))
}

fn builder(limits: &Limits) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        // `HeadTimeout` does this.
        .header_read_timeout(None)
        .max_buf_size(limits.header_bytes);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.http2_streams)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        // Has room for the windows of all streams, so that unread bodies do not block the one that
        // is being read.
        .initial_connection_window_size(
            limits
                .http2_streams
                .saturating_mul(STREAM_WINDOW_BYTES)
                .min(WINDOW_LIMIT),
        )
        .max_header_list_size(limits.header_bytes as u32);
    builder
}

/// Any kind of connection. With a single type for all of them, hyper is compiled only once.
trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Io for S {}

/// The body of an answer, which keeps its connection from counting as idle.
struct Answer {
    body: Body,
    _active: Active,
    /// Counts a forwarded request for its client.
    _permit: Option<Permit<IpAddr>>,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A TCP stream that fails if a write has been blocked for too long because the peer does not read.
#[derive(Debug)]
struct Paced {
    stream: TcpStream,
    stall: Duration,
    /// Set while a write is blocked.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Paced {
    fn new(stream: TcpStream, stall: Duration) -> std::io::Result<Self> {
        // Events are small. Nagle's algorithm would hold them back until earlier ones are
        // acknowledged.
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true)?;
        setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
        setsockopt(&stream, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_S)?;
        setsockopt(&stream, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)?;
        Ok(Self {
            stream,
            stall,
            deadline: None,
        })
    }

    /// Passes on the result of a write, or fails if writes have been blocked for `stall`.
    fn pace<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<std::io::Result<T>>,
    ) -> Poll<std::io::Result<T>> {
        if written.is_ready() {
            self.deadline = None;
            return written;
        }
        let stall = self.stall;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(stall)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(std::io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Paced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Paced {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.pace(cx, written)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.pace(cx, written)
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

#[cfg(test)]
mod tests;
