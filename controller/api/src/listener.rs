//! Accepts connections and serves them: HTTPS with HTTP/1.1 and HTTP/2, and plain HTTP/1.1 for
//! programs on this machine.
//!
//! Everything that an unauthenticated client can use up has a limit here: connections, handshakes,
//! slow request heads, idle connections, and clients that do not read. TLS is 1.3 only; no setting
//! allows 1.2.
//!
//! While the controller drains, connections are closed so that clients move to another controller: an HTTP/1.1
//! connection after its next response, an HTTP/2 connection as soon as GOAWAY cannot cost its client a request (see
//! `goaway`).

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, Response, header};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use izar_common::descriptors::ConnectionDirection;
use izar_common::tasks;
use izar_config::api::proxies::TrustedProxies;
use izar_config::limits::ApiLimits;
use izar_gateway::middleware::RequestMiddleware;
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
use clients::ClientConnectionLimiter;
use expect::{ExpectContinueSocket, PendingHttp2Streams};
use goaway::GoawaySender;
use head_timeout::{ConnectionRequestCounts, RequestHeadTimeoutStream, RunningRequestGuard};
use source::ConnectionSource;

mod clients;
mod expect;
mod frames;
mod goaway;
mod head_timeout;
mod proxy_header;
mod source;

/// The backoff after `accept` has failed, usually because no file descriptor is free. Without it, the loop would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// TCP keep-alive: seconds of silence before the first probe, seconds between probes, and how many
/// may stay unanswered. The client's kernel answers them. An HTTP/2 PING would need an answer from
/// the client program, and Python's clients do not read while they are idle.
const TCP_KEEPALIVE_IDLE_S: u32 = 20;
const TCP_KEEPALIVE_INTERVAL_S: u32 = 5;
const TCP_KEEPALIVE_PROBES: u32 = 4;

/// The HTTP/2 flow-control window of a stream: how much of a body a client may send before we read
/// any of it.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The largest window that HTTP/2 allows.
const MAX_HTTP2_WINDOW_BYTES: u32 = i32::MAX as u32;

/// While the controller drains, an HTTP/2 connection gets GOAWAY after this long without a request,
/// unless its client handles GOAWAY well. Python's clients do not reuse a connection after 5 s.
const IDLE_TIME_BEFORE_GOAWAY: Duration = Duration::from_secs(6);
/// The idle time for a connection that was busy for `BUSY_CLIENT_GOAWAY_DELAY`, and when the daemon stops.
const SHORT_IDLE_TIME_BEFORE_GOAWAY: Duration = Duration::from_millis(300);
/// How long a client that never pauses for `IDLE_TIME_BEFORE_GOAWAY` may stay on a draining controller. If it does
/// not even pause for `SHORT_IDLE_TIME_BEFORE_GOAWAY`, it gets GOAWAY after twice this time, in the middle of its
/// answers.
const BUSY_CLIENT_GOAWAY_DELAY: Duration = Duration::from_secs(300);
/// How long a connection stays half open after GOAWAY, so that the client can notice it.
const GOAWAY_LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection stays half open after GOAWAY once the daemon stops.
const SHUTDOWN_LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// User agents of clients that finish reading running answers after GOAWAY. They get it as soon as
/// the drain begins.
const GOAWAY_SAFE_USER_AGENTS: [&str; 3] = ["Go-http-client/", "OpenAI/Go ", "curl/"];

/// The plaintext listener was given an address that other machines can reach.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a loopback address; plain HTTP is only for programs on this machine")]
pub struct NotLoopbackError(pub SocketAddr);

/// A listening socket and its protocol.
pub enum HttpListener {
    Https(TcpListener, Arc<ServerConfig>),
    Plain(TcpListener),
}

impl HttpListener {
    pub fn https(socket: TcpListener, config: Arc<ServerConfig>) -> Self {
        Self::Https(socket, config)
    }

    /// Uses a socket for plain HTTP, if only this machine can reach it.
    pub fn plain(socket: TcpListener) -> std::io::Result<Result<Self, NotLoopbackError>> {
        let address = socket.local_addr()?;
        Ok(if address.ip().is_loopback() {
            Ok(Self::Plain(socket))
        } else {
            Err(NotLoopbackError(address))
        })
    }

