//! Every error that a client can see, and the table that gives each one its status.
//!
//! The signed API has fewer statuses than the others; [`Error::number`] derives its codes from the
//! same table. A message names the thing that is wrong. It never contains a prompt, an answer or a
//! key.

use izar_cluster::{kms, objects};
use izar_common::chat::Class;
use izar_common::id::{DeploymentId, TurnId};
use izar_common::tasks;
use izar_consensus::raft::Unavailable;
use izar_documents::{reader, training};
use izar_formats::adapter;
use izar_scheduler::routing::NoPlace;
use izar_state::command::Rejection;
use izar_state::sites::Refusal;

use crate::memory::Full;
use crate::permits::Busy;

/// A message lists at most this many models.
const LISTED: usize = 50;

/// Why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the API key is missing; send `Authorization: Bearer <key>`")]
    NoKey,
    #[error("the API key is invalid or revoked")]
    WrongKey,
    #[error("the key or its project has expired; ask an operator to extend it")]
    ExpiredKey,
    #[error("the request is not signed correctly; send one {name} header with {form}")]
    Unsigned {
        name: &'static str,
        form: &'static str,
    },
    #[error("the signature does not match; check the secret key and the canonical string")]
    WrongSignature,
    #[error("X-DS-Timestamp is more than 300 s from the server's time, {} in Unix seconds; correct the clock and sign again", now_ms / 1000)]
    Skewed { now_ms: u64 },
    #[error("X-DS-Nonce has already been used; sign every attempt with a new nonce")]
    Replayed,
    #[error(
        "the scopes of this key or its project do not allow {what}; ask an operator for access"
    )]
    OutOfScope { what: String },
    #[error("{reason}; retry in {retry_after_s} s")]
    RateLimited { reason: String, retry_after_s: u32 },
    #[error("{reason}; the quota resets in {retry_after_s} s")]
    QuotaSpent { reason: String, retry_after_s: u32 },
    #[error(
        "the tenant's conversations and files are at their limit of {mib} MiB; delete some, or start a new conversation with `store` set to false"
    )]
    StorageFull { mib: u32 },
    #[error(
        "the conversation is unknown, expired or deleted; to start a new one, leave out `context_id`, `conversation` or `previous_response_id`"
    )]
    UnknownContext,
    #[error("this project has no object `{id}`; it may have been deleted")]
    UnknownItem { id: String },
    #[error(
        "the server's disk is nearly full, so nothing was stored; ask an operator to make room"
    )]
    DiskFull,
    #[error("another turn of this context is running or has just finished; retry shortly")]
    ContextBusy,
    #[error("another request changed the same thing at the same time; check it and try again")]
    ChangedMeanwhile,
    #[error(
        "this controller cannot read the stored conversation or file; use another controller, or ask an operator to repair or restore the tenant's storage"
    )]
    MissingText,
    #[error("the object store is unavailable: {reason}; retry later, or ask an operator")]
    ObjectStore { reason: String },
    #[error(
        "metrics are only available on the admin socket (`izar metrics`); to serve them here, set \
         api.metrics_token_sha256 in the controller's configuration"
    )]
    NoMetrics,
    #[error(
        "the metrics token is missing or wrong; send the bearer token whose SHA-256 is \
         api.metrics_token_sha256 (API keys are not accepted)"
    )]
    WrongMetricsToken,
    /// `field` is the path of the invalid field, if the error is about one.
    #[error("{message}")]
    Invalid {
        field: Option<String>,
        message: String,
    },
    #[error("`{field}` is not supported{}", if detail.is_empty() { String::new() } else { format!(": {detail}") })]
    Unsupported { field: String, detail: String },
    #[error(
        "this model's maximum context length is {context} tokens, but the request needs {}: \
         {prompt} for the prompt and {max_tokens} for max_tokens",
        max_tokens.saturating_add(u64::from(*prompt))
    )]
    ContextTooShort {
        context: u32,
        prompt: u32,
        max_tokens: u64,
    },
    #[error(
        "the prompt contains a term that this project's word list blocks (category `{category}`); rephrase it"
    )]
    Blocked { category: String },
    /// A guard has blocked the prompt. Its `reason` may quote that, so only [`Error::for_client`] shows it.
    #[error("{message}")]
    Guarded { message: String, reason: String },
    #[error(
        "this project's guard `{service}` gave no usable verdict: {reason}; ask an operator if this continues"
    )]
    NoVerdict {
        service: String,
        reason: String,
        /// The guard has answered, and would answer the same again.
        is_lasting: bool,
    },
    #[error("the model `{name}` does not exist; {}", list(models))]
    UnknownModel { name: String, models: Vec<String> },
    #[error("unknown route: {method} {path}")]
    UnknownRoute { method: String, path: String },
    #[error("{path} does not support {method}")]
    WrongMethod { method: String, path: String },
    /// `least` is a lower bound: tokenizing stopped once the prompt was known to be too long.
    #[error(
        "this model's maximum context length is {context} tokens, but the prompt has more than {least}"
    )]
    PromptTooLong {
        field: &'static str,
        context: u32,
        least: usize,
    },
    #[error(
        "`{field}` has more than {context} tokens, the maximum for this model; shorten it, \
         send `truncate_prompt_tokens`: -1 (in Ollama's API, `truncate`: true) to truncate it, \
         or ask an operator to set --truncate-inputs"
    )]
    InputTooLong { field: String, context: u32 },
    #[error("the body arrived too slowly: {bytes} bytes in {after_ms} ms")]
    SlowBody { bytes: usize, after_ms: u64 },
    #[error("the body exceeds the limit of {limit} bytes")]
    LargeBody { limit: usize },
    #[error(
        "this API key is at its limit of {limit} concurrent requests; retry in {retry_after_s} s"
    )]
    TooManyRequests { limit: u32, retry_after_s: u32 },
    #[error(
        "the running requests of this API key or its tenant are using their full share of the server's \
         memory; retry when some of them have finished"
    )]
    MemoryShare,
    #[error("{reason}; retry in a moment")]
    ReplicasFull { reason: String },
    #[error("{reason}; retry in {retry_after_s} s")]
    QueueFull { reason: String, retry_after_s: u32 },
    #[error(
        "the deadline cannot be met: the full answer would take about {expected_ms} ms; retry in \
         {retry_after_s} s, or set a later deadline"
    )]
    DeadlineUnreachable {
        expected_ms: u64,
        retry_after_s: u32,
    },
    /// `allowed` is the most urgent class that the project may use.
    #[error(
        "X-Izar-Class: `{requested}` is more urgent than this project's class, which is `{allowed}`"
    )]
    ClassNotAllowed { requested: Class, allowed: Class },
    #[error("the server is overloaded; retry in a moment")]
    Overloaded,
    #[error("{reason}")]
    NoReplica { reason: String },
    #[error("the request cannot be recorded: {reason}")]
    Unavailable { reason: String },
    #[error("the key for stored conversations is not available; retry later")]
    NoDataKey,
    #[error(
        "no stream can be resumed from this event id: it is unknown or too old, belongs to another \
         API key, or the request has changed (or the model or its numerics); to start over, \
         send the request without the id"
    )]
    UnknownStream,
    #[error(
        "the stream cannot be resumed from its event id alone: {reason}; repeat the original POST \
         with the same body and the id as Last-Event-ID"
    )]
    NoRequest { reason: &'static str },
    #[error(
        "the first request with this Idempotency-Key is still running, and its answer cannot be \
         read here yet; retry in a moment"
    )]
    InProgress,
    /// Another request with the same key was recorded first, as `turn`. `request` then answers with
    /// that turn, so clients rarely see this error.
    #[error("another request with this Idempotency-Key is already recorded as {turn}; retry")]
    Repeats { turn: TurnId },
    #[error(
        "this Idempotency-Key was already used for a different request; use a new key for each \
         route and body"
    )]
    OtherRequest,
    #[error(
        "the answer to the first request with this Idempotency-Key cannot be repeated: {reason}; \
         use a new key"
    )]
    AnswerLost { reason: String },
    #[error(
        "this tenant has reached its limit of {limit} recent Idempotency-Keys; retry in \
         {retry_after_s} s, or send the request without a key"
    )]
    ManyKeys { limit: u64, retry_after_s: u32 },
    /// The answer broke off. The same request may succeed if it is repeated.
    #[error("the answer was interrupted: {reason}")]
    Interrupted { reason: String },
    #[error(
        "this request has crashed the model's workers three times, and is refused for up to 30 minutes; \
         change or shorten it, and tell an operator"
    )]
    CrashesWorkers,
    #[error("{message}")]
    Provider { message: String, fault: Fault },
    #[error(
        "this project may not send {what} to the hosted provider {provider}; ask a security administrator"
    )]
    ProviderNotAllowed {
        provider: String,
        what: &'static str,
    },
    #[error("the server is shutting down")]
    Stopping,
    #[error(
        "this controller cannot use its search index: {reason}; retry, or use another controller"
    )]
    NoIndex { reason: String },
    #[error(
        "this project's files are being indexed, as after an upgrade or a new master key, and too many \
         are left to apply this filter; retry in a few minutes"
    )]
    Indexing,
    /// The model or the server cannot handle this request. Repeating it will not help.
    #[error("the request failed: {reason}")]
    Failed { reason: String },
}

