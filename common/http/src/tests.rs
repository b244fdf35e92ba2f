//! Tests the client against scripted servers on loopback.

use std::io::Read;
use std::sync::Mutex;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_common::id::ClusterId;
use izar_common::tls::{MinTlsVersion, https_server_config, pki};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::blocking::CallTimeout;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
const HALF: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nok";
const LONG: Duration = Duration::from_secs(180);
const SHORT: Duration = Duration::from_millis(200);

/// Gives its answers in order on each connection, and then closes it.
#[derive(Clone, Default)]
struct Mock {
    address: String,
    /// The head of each request, with the number of its connection.
    requests: Arc<Mutex<Vec<(usize, String)>>>,
    closed: Arc<tokio::sync::Notify>,
}

impl Mock {
    fn start(answers: &'static [&str], tls: Option<TlsAcceptor>) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let mock = Self {
            address: listener.local_addr().unwrap().to_string(),
            ..Self::default()
        };
        let server = mock.clone();
        HTTP_CLIENT_RUNTIME.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            for number in 0..usize::MAX {
                let mut stream: Box<dyn ConnectionStream> =
                    Box::new(listener.accept().await.unwrap().0);
                if let Some(tls) = &tls {
                    let Ok(encrypted) = tls.accept(stream).await else {
                        continue;
                    };
                    stream = Box::new(encrypted);
                }
                tokio::spawn(server.clone().serve(stream, number, answers));
            }
        });
        mock
    }

    async fn serve(
        self,
        mut stream: Box<dyn ConnectionStream>,
        number: usize,
        answers: &'static [&'static str],
    ) {
        for answer in answers {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                match stream.read_u8().await {
                    Ok(byte) => head.push(byte.into()),
                    Err(_) => return self.closed.notify_one(),
                }
            }
            self.requests.lock().unwrap().push((number, head));
            stream.write_all(answer.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }
        // Waits until the client has noticed, unless closing is what ends the last answer.
        if answers.last() == Some(&OK) {
            let _ = stream.shutdown().await;
            let _ = stream.read_u8().await;
            self.closed.notify_one();
        }
    }

    fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    fn head(&self, index: usize) -> String {
        self.requests.lock().unwrap()[index].1.clone()
    }

    fn connections(&self) -> Vec<usize> {
        let requests = self.requests.lock().unwrap();
        requests.iter().map(|(number, _)| *number).collect()
    }

    async fn until_closed(&self) {
        let closed = tokio::time::timeout(LONG, self.closed.notified());
        closed.await.unwrap();
    }
}

fn client(route: ConnectionRoute) -> HttpClient {
    HttpClient::pooled(ClientConnector::new(route, None))
}

fn request(url: &str) -> Request<RequestBody> {
    Request::get(url).body(RequestBody::default()).unwrap()
}

/// The text of the answer, or of the error.
fn get(client: &HttpClient, url: &str) -> String {
    get_within(client, url, CallTimeout::Stall(LONG))
}

fn get_within(client: &HttpClient, url: &str, timeout: CallTimeout) -> String {
    let mut text = String::new();
    let read = blocking::send(client, request(url), timeout)
        .and_then(|response| Ok(response.into_body().read_to_string(&mut text)?));
    read.map_or_else(|error| format!("{error:#}"), |_| text)
}

#[test]
fn only_a_pool_reuses_connections_and_they_outlive_the_callers_runtime() {
    let connector = ClientConnector::new(ConnectionRoute::Direct, None);
    for (client, reuses) in [
        (HttpClient::pooled(connector.clone()), true),
        (HttpClient::unpooled(connector), false),
    ] {
        let mock = Mock::start(&[OK; 20], None);
        for _ in 0..10 {
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            runtime.unwrap().block_on(async {
                let response = client.send(request(&mock.url())).await.unwrap();
                assert_eq!(read_body(response.into_body(), 2).await.unwrap(), "ok");
            });
        }
        let distinct = std::collections::BTreeSet::from_iter(mock.connections());
        assert_eq!(distinct.len() < 10, reuses);
    }
}

#[tokio::test]
async fn a_connection_that_the_server_has_closed_is_replaced() {
    let mock = Mock::start(&[OK], None);
    let client = client(ConnectionRoute::Direct);
    assert_eq!(get(&client, &mock.url()), "ok");
    mock.until_closed().await;
    assert_eq!(get(&client, &mock.url()), "ok");
}

