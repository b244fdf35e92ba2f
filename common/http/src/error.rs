//! Says at which step a request failed, so that callers can give advice, or try again.

use std::error::Error as _;
use std::time::Duration;

use hyper_util::client::legacy;

use crate::ServerAddress;

/// Why there is no response. Only after `Exchange` may the server have received the request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("connect to {0}")]
    Connect(ServerAddress, #[source] RootCause),
    #[error("{server} did not answer within {} s", limit.as_secs())]
    ConnectTimeout {
        server: ServerAddress,
        limit: Duration,
    },
    #[error(transparent)]
    Socket(RootCause),
    #[error("CONNECT proxy failed")]
    Proxy(#[source] RootCause),
    #[error("TLS with {0}")]
    Tls(ServerAddress, #[source] RootCause),
    #[error("{message}")]
    Exchange {
        message: String,
        source: Option<RootCause>,
        /// The server answered in another protocol.
        is_not_http: bool,
    },
}

/// The innermost reason of a failure. It is text, because the pool only lends us its errors.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct RootCause(String);

impl RootCause {
    pub(crate) fn of(error: impl Into<anyhow::Error>) -> Self {
        Self(error.into().root_cause().to_string())
    }
}

impl From<legacy::Error> for Error {
    fn from(error: legacy::Error) -> Self {
        let inner = error.source().unwrap_or(&error);
        let connector_error = inner.downcast_ref().cloned();
        connector_error.unwrap_or_else(|| Self::Exchange {
            message: inner.to_string(),
            source: inner.source().map(|cause| RootCause(cause.to_string())),
            is_not_http: inner.downcast_ref().is_some_and(hyper::Error::is_parse),
        })
    }
}
