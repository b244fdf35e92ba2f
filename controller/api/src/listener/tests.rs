//! A real listener on port 0 in front of a plain router, driven by raw bytes.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Router;
use axum::http::Response;
use axum::routing::post;
use izar_cluster::metrics::ControllerMetrics;
use izar_common::tls::{self, pki};
use izar_gateway::body;
use izar_gateway::response::count_refusal;
use izar_inference::memory;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::clients::client_network;
use super::*;
use crate::routes::{metric_label, with_fallbacks, write_error};

/// Time limit for every wait in these tests. It is short, so that none of the server's default time
/// limits can stand in for the one under test.
const PATIENCE: Duration = Duration::from_secs(10);

struct Server {
    address: SocketAddr,
    front: RequestMiddleware,
    acceptor: Arc<ConnectionAcceptor>,
    draining: watch::Sender<bool>,
    stop: CancellationToken,
}

fn front(limits: ApiLimits) -> RequestMiddleware {
    let limits = Arc::new(limits);
    let metrics = Arc::new(ControllerMetrics::default());
    let tasks = TaskTracker::new();
    let l = limits.clone();
    let m = metrics.clone();
    let echo = move |mut body: Body| {
        let limits = l.clone();
        let metrics = m.clone();
        async move {
            let _running = metrics.running_requests.track();
            match body::read_all(&mut body, &limits, memory::large_test_reservation(), None).await {
                Ok(bytes) => Response::new(Body::from(bytes)),
                Err(error) => {
                    count_refusal(&metrics, &error);
                    write_error(&error)
                }
            }
        }
    };
    RequestMiddleware {
        error_response: crate::routes::dialect_error_response,
        router: with_fallbacks(Router::new().route("/v1/models", post(echo))),
        metric_labels_for: metric_label,
        limits,
        metrics,
        tasks,
    }
}

async fn serve(limits: ApiLimits) -> Server {
    let middleware = front(limits);
    let stop = CancellationToken::new();
    let abort = CancellationToken::new();
    let draining = watch::Sender::new(false);
    let acceptor = ConnectionAcceptor::new(
        middleware.clone(),
        TrustedProxies::default(),
        draining.subscribe(),
        stop.clone(),
        abort,
    );
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(
        acceptor
            .clone()
            .accept_connections(HttpListener::plain(socket).unwrap().unwrap()),
    );
    Server {
        address,
        front: middleware,
        acceptor,
        draining,
        stop,
    }
}

impl Server {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends a request on a new connection and reads until the server closes it.
    async fn exchange(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        rest(&mut stream).await
    }
}

async fn rest(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut bytes))
        .await
        .expect("the server closes the connection in time");
    read.unwrap();
    String::from_utf8(bytes).unwrap()
}

/// Reads until `end` has arrived.
async fn until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while !text.contains(end) {
        let read = tokio::time::timeout(PATIENCE, stream.read(&mut buffer))
            .await
            .expect("an answer comes in time");
        let count = read.unwrap();
        assert!(count > 0, "the server closed after {text:?}");
        text.push_str(std::str::from_utf8(&buffer[..count]).unwrap());
    }
    text
}

fn request(method: &str, path: &str, head: &str, body: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{head}\r\n{body}")
}

#[tokio::test]
async fn every_response_has_a_request_id_and_errors_have_openais_format() {
    let server = serve(ApiLimits::default()).await;
    let check = |answer: &str, status: &str, words: &str| {
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
        assert!(answer.contains("x-request-id: turn_"), "{answer}");
        assert!(answer.contains(words), "{answer}");
    };
    let answer = server
        .exchange(&request(
            "POST",
            "/v1/models",
            "content-length: 2\r\n",
            "hi",
        ))
        .await;
    check(&answer, "200", "\r\n\r\nhi");
    check(
        &server.exchange(&request("GET", "/nowhere", "", "")).await,
        "404",
        r#""code":"unknown_url""#,
    );
    check(
        &server
            .exchange(&request("DELETE", "/v1/models", "", ""))
            .await,
        "405",
        r#""code":"method_not_supported""#,
    );
    assert_eq!(
        server
            .front
            .metrics
            .requests
            .with_labels(&["openai", "/v1/models", "405"])
            .get(),
        1
    );
}