/// What a hosted model's error means for clients, routes and batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It takes no request now, and bills none.
    Down,
    /// It failed before its first token, perhaps because of this request.
    Failed,
    /// It failed after its first token.
    Broken,
    RateLimited {
        wait_s: u32,
    },
    /// With the context of its settings, and an estimate of the prompt.
    TooLong {
        context: u32,
        prompt: u32,
    },
    Filtered,
    /// It refused a request that Izar finds valid, perhaps naming a field.
    Lacks(Option<&'static str>),
}

impl From<izar_consensus::raft::room::NoRoom> for Error {
    fn from(_: izar_consensus::raft::room::NoRoom) -> Self {
        Self::DiskFull
    }
}

impl From<tasks::Panicked> for Error {
    fn from(panicked: tasks::Panicked) -> Self {
        Self::Failed {
            reason: panicked.to_string(),
        }
    }
}

/// Runs a job whose panic becomes an error that is not repeated.
pub async fn fallible<T>(
    name: &'static str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tasks::attempt(name, work).await?
}

fn list(models: &[String]) -> String {
    match models.len() {
        0 => "no model is deployed".to_owned(),
        n if n > LISTED => format!(
            "{n} models are available, including: {}",
            models[..LISTED].join(", ")
        ),
        _ => format!("available: {}", models.join(", ")),
    }
}

