//! Requests to a complete controller, checked by what the client receives and what is recorded.

mod access;
mod answers;
mod dialects;
mod embedded;
mod failures;
mod lists;
mod queued;
mod refusals;
mod repeated;
mod resumed;
mod streams;
mod tools;
mod world;

use izar_common::chat::{FinishReason, TokenUsage};
use izar_state::turns::{TurnOutcome, TurnRecord};

/// Whether a turn has ended normally, with this usage.
fn has_finished(turn: &TurnRecord, expected: TokenUsage) -> bool {
    matches!(turn.closed, Some((_, TurnOutcome::Finished { finish: FinishReason::Stop, usage, inexact: false, numerics: None, .. })) if usage == expected)
}

/// Tokens of the prompt `user: say\n` in the echo model.
const SAY_TOKENS: u32 = 10;
