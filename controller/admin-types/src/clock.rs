//! The date by which stored data expires.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The most conversations that are counted for [`RetentionClockStatus::expiring_conversations`].
pub const MAX_COUNTED_CONVERSATIONS: usize = 100_000;

/// `GET /v1/clock`, and the answer to a confirmation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RetentionClockStatus {
    /// Whether data ages by the clocks. Otherwise it ages by elapsed time only.
    pub confirmed: bool,
    /// What a majority of the controllers' clocks shows, if there is one.
    pub clock_ms: Option<u64>,
    /// The time up to which data has aged. It advances about once a minute.
    pub date_ms: u64,
    /// Whether the site may have been stopped since the date was last confirmed.
    pub may_have_stopped: bool,
    /// What expires at once through the confirmation. Counting stops at 100,000 conversations.
    pub expiring_conversations: usize,
    pub expiring_audit_records: u64,
}
