//! How a turn ended, and what it used.

use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::draft::DraftTokenCounts;
use izar_common::id::NumericsId;
use izar_state::turns::{TurnAnswerAuditDetails, TurnOutcome};

use crate::contexts::StoredAnswerParts;
use crate::error::Error;
use crate::output::ChoiceEnding;

/// How a turn ended, before the client is notified and the end is recorded as a [`TurnOutcome`].
#[derive(Debug)]
pub enum PendingTurnOutcome {
    /// All choices have ended. The client has not received the `ending` of `last_choice` yet. `overall_finish`
    /// summarizes all choices for the record.
    Finished {
        last_choice: u32,
        ending: ChoiceEnding,
        overall_finish: FinishReason,
        is_inexact: bool,
        numerics: Option<NumericsId>,
        /// The answer, if it is to be stored.
        pieces: StoredAnswerParts,
    },
    /// The client has disconnected.
    Cancelled,
    Failed(Error),
}

/// The usage of all choices of a turn, and the details for its record.
#[derive(Debug, Clone, Default)]
pub struct TurnTotals {
    pub usage: TokenUsage,
    pub details: Box<TurnAnswerAuditDetails>,
    /// The choices as JSON, if the project keeps full texts.
    pub audit_text: Option<String>,
}

impl PendingTurnOutcome {
    pub fn to_outcome(&self, totals: &TurnTotals) -> TurnOutcome {
        // A command must equal what other controllers decode.
        let usage = TokenUsage {
            drafted: DraftTokenCounts::NONE,
            is_estimate: false,
            ..totals.usage
        };
        let details = totals.details.clone();
        match self {
            PendingTurnOutcome::Finished {
                overall_finish,
                is_inexact,
                numerics,
                ..
            } => TurnOutcome::Finished {
                finish: *overall_finish,
                usage,
                inexact: *is_inexact,
                numerics: *numerics,
                details,
            },
            PendingTurnOutcome::Cancelled => TurnOutcome::Cancelled { usage, details },
            PendingTurnOutcome::Failed(error) => TurnOutcome::Failed {
                reason: izar_common::secret_scan::redact(&error.to_string()).into_owned(),
                status: error.http_spec().status,
                usage,
                details,
            },
        }
    }

    /// Whether the turn failed through Izar's fault, and not because the request was wrong.
    pub fn is_server_failure(&self) -> bool {
        match self {
            PendingTurnOutcome::Failed(Error::CrashesWorkers | Error::ReplicasFull { .. }) => true,
            PendingTurnOutcome::Failed(error) => error.http_spec().status >= 500,
            PendingTurnOutcome::Finished { .. } | PendingTurnOutcome::Cancelled => false,
        }
    }

    /// The name in metrics and in `izar turns list`.
    pub fn label(&self) -> &'static str {
        match self {
            PendingTurnOutcome::Finished { .. } => "finished",
            PendingTurnOutcome::Cancelled => "cancelled",
            PendingTurnOutcome::Failed(_) => "failed",
        }
    }
}

impl From<Error> for PendingTurnOutcome {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}
