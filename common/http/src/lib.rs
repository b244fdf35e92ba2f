//! The HTTP client for hubs, object stores, providers, engines, alerts and the command line: reqwest, set up with
//! Izar's rules. Uses only `izar-common`.
//!
//! It never follows a redirect, repeats a request that was sent, or looks for a proxy or a CA by itself. Callers
//! decide those, and whether plain HTTP is allowed. Errors contain no path, query or password.
#![forbid(unsafe_code)]

pub mod blocking;
mod connect;
mod error;
pub mod events;
mod proxy;
#[cfg(test)]
mod tests;
mod tls;

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http_body_util::combinators::MapErr;
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response, Uri};
use izar_common::tasks;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

pub use connect::{ClientConnector, ConnectionRoute, ConnectionStream, ServerAddress};
pub use error::{Error, RootCause};
pub use proxy::HttpProxy;
pub use tls::{CaBundle, ClientTls};

/// Some servers close an idle connection after 5 s, and a request that is sent just then is lost.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The most idle connections to each server. Those that a burst has opened beyond this are closed.
const MAX_IDLE_CONNECTIONS: usize = 32;

const USER_AGENT: &str = concat!("izar/", env!("CARGO_PKG_VERSION"));

/// Drives the connections. A caller may have no runtime, or block it at a prompt, and the pool must
/// still notice that a server has closed one.
static HTTP_CLIENT_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("http-client")
        .enable_all()
        .build()
        .expect("the process may start threads")
});

/// The body of a request. The default is empty.
pub type RequestBody = reqwest::Body;

/// The body of a response.
pub type ResponseBody = MapErr<reqwest::Body, fn(reqwest::Error) -> RootCause>;

/// Sends requests. Its clones share their connections.
#[derive(Clone)]
pub struct HttpClient {
    client: reqwest::Client,
    connector: Arc<ClientConnector>,
}

impl HttpClient {
    /// A client that reuses its connections.
    pub fn pooled(connector: ClientConnector) -> Self {
        Self::new(connector, MAX_IDLE_CONNECTIONS)
    }

    /// A client that connects for each request.
    pub fn unpooled(connector: ClientConnector) -> Self {
        Self::new(connector, 0)
    }

    fn new(connector: ClientConnector, idle_connections: usize) -> Self {
        let client = connector
            .client_builder()
            .user_agent(USER_AGENT)
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(idle_connections)
            .build()
            .expect("reqwest uses the same version of rustls, and no other setting can fail");
        Self {
            client,
            connector: Arc::new(connector),
        }
    }

    /// Sends a request with an absolute URL. Only connecting has a timeout. Dropping this future, or
    /// an unfinished body, closes the connection.
    pub async fn send(
        &self,
        request: Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, Error> {
        let client = self.clone();
        let exchange = async move { client.send_on_current_runtime(request).await };
        let task = HTTP_CLIENT_RUNTIME.spawn(tasks::reporting_panic("http-request", exchange));
        match AbortOnDropHandle::new(task).await {
            Ok(response) => response,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }

    /// Like [`Self::send`], but the caller's runtime drives the connection, so no piece of the response has to
    /// change threads. For a runtime that always keeps running.
    pub async fn send_on_current_runtime(
        &self,
        request: Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, Error> {
        let (head, body) = request.into_parts();
        let request = self.client.request(head.method, exact_url(&head.uri)?);
        match request.headers(head.headers).body(body).send().await {
            Ok(response) => Ok(Response::from(response).map(with_root_causes)),
            Err(error) => Err(Error::classify(error, &head.uri, &self.connector)),
        }
    }
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A proxy's password must not be shown.
        f.debug_struct("HttpClient").finish_non_exhaustive()
    }
}

/// Reads a whole body. Fails if it has more than `max_bytes` bytes.
pub async fn read_body(body: ResponseBody, max_bytes: usize) -> anyhow::Result<Bytes> {
    match Limited::new(body, max_bytes).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => anyhow::bail!("{error}"),
    }
}

/// Converts a URL for reqwest. Its parser resolves `..`, which would send a command about one name to another route.
fn exact_url(uri: &Uri) -> Result<Url, Error> {
    let url = Url::parse(&uri.to_string()).map_err(|error| Error::Url(RootCause::of(error)))?;
    if percent_decode_str(url.path()).ne(percent_decode_str(uri.path())) {
        return Err(Error::AmbiguousPath);
    }
    Ok(url)
}

fn with_root_causes(body: reqwest::Body) -> ResponseBody {
    body.map_err(RootCause::of as fn(reqwest::Error) -> RootCause)
}
