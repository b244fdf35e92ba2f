//! Every error that a client can see, and the table that gives each one its status.
//!
//! The signed API has fewer statuses than the others; [`Error::signed_api_code`] derives its codes from the
//! same table. A message names the thing that is wrong. It never contains a prompt, an answer or a
//! key.

use izar_cluster::{kms, objects};
use izar_common::chat::PriorityClass;
use izar_common::id::{DeploymentId, TurnId};
use izar_common::tasks;
use izar_consensus::raft::RaftUnavailableError;
use izar_documents::{reader, training};
use izar_formats::adapter;
use izar_scheduler::routing::RoutingError;
use izar_state::command::CommandRejection;
use izar_state::sites::CrossSiteRejection;

use crate::memory::MemoryBudgetError;
use crate::permits::PermitTimeoutError;

/// A message lists at most this many models.
const MAX_MODELS_LISTED_IN_ERROR: usize = 50;

/// How a prompt that is too long can be answered after all.
pub const PROMPT_TRUNCATION_ADVICE: &str = "shorten it; Izar leaves out a conversation's oldest messages, though never \
    its instructions or its last question, with `truncation`: \"auto\" (in Ollama's API, `truncate`: true), or if an \
    operator sets --truncate-inputs";

/// Why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the API key is missing; send `Authorization: Bearer <key>`")]
    MissingApiKey,
    #[error("the API key is invalid or revoked")]
    InvalidApiKey,
    #[error("the key or its project has expired; ask an operator to extend it")]
    ExpiredApiKey,
    #[error("the request is not signed correctly; send one {name} header with {form}")]
    MalformedSignature {
        name: &'static str,
        form: &'static str,
    },
    #[error("the signature does not match; check the secret key and the canonical string")]
    WrongSignature,
    #[error("X-DS-Timestamp is more than 300 s from the server's time, {} in Unix seconds; correct the clock and sign again", now_ms / 1000)]
    ClockSkew { now_ms: u64 },
    #[error("X-DS-Nonce has already been used; sign every attempt with a new nonce")]
    NonceReused,
    #[error(
        "the scopes of this key or its project do not allow {what}; ask an operator for access"
    )]
    OutOfScope { what: String },
    #[error("{reason}; retry in {retry_after_s} s")]
    RateLimited { reason: String, retry_after_s: u32 },
    #[error("{reason}; the quota resets at {resets_at}")]
    QuotaExhausted {
        reason: String,
        resets_at: String,
        retry_after_s: u32,
    },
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
    ConcurrentModification,
    #[error(
        "this controller cannot read the stored conversation or file; use another controller, or ask an operator to repair or restore the tenant's storage"
    )]
    StorageUnreadable,
    #[error("the object store is unavailable: {reason}; retry later, or ask an operator")]
    ObjectStore { reason: String },
    #[error(
        "metrics are only available on the admin socket (`izar metrics`); to serve them here, set \
         api.metrics_token_sha256 in the controller's configuration"
    )]
    MetricsDisabled,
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
        "this model's maximum context length is {max_context} tokens, but the request needs {}: \
         {prompt} for the prompt and {max_tokens} for max_tokens; {PROMPT_TRUNCATION_ADVICE}",
        max_tokens.saturating_add(u64::from(*prompt))
    )]
    ContextLengthExceeded {
        max_context: u32,
        prompt: u32,
        max_tokens: u64,
    },
    #[error(
        "the prompt contains a term that this project's word list blocks (category `{category}`); rephrase it"
    )]
    BlockedByWordList { category: String },
    #[error(
        "the recording contains a term that this project's word list blocks (category `{category}`)"
    )]
    TranscriptBlocked { category: String },
    /// A guard has blocked the prompt. Its `reason` may quote the prompt, so only [`Error::for_client`] shows it.
    #[error("{message}")]
    BlockedByGuard { message: String, reason: String },
    #[error(
        "this project's guard `{service}` gave no usable verdict: {reason}; ask an operator if this continues"
    )]
    GuardUnavailable {
        service: String,
        reason: String,
        /// The guard has answered, and would answer the same again.
        is_permanent: bool,
    },
    #[error("the model `{name}` does not exist; {}", describe_models(models))]
    UnknownModel { name: String, models: Vec<String> },
    #[error("unknown route: {method} {path}")]
    UnknownRoute { method: String, path: String },
    #[error("{path} does not support {method}")]
    WrongMethod { method: String, path: String },
    /// `min_tokens` is a lower bound: tokenizing stopped once the prompt was known to be too long.
    #[error(
        "this model's maximum context length is {max_context} tokens, but the prompt has more than {min_tokens}; \
         {PROMPT_TRUNCATION_ADVICE}"
    )]
    PromptTooLong {
        field: &'static str,
        max_context: u32,
        min_tokens: usize,
    },
    #[error(
        "`{field}` has more than {max_context} tokens, the maximum for this model; shorten it, \
         send `truncate_prompt_tokens`: -1 (in Ollama's API, `truncate`: true) to truncate it, \
         or ask an operator to set --truncate-inputs"
    )]
    InputTooLong { field: String, max_context: u32 },
    #[error("the body arrived too slowly: {bytes} bytes in {after_ms} ms")]
    BodyTooSlow { bytes: usize, after_ms: u64 },
    #[error("the body exceeds the limit of {limit} bytes")]
    BodyTooLarge { limit: usize },
    #[error(
        "this API key is at its limit of {limit} concurrent requests; retry in {retry_after_s} s"
    )]
    TooManyRequests { limit: u32, retry_after_s: u32 },
    #[error(
        "the running requests of this API key or its tenant are using their full share of the server's \
         memory; retry when some of them have finished"
    )]
    MemoryShareExhausted,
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
    ClassNotAllowed {
        requested: PriorityClass,
        allowed: PriorityClass,
    },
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
    SealedRequestUnavailable { reason: &'static str },
    #[error(
        "the first request with this Idempotency-Key is still running, and its answer cannot be \
         read here yet; retry in a moment"
    )]
    IdempotencyInProgress,
    /// Another request with the same key was recorded first, as `turn`. `request` then answers with
    /// that turn, so clients rarely see this error.
    #[error("another request with this Idempotency-Key is already recorded as {turn}; retry")]
    IdempotencyKeyRecorded { turn: TurnId },
    #[error(
        "this Idempotency-Key was already used for a different request; use a new key for each \
         route and body"
    )]
    IdempotencyMismatch,
    #[error(
        "the answer to the first request with this Idempotency-Key cannot be repeated: {reason}; \
         use a new key"
    )]
    AnswerLost { reason: String },
    #[error(
        "this tenant has reached its limit of {limit} recent Idempotency-Keys; retry in \
         {retry_after_s} s, or send the request without a key"
    )]
    TooManyIdempotencyKeys { limit: u64, retry_after_s: u32 },
    /// The answer broke off. The same request may succeed if it is repeated.
    #[error("the answer was interrupted: {reason}")]
    Interrupted { reason: String },
    #[error(
        "this request has crashed the model's workers three times, and is refused for up to 30 minutes; \
         change or shorten it, and tell an operator"
    )]
    CrashesWorkers,
    #[error("{message}")]
    Provider {
        message: String,
        fault: ProviderFailureClass,
    },
    #[error(
        "this project may not send {content_kind} to the hosted provider {provider}; ask a security administrator"
    )]
    ProviderNotAllowed {
        provider: String,
        content_kind: &'static str,
    },
    #[error("the server is shutting down")]
    ShuttingDown,
    #[error(
        "this controller cannot use its search index: {reason}; retry, or use another controller"
    )]
    IndexUnavailable { reason: String },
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
pub enum ProviderFailureClass {
    /// The provider takes no request now, and bills none.
    Down,
    /// It failed before its first token, perhaps because of this request.
    FailedBeforeOutput,
    /// It failed after its first token.
    FailedMidStream,
    /// It has answered, but the model has broken a schema, a forced call or a placeholder.
    InvalidAnswer,
    RateLimited {
        retry_after_s: u32,
    },
    /// The prompt is too long. Has the context length in the model's settings, and an estimate of the prompt's tokens.
    PromptTooLong {
        max_context: u32,
        prompt_tokens: u32,
    },
    /// It has answered, but read only a part of the prompt.
    CutPrompt,
    Filtered,
    /// It refused a request that Izar finds valid, perhaps naming a field.
    Rejected(Option<&'static str>),
}

impl From<izar_consensus::raft::disk_space::DiskFullError> for Error {
    fn from(_: izar_consensus::raft::disk_space::DiskFullError) -> Self {
        Self::DiskFull
    }
}

impl From<tasks::TaskPanicked> for Error {
    fn from(panicked: tasks::TaskPanicked) -> Self {
        Self::Failed {
            reason: panicked.to_string(),
        }
    }
}

/// Runs a job, and turns its panic into an error that is not retried.
pub async fn catch_panic<T>(
    name: &'static str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tasks::catching_panic(name, work).await?
}

fn describe_models(models: &[String]) -> String {
    match models.len() {
        0 => "no model is deployed".to_owned(),
        n if n > MAX_MODELS_LISTED_IN_ERROR => format!(
            "{n} models are available, including: {}",
            models[..MAX_MODELS_LISTED_IN_ERROR].join(", ")
        ),
        _ => format!("available: {}", models.join(", ")),
    }
}

/// How clients see an error: its HTTP status, its codes, and whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpErrorSpec {
    pub status: u16,
    /// OpenAI's `type`.
    pub error_type: &'static str,
    /// OpenAI's `code`.
    pub code: &'static str,
    /// Seconds to wait before a retry; `None` if a retry makes no sense.
    pub retry_after_s: Option<u32>,
    /// Whether a client library may repeat the same request automatically. Many libraries do so
    /// after any 408, 409, 429 or 5xx, unless they are told not to.
    pub is_retryable: bool,
}