    fn socket(&self) -> &TcpListener {
        match self {
            Self::Https(socket, _) | Self::Plain(socket) => socket,
        }
    }
}

/// Accepts connections and serves them. All listeners of a gateway share one acceptor, because they share the limits.
pub struct ConnectionAcceptor {
    middleware: Arc<RequestMiddleware>,
    connection_builder: auto::Builder<TokioExecutor>,
    connection_permits: Arc<Semaphore>,
    clients: Arc<ClientConnectionLimiter>,
    /// Limits how many TLS handshakes are computed at the same time.
    handshake_permits: Semaphore,
    tasks: TaskTracker,
    /// Whether clients should move to another controller.
    draining: watch::Receiver<bool>,
    /// Cancelled to close each connection after its running requests.
    stop: CancellationToken,
    /// Cancelled to close every connection at once.
    abort: CancellationToken,
}

impl ConnectionAcceptor {
    pub fn new(
        middleware: RequestMiddleware,
        proxies: TrustedProxies,
        draining: watch::Receiver<bool>,
        stop: CancellationToken,
        abort: CancellationToken,
    ) -> Arc<Self> {
        let limits = &middleware.limits;
        Arc::new(Self {
            connection_builder: connection_builder(limits),
            connection_permits: Arc::new(Semaphore::new(
                limits.connections.min(Semaphore::MAX_PERMITS),
            )),
            clients: Arc::new(ClientConnectionLimiter::new(proxies, &middleware)),
            handshake_permits: Semaphore::new(limits.handshakes.min(Semaphore::MAX_PERMITS)),
            middleware: Arc::new(middleware),
            tasks: TaskTracker::new(),
            draining,
            stop,
            abort,
        })
    }

