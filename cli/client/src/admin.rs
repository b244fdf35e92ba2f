//! A client of the admin API, on its socket or over HTTPS: one JSON response for each request.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::{StreamExt, TryStreamExt};
use hyper::body::Bytes;
use hyper::http::request;
use hyper::{Method, Request, Response, StatusCode};
use izar_http::{ClientConnector, ConnectionRoute, Error, HttpClient, RequestBody, ResponseBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::io::ReaderStream;

use crate::http::{ServerEndpoint, bearer_header};

/// The admin socket of a controller that systemd started.
pub const DEFAULT_ADMIN_SOCKET: &str = "/run/izar/admin.sock";

/// Longest wait for a response. A controller stops waiting for its quorum earlier.
const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest wait for an import, which reads and copies a whole model: a terabyte at 12 MB/s.
pub const MODEL_IMPORT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Largest response. 10,000 turns take about 4 MiB.
const MAX_ADMIN_RESPONSE_BYTES: usize = 64 << 20;

/// The bytes that are escaped in a path or a query.
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// A client of a controller's admin API.
#[derive(Clone)]
pub enum AdminClient {
    Socket(PathBuf),
    Remote(RemoteAdminClient),
}

/// A controller's API address. It is checked at the first call, because some commands make none.
#[derive(Clone)]
pub struct RemoteAdminClient {
    address: Option<String>,
    /// An API key with roles, or an OIDC token.
    key: Option<String>,
    ca: PathBuf,
    connection: Arc<OnceLock<RemoteAdminConnection>>,
}

/// The controller cannot answer now, usually because it has no quorum.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ControllerUnavailable(String);

/// A checked address, and the client that keeps connections to it.
struct RemoteAdminConnection {
    endpoint: ServerEndpoint,
    client: HttpClient,
}

impl AdminClient {
    pub fn new(socket: PathBuf) -> Self {
        Self::Socket(socket)
    }

    pub fn remote(address: Option<String>, key: Option<String>, ca: PathBuf) -> Self {
        Self::Remote(RemoteAdminClient {
            address,
            key,
            ca,
            connection: Arc::default(),
        })
    }

    /// `None` if the controller may be on another machine.
    pub fn socket(&self) -> Option<&Path> {
        match self {
            Self::Socket(socket) => Some(socket),
            Self::Remote(_) => None,
        }
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.call(
            Method::GET,
            path,
            RequestBody::default(),
            ADMIN_REQUEST_TIMEOUT,
        )
        .await
    }

    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.call(
            Method::DELETE,
            path,
            RequestBody::default(),
            ADMIN_REQUEST_TIMEOUT,
        )
        .await
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.post_with_timeout(path, body, ADMIN_REQUEST_TIMEOUT)
            .await
    }

    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        let body = serde_json::to_vec(body).context("encode the request")?;
        self.call(Method::PUT, path, body.into(), ADMIN_REQUEST_TIMEOUT)
            .await
    }

    /// Like `post`, with a timeout for long requests.
    pub async fn post_with_timeout<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> anyhow::Result<T> {
        let body = serde_json::to_vec(body).context("encode the request")?;
        self.call(Method::POST, path, body.into(), timeout).await
    }

    /// Sends bytes with PUT, and waits until a slow disk has taken them.
    pub async fn put_bytes(&self, path: &str, bytes: Vec<u8>) -> anyhow::Result<()> {
        self.call(Method::PUT, path, bytes.into(), MODEL_IMPORT_TIMEOUT)
            .await
    }

    /// Sends a file with PUT, for as long as the controller reads it. `on_progress` gets the size of each piece.
    pub async fn upload<T: DeserializeOwned>(
        &self,
        path: &str,
        file: tokio::fs::File,
        on_progress: impl Fn(usize) + Send + 'static,
    ) -> anyhow::Result<T> {
        let pieces = ReaderStream::with_capacity(file, 256 << 10)
            .inspect_ok(move |piece| on_progress(piece.len()));
        self.call(
            Method::PUT,
            path,
            RequestBody::wrap_stream(pieces),
            Duration::MAX,
        )
        .await
    }

    /// Like `upload`, for a body that ends when its channel closes.
    pub async fn upload_chunks<T: DeserializeOwned>(
        &self,
        path: &str,
        mut chunks: tokio::sync::mpsc::Receiver<Bytes>,
    ) -> anyhow::Result<T> {
        let chunks = futures_util::stream::poll_fn(move |cx| chunks.poll_recv(cx));
        let body = RequestBody::wrap_stream(chunks.map(Ok::<_, Infallible>));
        self.call(Method::PUT, path, body, Duration::MAX).await
    }

    /// Returns the metrics in Prometheus format.
    pub async fn metrics(&self) -> anyhow::Result<String> {
        let response = tokio::time::timeout(
            ADMIN_REQUEST_TIMEOUT,
            self.send_and_read(Method::GET, "/metrics", RequestBody::default()),
        )
        .await;
        let (status, bytes) = response.context("the controller did not answer within 30 s")??;
        if !status.is_success() {
            bail!("{}", error_message(status.as_u16(), &bytes));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
        timeout: Duration,
    ) -> anyhow::Result<T> {
        let unknown_route = format!("there is no {method} /");
        let (status, bytes) = with_timeout(timeout, self.send_and_read(method, path, body)).await?;
        if status == StatusCode::NOT_FOUND {
            let mut message = error_message(status.as_u16(), &bytes);
            if message.starts_with(&unknown_route) {
                message += if message.ends_with('/') {
                    "; the name is empty"
                } else {
                    "; the controller may be older than this command"
                };
            }
            bail!(message);
        }
        if !status.is_success() {
            return Err(refusal(status, &bytes));
        }
        serde_json::from_slice(&bytes)
            .with_context(|| format!("parse the controller's answer to {path}"))
    }

    /// Starts a download. The timeout applies to the head of the response, not to its body.
    pub async fn download(&self, path: &str) -> anyhow::Result<ResponseBody> {
        let response = with_timeout(
            ADMIN_REQUEST_TIMEOUT,
            self.send(Method::GET, path, RequestBody::default()),
        )
        .await?;
        let status = response.status();
        if !status.is_success() {
            return Err(refusal(status, &read_body(response).await?));
        }
        Ok(response.into_body())
    }

    async fn send_and_read(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let response = self.send(method, path, body).await?;
        Ok((response.status(), read_body(response).await?))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
    ) -> anyhow::Result<Response<ResponseBody>> {
        // Proxies record URLs.
        ensure!(
            !izar_common::secret_scan::has_secret(path.as_bytes()),
            "an argument is the secret of an API key, so nothing was sent; use the key's id, which this shows: izar keys identify -"
        );
        let (client, request) = match self {
            Self::Remote(remote) => remote.prepare(path)?,
            // The admin socket accepts few connections, and checks the caller's groups once for each.
            Self::Socket(socket) => (
                HttpClient::unpooled(ClientConnector::new(
                    ConnectionRoute::Socket(socket.clone()),
                    None,
                )),
                Request::get(format!("http://izar{path}")),
            ),
        };
        let request = request
            .method(method)
            .header("content-type", "application/json")
            .body(body)
            .context("build the request")?;
        let response = client.send(request).await;
        response.map_err(|error| self.explain(error))
    }

    fn explain(&self, error: Error) -> anyhow::Error {
        match (&error, self) {
            (Error::AmbiguousPath, _) => anyhow!(error),
            (Error::Exchange { is_not_http, .. }, _) if *is_not_http => anyhow!(
                "the controller's answer is not HTTP; if the address begins with http://, use https://"
            ),
            (Error::Exchange { .. }, _) => {
                anyhow!(error).context("send the request to the controller")
            }
            (_, Self::Socket(socket)) => anyhow!(error).context(format!(
                "connect to the admin socket {} (is a controller or `izar dev` running? --socket selects another, and --address another machine)",
                socket.display()
            )),
            (_, Self::Remote(_)) => anyhow!(
                "{:#}; check --address or IZAR_ADDRESS, and that --ca or IZAR_CA is the cluster's ca.pem",
                anyhow!(error)
            ),
        }
    }
}