/// How clients see an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    pub status: u16,
    /// OpenAI's `type`.
    pub kind: &'static str,
    /// OpenAI's `code`.
    pub code: &'static str,
    /// Seconds to wait before a retry; `None` if a retry makes no sense.
    pub retry_after_s: Option<u32>,
    /// Whether a client library may repeat the same request automatically. Many libraries do so
    /// after any 408, 409, 429 or 5xx, unless they are told not to.
    pub repeatable: bool,
}

const REQUEST: &str = "invalid_request_error";
const SERVER: &str = "server_error";
const QUOTA: &str = "insufficient_quota";

impl Error {
    /// A field without which the request means nothing.
    pub fn required(field: &str) -> Self {
        Self::invalid(field, format!("`{field}` is required"))
    }

    /// A feature that does not exist here. `detail` may say what to do instead.
    pub fn unsupported(field: &str, detail: &str) -> Self {
        Self::Unsupported {
            field: field.to_owned(),
            detail: detail.to_owned(),
        }
    }

    /// An error about one field.
    pub fn invalid(field: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Invalid {
            field: Some(field.into()),
            message: message.into(),
        }
    }

    /// `reason` continues a sentence that begins with the provider.
    pub fn provider(model: &DeploymentId, fault: Fault, reason: &str) -> Self {
        let message = format!("the hosted provider of {model} {reason}");
        Self::Provider { message, fault }
    }

    /// Set if it is a hosted model's error.
    pub fn fault(&self) -> Option<Fault> {
        match self {
            Self::Provider { fault, .. } => Some(*fault),
            _ => None,
        }
    }

