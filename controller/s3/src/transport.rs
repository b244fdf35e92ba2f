//! Sends requests to a store: HTTP/1.1 with the same TLS library as everywhere else, a new
//! connection for each request, and a timeout for each wait.
//!
//! The `object_store` library would otherwise bring its own HTTP client and a second TLS provider.
//! The library signs requests and reads answers. This module only transports them, and tells the
//! library which errors are worth a retry.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use izar_common::tasks;
use izar_common::tls::{self, MinVersion};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// Includes the TLS handshake. A resolver takes 5 s to try its second name server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// For the store to process a request. Each MiB of its body adds a second.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(180);
/// Longest pause in the middle of an answer.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// A transport error, described for people.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

fn failed(kind: HttpErrorKind, message: String) -> HttpError {
    HttpError::new(kind, Failure(message))
}

/// Sends requests to one endpoint.
#[derive(Clone)]
pub struct Transport {
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    authority: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

/// TCP, or TLS over it.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Transport({})", self.authority)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &object_store::ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

type Answer<'a> = Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for Transport {
    // The library declares this with the `async_trait` macro.
    fn call<'s, 'a>(&'s self, request: HttpRequest) -> Answer<'a>
    where
        's: 'a,
        Self: 'a,
    {
        Box::pin(self.exchange(request))
    }
}

impl Transport {
    pub fn new(url: &str, ca: Option<&Path>, min_tls: MinVersion) -> anyhow::Result<Self> {
        let invalid = || format!("`{url}` is not an endpoint; use https://HOST:PORT");
        let uri: Uri = url.trim_end_matches('/').parse().with_context(invalid)?;
        let bracketed = uri.host().with_context(invalid)?;
        let host = bracketed.trim_matches(['[', ']']).to_owned();
        let server = ServerName::try_from(host.clone()).with_context(invalid)?;
        let (usual_port, tls) = match uri.scheme_str() {
            Some("http") => (80, None),
            Some("https") => {
                let ca = ca.context("https needs the CA's file")?;
                let mut config = Arc::unwrap_or_clone(tls::service_client(ca, min_tls)?);
                config.alpn_protocols = vec![b"http/1.1".to_vec()];
                (443, Some((TlsConnector::from(Arc::new(config)), server)))
            }
            _ => bail!(invalid()),
        };
        let port = uri.port_u16().unwrap_or(usual_port);
        let authority = format!("{bracketed}:{port}");
        let (_, written) = url
            .trim_end_matches('/')
            .split_once("://")
            .with_context(invalid)?;
        ensure!(written == bracketed || written == authority, invalid());
        Ok(Self {
            host,
            port,
            authority,
            tls,
        })
    }

    async fn dial(&self) -> anyhow::Result<Box<dyn Io>> {
        // Such names are this machine (RFC 6761), but not every resolver knows that.
        let host = if self.host.ends_with(".localhost") {
            "localhost"
        } else {
            &self.host
        };
        let tcp = TcpStream::connect((host, self.port))
            .await
            .with_context(|| format!("connect to {}", self.authority))?;
        tcp.set_nodelay(true).context("disable Nagle's algorithm")?;
        let Some((connector, server)) = &self.tls else {
            return Ok(Box::new(tcp));
        };
        let stream = connector.connect(server.clone(), tcp).await;
        Ok(Box::new(
            stream.with_context(|| format!("TLS with {}", self.authority))?,
        ))
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let name = &self.authority;
        let limit =
            ANSWER_TIMEOUT + Duration::from_secs(request.body().content_length() as u64 >> 20);
        let unreachable =
            |error: anyhow::Error| failed(HttpErrorKind::Connect, format!("{error:#}"));
        let dialed = timeout(CONNECT_TIMEOUT, self.dial())
            .await
            .with_context(|| format!("{name} did not answer within {CONNECT_TIMEOUT:?}"));
        let stream = TokioIo::new(dialed.flatten().map_err(unreachable)?);
        let broke_off = |error: hyper::Error| {
            failed(
                HttpErrorKind::Interrupted,
                format!("the connection to {name} failed: {error}"),
            )
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
            .await
            .map_err(broke_off)?;
        // The task ends after the body of the answer.
        tokio::spawn(tasks::job("s3-connection", connection));
        let (mut parts, body) = request.into_parts();
        // The signature covers this header.
        parts.headers.insert(HOST, host(&parts.uri)?);
        parts.uri = parts
            .uri
            .path_and_query()
            .map_or_else(Uri::default, |path| path.clone().into());
        let answer = timeout(limit, sender.send_request(Request::from_parts(parts, body))).await;
        let silent = || {
            failed(
                HttpErrorKind::Timeout,
                format!("{name} did not answer within {limit:?}"),
            )
        };
        let (parts, body) = answer
            .map_err(|_| silent())?
            .map_err(broke_off)?
            .into_parts();
        // The library polls an empty body again after its end.
        let pieces = stream::unfold(body, next).fuse();
        Ok(HttpResponse::from_parts(
            parts,
            HttpResponseBody::new(StreamBody::new(pieces)),
        ))
    }
}

type Frame = hyper::body::Frame<hyper::body::Bytes>;

async fn next(mut body: Incoming) -> Option<(Result<Frame, HttpError>, Incoming)> {
    let frame = match timeout(PIECE_TIMEOUT, body.frame()).await {
        Ok(frame) => frame?.map_err(|error| {
            failed(
                HttpErrorKind::Interrupted,
                format!("the answer was cut off: {error}"),
            )
        }),
        Err(_) => Err(failed(
            HttpErrorKind::Timeout,
            format!("the answer stalled for {PIECE_TIMEOUT:?}"),
        )),
    };
    Some((frame, body))
}

/// The value of the `host` header, as it was signed: without the port if that is the default.
fn host(uri: &Uri) -> Result<HeaderValue, HttpError> {
    let usual = match uri.scheme_str() {
        Some("http") => 80,
        _ => 443,
    };
    let host = uri.host().unwrap_or_default();
    let text = match uri.port_u16() {
        Some(port) if port != usual => format!("{host}:{port}"),
        _ => host.to_owned(),
    };
    HeaderValue::from_str(&text).map_err(|_| {
        failed(
            HttpErrorKind::Unknown,
            format!("`{text}` is not a valid host"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_header_matches_the_signature() {
        for (uri, expected) in [
            ("https://s3.example:443/b/k?uploads", "s3.example"),
            ("http://127.0.0.1:80/b", "127.0.0.1"),
            ("http://127.0.0.1:9000/b", "127.0.0.1:9000"),
            ("https://[::1]:80/b", "[::1]:80"),
        ] {
            assert_eq!(host(&uri.parse().unwrap()).unwrap(), expected);
        }
    }
}
