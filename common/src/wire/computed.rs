//! How many tokens an agent has computed for some turns, on a stream that the leader opens to it.
//! The leader asks about turns whose controllers never reported that. Needs level 4.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Tagged, Wire};
use crate::id::TurnId;

/// The most turns in one request.
pub const TURNS: usize = 512;

/// An agent calls a turn active for this long after it last had a job's stream, because the turn's
/// controller may be moving the job to another worker.
pub const ACTIVE_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedRequest(pub Tagged<Wanted>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub turns: Vec<TurnId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedReply(pub Tagged<Computed>);

/// What one agent knows about the wanted turns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Computed {
    /// It knows every job that it has had within this time.
    pub remembers_ms: u64,
    /// Turns that may still get more tokens.
    pub active: Vec<TurnId>,
    /// A turn, one of its choices, and the most tokens that the choice had when one of its jobs ended.
    pub ended: Vec<(TurnId, u32, u32)>,
}

impl Wire for ComputedRequest {
    const TYPE: u16 = 40;
    const LIMIT: usize = TURNS * 64;
}

impl Wire for ComputedReply {
    const TYPE: u16 = 41;
    const LIMIT: usize = 1 << 20;
}
