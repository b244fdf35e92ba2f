//! How many tokens an agent has computed for some turns, on a stream that the leader opens to it.
//! The leader asks about turns whose controllers never reported that.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Extensible, WireMessage};
use crate::id::TurnId;

/// The most turns in one request.
pub const MAX_GENERATED_TOKENS_QUERY_TURNS: usize = 512;

/// An agent reports a turn as active for this long after it last had a job's stream, because the turn's controller may
/// be moving the job to another worker.
pub const TURN_ACTIVE_AFTER_LAST_JOB_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedTokensRequest(pub Extensible<GeneratedTokensQuery>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeneratedTokensQuery {
    pub turns: Vec<TurnId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedTokensResponse(pub Extensible<TurnGeneratedTokenCounts>);

/// What one agent knows about the requested turns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnGeneratedTokenCounts {
    /// The agent knows every job that it has had within this time.
    pub remembers_ms: u64,
    /// Turns that may still get more tokens.
    pub active: Vec<TurnId>,
    /// A turn, one of its choices, and the most tokens that the choice had when one of its jobs ended.
    pub ended: Vec<(TurnId, u32, u32)>,
}

impl WireMessage for ComputedTokensRequest {
    const MESSAGE_TYPE: u16 = 40;
    const MAX_PAYLOAD_BYTES: usize = MAX_GENERATED_TOKENS_QUERY_TURNS * 64;
}

impl WireMessage for ComputedTokensResponse {
    const MESSAGE_TYPE: u16 = 41;
    const MAX_PAYLOAD_BYTES: usize = 1 << 20;
}