    /// Accepts connections until `stop`. Each one runs in a task of its own; `wait_for_connections` waits for them.
    pub async fn accept_connections(self: Arc<Self>, listener: HttpListener) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.socket().accept() => accepted,
                () = self.stop.cancelled() => return,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    log::warn!(error:%; "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let connection_permit = self.connection_permits.clone().try_acquire_owned().ok();
            let Some(connection_permit) = connection_permit
                .filter(|_| ConnectionDirection::Incoming.has_capacity_for(&stream))
            else {
                self.middleware
                    .metrics
                    .refused
                    .with_labels(&["connections"])
                    .add(1);
                continue;
            };
            let acceptor = self.clone();
            let tls = match &listener {
                HttpListener::Https(_, tls) => Some(tls.clone()),
                HttpListener::Plain(_) => None,
            };
            let source = self.clients.classify_peer(peer.ip());
            // The client's connections are counted here, so that its newest one is refused, and costs no task.
            let client_permit = match source {
                ConnectionSource::Client(address) if tls.is_some() => {
                    match self.clients.admit_connection(address) {
                        None => continue,
                        client_permit => client_permit,
                    }
                }
                _ => None,
            };
            self.tasks
                .spawn(tasks::reporting_panic("connection", async move {
                    let _permits = (connection_permit, client_permit);
                    acceptor.handle_connection(stream, source, tls).await;
                }));
        }
    }

    /// Waits until every connection has ended.
    pub async fn wait_for_connections(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Reads the PROXY header, if one is due, and serves the connection.
    async fn handle_connection(
        &self,
        mut stream: TcpStream,
        mut source: ConnectionSource,
        tls: Option<Arc<ServerConfig>>,
    ) {
        let _connection_gauge = self.middleware.metrics.connections.track();
        let _client_permit;
        if let ConnectionSource::UnresolvedProxy(proxy) = source {
            let header = self.clients.read_proxy_header(&mut stream, proxy);
            let Some(Some(proxied_source)) = self.stop.run_until_cancelled(header).await else {
                return;
            };
            source = proxied_source;
            if let (
                ConnectionSource::Client(address) | ConnectionSource::UnresolvedProxy(address),
                Some(_),
            ) = (source, &tls)
            {
                let Some(permit) = self.clients.admit_connection(address) else {
                    return;
                };
                _client_permit = permit;
            }
        }
        match tls {
            Some(tls) => self.serve_https(stream, source, tls).await,
            None => self.serve_plain(stream, source).await,
        }
    }

    async fn serve_https(
        &self,
        stream: TcpStream,
        source: ConnectionSource,
        tls: Arc<ServerConfig>,
    ) {
        let handshake = async {
            let stream =
                WriteTimeoutStream::new(stream, self.middleware.limits.write_stall_timeout())?;
            let hello = LazyConfigAcceptor::new(server::Acceptor::default(), stream).await?;
            let finishing_handshake = {
                // `into_stream` computes keys and signatures, so only this step needs a permit. A
                // client that sends nothing before or after it delays no other handshake.
                let _permit = self
                    .handshake_permits
                    .acquire()
                    .await
                    .expect("the semaphore is never closed");
                hello.into_stream(tls)
            };
            finishing_handshake.await
        };
        let result = tokio::select! {
            result = tokio::time::timeout(self.middleware.limits.handshake_timeout(), handshake) => result,
            () = self.stop.cancelled() => return,
        };
        let stream = match result {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                log::debug!(error:%; "a TLS handshake failed");
                return self
                    .middleware
                    .metrics
                    .refused
                    .with_labels(&["handshake"])
                    .add(1);
            }
            Err(_) => {
                return self
                    .middleware
                    .metrics
                    .refused
                    .with_labels(&["handshake_timeout"])
                    .add(1);
            }
        };
        // The protocol that TLS has negotiated. Guessing it from the first bytes would let a silent
        // client stall here.
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        self.serve_connection(Box::new(stream), source, is_http2)
            .await;
    }

    async fn serve_plain(&self, stream: TcpStream, source: ConnectionSource) {
        if let Ok(stream) =
            WriteTimeoutStream::new(stream, self.middleware.limits.write_stall_timeout())
        {
            self.serve_connection(Box::new(stream), source, false).await;
        }
    }

    /// Serves a connection, and closes an HTTP/2 connection with our own GOAWAY if `drive_connection` asks for it.
    async fn serve_connection(
        &self,
        stream: Box<dyn ConnectionIo>,
        source: ConnectionSource,
        is_http2: bool,
    ) {
        if !is_http2 {
            self.drive_connection(stream, source, None).await;
            return;
        }
        let (stream, goaway) = goaway::track_streams(stream);
        if !self
            .drive_connection(Box::new(stream), source, Some(&goaway))
            .await
        {
            return;
        }
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(SHUTDOWN_LINGER_TIMEOUT).await;
        };
        tokio::select! {
            _ = tokio::time::timeout(GOAWAY_LINGER_TIMEOUT, goaway.send()) => {}
            () = stopped => {}
            () = self.abort.cancelled() => {}
        }
    }

    /// Serves a connection until it ends. Returns true if it is an HTTP/2 connection (`goaway`)
    /// that should now get GOAWAY from us.
    async fn drive_connection(
        &self,
        stream: Box<dyn ConnectionIo>,
        source: ConnectionSource,
        goaway: Option<&GoawaySender<Box<dyn ConnectionIo>>>,
    ) -> bool {
        let is_http2 = goaway.is_some();
        let client_handles_goaway = Arc::new(AtomicBool::new(true));
        let request_counts = Arc::new(ConnectionRequestCounts::default());
        let pending_streams = is_http2.then(PendingHttp2Streams::default);
        let stream: Box<dyn ConnectionIo> = match &pending_streams {
            Some(pending_streams) => {
                Box::new(ExpectContinueSocket::new(stream, pending_streams.clone()))
            }
            None => stream,
        };
        let handler = ConnectionRequestHandler {
            source,
            is_http2,
            pending_streams,
            client_handles_goaway: client_handles_goaway.clone(),
            clients: self.clients.clone(),
            middleware: self.middleware.clone(),
            request_counts: request_counts.clone(),
            draining: self.draining.clone(),
        };
        let service = service_fn(move |request| handler.handle(request));
        let builder = self.connection_builder.clone();
        let builder = if is_http2 {
            builder.http2_only()
        } else {
            builder.http1_only()
        };
        let limits = &self.middleware.limits;
        let header_timeout = (!is_http2).then(|| limits.header_timeout());
        let stream = RequestHeadTimeoutStream::new(stream, request_counts.clone(), header_timeout);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));

        // These are polled for every event of a stream. That takes a token's lock, which all connections would share.
        let mut stop = pin!(self.stop.child_token().cancelled_owned());
        let mut abort = pin!(self.abort.child_token().cancelled_owned());
        let mut is_stopping = false;

        // How many requests had been served when the connection was last found idle.
        let mut requests_at_idle = None;
        let mut idle_timer = pin!(tokio::time::sleep(limits.idle_timeout()));

        // The remaining variables are for HTTP/2. While `is_closing`, the connection gets GOAWAY once it has had no
        // request for `idle_before_goaway`. hyper can also send GOAWAY itself, but then the client may lose requests
        // (see `goaway`): this is done at once for clients that handle it well, and as a last resort for those that are
        // always busy.
        let mut draining = self.draining.clone();
        // The drain may have begun before this connection.
        draining.mark_changed();
        let mut is_closing = false;
        let mut idle_before_goaway = IDLE_TIME_BEFORE_GOAWAY;
        let mut was_quiet = false;
        let mut quiet_timer = pin!(tokio::time::sleep(IDLE_TIME_BEFORE_GOAWAY));
        let mut busy_timer = pin!(tokio::time::sleep(BUSY_CLIENT_GOAWAY_DELAY));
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
                    let is_quiet = goaway.is_some_and(|goaway| goaway.is_quiet() && (is_stopping || goaway.has_seen_request()));
                    if is_quiet && !was_quiet {
                        quiet_timer.as_mut().reset(Instant::now() + idle_before_goaway);
                    }
                    was_quiet = is_quiet;
                    if is_quiet { quiet_timer.as_mut().poll(cx) } else { Poll::Pending }
                }), if is_closing => return true,
                Ok(()) = draining.changed(), if is_http2 && !is_stopping => {
                    is_closing = *draining.borrow_and_update();
                    busy_timer.as_mut().reset(Instant::now() + BUSY_CLIENT_GOAWAY_DELAY);
                    let is_goaway_safe = client_handles_goaway.load(Relaxed) && goaway.is_some_and(GoawaySender::has_seen_request);
                    if is_closing && is_goaway_safe && !hyper_sent_goaway {
                        hyper_sent_goaway = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    is_closing = is_http2;
                    idle_before_goaway = SHORT_IDLE_TIME_BEFORE_GOAWAY;
                    was_quiet = false;
                    if is_http2 {
                        // New requests are accepted for half of the time. The other half is for
                        // answers that still run.
                        busy_timer.as_mut().reset(Instant::now() + limits.shutdown_timeout() / 2);
                    } else {
                        connection.as_mut().graceful_shutdown();
                    }
                }
                () = &mut busy_timer, if is_closing && !hyper_sent_goaway => {
                    if idle_before_goaway == IDLE_TIME_BEFORE_GOAWAY {
                        idle_before_goaway = SHORT_IDLE_TIME_BEFORE_GOAWAY;
                        was_quiet = false;
                        busy_timer.as_mut().reset(Instant::now() + BUSY_CLIENT_GOAWAY_DELAY);
                    } else {
                        hyper_sent_goaway = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
                () = &mut abort => return false,
                () = &mut idle_timer, if !is_stopping => {
                    // Closes a connection that was already idle the last time, if no request has
                    // come since.
                    let requests_at_previous_idle = std::mem::replace(&mut requests_at_idle, request_counts.count_if_idle());
                    if requests_at_idle.is_some() && requests_at_idle == requests_at_previous_idle {
                        if is_http2 {
                            return true;
                        }
                        is_stopping = true;
                        connection.as_mut().graceful_shutdown();
                    }
                    idle_timer.as_mut().reset(Instant::now() + limits.idle_timeout());
                }
            }
        }
    }
}

