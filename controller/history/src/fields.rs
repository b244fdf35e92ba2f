//! Picks single fields from the two records of a turn. Pure.
//!
//! Every controller reads them for every request, and parsing their JSON would cost several percent of the
//! request rate. Searching for `"name":` is exact: these records are frozen and compact, no client chooses
//! their keys, and a quote within a string is always escaped.

use std::sync::LazyLock;

use izar_common::id::TurnId;
use memchr::memmem::Finder;

/// The fields of a `turn_opened` record that the history needs.
#[derive(Debug, PartialEq, Eq)]
pub struct TurnOpenedFields<'a> {
    pub turn: TurnId,
    pub project: &'a str,
    pub model: &'a str,
    /// The request was answered without a quorum, so the time of its record says nothing about its wait.
    pub is_provisional: bool,
}

/// The fields of a `turn_closed` or `turn_corrected` record that the history needs.
#[derive(Debug, PartialEq, Eq)]
pub struct TurnClosedFields<'a> {
    pub turn: TurnId,
    pub project: &'a str,
    pub status: u64,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub tokens: u64,
    pub first_token_ms: Option<u64>,
    pub total_ms: u64,
    /// Whether it was sent to a worker. Hosted models and the answer cache need none.
    pub has_agents: bool,
}

/// The unread rest of a record. Fields must be read in the order in which they are written.
struct JsonFieldCursor<'a>(&'a [u8]);

macro_rules! field {
    ($name:literal) => {{
        static FINDER: LazyLock<Finder<'static>> =
            LazyLock::new(|| Finder::new(concat!('"', $name, "\":")));
        &*FINDER
    }};
}

impl<'a> TurnOpenedFields<'a> {
    pub fn parse(json: &'a [u8]) -> Option<Self> {
        let mut cursor = JsonFieldCursor(json);
        Some(Self {
            turn: cursor.string(field!("turn"))?.parse().ok()?,
            project: cursor.string(field!("project"))?,
            model: cursor.string(field!("deployment"))?,
            is_provisional: cursor.value(field!("provisional")) == Some("true"),
        })
    }
}

impl<'a> TurnClosedFields<'a> {
    pub fn parse(json: &'a [u8]) -> Option<Self> {
        let mut cursor = JsonFieldCursor(json);
        Some(Self {
            turn: cursor.string(field!("turn"))?.parse().ok()?,
            project: cursor.string(field!("project"))?,
            status: cursor.number(field!("status"))?,
            // An abandoned turn has none of these.
            prompt_tokens: cursor.number(field!("prompt_tokens")).unwrap_or(0),
            cached_tokens: cursor.number(field!("cached_tokens")).unwrap_or(0),
            tokens: cursor.number(field!("completion_tokens")).unwrap_or(0),
            first_token_ms: cursor.number(field!("first_token_ms")),
            total_ms: cursor.number(field!("total_ms")).unwrap_or(0),
            has_agents: cursor
                .value(field!("agents"))
                .is_some_and(|list| list != "[]"),
        })
    }
}

/// Whether a `turn_opened` record is that of a transcription or of a hit in the answer cache. The record of its end can
/// look like that of any other answer.
pub fn bypasses_prefix_cache(json: &[u8]) -> bool {
    let mut cursor = JsonFieldCursor(json);
    let route = cursor.string(field!("route")).unwrap_or_default();
    route.starts_with("/v1/audio/") || cursor.value(field!("cached")) == Some("true")
}

impl<'a> JsonFieldCursor<'a> {
    fn number(&mut self, field: &Finder<'_>) -> Option<u64> {
        self.value(field)?.parse().ok()
    }

    fn string(&mut self, field: &Finder<'_>) -> Option<&'a str> {
        self.value(field)?.strip_prefix('"')?.strip_suffix('"')
    }

    /// Names have no commas, braces or escapes.
    fn value(&mut self, field: &Finder<'_>) -> Option<&'a str> {
        let from = &self.0[field.find(self.0)? + field.needle().len()..];
        let (value, rest) = from.split_at(memchr::memchr2(b',', b'}', from)?);
        self.0 = rest;
        std::str::from_utf8(value).ok()
    }
}
