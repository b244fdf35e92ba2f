//! Errors of the admin API: an HTTP status and `{"error": "…"}`.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use izar_cluster::sites::protocol::PartnerRequestError;
use izar_cluster::{kms, objects};
use izar_common::secret_scan::redact;
use izar_consensus::raft::RaftUnavailableError;
use izar_state::command::CommandRejection;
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
    MissingRole(String),
    /// The caller's key or OIDC token is missing or invalid.
    #[error("{0}")]
    Unauthenticated(String),
    #[error(
        "the token's signing key is unknown, and the OIDC provider's keys cannot be fetched (see the controller's log); retry later, or use the admin socket"
    )]
    OidcUnavailable,
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    /// What the handler has read is no longer current. `proposals::retry_on_conflict` starts it again.
    #[error("{0}")]
    Outdated(String),
    /// There is no quorum now. The caller can try again.
    #[error("the cluster cannot commit changes right now: {0}")]
    Unavailable(String),
    #[error(
        "this controller reaches no quorum to confirm that the key is still valid; retry, use another controller, or use the admin socket"
    )]
    KeyUnconfirmed,
    #[error("the object store is unavailable: {0}")]
    ObjectStore(String),
    #[error("the guard gave no usable verdict: {0}")]
    NoGuardVerdict(String),
    #[error("{0}")]
    Internal(String),
}

impl Error {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Unauthenticated(_) => StatusCode::UNAUTHORIZED,
            Self::Forbidden | Self::MissingRole(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) | Self::Outdated(_) => StatusCode::CONFLICT,
            Self::Unavailable(_)
            | Self::KeyUnconfirmed
            | Self::ObjectStore(_)
            | Self::NoGuardVerdict(_)
            | Self::OidcUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<izar_consensus::raft::disk_space::DiskFullError> for Error {
    fn from(refusal: izar_consensus::raft::disk_space::DiskFullError) -> Self {
        Self::Conflict(refusal.to_string())
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let challenge =
            matches!(self, Self::Unauthenticated(_)).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        (
            self.status(),
            challenge,
            Json(json!({ "error": redact(&self.to_string()) })),
        )
            .into_response()
    }
}

impl From<RaftUnavailableError> for Error {
    fn from(unavailable: RaftUnavailableError) -> Self {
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

impl From<PartnerRequestError> for Error {
    fn from(failure: PartnerRequestError) -> Self {
        Self::Conflict(failure.to_string())
    }
}

impl From<CommandRejection> for Error {
    fn from(rejection: CommandRejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            CommandRejection::UnknownKey(_)
            | CommandRejection::UnknownProject(_)
            | CommandRejection::UnknownModel(_)
            | CommandRejection::UnknownDeployment(_)
            | CommandRejection::UnknownTenant(_)
            | CommandRejection::UnknownAlias(_)
            | CommandRejection::UnknownRepair(_)
            | CommandRejection::UnknownContext(_)
            | CommandRejection::UnknownFilter(_)
            | CommandRejection::UnknownHold(_)
            | CommandRejection::UnknownItem(_)
            | CommandRejection::UnknownSilence
            | CommandRejection::UnknownTurn(_) => Self::NotFound(text),
            CommandRejection::KeyExpired(_) | CommandRejection::OutOfScope(_) => {
                Self::Unauthenticated(text)
            }
            CommandRejection::Outdated | CommandRejection::ChangedMeanwhile(_) => {
                Self::Outdated(text)
            }
            CommandRejection::KeyExists(_)
            | CommandRejection::Finished
            | CommandRejection::Held { .. }
            | CommandRejection::KeyRevoked(_)
            | CommandRejection::TurnExists(_)
            | CommandRejection::Repeats(_)
            | CommandRejection::OtherRequest(_)
            | CommandRejection::OtherTenant { .. }
            | CommandRejection::IsDeployment(_)
            | CommandRejection::IsAlias(_)
            | CommandRejection::HasAlias { .. }
            | CommandRejection::Route { .. }
            | CommandRejection::ModelInUse { .. }
            | CommandRejection::OutdatedPlan
            | CommandRejection::MembersChanged
            | CommandRejection::Level { .. }
            | CommandRejection::NotHeld(_)
            | CommandRejection::Quarantined(_)
            | CommandRejection::BudgetSpent
            | CommandRejection::HeldOtherwise(_)
            | CommandRejection::TooOften(_)
            | CommandRejection::KeyActive(_)
            | CommandRejection::ManyNames { .. }
            | CommandRejection::Quota(_)
            | CommandRejection::NotPair(_)
            | CommandRejection::TwoSecrets(_)
            | CommandRejection::LastSecret(_)
            | CommandRejection::UsedNonce
            | CommandRejection::OldNonce { .. }
            | CommandRejection::ContextBusy
            | CommandRejection::Sites(_)
            | CommandRejection::ContextFull
            | CommandRejection::ManyBackgrounds { .. }
            | CommandRejection::StorageFull { .. }
            | CommandRejection::Full { .. } => Self::Conflict(text),
        }
    }
}
