//! An asynchronous client of the API for thousands of requests at once, on connections that it
//! keeps.

use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

type Connection = SendRequest<Full<Bytes>>;

/// Where the API is, and the connections that no request uses now.
pub struct Api {
    /// `host:port`.
    authority: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    idle: Mutex<Vec<Connection>>,
}

/// What one request got.
#[derive(Debug, Clone, Copy)]
pub struct Answer {
    pub status: u16,
    /// From sending the request to the end of the answer. Connecting is not included.
    pub took: Duration,
    /// Tokens of the answer.
    pub tokens: u64,
}

impl Api {
    /// `url` is `https://host:port`, which needs the CA's file, or `http://host:port`.
    pub fn new(url: &str, ca: Option<&Path>) -> Result<Self> {
        let (scheme, authority) = url
            .trim_end_matches('/')
            .split_once("://")
            .with_context(|| format!("`{url}` is not a URL"))?;
        let (host, _port) = authority
            .rsplit_once(':')
            .with_context(|| format!("`{url}` has no port"))?;
        let tls = match (scheme, ca) {
            ("http", _) => None,
            ("https", Some(ca)) => {
                let connector = TlsConnector::from(izar_common::tls::https_client_config(ca)?);
                let host = host.trim_matches(['[', ']']).to_owned();
                Some((connector, ServerName::try_from(host)?))
            }
            ("https", None) => bail!("{url}: https needs the CA's file (--ca)"),
            _ => bail!("`{url}` starts with neither https:// nor http://"),
        };
        Ok(Self {
            authority: authority.to_owned(),
            tls,
            idle: Mutex::default(),
        })
    }

    /// Posts a chat request and reads the whole answer. `headers` are added to the usual ones.
    pub async fn chat(
        &self,
        key: &str,
        headers: &[(&str, String)],
        body: &Value,
    ) -> Result<Answer> {
        let mut request = Request::post("/v1/chat/completions")
            .header("host", &self.authority)
            .header("authorization", format!("Bearer {key}"))
            .header("content-type", "application/json");
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let mut request = request.body(Full::from(body.to_string()))?;
        loop {
            let kept = self.idle().pop();
            let is_new = kept.is_none();
            let mut connection = match kept {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            // A kept connection may still be finishing its last answer, or be closed.
            if connection.ready().await.is_err() && !is_new {
                continue;
            }
            let sent = Instant::now();
            let response = match connection.try_send_request(request).await {
                Ok(response) => response,
                // The server closed the kept connection before it got the request.
                Err(mut error) => match error.take_message() {
                    Some(unsent) if !is_new => {
                        request = unsent;
                        continue;
                    }
                    _ => return Err(error.into_error()).context("send the request"),
                },
            };
            let status = response.status().as_u16();
            let answer = response.into_body().collect().await?.to_bytes();
            let took = sent.elapsed();
            self.idle().push(connection);
            let tokens = serde_json::from_slice::<Value>(&answer)
                .ok()
                .and_then(|answer| answer["usage"]["completion_tokens"].as_u64());
            return Ok(Answer {
                status,
                took,
                tokens: tokens.unwrap_or_default(),
            });
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock().expect("no panic while the list is held")
    }

    async fn connect(&self) -> Result<Connection> {
        let context = || format!("connect to {}", self.authority);
        let tcp = TcpStream::connect(&self.authority)
            .await
            .with_context(context)?;
        tcp.set_nodelay(true)?;
        match &self.tls {
            None => handshake(tcp).await,
            Some((connector, name)) => {
                let stream = connector.connect(name.clone(), tcp).await;
                handshake(stream.with_context(context)?).await
            }
        }
    }
}

async fn handshake<S>(stream: S) -> Result<Connection>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // It ends when the sender is dropped or the server closes the connection.
    tokio::spawn(connection);
    Ok(sender)
}
