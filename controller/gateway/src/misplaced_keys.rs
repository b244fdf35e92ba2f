//! Keeps an API key that a client typed in the wrong place out of stored names and of error messages.

use std::borrow::Cow;

use axum::body::{Body, HttpBody};
use axum::http::{Response, header};
use izar_common::secret_scan;
use izar_inference::error::Error;
use izar_inference::offload::offload_if_large;

/// Refuses names and attributes that hold a key: everyone in the project could list them.
pub fn ensure_no_secret(text: &[u8]) -> Result<(), Error> {
    if !offload_if_large(text.len(), || secret_scan::has_secret(text)) {
        return Ok(());
    }
    Err(Error::Invalid {
        field: None,
        message: "a name or field of the request contains the secret of an API key, so nothing was stored; remove it".into(),
    })
}

/// Redacts an error, which may quote the request, and which clients and proxies tend to log.
pub(crate) async fn redact_error_response(response: Response<Body>) -> Response<Body> {
    // Errors are in memory, so reading one neither waits nor fails.
    if response.body().size_hint().exact().is_none() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX)
        .await
        .unwrap_or_default();
    if let Ok(Cow::Owned(redacted)) = str::from_utf8(&bytes).map(secret_scan::redact) {
        head.headers
            .insert(header::CONTENT_LENGTH, redacted.len().into());
        return Response::from_parts(head, redacted.into());
    }
    Response::from_parts(head, bytes.into())
}
