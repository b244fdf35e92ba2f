//! The audit trail's records, searches and proofs, administrators' acts, and legal holds.

pub use izar_cluster::audit::cef;
pub use izar_cluster::audit::proof::Proofs;
pub use izar_cluster::audit::search::{Entry, Page};
pub use izar_cluster::audit::texts::Texts;
use izar_state::acts::Act;
pub use izar_state::audit::{Event, LegalHold, Position, Record};
use serde::{Deserialize, Serialize};

/// A page of acts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Acts {
    pub acts: Vec<Line>,
    /// The value of `before` for the next page, if there may be one.
    pub next: Option<Position>,
}

/// An act with the number and the time of its record.
#[derive(Debug, Serialize, Deserialize)]
pub struct Line {
    pub seq: u64,
    pub at_ms: u64,
    #[serde(flatten)]
    pub act: Box<Act>,
}

pub const PAGE_LIMIT: u32 = 1_000;

/// `GET /v1/audit/holds`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Holds {
    pub holds: Vec<LegalHold>,
}
