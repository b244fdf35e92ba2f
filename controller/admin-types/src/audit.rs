//! The audit trail's records, searches and proofs, administrators' acts, and legal holds.

pub mod cef;
pub mod differences;
pub mod proof;

use std::net::IpAddr;

use izar_common::id::TurnId;
use izar_state::audit::acts::AdminCallAuditRecord;
pub use izar_state::audit::{AuditEvent, AuditRecord, AuditTrailPosition, LegalHold};
pub use izar_state::turns::facts::RequestRoutingFacts;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// A page of acts.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.audit.Acts")]
pub struct AdminActPage {
    pub acts: Vec<AdminActRecord>,
    /// The value of `before` for the next page, if there may be one.
    pub next: Option<AuditTrailPosition>,
}

/// An act with the number and the time of its record.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.audit.Line")]
pub struct AdminActRecord {
    pub seq: u64,
    pub at_ms: u64,
    #[serde(flatten)]
    pub act: Box<AdminCallAuditRecord>,
}

pub const MAX_AUDIT_PAGE_RECORDS: u32 = 1_000;

/// `GET /v1/audit/holds`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "admin_types.audit.Holds")]
pub struct LegalHoldList {
    pub holds: Vec<LegalHold>,
}

/// Matching records, in the order in which they were found.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.search.Page")]
pub struct AuditSearchPage {
    pub records: Vec<AuditSearchEntry>,
    /// Whether the page is full, so that more may follow after its last record.
    pub is_full: bool,
    /// The end of the trail when it was searched.
    pub end: AuditTrailPosition,
}

/// A record, with the fields that people look at first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.search.Entry")]
pub struct AuditSearchEntry {
    pub position: AuditTrailPosition,
    pub at_ms: u64,
    pub site: String,
    pub seq: u64,
    pub event: String,
    pub request: Option<TurnId>,
    pub project: Option<String>,
    /// The project that an administrator's act or a word list was about. A search by project finds it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_project: Option<String>,
    pub key: Option<String>,
    pub address: Option<IpAddr>,
    pub status: Option<u16>,
    /// The keyed digest of the end user.
    pub user: Option<String>,
    /// The route that the request named as its model.
    pub route: Option<String>,
    /// The hosted provider that it was meant for.
    pub provider: Option<String>,
    /// That provider's host, unless the request was stopped before it left.
    pub sent_to: Option<String>,
    /// The guard service of its project.
    pub guard: Option<String>,
    pub summary: String,
    /// The prompt tokens in the summary and the record are an upper bound, reserved for a hosted model.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reservation: bool,
    /// What an administrator's act has changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<differences::AuditedFieldChange>,
    /// Exactly as it is stored and signed.
    pub record: Box<RawValue>,
}

/// What was asked and answered in a turn.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.texts.Texts")]
pub struct AuditedTurnTexts {
    /// The request's body.
    pub request: String,
    /// The choices as JSON. A turn that was resumed or moved to the other site can have several.
    pub answers: Vec<String>,
}

impl AuditSearchEntry {
    /// The project that made the request, or that was changed.
    pub fn any_project(&self) -> Option<String> {
        self.project
            .clone()
            .or_else(|| self.changed_project.clone())
    }

    /// The summary, with what has changed.
    pub fn description(&self) -> String {
        if self.is_reservation {
            // `summary` keeps its released words, which programs may parse.
            return self
                .summary
                .replacen(" prompt tokens", " tokens reserved for the prompt", 1);
        }
        match differences::describe_differences(&self.differences).as_str() {
            "" => self.summary.clone(),
            changed => format!("{}: {changed}", self.summary),
        }
    }
}

impl AuditSearchPage {
    /// Where the next page begins, if there may be one.
    pub fn next_position(&self) -> Option<AuditTrailPosition> {
        let last = self.records.last().filter(|_| self.is_full);
        last.map(|last| last.position)
    }
}