/// How clients of the signed API see an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignedApiErrorCode {
    /// The `code` in the envelope.
    pub code: u32,
    /// The HTTP status that goes with it.
    pub status: u16,
}

const ERROR_TYPE_INVALID_REQUEST: &str = "invalid_request_error";
const ERROR_TYPE_SERVER: &str = "server_error";
const ERROR_TYPE_QUOTA: &str = "insufficient_quota";

impl Error {
    /// The error for a required field that is missing.
    pub fn required(field: &str) -> Self {
        Self::invalid(field, format!("`{field}` is required"))
    }

    /// The error for a feature that Izar does not support. `detail` may say what to do instead.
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
    pub fn provider(model: &DeploymentId, fault: ProviderFailureClass, reason: &str) -> Self {
        let message = format!("the hosted provider of {model} {reason}");
        Self::Provider { message, fault }
    }

    /// Set if it is a hosted model's error.
    pub fn provider_fault(&self) -> Option<ProviderFailureClass> {
        match self {
            Self::Provider { fault, .. } => Some(*fault),
            _ => None,
        }
    }

    /// The error for a key that is at its limit of concurrent requests.
    pub fn too_many_requests(limit: u32, busy: PermitTimeoutError) -> Self {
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
        if let Self::BlockedByGuard { message, reason } = &mut self
            && !reason.is_empty()
        {
            *message = format!("{message}: {reason}");
        }
        self
    }

