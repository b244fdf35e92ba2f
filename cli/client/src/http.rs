//! An API client for `chat`, `dev` and `bench`.
//!
//! Each request has its own connection. An answer may take any time, so only the handshake shows that a
//! controller hangs, and that the next one should be tried.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use hyper::http::{HeaderValue, request};
use hyper::{Method, Request, Response};
use izar_common::tls::MinTlsVersion;
use izar_http::{
    ClientConnector, ClientTls, ConnectionRoute, ConnectionStream, Error, HttpClient, ResponseBody,
    ServerAddress,
};

/// Limit for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that loses power closes no connection. It counts as gone if its kernel is silent for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// The same limits for uploads. The kernel also counts it as silence if a busy server does not read,
/// and a resolver takes 5 s to try its second name server.
const UPLOAD_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const UPLOAD_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(180);

/// The address of an API.
#[derive(Clone)]
pub struct ServerEndpoint {
    server: ServerAddress,
    pub(crate) connector: ClientConnector,
}

impl ServerEndpoint {
    /// Parses `https://host:port`, which needs the CA's file, or `http://host:port`. A trailing
    /// `/v1` is ignored.
    pub fn new(url: &str, ca: Option<&Path>) -> anyhow::Result<Self> {
        let server = parse_url(url)?;
        let mut tls = None;
        if server.is_encrypted {
            let ca = ca.with_context(|| format!("{url}: https needs the CA's file (--ca)"))?;
            tls = Some(ClientTls::new(ca, MinTlsVersion::Tls13)?);
            server.tls_name().context("the host's name")?;
        }
        let connector = ClientConnector {
            route: ConnectionRoute::Direct,
            tls,
            timeout: CONNECT_TIMEOUT,
            dead_peer_timeout: Some(DEAD_PEER_TIMEOUT),
        };
        Ok(Self { server, connector })
    }

    /// Waits for a busy server, instead of failing fast so that another one can be tried.
    pub fn for_uploads(&self) -> Self {
        let mut endpoint = self.clone();
        endpoint.connector.timeout = UPLOAD_CONNECT_TIMEOUT;
        endpoint.connector.dead_peer_timeout = Some(UPLOAD_DEAD_PEER_TIMEOUT);
        endpoint
    }

    /// Whether nobody on the network can read what is sent.
    pub fn is_private(&self) -> bool {
        let host = &self.server.host;
        self.server.is_encrypted
            || host == "localhost"
            || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// The value of the `host` header.
    pub fn authority(&self) -> String {
        self.server.to_string()
    }

    /// Opens a bare connection.
    pub async fn connect(&self) -> anyhow::Result<Box<dyn ConnectionStream>> {
        Ok(self.connector.connect_directly(&self.server).await?)
    }

    /// Sends one request on its own connection, which closes after the response.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<ResponseBody>> {
        self.send_resuming(None, method, path, key, body).await
    }

