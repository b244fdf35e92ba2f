//! How the OpenAI dialect writes an error.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, header};
use izar_gateway::response::status_code;
use izar_inference::error::Error;
use serde::Serialize;

/// `false` tells the `openai` packages not to retry automatically. Otherwise they would wait for
/// `Retry-After`, or retry at once, only to get the same error.
const SHOULD_RETRY_HEADER: HeaderName = HeaderName::from_static("x-should-retry");

#[derive(Serialize)]
struct OpenAiErrorEnvelope<'a> {
    error: OpenAiErrorObject<'a>,
}

#[derive(Serialize)]
struct OpenAiErrorObject<'a> {
    message: String,
    r#type: &'a str,
    param: Option<&'a str>,
    code: &'a str,
}

/// Writes an error as JSON.
pub fn to_json(error: &Error) -> Vec<u8> {
    let spec = error.http_spec();
    let error_object = OpenAiErrorObject {
        message: error.to_string(),
        r#type: spec.error_type,
        param: error.field(),
        code: spec.code,
    };
    serde_json::to_vec(&OpenAiErrorEnvelope {
        error: error_object,
    })
    .expect("strings are JSON")
}

/// Writes an error as a response. `may_retry`: client libraries may repeat the request automatically.
pub fn to_response(error: &Error, may_retry: bool) -> Response<Body> {
    let spec = error.http_spec();
    let mut response = Response::new(Body::from(to_json(error)));
    *response.status_mut() = status_code(spec.status);
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    if let Some(seconds) = spec.retry_after_s {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    if !may_retry {
        headers.insert(SHOULD_RETRY_HEADER, HeaderValue::from_static("false"));
    }
    if spec.status == 401 {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_openais_format() {
        let json = to_json(&Error::invalid("messages[0].role", "no such \"role\""));
        let expected = r#"{"error":{"message":"no such \"role\"","type":"invalid_request_error","param":"messages[0].role","code":"invalid_value"}}"#;
        assert_eq!(String::from_utf8(json).unwrap(), expected);
    }

    #[test]
    fn an_error_says_whether_and_when_to_retry() {
        let response = |error: Error| to_response(&error, error.http_spec().is_retryable);
        let busy = response(Error::TooManyRequests {
            limit: 4,
            retry_after_s: 2,
        });
        assert_eq!(
            (busy.status().as_u16(), &busy.headers()["retry-after"]),
            (429, &HeaderValue::from_static("2"))
        );
        assert!(!busy.headers().contains_key(SHOULD_RETRY_HEADER));
        let lost = response(Error::AnswerLost {
            reason: "gone".into(),
        });
        assert_eq!(
            (lost.status().as_u16(), &lost.headers()[SHOULD_RETRY_HEADER]),
            (409, &HeaderValue::from_static("false"))
        );
        assert!(!lost.headers().contains_key("retry-after"));
    }
}