#[test]
fn a_request_that_was_sent_is_not_repeated() {
    let mock = Mock::start(&[OK, ""], None);
    let client = client(ConnectionRoute::Direct);
    let failed = (1..100).find(|_| get(&client, &mock.url()) != "ok");
    assert_eq!(failed, Some(mock.connections().len()));
}

#[test]
fn a_redirect_is_not_followed() {
    let mock = Mock::start(&["HTTP/1.1 302 Found\r\nlocation: /b\r\n\r\nmoved"], None);
    assert_eq!(get(&client(ConnectionRoute::Direct), &mock.url()), "moved");
    assert_eq!(mock.connections(), [0]);
}

#[test]
fn only_the_named_ca_is_trusted() {
    let [ours, other] = [(); 2].map(|()| {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &ClusterId::new("test").unwrap()).unwrap();
        dir
    });
    let dir = ours.path();
    pki::issue_server(dir, "api", &["127.0.0.1".to_owned()], dir).unwrap();
    let tls = https_server_config(&dir.join("api.pem"), &dir.join("api.key")).unwrap();
    let mock = Mock::start(&["HTTP/1.0 200 OK\r\n\r\nok"], Some(tls.into()));
    let url = format!("https://{}/secret", mock.address);

    for (dir, expected) in [(&ours, "ok"), (&other, "io: invalid peer certificate")] {
        let ca = dir.path().join("ca.pem");
        let mut ca_bundle = CaBundle::default();
        ca_bundle.add(&std::fs::read(&ca).unwrap()).unwrap();
        for tls in [
            ClientTls::new(&ca, MinTlsVersion::Tls13).unwrap(),
            ClientTls::for_web(ca_bundle),
        ] {
            let client =
                HttpClient::pooled(ClientConnector::new(ConnectionRoute::Direct, Some(tls)));
            let text = get(&client, &url);
            assert!(text.starts_with(expected), "{text}");
        }
    }
    let without_ca = client(ConnectionRoute::Direct);
    let error = HTTP_CLIENT_RUNTIME.block_on(without_ca.send(request(&url)));
    assert!(matches!(error, Err(Error::Tls(..))), "{error:?}");
}

#[tokio::test]
async fn a_stalled_answer_times_out_and_its_connection_closes() {
    for answers in [&["", OK], &[HALF, OK]] {
        let mock = Mock::start(answers, None);
        let get = |timeout| get_within(&client(ConnectionRoute::Direct), &mock.url(), timeout);
        assert_eq!(get(CallTimeout::Stall(SHORT)), "timeout: per read");
        let deadline = CallTimeout::Deadline(Instant::now() + SHORT);
        assert_eq!(get(deadline), "timeout: global");
        mock.until_closed().await;
    }
}

#[tokio::test]
async fn a_body_that_is_too_long_or_cut_off_is_an_error() {
    let client = client(ConnectionRoute::Direct);
    let response = client.send(request(&Mock::start(&[OK], None).url())).await;
    let error = read_body(response.unwrap().into_body(), 1)
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "length limit exceeded");
    let text = get(&client, &Mock::start(&[HALF], None).url());
    assert!(text.contains("end of file"), "{text}");
}

#[tokio::test]
async fn an_error_names_the_step_but_not_the_path() {
    // The port is ours, but nothing listens on it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    let url = format!("http://{address}/secret");
    let client = client(ConnectionRoute::Direct);
    let error = anyhow::anyhow!(client.send(request(&url)).await.unwrap_err());
    let cause = "Connection refused (os error 111)";
    assert_eq!(
        format!("{error:#}"),
        format!("connect to {address}: {cause}")
    );
    assert_eq!(get(&client, &url), format!("io: {cause}"));

    let mock = Mock::start(&["SSH-2.0\r\n"], None);
    let error = client.send(request(&mock.url())).await.unwrap_err();
    assert!(matches!(error, Error::Exchange { is_not_http, .. } if is_not_http));
}