    /// The error for a key that is at its limit of concurrent requests.
    pub fn too_many(limit: u32, busy: Busy) -> Self {
        Self::TooManyRequests {
            limit,
            retry_after_s: busy.retry_after.as_secs() as u32,
        }
    }

    /// Something in the replicated state cannot be decrypted.
    pub fn wrong_master_key() -> Self {
        Self::Failed {
            reason: "stored data cannot be decrypted with this controller's master key".into(),
        }
    }

    /// Adds what the client may read, but no record or log may hold.
    pub fn for_client(mut self) -> Self {
        if let Self::Guarded { message, reason } = &mut self
            && !reason.is_empty()
        {
            *message = format!("{message}: {reason}");
        }
        self
    }

    /// The error's code in the signed API, and the status that goes with that code.
    pub fn number(&self) -> (u32, u16) {
        let row = self.row();
        let number = match (self, row.status) {
            (Error::DeadlineUnreachable { .. }, _) => return (50003, 504),
            (Error::Skewed { .. }, _) => 40102,
            (Error::Replayed, _) => 40103,
            (Error::QuotaSpent { .. } | Error::StorageFull { .. }, _) => 42902,
            (_, 401) => 40101,
            (_, 403) => 40301,
            (_, 404) => 40401,
            (_, 409) if row.repeatable => 40901,
            (_, 429) => 42901,
            (_, 503) => 50301,
            (_, 500..) => return (50001, 500),
            _ => return (40001, 400),
        };
        (number, row.status)
    }

