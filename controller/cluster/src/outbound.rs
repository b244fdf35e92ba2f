//! The rules for calling services that operators configure: an OIDC provider, webhooks, a trace collector.
//!
//! Calls block, so callers use a thread for them. Each call has a time limit. Calls are seconds or
//! hours apart, so each has its own connection.

use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hyper::{Request, Response, Uri};
use izar_http::blocking::{self, BlockingBodyReader, CallTimeout};
use izar_http::{CaBundle, ClientConnector, ClientTls, ConnectionRoute, HttpProxy, RequestBody};
use url::Url;

/// The largest response body that is read.
const MAX_OUTBOUND_CALL_RESPONSE_BYTES: u64 = 1 << 20;
/// The most redirects that a GET follows.
const MAX_REDIRECTS: usize = 10;

/// A client that trusts the CAs in one file.
#[derive(Debug, Clone)]
pub struct OutboundHttpClient {
    http: izar_http::HttpClient,
    is_https_only: bool,
    timeout: Duration,
}

/// The response to a POST.
#[derive(Debug)]
pub struct HttpPostResponse {
    pub status: u16,
    pub body: Vec<u8>,
}

impl OutboundHttpClient {
    /// A client for HTTPS only. It uses the proxy that the environment names.
    pub fn new(ca: &Path, timeout: Duration) -> anyhow::Result<Self> {
        let route =
            HttpProxy::from_environment().map_or(ConnectionRoute::Direct, ConnectionRoute::Proxy);
        Ok(Self::with_route(route, Some(load_tls(ca)?), timeout))
    }

    /// A client for plain HTTP to a service in the operator's own network, so it uses no proxy.
    pub fn plain(timeout: Duration) -> Self {
        Self::with_route(ConnectionRoute::Direct, None, timeout)
    }

    /// A client for one URL, which may use plain HTTP if it is on this machine.
    pub fn for_url(url: &str, ca: &Path, timeout: Duration) -> anyhow::Result<Self> {
        let ClientConnector { route, tls, .. } = connector(url, ca)?;
        Ok(Self::with_route(route, tls, timeout))
    }

    /// Returns the body of a successful response.
    pub fn get(&self, url: &str) -> anyhow::Result<Vec<u8>> {
        let deadline = Instant::now() + self.timeout;
        let mut url = url.to_owned();
        for _ in 0..=MAX_REDIRECTS {
            let response = self.send(Request::get(&url).body(RequestBody::default())?, deadline)?;
            let status = response.status();
            if status.is_success() {
                return read_body(response.into_body());
            }
            let location = response.headers().get("location");
            let location = location
                .filter(|_| status.is_redirection())
                .with_context(|| format!("http status: {}", status.as_u16()))?;
            url = Url::parse(&url)?.join(location.to_str()?)?.into();
        }
        anyhow::bail!("too many redirects")
    }

    /// Returns the response, whatever its status. Redirects are not followed, because they would drop the body.
    pub fn post(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> anyhow::Result<HttpPostResponse> {
        let mut request = Request::post(url);
        for (name, value) in headers {
            // As text, a header value must be ASCII.
            request = request.header(*name, value.as_bytes());
        }
        let request = request.body(body.to_vec().into())?;
        let response = self.send(request, Instant::now() + self.timeout)?;
        Ok(HttpPostResponse {
            status: response.status().as_u16(),
            body: read_body(response.into_body())?,
        })
    }

    fn with_route(route: ConnectionRoute, tls: Option<ClientTls>, timeout: Duration) -> Self {
        Self {
            is_https_only: tls.is_some(),
            http: izar_http::HttpClient::unpooled(ClientConnector {
                timeout,
                ..ClientConnector::new(route, tls)
            }),
            timeout,
        }
    }

    fn send(
        &self,
        request: Request<RequestBody>,
        deadline: Instant,
    ) -> anyhow::Result<Response<BlockingBodyReader>> {
        let uri = request.uri();
        // Only an address that a provider has published can fail here, so it is no secret.
        ensure!(
            !self.is_https_only || uri.scheme_str() == Some("https"),
            "configured for https only: {uri}"
        );
        blocking::send(&self.http, request, CallTimeout::Deadline(deadline))
    }
}

fn read_body(body: BlockingBodyReader) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    body.take(MAX_OUTBOUND_CALL_RESPONSE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= MAX_OUTBOUND_CALL_RESPONSE_BYTES,
        "the response body is larger than request limit: {MAX_OUTBOUND_CALL_RESPONSE_BYTES}"
    );
    Ok(bytes)
}