/// An object store's signature covers the path, and may need the bucket in the host's name.
#[test]
fn a_path_is_sent_unchanged_or_not_at_all() {
    let mock = Mock::start(&[OK], None);
    let host = mock.address.replace("127.0.0.1", "bucket.localhost");
    let client = client(ConnectionRoute::Direct);
    for path in ["a/../b", "a/%2E%2e", "./a", "a\\b"] {
        let text = get(&client, &format!("http://{host}/{path}"));
        assert!(text.contains("nothing was sent"), "{path}: {text}");
    }

    assert_eq!(get(&client, &format!("http://{host}/a..//%2F.?b=..")), "ok");
    let head = mock.head(0);
    assert!(head.starts_with("GET /a..//%2F.?b=.. HTTP/1.1"), "{head}");
    assert!(head.contains(&format!("host: {host}\r\n")), "{head}");
}

#[tokio::test]
async fn a_unix_socket_is_reached() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let client = client(ConnectionRoute::Socket(path.clone()));
    let send = || client.send(request("http://izar/"));
    assert!(matches!(send().await, Err(Error::Socket(_))));

    let listener = UnixListener::bind(path).unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        Mock::default().serve(Box::new(stream), 0, &[OK]).await;
    });
    assert_eq!(send().await.unwrap().status(), 200);
}

#[test]
fn passwords_move_from_urls_into_headers() {
    let basic = |credentials| format!("Basic {}\r\n", BASE64_STANDARD.encode(credentials));
    let mock = Mock::start(&[OK], None);
    let address = &mock.address;
    let proxy = HttpProxy::new(&format!("a:b%40@{address}")).unwrap();
    let url = format!("http://c:d%40%2F@{address}/");
    assert_eq!(get(&client(ConnectionRoute::Proxy(proxy)), &url), "ok");

    let head = mock.head(0);
    assert!(head.starts_with(&format!("GET {} ", mock.url())), "{head}");
    for line in [
        format!("\nproxy-authorization: {}", basic("a:b@")),
        format!("\nauthorization: {}", basic("c:d@/")),
    ] {
        assert!(head.contains(&line), "{head}");
    }
}

#[tokio::test]
async fn a_tunnel_gets_only_the_proxys_password_and_its_refusal_is_reported() {
    let mock = Mock::start(&["HTTP/1.1 407 No\r\n\r\n", OK], None);
    let address = &mock.address;
    let proxy = HttpProxy::new(address).unwrap().with_password("a", "b%40");
    let client = client(ConnectionRoute::Proxy(proxy));
    let url = format!("https://c:d@{address}/");
    let error = anyhow::anyhow!(client.send(request(&url)).await.unwrap_err());
    assert_eq!(
        format!("{error:#}"),
        format!("connect through the proxy {address}: tunnel error: proxy authorization required")
    );

    let head = mock.head(0);
    assert!(head.starts_with(&format!("CONNECT {address} ")), "{head}");
    assert!(head.contains(&BASE64_STANDARD.encode("a:b%40")), "{head}");
    assert_eq!(head.matches("Basic").count(), 1, "{head}");
}

#[tokio::test]
async fn a_silent_proxy_or_handshake_times_out() {
    // The kernel accepts connections, but nothing answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let proxy = ConnectionRoute::Proxy(HttpProxy::new(&address).unwrap());
    for (route, expected) in [
        (proxy, "through the proxy"),
        (ConnectionRoute::Direct, "did not answer within"),
    ] {
        let mut connector = ClientConnector::new(route, None);
        connector.timeout = SHORT;
        let request = request(&format!("https://{address}/"));
        let error = HttpClient::pooled(connector)
            .send(request)
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn the_environment_names_a_proxy_and_its_exceptions() {
    let proxy = HttpProxy::from_variables(|name| match name {
        "ALL_PROXY" => Some(String::new()),
        "https_proxy" => Some("first:1".into()),
        "HTTP_PROXY" => Some("second:2".into()),
        "no_proxy" => Some("Exact,.a,*.b,10.*,[::1], dot., 192.0.2.0/25,,fd00::/8,2.200".into()),
        _ => None,
    });
    let proxy = proxy.unwrap();
    assert_eq!(proxy.server.to_string(), "first:1");
    let serves = |host: &str| proxy.is_used_for(host);
    let direct = "exact x.exact exact. a x.a x.B x.dot 10.0.0.1 [::1] [0::1] 192.0.2.127 [fd00::7]";
    for host in direct.split(' ') {
        assert!(!serves(host), "{host}");
    }
    for host in "inexact exact.x dot.x 110.0.0.1 192.0.2.200 [fe00::7]".split(' ') {
        assert!(serves(host), "{host}");
    }
}