#[tokio::test]
async fn a_body_over_the_limit_is_refused_before_it_is_read() {
    let server = serve(ApiLimits {
        body_bytes: 10,
        ..ApiLimits::default()
    })
    .await;
    let mut stream = server.connect().await;
    let head = request("POST", "/v1/models", "content-length: 1000000000\r\n", "");
    stream.write_all(head.as_bytes()).await.unwrap();
    let answer = until(&mut stream, "body_too_large").await;
    assert!(
        answer.starts_with("HTTP/1.1 413") && answer.contains("x-request-id: turn_"),
        "{answer}"
    );
}

/// Sends a request and reads its answer, which must leave the connection open.
async fn request_on(stream: &mut TcpStream, request: &str, end: &str) {
    stream.write_all(request.as_bytes()).await.unwrap();
    let answer = until(stream, end).await;
    assert!(!answer.contains("connection: close"), "{answer}");
}

#[tokio::test]
async fn a_small_unread_body_does_not_close_the_connection() {
    let server = serve(ApiLimits {
        body_bytes: 10,
        ..ApiLimits::default()
    })
    .await;
    let mut stream = server.connect().await;
    let long = "x".repeat(60_000);
    for (line, end) in [
        ("POST /nowhere", "unknown_url"),
        ("GET /v1/models", "not_supported"),
        ("POST /v1/models", "too_large"),
    ] {
        let whole = format!("{line} HTTP/1.1\r\nhost: x\r\ncontent-length: 60000\r\n\r\n{long}");
        request_on(&mut stream, &whole, end).await;
        let chunked = format!(
            "{line} HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\nea60\r\n{long}\r\n0\r\n\r\n"
        );
        request_on(&mut stream, &chunked, end).await;
    }
    request_on(
        &mut stream,
        "POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi",
        "hi",
    )
    .await;
}

