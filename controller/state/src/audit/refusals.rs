//! Counts of refused requests. During a flood, the trail records only some refusals individually, but these counts are
//! exact.

use izar_common::id::{DeploymentId, ProjectId};
use serde::{Deserialize, Serialize};

/// An upper bound for the bytes of one count.
pub(super) const MAX_ENCODED_REFUSAL_COUNT_BYTES: usize = 400;

/// What one controller has refused since its last such record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalCounts {
    /// Random. If the quorum is lost, the same counts may be recorded twice, with the same id.
    pub id: u64,
    pub counts: Vec<RefusalGroupCount>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalGroupCount {
    pub of: RefusalGroup,
    pub count: u64,
}

/// What refusals have in common if they are counted together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RefusalGroup {
    /// The beginning of the minute in which the requests arrived.
    pub minute_ms: u64,
    pub project: Option<ProjectId>,
    /// Unknown if the body was not read, or named no model that exists.
    pub model: Option<DeploymentId>,
    /// The error's code.
    pub code: String,
    /// Whether they are also recorded as turns, like prompts that a word list blocks.
    pub has_turn: bool,
}
