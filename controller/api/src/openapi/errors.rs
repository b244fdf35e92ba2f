//! One error of each kind, for the document: with which status and in which form clients get it.

use izar_common::chat::Class;
use izar_inference::error::Error;

use super::Errors;

/// Every error that a route can answer with.
pub fn of(routes: Errors) -> Vec<Error> {
    match routes {
        Errors::Never => Vec::new(),
        Errors::Key => vec![
            Error::NoKey,
            Error::WrongKey,
            Error::ExpiredKey,
            Error::OutOfScope {
                what: "the operation `chat`".into(),
            },
        ],
        Errors::Model => [of(Errors::Key), vec![unknown_model()]].concat(),
        Errors::Signed => {
            let mut all = of(Errors::Run);
            all.retain(|error| *error != Error::NoKey);
            all.extend([
                Error::WrongSignature,
                Error::Skewed {
                    now_ms: 1_766_000_000_000,
                },
                Error::Replayed,
            ]);
            all
        }
        Errors::Metrics => vec![Error::NoMetrics, Error::WrongMetricsToken],
        Errors::Run => [of(Errors::Model), run()].concat(),
    }
}

fn unknown_model() -> Error {
    Error::UnknownModel {
        name: "gpt-9".into(),
        models: vec!["smollm2-135m".into()],
    }
}

/// The errors of routes that run a model.
fn run() -> Vec<Error> {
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
        Error::Blocked {
            category: "secrets".into(),
        },
        Error::ContextTooShort {
            context: 2048,
            prompt: 2000,
            max_tokens: 100,
        },
        Error::ClassNotAllowed {
            requested: Class::Urgent,
            allowed: Class::Interactive,
        },
        Error::ProviderNotAllowed {
            provider: "deepseek".into(),
            what: "requests",
        },
        Error::Provider {
            message:
                "the hosted provider of lab/chat cut its stream before the answer was complete"
                    .into(),
            fault: izar_inference::error::Fault::Broken,
        },
        Error::SlowBody {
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
        Error::NoVerdict {
            service: "names".into(),
            reason: "it answered 500".into(),
            is_lasting: false,
        },
        Error::ContextBusy,
        Error::ChangedMeanwhile,
        Error::MissingText,
        Error::Indexing,
        Error::StorageFull { mib: 1024 },
        Error::InProgress,
        Error::AnswerLost {
            reason: "it was not kept".into(),
        },
        Error::LargeBody { limit: 16 << 20 },
        Error::OtherRequest,
        Error::TooManyRequests {
            limit: 4,
            retry_after_s: 2,
        },
        Error::RateLimited {
            reason: "this key is at its limit of 200 requests per second".into(),
            retry_after_s: 1,
        },
        Error::QuotaSpent {
            reason: "this key has used its 100000 calls for today".into(),
            retry_after_s: 3600,
        },
        Error::MemoryShare,
        Error::ReplicasFull {
            reason: "all replicas of smollm2-135m are busy".into(),
        },
        Error::QueueFull {
            reason: "too many requests wait for smollm2-135m".into(),
            retry_after_s: 7,
        },
        Error::ManyKeys {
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
        Error::Stopping,
        Error::CrashesWorkers,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_that_clients_can_see_is_documented() {
        let (_, table) = include_str!("../../../inference/src/error.rs")
            .split_once("pub fn row(&self)")
            .expect("the table of errors");
        let (table, _) = table.split_once("pub fn field(&self)").expect("its end");
        let mut codes: Vec<&str> = table.split('"').skip(1).step_by(2).collect();
        // A type, and the errors of paths and methods that have no route.
        let others = ["rate_limit_error", "unknown_url", "method_not_supported"];
        codes.retain(|code| !others.contains(code));
        assert!(codes.len() > 20, "{codes:?}");
        let documented: Vec<_> = [Errors::Run, Errors::Signed, Errors::Metrics]
            .map(of)
            .concat()
            .iter()
            .map(|error| error.row().code)
            .collect();
        for code in codes {
            assert!(documented.contains(&code), "{code} is not documented");
        }
    }
}
