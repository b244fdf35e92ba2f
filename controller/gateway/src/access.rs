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
    /// Checks the settings of a configuration. An error names the invalid origin.
    pub fn new(origins: &[String], metrics_token: Option<Hash>) -> Result<Self, String> {
        Ok(Self {
            origins: origins
                .iter()
                .map(|origin| parse(origin))
                .collect::<Result<_, _>>()?,
            metrics_token,
            consoles: Vec::new(),
        })
    }

    /// Lets the console at these origins use this controller, for administration and for its chat.
    pub fn with_consoles(mut self, origins: &[String]) -> Result<Self, String> {
        for origin in origins {
            if origin == "*" {
                return Err("list each controller instead of `*`".into());
            }
            self.consoles.push(parse(origin)?);
        }
        self.origins.extend(self.consoles.clone());
        Ok(self)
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

fn parse(origin: &str) -> Result<HeaderValue, String> {
    let host = origin
        .strip_prefix("https://")
        .or_else(|| origin.strip_prefix("http://"));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    let is_valid =
        origin == "*" || host.is_some_and(|host| !host.is_empty() && host.chars().all(is_plain));
    let value = HeaderValue::from_str(origin).ok().filter(|_| is_valid);
    value.ok_or_else(|| {
        format!("`{origin}` is not a valid origin; write it as browsers do, like `https://app.example.org`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_must_be_written_as_browsers_send_them() {
        let check = |origin: &str| Access::new(&[origin.to_owned()], None);
        for good in [
            "*",
            "https://app.example.org",
            "http://localhost:5173",
            "https://[::1]:8443",
        ] {
            assert!(
                check(good).is_ok_and(|access| access.cors().is_some()),
                "{good}"
            );
        }
        for bad in [
            "app.example.org",
            "https://",
            "https://app.example.org/",
            "https://*.example.org",
            "null",
            "",
        ] {
            assert!(
                check(bad).unwrap_err().contains("is not a valid origin"),
                "{bad}"
            );
        }
        assert!(Access::default().cors().is_none());
    }

    #[test]
    fn metrics_need_their_own_token() {
        let access = Access::new(&[], Some(blob::hash(b"token"))).unwrap();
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