    /// Like `send`, but resumes an interrupted stream after an event.
    pub async fn send_resuming(
        &self,
        last_event_id: Option<&str>,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<ResponseBody>> {
        let mut headers = vec![
            ("content-type", "application/json"),
            ("x-izar-event-ids", "true"),
        ];
        headers.extend(last_event_id.map(|last_event_id| ("last-event-id", last_event_id)));
        self.send_with_headers(&headers, method, path, key, body)
            .await
    }

    /// Like `send`, with headers of the caller's choice.
    pub async fn send_with_headers(
        &self,
        headers: &[(&str, &str)],
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<ResponseBody>> {
        self.send_body(headers, method, path, key, body.into())
            .await
    }

    /// Like `send_with_headers`, with a body that need not be in memory.
    pub async fn send_body(
        &self,
        headers: &[(&str, &str)],
        method: Method,
        path: &str,
        key: Option<&str>,
        body: izar_http::RequestBody,
    ) -> anyhow::Result<Response<ResponseBody>> {
        let mut request = self.request(path).method(method);
        if let Some(key) = key {
            request = request.header("authorization", bearer_header(key)?);
        }
        for (name, value) in headers {
            // As text, a header value must be ASCII.
            request = request.header(*name, value.as_bytes());
        }
        let request = request.body(body).context("build the request")?;
        let client = HttpClient::unpooled(self.connector.clone());
        client.send(request).await.map_err(|error| match error {
            Error::Exchange {
                is_not_http: true, ..
            } if !self.server.is_encrypted => anyhow!(
                "the answer of {0} is not HTTP; if that port has TLS, use https://{0}",
                self.server
            ),
            Error::Exchange { .. } => {
                anyhow!(error).context(format!("send a request to {}", self.server))
            }
            _ => anyhow!(error),
        })
    }

    /// Begins a request for a path on this server.
    pub(crate) fn request(&self, path: &str) -> request::Builder {
        let scheme = if self.server.is_encrypted {
            "https"
        } else {
            "http"
        };
        Request::get(format!("{scheme}://{}{path}", self.server)).header("host", self.authority())
    }
}

fn parse_url(url: &str) -> anyhow::Result<ServerAddress> {
    let (is_encrypted, rest) = if let Some(rest) = url.strip_prefix("https://") {
        (true, rest)
    } else if let Some(rest) = url.strip_prefix("http://") {
        (false, rest)
    } else {
        bail!("`{url}` is not an endpoint: it must begin with https:// or http://");
    };
    let rest = rest.trim_end_matches('/');
    let authority = rest.strip_suffix("/v1").unwrap_or(rest);
    ensure!(
        !authority.contains('/'),
        "`{url}` is not an endpoint: only /v1 may follow the address"
    );
    let default = if is_encrypted { 443 } else { 80 };
    let (host, port) = match authority.strip_prefix('[').and_then(|a| a.split_once(']')) {
        Some((host, "")) => (host, default),
        Some((host, port)) => (
            host,
            parse_port(url, port.strip_prefix(':').unwrap_or(port))?,
        ),
        None => match authority.split_once(':') {
            Some((host, port)) => (host, parse_port(url, port)?),
            None => (authority, default),
        },
    };
    ensure!(
        !host.is_empty(),
        "`{url}` is not an endpoint: the host is missing"
    );
    Ok(ServerAddress {
        host: host.to_owned(),
        port,
        is_encrypted,
    })
}

fn parse_port(url: &str, port: &str) -> anyhow::Result<u16> {
    port.parse()
        .map_err(|_| anyhow!("`{url}` is not an endpoint: `{port}` is not a port"))
}

/// The value of `Authorization`. A key from a file or a command often has a line end around it.
pub(crate) fn bearer_header(key: &str) -> anyhow::Result<HeaderValue> {
    HeaderValue::try_from(format!("Bearer {}", key.trim()).into_bytes())
        .ok()
        .context("the key must be one line of text; in a script, take it with: izar --json keys create | jq -r .key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_have_a_line_end_around_it_but_not_within() {
        assert_eq!(bearer_header(" sk-1\r\n").unwrap(), "Bearer sk-1");
        let refusal = bearer_header("created\nsk-1").unwrap_err().to_string();
        assert!(refusal.contains("one line") && !refusal.contains("sk-1"));
    }

    #[test]
    fn endpoints_are_parsed() {
        for (url, expected) in [
            ("https://127.0.0.1:8443", (true, "127.0.0.1", 8443)),
            ("https://localhost/v1/", (true, "localhost", 443)),
            ("http://[::1]:80/v1", (false, "::1", 80)),
            ("http://host", (false, "host", 80)),
        ] {
            let server = parse_url(url).unwrap();
            let parts = (server.is_encrypted, server.host.as_str(), server.port);
            assert_eq!(parts, expected, "{url}");
        }
    }

    #[test]
    fn plain_http_is_private_only_on_loopback() {
        let is_private = |host| {
            ServerEndpoint::new(&format!("http://{host}"), None)
                .unwrap()
                .is_private()
        };
        assert!(
            ["localhost", "127.0.0.1:80", "[::1]"]
                .into_iter()
                .all(is_private)
        );
        assert!(
            !["192.0.2.1", "localhost.example.org"]
                .into_iter()
                .any(is_private)
        );
    }

    #[test]
    fn an_invalid_endpoint_is_named_in_the_error() {
        for url in [
            "127.0.0.1:80",
            "https://",
            "http://h:99999",
            "http://h/other",
            "ftp://h",
        ] {
            let error = parse_url(url).unwrap_err().to_string();
            assert!(error.contains(url), "{error}");
        }
        assert!(
            ServerEndpoint::new("https://h", None)
                .err()
                .unwrap()
                .to_string()
                .contains("--ca")
        );
    }

    #[test]
    fn a_key_that_is_not_ascii_is_left_for_the_server_to_refuse() {
        assert_eq!(bearer_header("你的密钥").unwrap(), "Bearer 你的密钥");
    }
}