/// How to reach a URL: with verified TLS and the environment's proxy, or on this machine without them. Errors do
/// not repeat the URL, because it can contain a token.
pub fn connector(url: &str, ca: &Path) -> anyhow::Result<ClientConnector> {
    let uri: Uri = url.parse().context("the URL is not valid")?;
    match (uri.scheme_str(), uri.host()) {
        (Some("https"), Some(_)) => {
            let route = HttpProxy::from_environment()
                .map_or(ConnectionRoute::Direct, ConnectionRoute::Proxy);
            Ok(ClientConnector::new(route, Some(load_tls(ca)?)))
        }
        (Some("http"), Some("localhost" | "127.0.0.1" | "[::1]")) => {
            Ok(ClientConnector::new(ConnectionRoute::Direct, None))
        }
        _ => anyhow::bail!("the URL must begin with https://, unless its host is localhost"),
    }
}

/// TLS that trusts the CAs in one file.
pub fn load_tls(ca: &Path) -> anyhow::Result<ClientTls> {
    let pem = std::fs::read(ca).with_context(|| format!("read {}", ca.display()))?;
    let mut ca_bundle = CaBundle::default();
    ca_bundle.add(&pem)?;
    ensure!(
        !ca_bundle.is_empty(),
        "{} contains no certificate",
        ca.display()
    );
    Ok(ClientTls::for_web(ca_bundle))
}

/// Reads a password, a token or a URL from its file.
pub fn read_secret(file: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let text = text.trim_end_matches(['\r', '\n']);
    ensure!(!text.is_empty(), "{} is empty", file.display());
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_stays_on_this_machine() {
        let client =
            |url| OutboundHttpClient::for_url(url, Path::new("missing"), Duration::from_secs(1));
        assert!(client("http://127.0.0.1:4318/v1/traces").is_ok());
        for url in ["http://example.org/token", "example.org", "ftp://localhost"] {
            let error = client(url).unwrap_err().to_string();
            assert!(error.contains("https://"), "{url}: {error}");
        }
    }

    #[test]
    fn only_a_get_follows_redirects_and_answers_are_limited() {
        use std::io::{BufRead, BufReader, Write};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let (status, bytes) = match head[0].split(' ').nth(1).unwrap() {
                    "/moved" => ("302 Found\r\nlocation: full", 0),
                    "/circle" => ("302 Found\r\nlocation: /circle", 0),
                    "/full" => ("200 OK", MAX_OUTBOUND_CALL_RESPONSE_BYTES),
                    "/large" => ("200 OK", MAX_OUTBOUND_CALL_RESPONSE_BYTES + 1),
                    _ => ("404 Not Found", 0),
                };
                let body = "x".repeat(bytes as usize);
                let _ = write!(stream, "HTTP/1.0 {status}\r\n\r\n{body}");
            }
        });

        let mut client = OutboundHttpClient::plain(Duration::from_secs(30));
        let moved = format!("{base}/moved");
        assert_eq!(
            client.get(&moved).unwrap().len() as u64,
            MAX_OUTBOUND_CALL_RESPONSE_BYTES
        );
        let headers = [("x-token", "令牌")];
        assert_eq!(client.post(&moved, &headers, b"").unwrap().status, 302);
        for (path, expected) in [("circle", "too many"), ("large", "limit"), ("none", "404")] {
            let error = client.get(&format!("{base}/{path}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        client.is_https_only = true;
        assert!(client.get(&moved).is_err());
    }
}
