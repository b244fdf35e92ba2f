//! An example of each kind of error, from which the OpenAPI document gets the statuses and the error formats.

use izar_common::chat::PriorityClass;
use izar_inference::error::Error;

use super::RouteErrorSet;

/// An example of every error in a set.
pub fn examples(error_set: RouteErrorSet) -> Vec<Error> {
    match error_set {
        RouteErrorSet::Never => Vec::new(),
        RouteErrorSet::ApiKey => vec![
            Error::MissingApiKey,
            Error::InvalidApiKey,
            Error::ExpiredApiKey,
            Error::OutOfScope {
                what: "the operation `chat`".into(),
            },
        ],
        RouteErrorSet::ModelLookup => {
            [examples(RouteErrorSet::ApiKey), vec![unknown_model()]].concat()
        }
        RouteErrorSet::Signed => {
            let mut errors = examples(RouteErrorSet::Inference);
            errors.retain(|error| *error != Error::MissingApiKey);
            errors.extend([
                Error::WrongSignature,
                Error::ClockSkew {
                    now_ms: 1_766_000_000_000,
                },
                Error::NonceReused,
            ]);
            errors
        }
        RouteErrorSet::Metrics => vec![Error::MetricsDisabled, Error::WrongMetricsToken],
        RouteErrorSet::Inference => {
            [examples(RouteErrorSet::ModelLookup), inference_errors()].concat()
        }
    }
}

fn unknown_model() -> Error {
    Error::UnknownModel {
        name: "gpt-9".into(),
        models: vec!["smollm2-135m".into()],
    }
}

/// The errors of routes that run a model.
fn inference_errors() -> Vec<Error> {
    vec![
        Error::Invalid {
            field: None,
            message: "the body is not valid JSON".into(),
        },
        Error::invalid("temperature", "`temperature` is 9; it must be from 0 to 2"),
        Error::Unsupported {
            field: "suffix".into(),
            detail: String::new(),
        },
        Error::BlockedByWordList {
            category: "secrets".into(),
        },
        Error::ContextLengthExceeded {
            max_context: 2048,
            prompt: 2000,
            max_tokens: 100,
        },
        Error::ClassNotAllowed {
            requested: PriorityClass::Urgent,
            allowed: PriorityClass::Interactive,
        },
        Error::ProviderNotAllowed {
            provider: "deepseek".into(),
            content_kind: "requests",
        },
        Error::Provider {
            message:
                "the hosted provider of lab/chat cut its stream before the answer was complete"
                    .into(),
            fault: izar_inference::error::ProviderFailureClass::FailedMidStream,
        },
        Error::BodyTooSlow {
            bytes: 512,
            after_ms: 5000,
        },
        Error::UnknownStream,
        Error::UnknownContext,
        Error::UnknownItem {
            id: "file-1".into(),
        },
        Error::DiskFull,
        Error::ObjectStore {
            reason: "it cannot be reached".into(),
        },
        Error::GuardUnavailable {
            service: "names".into(),
            reason: "it answered 500".into(),
            is_permanent: false,
        },
        Error::ContextBusy,
        Error::ConcurrentModification,
        Error::StorageUnreadable,
        Error::Indexing,
        Error::StorageFull { mib: 1024 },
        Error::IdempotencyInProgress,
        Error::AnswerLost {
            reason: "it was not kept".into(),
        },
        Error::BodyTooLarge { limit: 16 << 20 },
        Error::IdempotencyMismatch,
        Error::TooManyRequests {
            limit: 4,
            retry_after_s: 2,
        },
        Error::RateLimited {
            reason: "this key is at its limit of 200 requests per second".into(),
            retry_after_s: 1,
        },
        Error::QuotaExhausted {
            reason: "this key has used its 100000 calls for today".into(),
            resets_at: "2026-12-25T00:00:00+08:00".into(),
            retry_after_s: 3600,
        },
        Error::MemoryShareExhausted,
        Error::ReplicasFull {
            reason: "all replicas of smollm2-135m are busy".into(),
        },
        Error::QueueFull {
            reason: "too many requests wait for smollm2-135m".into(),
            retry_after_s: 7,
        },
        Error::TooManyIdempotencyKeys {
            limit: 10_000,
            retry_after_s: 7,
        },
        Error::Failed {
            reason: "the model returned numbers that are not finite".into(),
        },
        Error::DeadlineUnreachable {
            expected_ms: 900,
            retry_after_s: 7,
        },
        Error::Overloaded,
        Error::NoReplica {
            reason: "no replica of smollm2-135m is ready".into(),
        },
        Error::Unavailable {
            reason: "no leader is known".into(),
        },
        Error::Interrupted {
            reason: "the worker stopped".into(),
        },
        Error::ShuttingDown,
        Error::CrashesWorkers,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_that_clients_can_see_is_documented() {
        let (_, table) = include_str!("../../../inference/src/error.rs")
            .split_once("pub fn http_spec(&self)")
            .expect("the table of errors");
        let (table, _) = table.split_once("pub fn field(&self)").expect("its end");
        let mut codes: Vec<&str> = table.split('"').skip(1).step_by(2).collect();
        // A type, and the errors of paths and methods that have no route.
        let others = ["rate_limit_error", "unknown_url", "method_not_supported"];
        codes.retain(|code| !others.contains(code));
        assert!(codes.len() > 20, "{codes:?}");
        let documented: Vec<_> = [
            RouteErrorSet::Inference,
            RouteErrorSet::Signed,
            RouteErrorSet::Metrics,
        ]
        .map(examples)
        .concat()
        .iter()
        .map(|error| error.http_spec().code)
        .collect();
        for code in codes {
            assert!(documented.contains(&code), "{code} is not documented");
        }
    }
}
