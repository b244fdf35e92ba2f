//! Sends requests to a store over pooled connections, with a timeout for each wait.
//!
//! The `object_store` library signs requests, parses responses and retries. This module transports them, and tells
//! the library which errors are worth a retry. The library's own adapter for reqwest has one timeout for all requests,
//! whatever their size, and drives its connections on the caller's runtime, which a command may block.

use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::Uri;
use izar_common::tls::MinTlsVersion;
use izar_http::{
    ClientConnector, ClientTls, ConnectionRoute, Error, RequestBody, ResponseBody, ServerAddress,
};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use tokio::time::timeout;

/// The time that the store gets to process a request. Each MiB of its body adds a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
/// The longest wait in the middle of a response's body.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A transport error, described for people.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TransportError(pub String);

fn http_error(kind: HttpErrorKind, message: String) -> HttpError {
    HttpError::new(kind, TransportError(message))
}

/// Sends requests to one endpoint.
#[derive(Debug, Clone)]
pub struct S3Transport {
    client: izar_http::HttpClient,
    server: ServerAddress,
}

impl HttpConnector for S3Transport {
    fn connect(&self, _: &object_store::ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

type ResponseFuture<'a> =
    Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for S3Transport {
    // The library declares this with the `async_trait` macro.
    fn call<'s, 'a>(&'s self, request: HttpRequest) -> ResponseFuture<'a>
    where
        's: 'a,
        Self: 'a,
    {
        Box::pin(self.send(request))
    }
}

impl S3Transport {
    pub fn new(url: &str, ca: Option<&Path>, min_tls: MinTlsVersion) -> anyhow::Result<Self> {
        let invalid = || format!("`{url}` is not an endpoint; use https://HOST:PORT");
        let uri: Uri = url.trim_end_matches('/').parse().with_context(invalid)?;
        let bracketed = uri.host().with_context(invalid)?;
        let server = ServerAddress::of(&uri);
        server.tls_name().with_context(invalid)?;
        let tls = match uri.scheme_str() {
            Some("http") => None,
            Some("https") => Some(ClientTls::new(
                ca.context("https needs the CA's file")?,
                min_tls,
            )?),
            _ => bail!(invalid()),
        };
        let (_, authority) = url
            .trim_end_matches('/')
            .split_once("://")
            .with_context(invalid)?;
        ensure!(
            authority == bracketed || authority == server.to_string(),
            invalid()
        );
        let client =
            izar_http::HttpClient::pooled(ClientConnector::new(ConnectionRoute::Direct, tls));
        Ok(Self { client, server })
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let name = &self.server;
        let limit =
            RESPONSE_TIMEOUT + Duration::from_secs(request.body().content_length() as u64 >> 20);
        let timeout_error =
            |kind, limit| http_error(kind, format!("{name} did not answer within {limit:?}"));
        let request = request.map(RequestBody::wrap);
        let response = timeout(limit, self.client.send(request))
            .await
            .map_err(|_| timeout_error(HttpErrorKind::Timeout, limit))?
            .map_err(|error| match error {
                Error::Exchange { .. } => http_error(
                    HttpErrorKind::Interrupted,
                    format!("the connection to {name} failed: {error}"),
                ),
                Error::ConnectTimeout { limit, .. } => timeout_error(HttpErrorKind::Connect, limit),
                Error::Url(_) | Error::AmbiguousPath => http_error(
                    HttpErrorKind::InvalidRequest,
                    format!("{:#}", anyhow!(error)),
                ),
                _ => http_error(HttpErrorKind::Connect, format!("{:#}", anyhow!(error))),
            })?;
        // The library polls an empty body again after its end.
        let pieces = |body| StreamBody::new(stream::unfold(body, next_frame).fuse());
        Ok(response.map(pieces).map(HttpResponseBody::new))
    }
}

type BodyFrame = hyper::body::Frame<hyper::body::Bytes>;

async fn next_frame(
    mut body: ResponseBody,
) -> Option<(Result<BodyFrame, HttpError>, ResponseBody)> {
    let frame = match timeout(BODY_STALL_TIMEOUT, body.frame()).await {
        Ok(frame) => frame?.map_err(|error| {
            http_error(
                HttpErrorKind::Interrupted,
                format!("the answer was cut off: {error}"),
            )
        }),
        Err(_) => Err(http_error(
            HttpErrorKind::Timeout,
            format!("the answer stalled for {BODY_STALL_TIMEOUT:?}"),
        )),
    };
    Some((frame, body))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};

    use super::*;

    /// Stores refuse chunked uploads.
    #[tokio::test]
    async fn uploads_state_their_length_and_share_a_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, uploads) = std::sync::mpsc::sync_channel(10);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let sender = sender.clone();
                std::thread::spawn(move || {
                    for earlier in 0.. {
                        let lines = (&mut stream).lines().map_while(Result::ok);
                        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                        if !head.iter().any(|line| line == "content-length: 3") {
                            return;
                        }
                        stream.read_exact(&mut [0; 3]).unwrap();
                        sender.send(earlier).unwrap();
                        write!(stream.get_mut(), "HTTP/1.1 204 No Content\r\n\r\n").unwrap();
                    }
                });
            }
        });

        let transport = S3Transport::new(&url, None, MinTlsVersion::Tls13).unwrap();
        for _ in 0..10 {
            let request = hyper::Request::put(&url).body(b"abc".to_vec().into());
            let response = transport.send(request.unwrap()).await.unwrap();
            assert!(response.into_body().bytes().await.unwrap().is_empty());
        }
        assert!(uploads.try_iter().any(|earlier| earlier > 0));
    }
}
