//! Decides which web pages may call the API (CORS), and who may read the metrics.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use izar_cluster::traces::TRACEPARENT;
use izar_common::blob;
use izar_common::id::Hash;
use izar_inference::error::Error;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

use crate::front::REQUEST_ID;
use crate::headers;

/// How long a browser may cache the answer to a preflight request.
const PREFLIGHT_CACHE: Duration = Duration::from_secs(600);

/// The access rules of the API, beyond API keys.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// Origins whose pages may call the API from a browser; `*` means all.
    pub origins: Vec<HeaderValue>,
    /// SHA-256 of the token that gives access to the metrics; `None`: the API does not serve them.
    pub metrics_token: Option<Hash>,
    /// Origins of the console. Only they may call the admin API from another controller's page.
    pub consoles: Vec<HeaderValue>,
}

impl Access {
    /// Takes origins that the configuration has checked. Consoles may also call the API, for their chat.
    pub fn new(
        origins: &[String],
        consoles: &[String],
        metrics_token: Option<Hash>,
    ) -> Result<Self, header::InvalidHeaderValue> {
        let parse = |origins: &[String]| -> Result<Vec<HeaderValue>, _> {
            origins.iter().map(|origin| origin.parse()).collect()
        };
        Ok(Self {
            origins: parse(&[origins, consoles].concat())?,
            metrics_token,
            consoles: parse(consoles)?,
        })
    }

    /// The layer that allows the console to move here from another controller.
    pub fn admin_cors(&self) -> CorsLayer {
        CorsLayer::new()
            .allow_origin(AllowOrigin::list(self.consoles.clone()))
            .allow_methods([Method::GET, Method::POST, Method::PUT, Method::DELETE])
            .allow_headers([header::AUTHORIZATION, header::CONTENT_TYPE])
            .max_age(PREFLIGHT_CACHE)
    }

    /// The layer that allows browsers to call from other origins; `None` if no origin is allowed.
    pub fn cors(&self) -> Option<CorsLayer> {
        let origins = match self.origins.as_slice() {
            [] => return None,
            some if some.iter().any(|origin| origin == "*") => AllowOrigin::from(Any),
            some => AllowOrigin::list(some.iter().cloned()),
        };
        let exposed = [
            "x-should-retry",
            "idempotent-replayed",
            "x-izar-cache",
            "x-izar-audit",
            "x-izar-usage",
            crate::headers::OMITTED,
        ]
        .map(HeaderName::from_static);
        let exposed = exposed
            .into_iter()
            .chain(headers::QUOTAS.into_iter().flatten());
        let exposed = exposed.chain([REQUEST_ID, TRACEPARENT, header::RETRY_AFTER]);
        let layer = CorsLayer::new().allow_origin(origins).allow_methods([
            Method::GET,
            Method::POST,
            Method::DELETE,
        ]);
        // The `openai` packages send a dozen headers about themselves, so all headers are allowed.
        let layer = layer.allow_headers(AllowHeaders::mirror_request());
        Some(
            layer
                .expose_headers(exposed.collect::<Vec<_>>())
                .max_age(PREFLIGHT_CACHE),
        )
    }

    /// Checks whether a request may read the metrics.
    pub fn check_metrics(&self, headers: &HeaderMap) -> Result<(), Error> {
        let Some(expected) = self.metrics_token else {
            return Err(Error::NoMetrics);
        };
        // The comparison is not constant-time. But only hashes are compared, so its duration
        // reveals nothing about the token.
        match headers::bearer(headers) {
            Ok(token) if blob::hash(token.as_bytes()) == expected => Ok(()),
            _ => Err(Error::WrongMetricsToken),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_need_an_allowed_origin_or_a_console() {
        let one = ["https://[::1]:8443".to_owned()];
        assert!(Access::new(&one, &[], None).unwrap().cors().is_some());
        assert!(Access::new(&[], &one, None).unwrap().cors().is_some());
        assert!(
            Access::new(&["*".to_owned()], &[], None)
                .unwrap()
                .cors()
                .is_some()
        );
        assert!(Access::default().cors().is_none());
    }

    #[test]
    fn metrics_need_their_own_token() {
        let access = Access::new(&[], &[], Some(blob::hash(b"token"))).unwrap();
        let with =
            |key: &str| HeaderMap::from_iter([(header::AUTHORIZATION, key.parse().unwrap())]);
        assert_eq!(access.check_metrics(&with("Bearer token")), Ok(()));
        assert_eq!(
            access.check_metrics(&with("Bearer other")),
            Err(Error::WrongMetricsToken)
        );
        assert_eq!(
            access.check_metrics(&HeaderMap::new()),
            Err(Error::WrongMetricsToken)
        );
        assert_eq!(
            Access::default().check_metrics(&with("Bearer token")),
            Err(Error::NoMetrics)
        );
    }
}