#[tokio::test]
async fn a_large_or_late_unread_body_closes_the_connection_after_the_response() {
    let server = serve(ApiLimits {
        body_bytes: 10,
        ..ApiLimits::default()
    })
    .await;
    let late = "POST /nowhere HTTP/1.1\r\nhost: x\r\ncontent-length: 50\r\n\r\nx";
    let waiting =
        "POST /nowhere HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 5\r\n\r\n";
    let large = format!(
        "POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n{}",
        "x".repeat(9_000_000)
    );
    for (request, status) in [(late, "404"), (waiting, "404"), (&large, "413")] {
        let answer = server.exchange(request).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}"))
                && answer.contains("connection: close"),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn a_chunked_body_is_refused_as_soon_as_it_is_too_large() {
    let server = serve(ApiLimits {
        body_bytes: 10,
        ..ApiLimits::default()
    })
    .await;
    let mut stream = server.connect().await;
    let head = request(
        "POST",
        "/v1/models",
        "transfer-encoding: chunked\r\n",
        "8\r\n12345678\r\n8\r\n12345678\r\n",
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let answer = until(&mut stream, "body_too_large").await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    assert_eq!(
        server
            .front
            .metrics
            .refused
            .with_labels(&["body_too_large"])
            .get(),
        1
    );
}

#[tokio::test]
async fn a_slow_head_closes_the_connection() {
    let server = serve(ApiLimits {
        header_ms: 30,
        ..ApiLimits::default()
    })
    .await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"POST /v1/models HTTP/1.1\r\nhost:")
        .await
        .unwrap();
    let answer = rest(&mut stream).await;
    assert!(!answer.contains("200"), "{answer}");
}

#[tokio::test]
async fn a_connection_without_a_request_is_closed() {
    let server = serve(ApiLimits {
        header_ms: 30,
        ..ApiLimits::default()
    })
    .await;
    assert_eq!(rest(&mut server.connect().await).await, "");
}

#[tokio::test]
async fn an_idle_connection_outlives_the_time_limit_for_a_head() {
    let server = serve(ApiLimits {
        header_ms: 500,
        idle_ms: 2000,
        ..ApiLimits::default()
    })
    .await;
    let question = "POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi";
    let mut stream = server.connect().await;
    // Each pause exceeds the limit for a head, and together they exceed the idle limit.
    for _ in 0..3 {
        request_on(&mut stream, question, "hi").await;
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
    // The server's idle time begins before the client has read the answer.
    let began = Instant::now();
    request_on(&mut stream, question, "hi").await;
    assert_eq!(rest(&mut stream).await, "");
    assert!(
        began.elapsed() >= Duration::from_millis(2000),
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn the_time_limit_for_a_head_applies_to_later_requests() {
    let server = serve(ApiLimits {
        header_ms: 500,
        // Longer than the test waits, so only the other limit can close the connection.
        idle_ms: 600_000,
        ..ApiLimits::default()
    })
    .await;
    let question = "POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi";
    let mut stream = server.connect().await;
    request_on(&mut stream, question, "hi").await;
    stream.write_all(b"POST /v1").await.unwrap();
    assert_eq!(rest(&mut stream).await, "");
}

#[tokio::test]
async fn a_slow_body_gets_status_408() {
    let server = serve(ApiLimits {
        body_ms: 30,
        ..ApiLimits::default()
    })
    .await;
    let mut stream = server.connect().await;
    stream
        .write_all(request("POST", "/v1/models", "content-length: 5\r\n", "h").as_bytes())
        .await
        .unwrap();
    let answer = until(&mut stream, "body_too_slow").await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
}

#[tokio::test]
async fn a_large_head_is_refused() {
    let server = serve(ApiLimits {
        header_bytes: 8192,
        ..ApiLimits::default()
    })
    .await;
    let answer = server
        .exchange(&request(
            "POST",
            "/v1/models",
            &format!("x-long: {}\r\n", "y".repeat(9000)),
            "",
        ))
        .await;
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test]
async fn a_connection_over_the_limit_is_closed_at_once_and_counted() {
    let server = serve(ApiLimits {
        connections: 1,
        ..ApiLimits::default()
    })
    .await;
    let mut first = server.connect().await;
    first
        .write_all(b"POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi")
        .await
        .unwrap();
    until(&mut first, "hi").await;
    assert_eq!(rest(&mut server.connect().await).await, "");
    assert_eq!(
        server
            .front
            .metrics
            .refused
            .with_labels(&["connections"])
            .get(),
        1
    );
    assert_eq!(server.front.metrics.connections.get(), 1);
}

#[tokio::test]
async fn stopping_closes_idle_connections_and_lets_running_requests_finish() {
    let server = serve(ApiLimits::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(b"POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi")
        .await
        .unwrap();
    until(&mut idle, "hi").await;
    let mut running = server.connect().await;
    running
        .write_all(b"POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nh")
        .await
        .unwrap();
    let began = Instant::now();
    while server.front.metrics.running_requests.get() < 1 {
        assert!(began.elapsed() < PATIENCE, "the request never started");
        tokio::task::yield_now().await;
    }
    server.stop.cancel();
    assert_eq!(rest(&mut idle).await, "");
    running.write_all(b"i").await.unwrap();
    assert!(rest(&mut running).await.ends_with("hi"));
    tokio::time::timeout(PATIENCE, server.acceptor.wait_for_connections())
        .await
        .expect("every connection has ended");
}

#[tokio::test]
async fn a_draining_server_still_answers_and_closes_each_connection_after_its_next_response() {
    let server = serve(ApiLimits::default()).await;
    let question = b"POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi";
    let mut held = server.connect().await;
    let mut kept = server.connect().await;
    for stream in [&mut held, &mut kept] {
        stream.write_all(question).await.unwrap();
        let answer = until(stream, "hi").await;
        assert!(!answer.contains("connection: close"), "{answer}");
    }
    server.draining.send_replace(true);
    held.write_all(question).await.unwrap();
    let answer = rest(&mut held).await;
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.contains("connection: close"),
        "{answer}"
    );
    let answer = server
        .exchange("POST /v1/models HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi")
        .await;
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.ends_with("hi"),
        "a new connection is served, too: {answer}"
    );
    server.draining.send_replace(false);
    kept.write_all(question).await.unwrap();
    assert!(
        !until(&mut kept, "hi").await.contains("connection: close"),
        "after the drain, connections stay open"
    );
}

/// An HTTP/2 client that writes its frames by hand.
struct Http2(tokio::io::DuplexStream);

impl Http2 {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const GO_AWAY: u8 = 7;
    const WINDOW_UPDATE: u8 = 8;
    const END_STREAM: u8 = 1;

    /// Sends the preface and empty settings on a new connection.
    async fn connect(server: &Server) -> (Self, tokio::task::JoinHandle<()>) {
        let (mut ours, theirs) = tokio::io::duplex(1 << 16);
        let acceptor = server.acceptor.clone();
        let serving = tokio::spawn(async move {
            acceptor
                .serve_connection(
                    Box::new(theirs),
                    ConnectionSource::Client([127, 0, 0, 1].into()),
                    true,
                )
                .await
        });
        ours.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
            .await
            .unwrap();
        (Self(ours), serving)
    }

    /// Sends the head of a request without its body.
    async fn begin_request(&mut self, stream: u8, agent: &str) {
        const END_HEADERS: u8 = 4;
        // HPACK: POST and http from the static table, then the path, the authority and the user
        // agent as literals.
        let head = [
            &[0x83, 0x86, 0x44, 10][..],
            b"/v1/models",
            &[0x41, 1],
            b"x",
            &[0x7a, agent.len() as u8],
        ]
        .concat();
        self.send(
            Self::HEADERS,
            END_HEADERS,
            stream,
            &[&head, agent.as_bytes()].concat(),
        )
        .await;
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
        let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        self.0.write_all(&[&head, payload].concat()).await.unwrap();
    }

    /// The type, flags, stream and payload of the next frame.
    async fn frame(&mut self) -> (u8, u8, u8, Vec<u8>) {
        let mut head = [0; 9];
        let read = tokio::time::timeout(PATIENCE, self.0.read_exact(&mut head)).await;
        read.expect("a frame comes in time").unwrap();
        let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        self.0.read_exact(&mut payload).await.unwrap();
        (head[3], head[4], head[8], payload)
    }

    /// The next frame that is not about flow control or settings.
    async fn next(&mut self) -> (u8, u8, u8, Vec<u8>) {
        loop {
            let frame = self.frame().await;
            if [Self::DATA, Self::HEADERS, Self::GO_AWAY].contains(&frame.0) {
                return frame;
            }
        }
    }

    /// Reads to the end of the response on a stream.
    async fn answer(&mut self, stream: u8) {
        loop {
            let (kind, flags, of, payload) = self.next().await;
            assert_ne!(kind, Self::GO_AWAY, "a request is running: {payload:?}");
            if of == stream && flags & Self::END_STREAM != 0 {
                return;
            }
        }
    }
}

#[tokio::test]
async fn unread_http2_bodies_do_not_block_the_one_that_is_being_read() {
    let server = serve(ApiLimits::default()).await;
    let (mut client, _serving) = Http2::connect(&server).await;
    let number = |bytes: &[u8]| {
        bytes
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    };
    // The windows that the protocol starts with.
    let mut stream_window = 65_535;
    let mut connection_window = 65_535;
    while connection_window == 65_535 {
        match client.frame().await {
            (Http2::SETTINGS, _, _, settings) => {
                let window = settings.chunks(6).find(|setting| setting[..2] == [0, 4]);
                stream_window = window.map_or(stream_window, |window| number(&window[2..]));
            }
            (Http2::WINDOW_UPDATE, _, 0, more) => connection_window += number(&more),
            _ => {}
        }
    }
    let streams = u64::from(server.front.limits.http2_streams);
    assert!(
        connection_window >= streams * stream_window,
        "{connection_window} for {streams} streams of {stream_window}"
    );
}

#[tokio::test]
async fn an_http2_connection_gets_goaway_only_when_its_client_cannot_lose_a_request() {
    const PYTHON: &str = "python-httpx/0.29.0";
    let server = serve(ApiLimits::default()).await;
    let (mut client, serving) = Http2::connect(&server).await;
    client.begin_request(1, PYTHON).await;
    server.draining.send_replace(true);
    // Another request on the same connection is served, while the first one runs.
    client.begin_request(3, PYTHON).await;
    client.send(Http2::DATA, Http2::END_STREAM, 3, b"hi").await;
    client.answer(3).await;
    client.send(Http2::DATA, Http2::END_STREAM, 1, b"hi").await;
    client.answer(1).await;
    let ended = Instant::now();
    let (kind, _, _, payload) = client.next().await;
    assert_eq!(
        (kind, &payload[..]),
        (Http2::GO_AWAY, &[0, 0, 0, 3, 0, 0, 0, 0][..]),
        "it names the last request"
    );
    assert!(
        ended.elapsed() >= IDLE_TIME_BEFORE_GOAWAY,
        "the client may still send more requests"
    );
    // A request that crosses with GOAWAY must not reset the connection before the client has read
    // GOAWAY.
    client.begin_request(5, PYTHON).await;
    assert!(!serving.is_finished());
    drop(client);
    tokio::time::timeout(PATIENCE, serving)
        .await
        .expect("the connection ends")
        .unwrap();
}

#[tokio::test]
async fn a_client_that_handles_goaway_well_gets_it_as_soon_as_the_drain_begins() {
    let server = serve(ApiLimits::default()).await;
    let (mut client, _serving) = Http2::connect(&server).await;
    client.begin_request(1, "Go-http-client/2.0").await;
    client.send(Http2::DATA, 0, 1, b"h").await;
    while server.front.metrics.running_requests.get() < 1 {
        tokio::task::yield_now().await;
    }
    server.draining.send_replace(true);
    assert_eq!(client.next().await.0, Http2::GO_AWAY);
    client.send(Http2::DATA, Http2::END_STREAM, 1, b"i").await;
    let mut answer = Vec::new();
    while !answer.ends_with(b"hi") {
        answer.extend(client.next().await.3);
    }
}

#[tokio::test]
async fn a_plaintext_listener_is_refused_on_an_address_that_other_machines_can_reach() {
    let socket = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    assert_eq!(
        HttpListener::plain(socket).unwrap().err(),
        Some(NotLoopbackError(address))
    );
}

#[tokio::test]
async fn silent_clients_delay_no_handshake_and_one_address_cannot_take_all_connections() {
    let limits = ApiLimits {
        handshakes: 1,
        handshake_ms: 600_000,
        connections_per_address: 41,
        ..ApiLimits::default()
    };
    let server = serve(limits).await;
    let dir = tempfile::tempdir().unwrap();
    pki::init(dir.path(), &"dev".parse().unwrap()).unwrap();
    pki::issue_server(dir.path(), "api", &["127.0.0.1".to_owned()], dir.path()).unwrap();
    let file = |name: &str| dir.path().join(name);
    let config = tls::https_server_config(&file("api.pem"), &file("api.key")).unwrap();
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(
        server
            .acceptor
            .clone()
            .accept_connections(HttpListener::https(socket, config)),
    );

    let client = tls::https_client_config(&file("ca.pem")).unwrap();
    let name = ServerName::from(address.ip());
    let mut hello = Vec::new();
    ClientConnection::new(client.clone(), name.clone())
        .unwrap()
        .write_tls(&mut hello)
        .unwrap();
    let mut silent = Vec::new();
    // These clients send nothing, half of a ClientHello, or a whole one with nothing after it.
    for bytes in [0, hello.len() / 2, hello.len(), hello.len()].repeat(10) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&hello[..bytes]).await.unwrap();
        silent.push(stream);
    }
    let stream = TcpStream::connect(address).await.unwrap();
    let handshake = TlsConnector::from(client).connect(name, stream);
    let mut stream = tokio::time::timeout(PATIENCE, handshake)
        .await
        .expect("it does not wait until the silent clients time out")
        .unwrap();
    stream
        .write_all(request("POST", "/v1/models", "content-length: 2\r\n", "hi").as_bytes())
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("hi"), "{answer}");

    let connections = || server.front.metrics.connections.get();
    while connections() > 40 {
        tokio::task::yield_now().await;
    }
    let _last = TcpStream::connect(address).await.unwrap();
    assert_eq!(
        rest(&mut TcpStream::connect(address).await.unwrap()).await,
        "",
        "the address is at its limit"
    );
    assert_eq!(
        server.front.metrics.refused.with_labels(&["address"]).get(),
        1
    );
    assert!(
        server.connect().await.write_all(b"x").await.is_ok(),
        "the plaintext listener has no limit per address"
    );
}

#[test]
fn ipv6_addresses_count_by_their_64_bit_network() {
    let of = |address: &str| client_network(address.parse().unwrap()).to_string();
    assert_eq!(
        (
            of("2001:db8:1:2:3::4").as_str(),
            of("::ffff:192.0.2.7").as_str()
        ),
        ("2001:db8:1:2::", "192.0.2.7")
    );
}