    /// Looks the error up in the table.
    pub fn row(&self) -> Row {
        let row = |status, kind, code, retry_after_s: Option<u32>| {
            let repeatable = retry_after_s.is_some();
            Row {
                status,
                kind,
                code,
                retry_after_s,
                repeatable,
            }
        };
        match self {
            Error::NoKey => row(401, REQUEST, "missing_api_key", None),
            Error::WrongKey => row(401, REQUEST, "invalid_api_key", None),
            Error::ExpiredKey => row(401, REQUEST, "expired_api_key", None),
            Error::Unsigned { .. } | Error::WrongSignature => {
                row(401, REQUEST, "invalid_signature", None)
            }
            Error::Skewed { .. } => row(401, REQUEST, "clock_skew", None),
            Error::Replayed => row(401, REQUEST, "nonce_used", None),
            Error::OutOfScope { .. } => row(403, REQUEST, "out_of_scope", None),
            // A library would wait for hours, or retry in vain.
            Error::QuotaSpent { retry_after_s, .. } => Row {
                repeatable: false,
                ..row(429, QUOTA, QUOTA, Some(*retry_after_s))
            },
            Error::StorageFull { .. } => row(429, QUOTA, "storage_full", None),
            Error::UnknownContext => row(404, REQUEST, "context_not_found", None),
            Error::UnknownItem { .. } => row(404, REQUEST, "not_found", None),
            Error::DiskFull => row(507, SERVER, "disk_full", None),
            Error::ContextBusy => row(409, REQUEST, "context_busy", Some(1)),
            Error::ChangedMeanwhile => row(409, REQUEST, "changed_meanwhile", None),
            Error::MissingText => row(503, SERVER, "storage_unavailable", Some(1)),
            Error::ObjectStore { .. } => row(503, SERVER, "object_store_unavailable", Some(2)),
            Error::NoMetrics => row(403, REQUEST, "metrics_not_shown", None),
            Error::WrongMetricsToken => row(401, REQUEST, "invalid_metrics_token", None),
            Error::Invalid { .. } => row(400, REQUEST, "invalid_value", None),
            Error::Blocked { .. } | Error::Guarded { .. } => {
                row(400, REQUEST, "content_filter", None)
            }
            Error::NoVerdict { is_lasting, .. } => {
                row(503, SERVER, "guard_unavailable", (!is_lasting).then_some(2))
            }
            Error::Unsupported { .. } => row(400, REQUEST, "unsupported_parameter", None),
            Error::ContextTooShort { .. } => row(400, REQUEST, "context_length_exceeded", None),
            Error::PromptTooLong { .. } | Error::InputTooLong { .. } => {
                row(400, REQUEST, "context_length_exceeded", None)
            }
            Error::UnknownModel { .. } => row(404, REQUEST, "model_not_found", None),
            Error::UnknownRoute { .. } => row(404, REQUEST, "unknown_url", None),
            Error::WrongMethod { .. } => row(405, REQUEST, "method_not_supported", None),
            // The network may be faster next time.
            Error::SlowBody { .. } => Row {
                repeatable: true,
                ..row(408, REQUEST, "body_too_slow", None)
            },
            Error::LargeBody { .. } => row(413, REQUEST, "body_too_large", None),
            Error::TooManyRequests { retry_after_s, .. }
            | Error::RateLimited { retry_after_s, .. } => row(
                429,
                "rate_limit_error",
                "rate_limit_exceeded",
                Some(*retry_after_s),
            ),
            Error::MemoryShare => row(429, "rate_limit_error", "memory_share", Some(1)),
            Error::ReplicasFull { .. } => row(429, "rate_limit_error", "replicas_full", Some(1)),
            Error::QueueFull { retry_after_s, .. } => {
                row(429, "rate_limit_error", "queue_full", Some(*retry_after_s))
            }
            // Only the client knows whether a later answer is still useful.
            Error::DeadlineUnreachable { retry_after_s, .. } => {
                let row = row(503, SERVER, "deadline_unreachable", Some(*retry_after_s));
                Row {
                    repeatable: false,
                    ..row
                }
            }
            Error::ClassNotAllowed { .. } => row(403, REQUEST, "class_not_allowed", None),
            Error::Overloaded => row(503, SERVER, "overloaded", Some(1)),
            // A restarted worker needs a few seconds to load its model.
            Error::NoReplica { .. } => row(503, SERVER, "no_replica_ready", Some(2)),
            // An election is over within a second.
            Error::Unavailable { .. } | Error::NoDataKey => {
                row(503, SERVER, "unavailable", Some(1))
            }
            Error::UnknownStream => row(409, REQUEST, "unknown_stream", None),
            Error::NoRequest { .. } => row(409, REQUEST, "unknown_stream", None),
            Error::InProgress | Error::Repeats { .. } => {
                row(409, REQUEST, "idempotency_in_progress", Some(1))
            }
            Error::OtherRequest => row(422, REQUEST, "idempotency_mismatch", None),
            Error::AnswerLost { .. } => row(409, REQUEST, "idempotency_lost", None),
            Error::ManyKeys { retry_after_s, .. } => row(
                429,
                "rate_limit_error",
                "idempotency_full",
                Some(*retry_after_s),
            ),
            Error::Interrupted { .. } => row(503, SERVER, "interrupted", Some(1)),
            Error::CrashesWorkers => row(400, REQUEST, "request_crashes_workers", None),
            Error::Provider { fault, .. } => match *fault {
                Fault::Down | Fault::Failed | Fault::Broken => {
                    row(503, SERVER, "provider_unavailable", Some(2))
                }
                Fault::RateLimited { wait_s } => {
                    row(429, "rate_limit_error", "rate_limit_exceeded", Some(wait_s))
                }
                Fault::TooLong { .. } => row(400, REQUEST, "context_length_exceeded", None),
                Fault::Filtered => row(400, REQUEST, "content_filter", None),
                Fault::Lacks(_) => row(400, REQUEST, "invalid_value", None),
            },
            Error::ProviderNotAllowed { .. } => row(403, REQUEST, "provider_not_allowed", None),
            Error::Stopping => row(503, SERVER, "stopping", Some(1)),
            Error::NoIndex { .. } => row(503, SERVER, "storage_unavailable", Some(1)),
            Error::Indexing => row(503, SERVER, "files_indexing", Some(30)),
            Error::Failed { .. } => row(500, SERVER, "internal_error", None),
        }
    }

