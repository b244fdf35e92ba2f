//! The audit trail's records, searches and proofs, administrators' acts, and legal holds.

pub mod cef;
pub mod differences;
pub mod proof;
pub mod rows;

use std::fmt;
use std::net::IpAddr;

use izar_common::id::{SiteId, TurnId};
use izar_state::audit::acts::AdminCallAuditRecord;
pub use izar_state::audit::{AuditEvent, AuditRecord, AuditTrailPosition, LegalHold};
use izar_state::calendar;
pub use izar_state::turns::facts::RequestRoutingFacts;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// A page of acts.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AdminActPage {
    pub acts: Vec<AdminActRecord>,
    /// The value of `before` for the next page, if there may be one.
    pub next: Option<AuditTrailPosition>,
}

/// An act with the number and the time of its record.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AdminActRecord {
    pub seq: u64,
    pub at_ms: u64,
    #[serde(flatten)]
    pub act: Box<AdminCallAuditRecord>,
}

pub const MAX_AUDIT_PAGE_RECORDS: u32 = 1_000;

/// `GET /v1/audit/holds`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct LegalHoldList {
    pub holds: Vec<LegalHold>,
}

/// Matching records, in the order in which they were found.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AuditSearchPage {
    pub records: Vec<AuditSearchEntry>,
    /// Whether the page is full, so that more may follow after its last record.
    pub is_full: bool,
    /// The end of the trail when it was searched.
    pub end: AuditTrailPosition,
}

/// A record, with the fields that people look at first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditSearchEntry {
    pub position: AuditTrailPosition,
    pub at_ms: u64,
    pub site: String,
    pub seq: u64,
    pub event: String,
    pub request: Option<TurnId>,
    pub project: Option<String>,
    /// The project that a change was about, if the record itself does not name it. A search by project finds it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_project: Option<String>,
    /// What was changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<ChangeTarget>,
    /// The administrator of an act.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// The deployment or hosted model that a turn was opened for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// What a turn had used at its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<rows::RequestTokenCounts>,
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

/// The thing that a change was about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangeTarget {
    pub kind: ChangeTargetKind,
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ChangeTargetKind {
    Tenant,
    Project,
    Key,
    Model,
    Deployment,
    Route,
    Agent,
    Controller,
    Hold,
}

/// What was asked and answered in a turn.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AuditedTurnTexts {
    /// The request's body.
    pub request: String,
    /// The choices as JSON. A turn that was resumed or moved to the other site can have several.
    pub answers: Vec<String>,
}

/// Records of one life that are known to have been written, and that a site lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MissingAuditRecords {
    /// The site that wrote them, if a record names it.
    pub site: Option<SiteId>,
    /// `None` for whatever a new or restored site has not heard of yet.
    pub life: Option<String>,
    /// The first and the last number; `None` if they are unknown.
    pub range: Option<(u64, u64)>,
}

impl fmt::Display for ChangeTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.serialize(&mut *f)?;
        write!(f, " {}", self.name)
    }
}

impl fmt::Display for MissingAuditRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(life) = &self.life else {
            return write!(
                f,
                "any records that only the other site has, because this one has not caught up with it"
            );
        };
        match self.range {
            Some((first, last)) => write!(f, "records {first} to {last} of ")?,
            None => write!(f, "an unknown number of records of ")?,
        }
        match &self.site {
            Some(site) => write!(f, "{site}.{life}"),
            None => write!(f, "life {life}"),
        }
    }
}

/// Whether one of the `omitted` ranges has all numbers between two records of a copy. They have expired, or are in
/// another life's trail.
pub fn is_gap_omitted(omitted: &[(u64, u64)], before: u64, after: u64) -> bool {
    let covers =
        |&(first, last): &(u64, u64)| first.saturating_sub(1) <= before && after - 1 <= last;
    before < after && omitted.iter().any(covers)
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
        if matches!(self.event.as_str(), "site_loss" | "site_leave") {
            return with_readable_times(&self.summary);
        }
        let mut text = self.summary.clone();
        // The path of a call does not always name its target.
        if let Some(target) = &self.target
            && self.actor.is_some()
            && !text.split(['/', '?', ' ']).any(|part| part == target.name)
        {
            text += &format!(" ({target})");
        }
        match differences::describe_differences(&self.differences).as_str() {
            "" => text,
            changed => format!("{text}: {changed}"),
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

/// Rewrites the fields of a summary that are Unix milliseconds: `from_ms 0` becomes `from 1970-01-01T00:00:00Z`.
fn with_readable_times(summary: &str) -> String {
    const SEPARATOR: &str = "_ms ";
    let mut parts = summary.split(SEPARATOR);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // A number at the very end was cut off.
        let end = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(0);
        let (digits, rest) = part.split_at(end);
        text += &match digits.parse() {
            Ok(ms) => format!(" {}{rest}", calendar::format_time(ms)),
            Err(_) => format!("{SEPARATOR}{part}"),
        };
    }
    text
}
