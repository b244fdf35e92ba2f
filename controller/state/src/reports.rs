//! Lists of usage and of conversations, the same for applications and for operators. Pure.
//!
//! They contain no text of a conversation.

use izar_common::id::{ContextId, DeploymentId, KeyId, ProjectId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::names::Day;
use crate::conversations::Exchange;
use crate::turns::usage::{Spent, Tally};
use crate::{State, calendar};

/// The contexts that are read for one page. It has fewer, or none, while an erasure hides some.
pub const PAGE: usize = if cfg!(test) { 4 } else { 1000 };

/// The days of a usage report, both included, as `YYYY-MM-DD`. By default, all that are kept.
#[derive(Debug, Default, Deserialize)]
pub struct Period {
    pub from: Option<String>,
    pub to: Option<String>,
}

/// A parameter of a [`Period`] is not a date.
#[derive(Debug, thiserror::Error)]
#[error("`{0}` must be a date such as 2026-12-24")]
pub struct BadDate(pub &'static str);

/// What a key used of a model on a day.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.reports.UsageLine")]
pub struct UsageLine {
    /// In the tenant's time zone.
    pub day: String,
    pub project: ProjectId,
    pub key: KeyId,
    pub model: DeploymentId,
    pub calls: u64,
    pub prompt_tokens: u64,
    pub completion_tokens: u64,
    /// What running requests may still use, and what lost ones may have used.
    pub reserved_tokens: u64,
}

/// One page of a project's conversations, oldest first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.reports.ContextPage")]
pub struct ContextPage {
    pub contexts: Vec<ContextLine>,
    /// The value of `after` for the next page, if there may be one.
    pub next: Option<String>,
}

/// A conversation. Times are Unix milliseconds.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.reports.ContextLine")]
pub struct ContextLine {
    pub context_id: String,
    pub turns: usize,
    pub created_ms: u64,
    pub expires_ms: u64,
}

/// The days of a period on which anything was used.
pub fn days(state: &State, period: &Period) -> Result<Vec<Day>, BadDate> {
    let read = |text: &Option<String>, name, default| match text {
        Some(text) => calendar::parse_day(text).ok_or(BadDate(name)),
        None => Ok(Day(default)),
    };
    let days = read(&period.from, "from", 0)?..=read(&period.to, "to", u32::MAX)?;
    Ok(state
        .ledger
        .days()
        .filter(|day| days.contains(day))
        .collect())
}

/// The usage of one project, or of all. It covers one day, because a year would hold the lock for too long.
pub fn usage(state: &State, project: Option<&ProjectId>, day: Day) -> Vec<UsageLine> {
    let is_wanted = |tally: &&Tally| {
        project
            .is_none_or(|project| tally.project == *project && state.owns(&tally.tenant, project))
    };
    // Each site has its own tally.
    let is_same = |a: &&Tally, b: &&Tally| (&a.key, &a.model) == (&b.key, &b.model);
    let line = |parts: &[&Tally]| {
        let spent = parts
            .iter()
            .map(|part| part.spent)
            .fold(Spent::default(), Spent::plus);
        UsageLine {
            day: day.to_string(),
            project: parts[0].project.clone(),
            key: parts[0].key.clone(),
            model: parts[0].model.clone(),
            calls: spent.calls,
            prompt_tokens: spent.prompt_tokens,
            completion_tokens: spent.completion_tokens,
            reserved_tokens: spent.reserved_tokens,
        }
    };
    let tallies: Vec<_> = state.tallies(day..=day).filter(is_wanted).collect();
    tallies.chunk_by(is_same).map(line).collect()
}

/// The conversations of a project that follow `after`.
pub fn contexts(state: &State, project: &ProjectId, after: Option<ContextId>) -> ContextPage {
    let line = |chain: Vec<Exchange>| {
        let head = chain.last()?;
        Some(ContextLine {
            context_id: head.link.context.to_string(),
            turns: chain.len(),
            created_ms: head.link.context.0.ms(),
            expires_ms: state.calendar_expiry_ms(head),
        })
    };
    let mut contexts = Vec::new();
    let mut next = None;
    for (count, chain) in (1..=PAGE).zip(state.candidate_contexts(project, after)) {
        next = (count == PAGE).then(|| chain[0].link.context.to_string());
        if state.is_readable(&chain) {
            contexts.extend(state.visible(chain).and_then(line));
        }
    }
    ContextPage { contexts, next }
}
