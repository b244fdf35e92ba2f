//! An API client for `chat`, `dev` and `bench`: connections over TLS or plain TCP, and single
//! requests through hyper.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use izar_common::tls::{self, MinVersion};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

/// Limit for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that loses power closes no connection. It counts as gone if its kernel is silent for this long.
const SILENCE: Duration = Duration::from_secs(3);
/// The same limits for uploads. The kernel also counts it as silence if a busy server does not read,
/// and a resolver takes 5 s to try its second name server.
const UPLOAD_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const UPLOAD_SILENCE: Duration = Duration::from_secs(180);

/// A byte stream: TCP, or TLS over it.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// The address of an API.
#[derive(Clone)]
pub struct Endpoint {
    host: String,
    port: u16,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    connect_timeout: Duration,
    silence: Duration,
}

impl Endpoint {
    /// Parses `https://host:port`, which needs the CA's file, or `http://host:port`. A trailing
    /// `/v1` is ignored.
    pub fn new(url: &str, ca: Option<&Path>) -> anyhow::Result<Self> {
        let (secure, host, port) = parse(url)?;
        let tls = match (secure, ca) {
            (false, _) => None,
            (true, Some(ca)) => Some((
                connector(ca)?,
                ServerName::try_from(host.clone()).context("the host's name")?,
            )),
            (true, None) => bail!("{url}: https needs the CA's file (--ca)"),
        };
        Ok(Self {
            host,
            port,
            tls,
            connect_timeout: CONNECT_TIMEOUT,
            silence: SILENCE,
        })
    }

    /// Waits for a busy server, instead of failing fast so that another one can be tried.
    pub fn for_uploads(&self) -> Self {
        Self {
            connect_timeout: UPLOAD_CONNECT_TIMEOUT,
            silence: UPLOAD_SILENCE,
            ..self.clone()
        }
    }

    /// Whether nobody on the network can read what is sent.
    pub fn is_private(&self) -> bool {
        self.tls.is_some()
            || self.host == "localhost"
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// The value of the `host` header.
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    pub async fn connect(&self) -> anyhow::Result<Box<dyn Io>> {
        tokio::time::timeout(self.connect_timeout, self.dial())
            .await
            .map_err(|_| {
                anyhow!(
                    "{} did not answer within {} s",
                    self.authority(),
                    self.connect_timeout.as_secs()
                )
            })?
    }

    async fn dial(&self) -> anyhow::Result<Box<dyn Io>> {
        let name = || format!("connect to {}", self.authority());
        // Such names are this machine (RFC 6761), but not every resolver knows that.
        let host = if self.host.ends_with(".localhost") {
            "localhost"
        } else {
            &self.host
        };
        let tcp = TcpStream::connect((host, self.port))
            .await
            .with_context(name)?;
        tcp.set_nodelay(true).context("disable Nagle's algorithm")?;
        watch_silence(&tcp, self.silence).context("enable TCP keep-alives")?;
        Ok(match &self.tls {
            None => Box::new(tcp),
            Some((connector, name)) => {
                let stream = connector.connect(name.clone(), tcp).await;
                Box::new(stream.with_context(|| format!("TLS with {}", self.authority()))?)
            }
        })
    }

    /// Sends one request on its own connection, which closes after the answer.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<Incoming>> {
        self.send_after(None, method, path, key, body).await
    }

    /// Like `send`, but resumes an interrupted stream after an event.
    pub async fn send_after(
        &self,
        event: Option<&str>,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut headers = vec![
            ("content-type", "application/json"),
            ("x-izar-event-ids", "true"),
        ];
        headers.extend(event.map(|event| ("last-event-id", event)));
        self.send_as(&headers, method, path, key, body).await
    }

    /// Like `send`, with headers of the caller's choice.
    pub async fn send_as(
        &self,
        headers: &[(&str, &str)],
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<Incoming>> {
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
            .await
            .context("start HTTP")?;
        tokio::spawn(connection);
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.authority());
        if let Some(key) = key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(Full::new(Bytes::from(body)))
            .context("build the request")?;
        sender
            .send_request(request)
            .await
            .with_context(|| format!("send a request to {}", self.authority()))
    }
}

fn watch_silence(tcp: &TcpStream, limit: Duration) -> nix::Result<()> {
    setsockopt(tcp, sockopt::KeepAlive, &true)?;
    setsockopt(tcp, sockopt::TcpKeepIdle, &1)?;
    setsockopt(tcp, sockopt::TcpKeepInterval, &1)?;
    setsockopt(tcp, sockopt::TcpUserTimeout, &(limit.as_millis() as u32))
}

fn connector(ca: &Path) -> anyhow::Result<TlsConnector> {
    let mut config = ClientConfig::clone(&*tls::service_client(ca, MinVersion::Tls13)?);
    // These clients only support HTTP/1.1.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Splits a URL into (TLS?, host, port).
fn parse(url: &str) -> anyhow::Result<(bool, String, u16)> {
    let (secure, rest) = if let Some(rest) = url.strip_prefix("https://") {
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
    let default = if secure { 443 } else { 80 };
    let (host, port) = match authority.strip_prefix('[').and_then(|a| a.split_once(']')) {
        Some((host, "")) => (host, default),
        Some((host, port)) => (host, number(url, port.strip_prefix(':').unwrap_or(port))?),
        None => match authority.split_once(':') {
            Some((host, port)) => (host, number(url, port)?),
            None => (authority, default),
        },
    };
    ensure!(
        !host.is_empty(),
        "`{url}` is not an endpoint: the host is missing"
    );
    Ok((secure, host.to_owned(), port))
}

fn number(url: &str, port: &str) -> anyhow::Result<u16> {
    port.parse()
        .map_err(|_| anyhow!("`{url}` is not an endpoint: `{port}` is not a port"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed() {
        for (url, expected) in [
            ("https://127.0.0.1:8443", (true, "127.0.0.1", 8443)),
            ("https://localhost/v1/", (true, "localhost", 443)),
            ("http://[::1]:80/v1", (false, "::1", 80)),
            ("http://host", (false, "host", 80)),
        ] {
            let (secure, host, port) = parse(url).unwrap();
            assert_eq!((secure, host.as_str(), port), expected, "{url}");
        }
    }

    #[test]
    fn plain_http_is_private_only_on_loopback() {
        let is_private = |host| {
            Endpoint::new(&format!("http://{host}"), None)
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
            let error = parse(url).unwrap_err().to_string();
            assert!(error.contains(url), "{error}");
        }
        assert!(
            Endpoint::new("https://h", None)
                .err()
                .unwrap()
                .to_string()
                .contains("--ca")
        );
    }
}
