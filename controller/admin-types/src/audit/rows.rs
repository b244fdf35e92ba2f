//! The audit trail as people read it: one row for each request, and one for each change.

use std::fmt;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::str::FromStr;

use izar_common::id::TurnId;
use schemars::JsonSchema;
use serde::de::IntoDeserializer;
use serde::{Deserialize, Serialize};

use super::{AuditSearchEntry, AuditTrailPosition, ChangeTarget};

/// Matching rows, newest first.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AuditRowPage {
    pub rows: Vec<AuditRow>,
    /// The value of `before` for the next page, if there may be one. Even a short or empty page can have it.
    pub next: Option<AuditTrailPosition>,
}

/// A request with its end, an administrator's act with its effects, or any other record.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditRow {
    /// This and the next three are those of the main record: a turn's opening, or the act.
    pub at_ms: u64,
    pub site: String,
    pub seq: u64,
    pub event: String,
    pub kind: AuditRowKind,
    pub request: Option<TurnId>,
    /// The project that made the request, or that was changed.
    pub project: Option<String>,
    /// The caller's key.
    pub key: Option<String>,
    pub address: Option<IpAddr>,
    /// The keyed digest of the end user.
    pub user: Option<String>,
    pub model: Option<String>,
    /// Not set while a request is running.
    pub status: Option<u16>,
    /// Not set while a request is running, or if it was abandoned.
    pub tokens: Option<RequestTokenCounts>,
    /// Who changed what.
    pub actor: Option<String>,
    pub target: Option<ChangeTarget>,
    /// The main record, followed by the turn's end or by the act's effects.
    pub records: Vec<AuditSearchEntry>,
}

/// What a row or a record is about, in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AuditRowKind {
    /// A request that was answered, was cancelled by its client, or is running.
    Request,
    /// A request with a status of 4xx, or an act that had no effect.
    Refused,
    /// A request with a status of 5xx.
    Failed,
    Change,
    /// A call with GET, such as a listing or an export.
    Read,
    /// What the cluster did or noticed by itself.
    Event,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RequestTokenCounts {
    pub prompt_tokens: u64,
    /// A part of the prompt tokens.
    pub cached_tokens: u64,
    pub completion_tokens: u64,
}

impl AuditRow {
    /// `records` must begin with the main one.
    pub fn new(kind: AuditRowKind, records: Vec<AuditSearchEntry>) -> Self {
        let main = &records[0];
        Self {
            at_ms: main.at_ms,
            site: main.site.clone(),
            seq: main.seq,
            event: main.event.clone(),
            kind,
            request: main.request,
            project: main.any_project(),
            key: main.key.clone(),
            address: main.address,
            user: main.user.clone(),
            model: main.model.clone(),
            status: records.iter().find_map(|record| record.status),
            tokens: records.iter().find_map(|record| record.tokens),
            actor: main.actor.clone(),
            target: main.target.clone(),
            records,
        }
    }

    /// What happened, in words. An act already says what its effects say.
    pub fn description(&self) -> String {
        let described = match self.actor {
            Some(_) => 1,
            None => self.records.len(),
        };
        let records = self.records.iter().take(described);
        let texts: Vec<_> = records.map(AuditSearchEntry::description).collect();
        texts.join(" -> ")
    }
}

impl AuditRowKind {
    /// The kind of a request. With 499, the client has left.
    pub fn of_status(status: Option<u16>) -> Self {
        match status {
            Some(500..) => Self::Failed,
            None | Some(..400 | 499) => Self::Request,
            Some(_) => Self::Refused,
        }
    }
}

impl fmt::Display for AuditRowKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for AuditRowKind {
    type Err = serde::de::value::Error;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        Self::deserialize(word.into_deserializer())
    }
}

impl AddAssign for RequestTokenCounts {
    fn add_assign(&mut self, other: Self) {
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.completion_tokens += other.completion_tokens;
    }
}
