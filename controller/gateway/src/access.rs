//! Decides which web pages may call the API (CORS), and who may read the metrics.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use izar_cluster::traces::TRACEPARENT_HEADER;
use izar_common::blob;
use izar_common::id::Hash;
use izar_inference::error::Error;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer, Vary};

use crate::headers;
use crate::middleware::REQUEST_ID_HEADER;

/// How long a browser may cache the response to a preflight request.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// The access rules of the API, beyond API keys.
#[derive(Debug, Clone, Default)]
pub struct HttpAccessRules {
    /// Origins whose pages may call the API from a browser; `*` means all.
    pub api_origins: Vec<HeaderValue>,
    /// SHA-256 of the token that gives access to the metrics; `None`: the API does not serve them.
    pub metrics_token: Option<Hash>,
    /// Origins of the console. Only they may call the admin API from another controller's page.
    pub console_origins: Vec<HeaderValue>,
}

impl HttpAccessRules {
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
            api_origins: parse(&[origins, consoles].concat())?,
            metrics_token,
            console_origins: parse(consoles)?,
        })
    }

    /// The CORS layer of the admin API. It lets a console that another controller served switch to this one.
    pub fn admin_cors_layer(&self) -> CorsLayer {
        base_cors_layer()
            .allow_origin(AllowOrigin::list(self.console_origins.clone()))
            .allow_methods([Method::GET, Method::POST, Method::PUT, Method::DELETE])
            .allow_headers([header::AUTHORIZATION, header::CONTENT_TYPE])
    }

    /// The layer that allows browsers to call from other origins; `None` if no origin is allowed.
    pub fn api_cors_layer(&self) -> Option<CorsLayer> {
        let origins = match self.api_origins.as_slice() {
            [] => return None,
            listed if listed.iter().any(|origin| origin == "*") => AllowOrigin::from(Any),
            listed => AllowOrigin::list(listed.iter().cloned()),
        };
        let exposed_headers = [
            "x-should-retry",
            "idempotent-replayed",
            "x-izar-cache",
            "x-izar-audit",
            "x-izar-usage",
            crate::headers::OMITTED_REQUEST_PARTS_HEADER,
        ]
        .map(HeaderName::from_static);
        let exposed_headers = exposed_headers
            .into_iter()
            .chain(headers::QUOTA_HEADERS.into_iter().flatten());
        let exposed_headers =
            exposed_headers.chain([REQUEST_ID_HEADER, TRACEPARENT_HEADER, header::RETRY_AFTER]);
        let layer = base_cors_layer().allow_origin(origins).allow_methods([
            Method::GET,
            Method::POST,
            Method::DELETE,
        ]);
        // The `openai` packages send a dozen headers about themselves, so all headers are allowed.
        let layer = layer.allow_headers(AllowHeaders::mirror_request());
        Some(layer.expose_headers(exposed_headers.collect::<Vec<_>>()))
    }

    /// Checks whether a request may read the metrics.
    pub fn check_metrics_token(&self, headers: &HeaderMap) -> Result<(), Error> {
        let Some(expected) = self.metrics_token else {
            return Err(Error::MetricsDisabled);
        };
        // The comparison is not constant-time. But only hashes are compared, so its duration
        // reveals nothing about the token.
        match headers::bearer_token(headers) {
            Ok(token) if blob::hash(token.as_bytes()) == expected => Ok(()),
            _ => Err(Error::WrongMetricsToken),
        }
    }
}

/// The settings that both APIs share. `Vary` names the origin and both headers of a preflight request whatever the
/// rules are, so that a cache in front of controllers with different rules keeps the origins apart.
fn base_cors_layer() -> CorsLayer {
    CorsLayer::new()
        .vary(Vary::default())
        .max_age(PREFLIGHT_MAX_AGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_need_an_allowed_origin_or_a_console() {
        let one = ["https://[::1]:8443".to_owned()];
        assert!(
            HttpAccessRules::new(&one, &[], None)
                .unwrap()
                .api_cors_layer()
                .is_some()
        );
        assert!(
            HttpAccessRules::new(&[], &one, None)
                .unwrap()
                .api_cors_layer()
                .is_some()
        );
        assert!(
            HttpAccessRules::new(&["*".to_owned()], &[], None)
                .unwrap()
                .api_cors_layer()
                .is_some()
        );
        assert!(HttpAccessRules::default().api_cors_layer().is_none());
    }

    #[test]
    fn metrics_need_their_own_token() {
        let access = HttpAccessRules::new(&[], &[], Some(blob::hash(b"token"))).unwrap();
        let with =
            |key: &str| HeaderMap::from_iter([(header::AUTHORIZATION, key.parse().unwrap())]);
        assert_eq!(access.check_metrics_token(&with("Bearer token")), Ok(()));
        assert_eq!(
            access.check_metrics_token(&with("Bearer other")),
            Err(Error::WrongMetricsToken)
        );
        assert_eq!(
            access.check_metrics_token(&HeaderMap::new()),
            Err(Error::WrongMetricsToken)
        );
        assert_eq!(
            HttpAccessRules::default().check_metrics_token(&with("Bearer token")),
            Err(Error::MetricsDisabled)
        );
    }
}
