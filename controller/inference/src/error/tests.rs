//! Tests of the statuses, codes and messages that clients see.

use super::*;

fn check(error: Error, status: u16, code: &str, retry: bool) {
    let spec = error.http_spec();
    let repeated = matches!(status, 408 | 409 | 429) || status >= 500;
    let exception = matches!(
        error,
        Error::BodyTooSlow { .. } | Error::DeadlineUnreachable { .. }
    );
    assert!(
        !repeated || exception || spec.is_retryable == retry,
        "client libraries would repeat it automatically: {error}"
    );
    assert_eq!(
        (spec.status, spec.code, spec.retry_after_s.is_some()),
        (status, code, retry),
        "{error}"
    );
}

#[test]
fn the_signed_api_does_not_blame_a_request_for_a_full_disk() {
    assert_eq!(
        Error::DiskFull.signed_api_code(),
        SignedApiErrorCode {
            code: 50001,
            status: 500
        }
    );
    assert_eq!(
        Error::Overloaded.signed_api_code(),
        SignedApiErrorCode {
            code: 50301,
            status: 503
        }
    );
}

#[test]
fn every_error_has_the_status_that_clients_know() {
    let text = || "x".to_owned();
    check(Error::MissingApiKey, 401, "missing_api_key", false);
    check(Error::InvalidApiKey, 401, "invalid_api_key", false);
    check(Error::MetricsDisabled, 403, "metrics_not_shown", false);
    check(
        Error::WrongMetricsToken,
        401,
        "invalid_metrics_token",
        false,
    );
    check(Error::invalid("a", "b"), 400, "invalid_value", false);
    check(
        Error::Unsupported {
            field: text(),
            detail: text(),
        },
        400,
        "unsupported_parameter",
        false,
    );
    let long = Error::ContextLengthExceeded {
        max_context: 8,
        prompt: 9,
        max_tokens: 1,
    };
    check(long, 400, "context_length_exceeded", false);
    check(
        Error::UnknownModel {
            name: text(),
            models: vec![],
        },
        404,
        "model_not_found",
        false,
    );
    check(
        Error::UnknownRoute {
            method: text(),
            path: text(),
        },
        404,
        "unknown_url",
        false,
    );
    check(
        Error::WrongMethod {
            method: text(),
            path: text(),
        },
        405,
        "method_not_supported",
        false,
    );
    let long = Error::PromptTooLong {
        field: "prompt",
        max_context: 8,
        min_tokens: 9,
    };
    check(long, 400, "context_length_exceeded", false);
    let long = Error::InputTooLong {
        field: text(),
        max_context: 8,
    };
    check(long, 400, "context_length_exceeded", false);
    check(
        Error::BodyTooSlow {
            bytes: 1,
            after_ms: 1,
        },
        408,
        "body_too_slow",
        false,
    );
    check(
        Error::BodyTooLarge { limit: 1 },
        413,
        "body_too_large",
        false,
    );
    check(
        Error::TooManyRequests {
            limit: 1,
            retry_after_s: 3,
        },
        429,
        "rate_limit_exceeded",
        true,
    );
    check(Error::MemoryShareExhausted, 429, "memory_share", true);
    check(Error::Overloaded, 503, "overloaded", true);
    check(
        Error::ReplicasFull { reason: text() },
        429,
        "replicas_full",
        true,
    );
    check(
        Error::QueueFull {
            reason: text(),
            retry_after_s: 7,
        },
        429,
        "queue_full",
        true,
    );
    let unreachable = Error::DeadlineUnreachable {
        expected_ms: 900,
        retry_after_s: 7,
    };
    assert_eq!(
        (
            unreachable.http_spec().retry_after_s,
            unreachable.http_spec().is_retryable
        ),
        (Some(7), false)
    );
    check(unreachable, 503, "deadline_unreachable", true);
    let too_urgent = Error::ClassNotAllowed {
        requested: PriorityClass::Urgent,
        allowed: PriorityClass::Batch,
    };
    check(too_urgent, 403, "class_not_allowed", false);
    check(
        Error::NoReplica { reason: text() },
        503,
        "no_replica_ready",
        true,
    );
    check(
        Error::Unavailable { reason: text() },
        503,
        "unavailable",
        true,
    );
    check(Error::UnknownStream, 409, "unknown_stream", false);
    check(
        Error::SealedRequestUnavailable { reason: "x" },
        409,
        "unknown_stream",
        false,
    );
    check(
        Error::IdempotencyInProgress,
        409,
        "idempotency_in_progress",
        true,
    );
    check(
        Error::IdempotencyMismatch,
        422,
        "idempotency_mismatch",
        false,
    );
    check(
        Error::AnswerLost { reason: text() },
        409,
        "idempotency_lost",
        false,
    );
    check(
        Error::TooManyIdempotencyKeys {
            limit: 9,
            retry_after_s: 7,
        },
        429,
        "idempotency_full",
        true,
    );
    check(
        Error::Interrupted { reason: text() },
        503,
        "interrupted",
        true,
    );
    check(Error::ShuttingDown, 503, "stopping", true);
    check(Error::CrashesWorkers, 400, "request_crashes_workers", false);
    check(
        Error::Failed { reason: text() },
        500,
        "internal_error",
        false,
    );
}

#[test]
fn messages_name_the_thing_that_is_wrong_and_the_alternatives() {
    let models = vec!["echo".to_owned(), "smollm2-135m".to_owned()];
    let unknown = Error::UnknownModel {
        name: "gpt-9".into(),
        models,
    };
    assert_eq!(
        unknown.to_string(),
        "the model `gpt-9` does not exist; available: echo, smollm2-135m"
    );
    let long = Error::ContextLengthExceeded {
        max_context: 2048,
        prompt: 2000,
        max_tokens: 100,
    };
    let text = long.to_string();
    assert!(
        ["2048", "2000", "100", "2100"]
            .iter()
            .all(|number| text.contains(number)),
        "{text}"
    );
    let tools = Error::Unsupported {
        field: "tools".into(),
        detail: String::new(),
    };
    assert_eq!(
        (tools.to_string().as_str(), tools.field()),
        ("`tools` is not supported", Some("tools"))
    );
}
