//! The export and the erasure of what a project has stored for an end user.

use std::collections::BTreeMap;

use izar_common::id::TurnId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A page of a user's stored turns, by conversation, oldest first.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct UserTurnPage {
    pub turns: Vec<ExportedUserTurn>,
    /// The value of `after` for the next page, if there may be one.
    pub next: Option<String>,
}

/// What was said in one turn, followed by the answer.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportedUserTurn {
    pub context: String,
    pub request: TurnId,
    pub parent: Option<TurnId>,
    pub at_ms: u64,
    /// Each has `role` and `content`, and may have `reasoning`, `calls`, `call_id`, and `images` in Base64.
    pub messages: Vec<Value>,
    /// The conversation's metadata, if this turn has set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// What the erasure of a user deleted at this site, or would.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UserErasureSummary {
    /// The conversations with turns of the user, and the user's unanswered background requests.
    pub contexts: usize,
    /// Those that others may share. Their earlier turns, with any metadata, and their other branches remain.
    pub shared_contexts: Vec<String>,
    pub dry_run: bool,
    /// Whether the project has full texts in the audit trail. They are not erased.
    pub audit_texts_remain: bool,
}