    /// The path of the invalid field, or the name of the invalid header.
    pub fn field(&self) -> Option<&str> {
        match self {
            Error::Invalid { field, .. } => field.as_deref(),
            Error::Unsupported { field, .. } => Some(field),
            Error::PromptTooLong { field, .. } => Some(field),
            Error::InputTooLong { field, .. } => Some(field),
            Error::Provider {
                fault: Fault::Lacks(field),
                ..
            } => *field,
            Error::Provider {
                fault: Fault::TooLong { .. },
                ..
            } => Some("messages"),
            Error::UnknownModel { .. } => Some("model"),
            Error::ClassNotAllowed { .. } => Some("X-Izar-Class"),
            Error::ContextTooShort { .. } => Some("max_tokens"),
            Error::OtherRequest | Error::ManyKeys { .. } => Some("Idempotency-Key"),
            _ => None,
        }
    }
}

/// The memory budget has no room for a request.
impl From<Full> for Error {
    fn from(full: Full) -> Self {
        match full {
            Full::Server => Error::Overloaded,
            Full::Share => Error::MemoryShare,
            Full::File { most_mib } => Error::invalid(
                "file",
                format!(
                    "the file needs more than {most_mib} MiB of memory; split it, or ask an operator to raise limits.memory_bytes"
                ),
            ),
        }
    }
}

/// The scheduler found no worker for a job.
impl From<NoPlace> for Error {
    fn from(no_place: NoPlace) -> Self {
        let reason = no_place.to_string();
        match no_place {
            NoPlace::NoDeployment(id) => Error::UnknownModel {
                name: id.to_string(),
                models: Vec::new(),
            },
            NoPlace::CrashesWorkers => Error::CrashesWorkers,
            NoPlace::NoReplicaReady { .. } | NoPlace::Spared { .. } | NoPlace::Chosen(_) => {
                Error::NoReplica { reason }
            }
            NoPlace::AllFull { .. } => Error::ReplicasFull { reason },
        }
    }
}

impl From<Unavailable> for Error {
    fn from(Unavailable { reason }: Unavailable) -> Self {
        Error::Unavailable { reason }
    }
}

/// Operators see the reason among the controller's problems.
impl From<kms::Error> for Error {
    fn from(error: kms::Error) -> Self {
        match error {
            kms::Error::Kms { .. } => Error::NoDataKey,
            kms::Error::Damaged => Error::wrong_master_key(),
        }
    }
}

impl From<objects::Error> for Error {
    fn from(error: objects::Error) -> Self {
        match error {
            objects::Error::Store(error) => Error::ObjectStore {
                reason: error.reason,
            },
            objects::Error::Key(error) => error.into(),
            objects::Error::Unavailable(error) => error.into(),
            objects::Error::Rejected(error) => error.into(),
        }
    }
}

impl From<training::Error> for Error {
    fn from(error: training::Error) -> Self {
        Self::invalid("training_file", error.to_string())
    }
}

