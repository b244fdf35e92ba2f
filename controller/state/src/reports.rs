//! Lists of usage, quotas and conversations, the same for applications and for operators. Pure.
//!
//! They contain no text of a conversation.

mod gaps;
mod quotas;
mod usage;

use izar_common::id::{ContextId, ProjectId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::conversations::ConversationExchange;
pub use gaps::{UsageGap, UsageGapReason};
pub use quotas::{QuotaUsage, list_quotas};
pub use usage::{
    InvalidDateError, UsageGranularity, UsageLine, UsageReport, UsageReportRange, usage_report,
};

/// The contexts that are read for one page. The page has fewer, or none, while an erasure hides some.
pub const CONVERSATIONS_PER_PAGE: usize = if cfg!(test) { 4 } else { 1000 };

/// One page of a project's conversations, oldest first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConversationListPage {
    pub contexts: Vec<ConversationListEntry>,
    /// The value of `after` for the next page, if there may be one.
    pub next: Option<String>,
}

/// A conversation. Times are Unix milliseconds.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConversationListEntry {
    pub context_id: String,
    pub turns: usize,
    pub created_ms: u64,
    pub expires_ms: u64,
}

/// The conversations of a project that follow `after`.
pub fn list_contexts(
    state: &ReplicatedState,
    project: &ProjectId,
    after: Option<ContextId>,
) -> ConversationListPage {
    let summarize = |chain: Vec<ConversationExchange>| {
        let head = chain.last()?;
        Some(ConversationListEntry {
            context_id: head.link.context.to_string(),
            turns: chain.len(),
            created_ms: head.link.context.0.ms(),
            expires_ms: state.context_expiry_unix_ms(head),
        })
    };
    let mut contexts = Vec::new();
    let mut next = None;
    for (count, chain) in (1..=CONVERSATIONS_PER_PAGE).zip(state.candidate_contexts(project, after))
    {
        next = (count == CONVERSATIONS_PER_PAGE).then(|| chain[0].link.context.to_string());
        if state.is_readable(&chain) {
            contexts.extend(state.visible_chain(chain).and_then(summarize));
        }
    }
    ConversationListPage { contexts, next }
}
