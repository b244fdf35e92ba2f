//! Errors of the admin socket: an HTTP status and `{"error": "…"}`.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use izar_cluster::sites::protocol::Failure;
use izar_cluster::{kms, objects};
use izar_common::key_text::redact;
use izar_consensus::raft::Unavailable;
use izar_state::command::Rejection;
use serde_json::json;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request is invalid. The message names the field.
    #[error("{0}")]
    Invalid(String),
    #[error("only root, the controller's user and members of the admin group may use this socket")]
    Forbidden,
    /// The caller lacks a role.
    #[error("{0}")]
    Role(String),
    /// The caller's key or OIDC token is missing or invalid.
    #[error("{0}")]
    Token(String),
    #[error(
        "the token's signing key is unknown, and the OIDC provider's keys cannot be fetched (see the controller's log); retry later, or use the admin socket"
    )]
    Provider,
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    /// What the handler has read is no longer current. `orders::repeating` starts it again.
    #[error("{0}")]
    Outdated(String),
    /// There is no quorum now. The caller can try again.
    #[error("the cluster cannot commit changes right now: {0}")]
    Unavailable(String),
    #[error(
        "this controller reaches no quorum to confirm that the key is still valid; retry, use another controller, or use the admin socket"
    )]
    Unconfirmed,
    #[error("the object store is unavailable: {0}")]
    ObjectStore(String),
    #[error("the guard gave no usable verdict: {0}")]
    NoVerdict(String),
    #[error("{0}")]
    Internal(String),
}

impl Error {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Token(_) => StatusCode::UNAUTHORIZED,
            Self::Forbidden | Self::Role(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) | Self::Outdated(_) => StatusCode::CONFLICT,
            Self::Unavailable(_)
            | Self::Unconfirmed
            | Self::ObjectStore(_)
            | Self::NoVerdict(_)
            | Self::Provider => StatusCode::SERVICE_UNAVAILABLE,
            Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<izar_consensus::raft::room::NoRoom> for Error {
    fn from(refusal: izar_consensus::raft::room::NoRoom) -> Self {
        Self::Conflict(refusal.to_string())
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let challenge = matches!(self, Self::Token(_)).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        (
            self.status(),
            challenge,
            Json(json!({ "error": redact(&self.to_string()) })),
        )
            .into_response()
    }
}

impl From<Unavailable> for Error {
    fn from(unavailable: Unavailable) -> Self {
        Self::Unavailable(unavailable.reason)
    }
}

impl From<kms::Error> for Error {
    fn from(error: kms::Error) -> Self {
        Self::Conflict(error.to_string())
    }
}

impl From<objects::Error> for Error {
    fn from(error: objects::Error) -> Self {
        match error {
            objects::Error::Store(error) => Self::ObjectStore(error.detail),
            objects::Error::Key(error) => error.into(),
            objects::Error::Unavailable(error) => error.into(),
            objects::Error::Rejected(error) => error.into(),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Conflict(failure.to_string())
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            Rejection::UnknownKey(_)
            | Rejection::UnknownProject(_)
            | Rejection::UnknownModel(_)
            | Rejection::UnknownDeployment(_)
            | Rejection::UnknownTenant(_)
            | Rejection::UnknownAlias(_)
            | Rejection::UnknownRepair(_)
            | Rejection::UnknownContext(_)
            | Rejection::UnknownFilter(_)
            | Rejection::UnknownHold(_)
            | Rejection::UnknownItem(_)
            | Rejection::UnknownSilence
            | Rejection::UnknownTurn(_) => Self::NotFound(text),
            Rejection::KeyExpired(_) | Rejection::OutOfScope(_) => Self::Token(text),
            Rejection::Outdated | Rejection::ChangedMeanwhile(_) => Self::Outdated(text),
            Rejection::KeyExists(_)
            | Rejection::Finished
            | Rejection::Held { .. }
            | Rejection::KeyRevoked(_)
            | Rejection::TurnExists(_)
            | Rejection::Repeats(_)
            | Rejection::OtherRequest(_)
            | Rejection::OtherTenant { .. }
            | Rejection::IsDeployment(_)
            | Rejection::IsAlias(_)
            | Rejection::HasAlias { .. }
            | Rejection::Route { .. }
            | Rejection::ModelInUse { .. }
            | Rejection::OutdatedPlan
            | Rejection::MembersChanged
            | Rejection::Level { .. }
            | Rejection::NotHeld(_)
            | Rejection::Quarantined(_)
            | Rejection::BudgetSpent
            | Rejection::HeldOtherwise(_)
            | Rejection::TooOften(_)
            | Rejection::KeyActive(_)
            | Rejection::ManyNames { .. }
            | Rejection::Quota(_)
            | Rejection::NotPair(_)
            | Rejection::TwoSecrets(_)
            | Rejection::LastSecret(_)
            | Rejection::UsedNonce
            | Rejection::OldNonce { .. }
            | Rejection::ContextBusy
            | Rejection::Sites(_)
            | Rejection::ContextFull
            | Rejection::ManyBackgrounds { .. }
            | Rejection::StorageFull { .. }
            | Rejection::Full { .. } => Self::Conflict(text),
        }
    }
}