impl From<reader::Error> for Error {
    fn from(error: reader::Error) -> Self {
        match error {
            reader::Error::File(message) => Error::invalid("file", message),
            reader::Error::Busy => Error::Overloaded,
            reader::Error::Process(_) => Error::Failed {
                reason: error.to_string(),
            },
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Error::Unavailable {
            reason: refusal.to_string(),
        }
    }
}

impl From<adapter::Error> for Error {
    fn from(error: adapter::Error) -> Self {
        let reason = error.to_string();
        match error {
            adapter::Error::Read(_) => Error::Failed { reason },
            adapter::Error::Settings(_) => Error::invalid("config", reason),
            _ => Error::invalid("file", reason),
        }
    }
}

/// The replicated state rejected a request's command.
impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::KeyRevoked(_) | Rejection::UnknownKey(_) => Error::WrongKey,
            Rejection::KeyExpired(_) => Error::ExpiredKey,
            Rejection::OutOfScope(_) => Error::OutOfScope {
                what: "this request any more".into(),
            },
            Rejection::UnknownDeployment(id) => Error::UnknownModel {
                name: id.to_string(),
                models: Vec::new(),
            },
            Rejection::Quota(exceeded) => Error::RateLimited {
                reason: exceeded.to_string(),
                retry_after_s: 1,
            },
            Rejection::Sites(refusal) => refusal.into(),
            Rejection::UsedNonce => Error::Replayed,
            Rejection::OldNonce { now_ms } => Error::Skewed { now_ms },
            Rejection::UnknownContext(_) => Error::UnknownContext,
            Rejection::ContextBusy => Error::ContextBusy,
            Rejection::Outdated => Error::ChangedMeanwhile,
            Rejection::UnknownItem(id) => Error::UnknownItem { id: id.to_string() },
            Rejection::ContextFull | Rejection::Finished => Error::Invalid {
                field: None,
                message: rejection.to_string(),
            },
            Rejection::StorageFull { mib } => Error::StorageFull { mib },
            Rejection::Full { .. } => Error::Overloaded,
            Rejection::ManyNames { limit, retry_ms } => Error::ManyKeys {
                limit,
                retry_after_s: retry_ms.div_ceil(1000).try_into().unwrap_or(u32::MAX),
            },
            Rejection::ManyBackgrounds { .. } => Error::QueueFull {
                reason: rejection.to_string(),
                retry_after_s: 10,
            },
            Rejection::Repeats(turn) | Rejection::TurnExists(turn) => Error::Repeats { turn },
            Rejection::OtherRequest(_) => Error::OtherRequest,
            // The deployment moved to another revision after the request was admitted. The same
            // request will succeed now.
            Rejection::UnknownModel(_) => Error::Interrupted {
                reason: rejection.to_string(),
            },
            other => Error::Failed {
                reason: other.to_string(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(error: Error, status: u16, code: &str, retry: bool) {
        let row = error.row();
        let repeated = matches!(status, 408 | 409 | 429) || status >= 500;
        let exception = matches!(
            error,
            Error::SlowBody { .. } | Error::DeadlineUnreachable { .. }
        );
        assert!(
            !repeated || exception || row.repeatable == retry,
            "client libraries would repeat it automatically: {error}"
        );
        assert_eq!(
            (row.status, row.code, row.retry_after_s.is_some()),
            (status, code, retry),
            "{error}"
        );
    }

    #[test]
    fn the_signed_api_does_not_blame_a_request_for_a_full_disk() {
        assert_eq!(Error::DiskFull.number(), (50001, 500));
        assert_eq!(Error::Overloaded.number(), (50301, 503));
    }

    #[test]
    fn every_error_has_the_status_that_clients_know() {
        let text = || "x".to_owned();
        check(Error::NoKey, 401, "missing_api_key", false);
        check(Error::WrongKey, 401, "invalid_api_key", false);
        check(Error::NoMetrics, 403, "metrics_not_shown", false);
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
        let long = Error::ContextTooShort {
            context: 8,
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
            context: 8,
            least: 9,
        };
        check(long, 400, "context_length_exceeded", false);
        let long = Error::InputTooLong {
            field: text(),
            context: 8,
        };
        check(long, 400, "context_length_exceeded", false);
        check(
            Error::SlowBody {
                bytes: 1,
                after_ms: 1,
            },
            408,
            "body_too_slow",
            false,
        );
        check(Error::LargeBody { limit: 1 }, 413, "body_too_large", false);
        check(
            Error::TooManyRequests {
                limit: 1,
                retry_after_s: 3,
            },
            429,
            "rate_limit_exceeded",
            true,
        );
        check(Error::MemoryShare, 429, "memory_share", true);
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
                unreachable.row().retry_after_s,
                unreachable.row().repeatable
            ),
            (Some(7), false)
        );
        check(unreachable, 503, "deadline_unreachable", true);
        let too_urgent = Error::ClassNotAllowed {
            requested: Class::Urgent,
            allowed: Class::Batch,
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
            Error::NoRequest { reason: "x" },
            409,
            "unknown_stream",
            false,
        );
        check(Error::InProgress, 409, "idempotency_in_progress", true);
        check(Error::OtherRequest, 422, "idempotency_mismatch", false);
        check(
            Error::AnswerLost { reason: text() },
            409,
            "idempotency_lost",
            false,
        );
        check(
            Error::ManyKeys {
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
        check(Error::Stopping, 503, "stopping", true);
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
        let long = Error::ContextTooShort {
            context: 2048,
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
}