    /// The error's code in the signed API, and the status that goes with that code.
    pub fn signed_api_code(&self) -> SignedApiErrorCode {
        let signed = |code, status| SignedApiErrorCode { code, status };
        let spec = self.http_spec();
        let code = match (self, spec.status) {
            (Error::DeadlineUnreachable { .. }, _) => return signed(50003, 504),
            (Error::ClockSkew { .. }, _) => 40102,
            (Error::NonceReused, _) => 40103,
            (Error::QuotaExhausted { .. } | Error::StorageFull { .. }, _) => 42902,
            (_, 401) => 40101,
            (_, 403) => 40301,
            (_, 404) => 40401,
            (_, 409) if spec.is_retryable => 40901,
            (_, 429) => 42901,
            (_, 503) => 50301,
            (_, 500..) => return signed(50001, 500),
            _ => return signed(40001, 400),
        };
        signed(code, spec.status)
    }

    /// Looks the error up in the table.
    pub fn http_spec(&self) -> HttpErrorSpec {
        let spec = |status, error_type, code, retry_after_s: Option<u32>| {
            let is_retryable = retry_after_s.is_some();
            HttpErrorSpec {
                status,
                error_type,
                code,
                retry_after_s,
                is_retryable,
            }
        };
        match self {
            Error::MissingApiKey => spec(401, ERROR_TYPE_INVALID_REQUEST, "missing_api_key", None),
            Error::InvalidApiKey => spec(401, ERROR_TYPE_INVALID_REQUEST, "invalid_api_key", None),
            Error::ExpiredApiKey => spec(401, ERROR_TYPE_INVALID_REQUEST, "expired_api_key", None),
            Error::MalformedSignature { .. } | Error::WrongSignature => {
                spec(401, ERROR_TYPE_INVALID_REQUEST, "invalid_signature", None)
            }
            Error::ClockSkew { .. } => spec(401, ERROR_TYPE_INVALID_REQUEST, "clock_skew", None),
            Error::NonceReused => spec(401, ERROR_TYPE_INVALID_REQUEST, "nonce_used", None),
            Error::OutOfScope { .. } => spec(403, ERROR_TYPE_INVALID_REQUEST, "out_of_scope", None),
            // A library would wait for hours, or retry in vain.
            Error::QuotaExhausted { retry_after_s, .. } => HttpErrorSpec {
                is_retryable: false,
                ..spec(
                    429,
                    ERROR_TYPE_QUOTA,
                    ERROR_TYPE_QUOTA,
                    Some(*retry_after_s),
                )
            },
            Error::StorageFull { .. } => spec(429, ERROR_TYPE_QUOTA, "storage_full", None),
            Error::UnknownContext => {
                spec(404, ERROR_TYPE_INVALID_REQUEST, "context_not_found", None)
            }
            Error::UnknownItem { .. } => spec(404, ERROR_TYPE_INVALID_REQUEST, "not_found", None),
            Error::DiskFull => spec(507, ERROR_TYPE_SERVER, "disk_full", None),
            Error::ContextBusy => spec(409, ERROR_TYPE_INVALID_REQUEST, "context_busy", Some(1)),
            Error::ConcurrentModification => {
                spec(409, ERROR_TYPE_INVALID_REQUEST, "changed_meanwhile", None)
            }
            Error::StorageUnreadable => {
                spec(503, ERROR_TYPE_SERVER, "storage_unavailable", Some(1))
            }
            Error::ObjectStore { .. } => {
                spec(503, ERROR_TYPE_SERVER, "object_store_unavailable", Some(2))
            }
            Error::MetricsDisabled => {
                spec(403, ERROR_TYPE_INVALID_REQUEST, "metrics_not_shown", None)
            }
            Error::WrongMetricsToken => spec(
                401,
                ERROR_TYPE_INVALID_REQUEST,
                "invalid_metrics_token",
                None,
            ),
            Error::Invalid { .. } => spec(400, ERROR_TYPE_INVALID_REQUEST, "invalid_value", None),
            Error::BlockedByWordList { .. }
            | Error::TranscriptBlocked { .. }
            | Error::BlockedByGuard { .. } => {
                spec(400, ERROR_TYPE_INVALID_REQUEST, "content_filter", None)
            }
            Error::GuardUnavailable { is_permanent, .. } => spec(
                503,
                ERROR_TYPE_SERVER,
                "guard_unavailable",
                (!is_permanent).then_some(2),
            ),
            Error::Unsupported { .. } => spec(
                400,
                ERROR_TYPE_INVALID_REQUEST,
                "unsupported_parameter",
                None,
            ),
            Error::ContextLengthExceeded { .. } => spec(
                400,
                ERROR_TYPE_INVALID_REQUEST,
                "context_length_exceeded",
                None,
            ),
            Error::PromptTooLong { .. } | Error::InputTooLong { .. } => spec(
                400,
                ERROR_TYPE_INVALID_REQUEST,
                "context_length_exceeded",
                None,
            ),
            Error::UnknownModel { .. } => {
                spec(404, ERROR_TYPE_INVALID_REQUEST, "model_not_found", None)
            }
            Error::UnknownRoute { .. } => {
                spec(404, ERROR_TYPE_INVALID_REQUEST, "unknown_url", None)
            }
            Error::WrongMethod { .. } => spec(
                405,
                ERROR_TYPE_INVALID_REQUEST,
                "method_not_supported",
                None,
            ),
            // The network may be faster next time.
            Error::BodyTooSlow { .. } => HttpErrorSpec {
                is_retryable: true,
                ..spec(408, ERROR_TYPE_INVALID_REQUEST, "body_too_slow", None)
            },
            Error::BodyTooLarge { .. } => {
                spec(413, ERROR_TYPE_INVALID_REQUEST, "body_too_large", None)
            }
            Error::TooManyRequests { retry_after_s, .. }
            | Error::RateLimited { retry_after_s, .. } => spec(
                429,
                "rate_limit_error",
                "rate_limit_exceeded",
                Some(*retry_after_s),
            ),
            Error::MemoryShareExhausted => spec(429, "rate_limit_error", "memory_share", Some(1)),
            Error::ReplicasFull { .. } => spec(429, "rate_limit_error", "replicas_full", Some(1)),
            Error::QueueFull { retry_after_s, .. } => {
                spec(429, "rate_limit_error", "queue_full", Some(*retry_after_s))
            }
            // Only the client knows whether a later answer is still useful.
            Error::DeadlineUnreachable { retry_after_s, .. } => {
                let spec = spec(
                    503,
                    ERROR_TYPE_SERVER,
                    "deadline_unreachable",
                    Some(*retry_after_s),
                );
                HttpErrorSpec {
                    is_retryable: false,
                    ..spec
                }
            }
            Error::ClassNotAllowed { .. } => {
                spec(403, ERROR_TYPE_INVALID_REQUEST, "class_not_allowed", None)
            }
            Error::Overloaded => spec(503, ERROR_TYPE_SERVER, "overloaded", Some(1)),
            // A restarted worker needs a few seconds to load its model.
            Error::NoReplica { .. } => spec(503, ERROR_TYPE_SERVER, "no_replica_ready", Some(2)),
            // An election is over within a second.
            Error::Unavailable { .. } | Error::NoDataKey => {
                spec(503, ERROR_TYPE_SERVER, "unavailable", Some(1))
            }
            Error::UnknownStream => spec(409, ERROR_TYPE_INVALID_REQUEST, "unknown_stream", None),
            Error::SealedRequestUnavailable { .. } => {
                spec(409, ERROR_TYPE_INVALID_REQUEST, "unknown_stream", None)
            }
            Error::IdempotencyInProgress | Error::IdempotencyKeyRecorded { .. } => spec(
                409,
                ERROR_TYPE_INVALID_REQUEST,
                "idempotency_in_progress",
                Some(1),
            ),
            Error::IdempotencyMismatch => spec(
                422,
                ERROR_TYPE_INVALID_REQUEST,
                "idempotency_mismatch",
                None,
            ),
            Error::AnswerLost { .. } => {
                spec(409, ERROR_TYPE_INVALID_REQUEST, "idempotency_lost", None)
            }
            Error::TooManyIdempotencyKeys { retry_after_s, .. } => spec(
                429,
                "rate_limit_error",
                "idempotency_full",
                Some(*retry_after_s),
            ),
            Error::Interrupted { .. } => spec(503, ERROR_TYPE_SERVER, "interrupted", Some(1)),
            Error::CrashesWorkers => spec(
                400,
                ERROR_TYPE_INVALID_REQUEST,
                "request_crashes_workers",
                None,
            ),
            Error::Provider { fault, .. } => match *fault {
                ProviderFailureClass::Down
                | ProviderFailureClass::FailedBeforeOutput
                | ProviderFailureClass::FailedMidStream
                | ProviderFailureClass::InvalidAnswer => {
                    spec(503, ERROR_TYPE_SERVER, "provider_unavailable", Some(2))
                }
                ProviderFailureClass::RateLimited { retry_after_s } => spec(
                    429,
                    "rate_limit_error",
                    "rate_limit_exceeded",
                    Some(retry_after_s),
                ),
                ProviderFailureClass::PromptTooLong { .. } | ProviderFailureClass::CutPrompt => {
                    spec(
                        400,
                        ERROR_TYPE_INVALID_REQUEST,
                        "context_length_exceeded",
                        None,
                    )
                }
                ProviderFailureClass::Filtered => {
                    spec(400, ERROR_TYPE_INVALID_REQUEST, "content_filter", None)
                }
                ProviderFailureClass::Rejected(_) => {
                    spec(400, ERROR_TYPE_INVALID_REQUEST, "invalid_value", None)
                }
            },
            Error::ProviderNotAllowed { .. } => spec(
                403,
                ERROR_TYPE_INVALID_REQUEST,
                "provider_not_allowed",
                None,
            ),
            Error::ShuttingDown => spec(503, ERROR_TYPE_SERVER, "stopping", Some(1)),
            Error::IndexUnavailable { .. } => {
                spec(503, ERROR_TYPE_SERVER, "storage_unavailable", Some(1))
            }
            Error::Indexing => spec(503, ERROR_TYPE_SERVER, "files_indexing", Some(30)),
            Error::Failed { .. } => spec(500, ERROR_TYPE_SERVER, "internal_error", None),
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
                fault: ProviderFailureClass::Rejected(field),
                ..
            } => *field,
            Error::Provider {
                fault: ProviderFailureClass::PromptTooLong { .. } | ProviderFailureClass::CutPrompt,
                ..
            } => Some("messages"),
            Error::UnknownModel { .. } => Some("model"),
            Error::ClassNotAllowed { .. } => Some("X-Izar-Class"),
            Error::ContextLengthExceeded { .. } => Some("max_tokens"),
            Error::IdempotencyMismatch | Error::TooManyIdempotencyKeys { .. } => {
                Some("Idempotency-Key")
            }
            _ => None,
        }
    }
}