/// Passes the requests of one connection to the middleware.
struct ConnectionRequestHandler {
    source: ConnectionSource,
    is_http2: bool,
    pending_streams: Option<PendingHttp2Streams>,
    /// Cleared by the first request from a client that loses answers after GOAWAY.
    client_handles_goaway: Arc<AtomicBool>,
    clients: Arc<ClientConnectionLimiter>,
    middleware: Arc<RequestMiddleware>,
    request_counts: Arc<ConnectionRequestCounts>,
    draining: watch::Receiver<bool>,
}

impl ConnectionRequestHandler {
    /// Admits and counts a request at once, before the returned future is polled.
    fn handle(
        &self,
        mut request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<RunningRequestResponseBody>, Infallible>> + use<>
    {
        if let Some(pending_streams) = &self.pending_streams {
            pending_streams.on_request_delivered(request.headers());
        }
        paths::canonicalize(request.uri_mut());
        if self.is_http2 && !handles_goaway(request.headers()) {
            self.client_handles_goaway.store(false, Relaxed);
        }
        let (client_address, client_permit) =
            match self.clients.admit_request(self.source, &request) {
                Ok((address, client_permit)) => (Ok(address), client_permit),
                Err(refusal) => (Err(refusal), None),
            };

        let middleware = self.middleware.clone();
        let running_request = RunningRequestGuard::new(&self.request_counts);
        let draining = self.draining.clone();
        let is_http2 = self.is_http2;
        async move {
            let mut response = middleware.handle_request(request, client_address).await;
            if !is_http2 && *draining.borrow() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response.map(|body| RunningRequestResponseBody {
                body,
                _running_request: running_request,
                _client_permit: client_permit,
            }))
        }
    }
}

