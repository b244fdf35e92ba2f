//! Says at which step a request failed, so that callers can give advice, or try again.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use hyper::Uri;

use crate::{ClientConnector, ConnectionRoute, ServerAddress};

/// Why there is no response. Only after `Exchange` may the server have received the request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("the URL is not valid")]
    Url(#[source] RootCause),
    #[error("a name in a URL cannot be `.` or `..`, or have a backslash, so nothing was sent")]
    AmbiguousPath,
    #[error("connect to {0}")]
    Connect(ServerAddress, #[source] RootCause),
    #[error("{server} did not answer within {} s", limit.as_secs())]
    ConnectTimeout {
        server: ServerAddress,
        limit: Duration,
    },
    #[error(transparent)]
    Socket(RootCause),
    #[error("connect through the proxy {0}")]
    Proxy(ServerAddress, #[source] RootCause),
    #[error("TLS with {0}")]
    Tls(ServerAddress, #[source] RootCause),
    #[error("{cause}")]
    Exchange {
        cause: RootCause,
        /// The server answered in another protocol.
        is_not_http: bool,
    },
}

/// The innermost reason of a failure. reqwest's outer messages add only the URL, which may be a secret.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct RootCause(String);

impl RootCause {
    pub(crate) fn of(error: impl Into<anyhow::Error>) -> Self {
        Self(error.into().root_cause().to_string())
    }
}

impl Error {
    /// Finds the step at which a request for `uri` has failed.
    pub(crate) fn classify(error: reqwest::Error, uri: &Uri, connector: &ClientConnector) -> Self {
        let server = ServerAddress::of(uri);
        let is_connect = error.is_connect();
        let is_timeout = error.is_timeout();
        // Below reqwest's error is that of its pool, and below that the one of the step. TCP and tunnels have their
        // own types, so a bare I/O error comes from the handshake.
        let step = error.source().and_then(|pool_error| pool_error.source());
        let is_tls = server.is_encrypted && step.is_some_and(|step| step.is::<io::Error>());
        let is_not_http = step
            .and_then(|step| step.downcast_ref())
            .is_some_and(hyper::Error::is_parse);
        let cause = RootCause::of(error.without_url());

        match &connector.route {
            _ if !is_connect => Self::Exchange { cause, is_not_http },
            _ if is_tls => Self::Tls(server, cause),
            ConnectionRoute::Socket(_) => Self::Socket(cause),
            ConnectionRoute::Proxy(proxy) if proxy.is_used_for(&server.host) => {
                Self::Proxy(proxy.server.clone(), cause)
            }
            _ if is_timeout => connector.timeout_error(&server),
            _ => Self::Connect(server, cause),
        }
    }
}