/// The memory budget has no capacity for a request.
impl From<MemoryBudgetError> for Error {
    fn from(full: MemoryBudgetError) -> Self {
        match full {
            MemoryBudgetError::ServerFull => Error::Overloaded,
            MemoryBudgetError::ShareFull => Error::MemoryShareExhausted,
            MemoryBudgetError::RequestTooLarge { max_mib } => Error::Invalid {
                field: None,
                message: format!(
                    "the request needs more than {max_mib} MiB of memory; send less, ask for a shorter answer, or ask an operator to raise limits.memory_bytes"
                ),
            },
            MemoryBudgetError::FileTooLarge { max_mib } => Error::invalid(
                "file",
                format!(
                    "the file needs more than {max_mib} MiB of memory; split it, or ask an operator to raise limits.memory_bytes"
                ),
            ),
        }
    }
}

/// The scheduler found no worker for a job.
impl From<RoutingError> for Error {
    fn from(routing_error: RoutingError) -> Self {
        let reason = routing_error.to_string();
        match routing_error {
            RoutingError::NoDeployment(id) => Error::UnknownModel {
                name: id.to_string(),
                models: Vec::new(),
            },
            RoutingError::CrashesWorkers => Error::CrashesWorkers,
            RoutingError::NoReplicaReady { .. }
            | RoutingError::NoSpareReplica { .. }
            | RoutingError::PinnedReplicaUnavailable(_) => Error::NoReplica { reason },
            RoutingError::AllFull { .. } => Error::ReplicasFull { reason },
        }
    }
}

