//! The HTTP client for hubs, object stores, alerts, OIDC, traces and the command line: hyper-util's
//! pooled HTTP/1.1 client, with one way to connect. Uses only `izar-common`.
//!
//! It never follows a redirect, repeats a request that was sent, or looks for a proxy by itself. Callers
//! decide those, and whether plain HTTP is allowed. Errors contain no path, query or password.
//!
//! reqwest wraps the same pool, but resolves `..` in paths, which would send a command about one name to
//! another route. It also cannot give the load generator a bare connection.
#![forbid(unsafe_code)]

pub mod blocking;
mod connect;
mod error;
mod proxy;
#[cfg(test)]
mod tests;
mod tls;

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use izar_common::tasks;
use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

pub use connect::{ClientConnector, ConnectionRoute, ConnectionStream, ServerAddress};
pub use error::Error;
pub use proxy::HttpProxy;
pub use tls::{CaBundle, ClientTls};

/// Some servers close an idle connection after 5 s, and a request that is sent just then is lost.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The most idle connections to each server. Those that a burst has opened beyond this are closed.
const MAX_IDLE_CONNECTIONS: usize = 32;

const USER_AGENT: &str = concat!("izar/", env!("CARGO_PKG_VERSION"));

/// Drives all connections. A caller may have no runtime, or block it at a prompt, and the pool must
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
pub type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

/// Sends requests. Its clones share their connections.
#[derive(Debug, Clone)]
pub struct HttpClient(Arc<legacy::Client<ClientConnector, RequestBody>>);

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
        let client = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(idle_connections)
            .build(connector);
        Self(Arc::new(client))
    }

    /// Sends a request with an absolute URL. Only connecting has a timeout. Dropping this future, or
    /// an unfinished body, closes the connection.
    pub async fn send(&self, request: Request<RequestBody>) -> Result<Response<Incoming>, Error> {
        let task = HTTP_CLIENT_RUNTIME.spawn(tasks::reporting_panic(
            "http-request",
            self.0.request(request),
        ));
        match AbortOnDropHandle::new(task).await {
            Ok(response) => Ok(response?),
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }
}

/// A body that is in memory.
pub fn body(bytes: Vec<u8>) -> RequestBody {
    RequestBody::new(Full::from(bytes).map_err(|never| match never {}))
}

/// Reads a whole body. Fails if it has more than `max_bytes` bytes.
pub async fn read_body(body: Incoming, max_bytes: usize) -> anyhow::Result<Bytes> {
    match Limited::new(body, max_bytes).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => anyhow::bail!("{error}"),
    }
}

/// The `user:password` in a URL, with its escapes decoded.
fn url_credentials(uri: &Uri) -> Option<Vec<u8>> {
    let (text, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = text.split_once(':').unwrap_or((text, ""));
    Some(percent_encoding::percent_decode_str(&format!("{user}:{password}")).collect())
}

/// The value of a header for basic authentication.
fn basic_auth_value(credentials: impl AsRef<[u8]>) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}