/// Whether a client finishes reading its answers after GOAWAY.
fn handles_goaway(headers: &HeaderMap) -> bool {
    let user_agent = headers
        .get(header::USER_AGENT)
        .and_then(|user_agent| user_agent.to_str().ok())
        .unwrap_or_default();
    GOAWAY_SAFE_USER_AGENTS
        .iter()
        .any(|known| user_agent.starts_with(known))
}

fn connection_builder(limits: &ApiLimits) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        // `RequestHeadTimeoutStream` does this.
        .header_read_timeout(None)
        .max_buf_size(limits.header_bytes);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.http2_streams)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        // Has room for the windows of all streams, so that unread bodies do not block the one that
        // is being read.
        .initial_connection_window_size(
            limits
                .http2_streams
                .saturating_mul(HTTP2_STREAM_WINDOW_BYTES)
                .min(MAX_HTTP2_WINDOW_BYTES),
        )
        .max_header_list_size(limits.header_bytes as u32);
    builder
}

/// Any kind of connection. With a single type for all of them, hyper is compiled only once.
trait ConnectionIo: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ConnectionIo for S {}

/// The body of a response, which keeps its connection from counting as idle.
struct RunningRequestResponseBody {
    body: Body,
    _running_request: RunningRequestGuard,
    /// Counts a forwarded request for its client.
    _client_permit: Option<Permit<IpAddr>>,
}

impl HttpBody for RunningRequestResponseBody {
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
struct WriteTimeoutStream {
    stream: TcpStream,
    write_stall_timeout: Duration,
    /// Set while a write is blocked.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl WriteTimeoutStream {
    fn new(stream: TcpStream, write_stall_timeout: Duration) -> std::io::Result<Self> {
        // Events are small. Nagle's algorithm would hold them back until earlier ones are
        // acknowledged.
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true)?;
        setsockopt(&stream, sockopt::TcpKeepIdle, &TCP_KEEPALIVE_IDLE_S)?;
        setsockopt(&stream, sockopt::TcpKeepInterval, &TCP_KEEPALIVE_INTERVAL_S)?;
        setsockopt(&stream, sockopt::TcpKeepCount, &TCP_KEEPALIVE_PROBES)?;
        Ok(Self {
            stream,
            write_stall_timeout,
            deadline: None,
        })
    }

    /// Passes on the result of a write, or fails if writes have been blocked for `write_stall_timeout`.
    fn apply_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<std::io::Result<T>>,
    ) -> Poll<std::io::Result<T>> {
        if written.is_ready() {
            self.deadline = None;
            return written;
        }
        let write_stall_timeout = self.write_stall_timeout;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(write_stall_timeout)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(std::io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for WriteTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for WriteTimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.apply_timeout(cx, written)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.apply_timeout(cx, written)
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