impl From<RaftUnavailableError> for Error {
    fn from(RaftUnavailableError { reason }: RaftUnavailableError) -> Self {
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
            reader::Error::BadFile(message) => Error::invalid("file", message),
            reader::Error::Busy => Error::Overloaded,
            reader::Error::Process(_) | reader::Error::Unconfined(_) => Error::Failed {
                reason: error.to_string(),
            },
        }
    }
}

impl From<CrossSiteRejection> for Error {
    fn from(rejection: CrossSiteRejection) -> Self {
        Error::Unavailable {
            reason: rejection.to_string(),
        }
    }
}

impl From<adapter::Error> for Error {
    fn from(error: adapter::Error) -> Self {
        let reason = error.to_string();
        match error {
            adapter::Error::Read(_) => Error::Failed { reason },
            adapter::Error::PeftConfig(_) => Error::invalid("config", reason),
            _ => Error::invalid("file", reason),
        }
    }
}

/// The replicated state rejected a request's command.
impl From<CommandRejection> for Error {
    fn from(rejection: CommandRejection) -> Self {
        match rejection {
            CommandRejection::KeyRevoked(_) | CommandRejection::UnknownKey(_) => {
                Error::InvalidApiKey
            }
            CommandRejection::KeyExpired(_) => Error::ExpiredApiKey,
            CommandRejection::OutOfScope(_) => Error::OutOfScope {
                what: "this request any more".into(),
            },
            CommandRejection::UnknownDeployment(id) => Error::UnknownModel {
                name: id.to_string(),
                models: Vec::new(),
            },
            CommandRejection::Quota(exceeded) => Error::RateLimited {
                reason: exceeded.to_string(),
                retry_after_s: 1,
            },
            CommandRejection::Sites(cross_site_rejection) => cross_site_rejection.into(),
            CommandRejection::UsedNonce => Error::NonceReused,
            CommandRejection::OldNonce { now_ms } => Error::ClockSkew { now_ms },
            CommandRejection::UnknownContext(_) => Error::UnknownContext,
            CommandRejection::ContextBusy => Error::ContextBusy,
            CommandRejection::Outdated => Error::ConcurrentModification,
            CommandRejection::UnknownItem(id) => Error::UnknownItem { id: id.to_string() },
            CommandRejection::ContextFull | CommandRejection::Finished => Error::Invalid {
                field: None,
                message: rejection.to_string(),
            },
            CommandRejection::StorageFull { mib } => Error::StorageFull { mib },
            CommandRejection::Full { .. } => Error::Overloaded,
            CommandRejection::ManyNames { limit, retry_ms } => Error::TooManyIdempotencyKeys {
                limit,
                retry_after_s: retry_ms.div_ceil(1000).try_into().unwrap_or(u32::MAX),
            },
            CommandRejection::ManyBackgrounds { .. } => Error::QueueFull {
                reason: rejection.to_string(),
                retry_after_s: 10,
            },
            CommandRejection::Repeats(turn) | CommandRejection::TurnExists(turn) => {
                Error::IdempotencyKeyRecorded { turn }
            }
            CommandRejection::OtherRequest(_) => Error::IdempotencyMismatch,
            // The deployment moved to another revision after the request was admitted. The same
            // request will succeed now.
            CommandRejection::UnknownModel(_) => Error::Interrupted {
                reason: rejection.to_string(),
            },
            other => Error::Failed {
                reason: other.to_string(),
            },
        }
    }
}

#[cfg(test)]
mod tests;