impl RemoteAdminClient {
    /// Returns the client, and the head of a request for a path of the admin socket.
    fn prepare(&self, path: &str) -> anyhow::Result<(HttpClient, request::Builder)> {
        let address = self
            .address
            .as_ref()
            .context("the admin socket takes no key; add --address, or set IZAR_ADDRESS")?;
        let key = self.key.as_ref().with_context(|| {
            format!("{address} needs a key with roles (izar keys create --roles); set IZAR_KEY, or put --key before the command")
        })?;
        let bearer = bearer_header(key)?;
        let RemoteAdminConnection { endpoint, client } = match self.connection.get() {
            Some(checked) => checked,
            None => {
                let endpoint = ServerEndpoint::new(address, Some(&self.ca))?.for_uploads();
                ensure!(
                    endpoint.is_private(),
                    "{address} would send the key unencrypted; use https://"
                );
                let client = HttpClient::pooled(endpoint.connector.clone());
                self.connection
                    .get_or_init(|| RemoteAdminConnection { endpoint, client })
            }
        };
        let request = endpoint.request(&format!("/admin{path}"));
        Ok((client.clone(), request.header("authorization", bearer)))
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, call).await.map_err(|_| {
        anyhow!(
            "the controller did not answer within {} s",
            timeout.as_secs()
        )
    })?
}

async fn read_body(response: Response<ResponseBody>) -> anyhow::Result<Bytes> {
    let body = izar_http::read_body(response.into_body(), MAX_ADMIN_RESPONSE_BYTES).await;
    body.map_err(|error| anyhow!("read the controller's answer: {error}"))
}

fn refusal(status: StatusCode, body: &[u8]) -> anyhow::Error {
    let message = error_message(status.as_u16(), body);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        ControllerUnavailable(message).into()
    } else {
        anyhow::Error::msg(message)
    }
}

/// The message of an error response.
fn error_message(status: u16, body: &[u8]) -> String {
    #[derive(serde::Deserialize)]
    struct ErrorResponseBody {
        error: String,
    }
    match serde_json::from_slice::<ErrorResponseBody>(body) {
        Ok(body) => body.error,
        Err(_) => format!("the controller answered with status {status}"),
    }
}

/// Escapes text for a path or a query.
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED_IN_URLS).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_the_controllers_message() {
        assert_eq!(
            error_message(404, br#"{"error":"there is no key k"}"#),
            "there is no key k"
        );
        assert_eq!(
            error_message(500, b"oops"),
            "the controller answered with status 500"
        );
    }

    #[test]
    fn paths_are_escaped() {
        assert_eq!(percent_encode("key-1.a_b"), "key-1.a_b");
        assert_eq!(percent_encode("a/b ?é"), "a%2Fb%20%3F%C3%A9");
    }
}
