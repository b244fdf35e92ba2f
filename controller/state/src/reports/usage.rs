//! The usage of a period, from memory and from the archive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use izar_common::id::{ApiKeyId, DeploymentId, ProjectId, TenantId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::gaps::{self, UsageGap, UsageGapReason};
use crate::base::names::{CalendarDay, CalendarMonth, MonthlyUsageId};
use crate::turns::usage::archive::MonthlyUsageSheet;
use crate::turns::usage::cached::CachedTokenSheet;
use crate::{ReplicatedState, SharedReplicatedState, calendar};

/// The days of a usage report, both included, as `YYYY-MM-DD`. By default, all.
#[derive(Debug, Default, Deserialize)]
pub struct UsageReportRange {
    pub from: Option<String>,
    pub to: Option<String>,
    #[serde(default)]
    pub by: UsageGranularity,
}

/// What one line of a report covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum UsageGranularity {
    #[default]
    Day,
    Month,
}

/// A parameter of a [`UsageReportRange`] is not a date.
#[derive(Debug, thiserror::Error)]
#[error("`{parameter}` must be a date such as 2026-12-24, not `{text:.40}`")]
pub struct InvalidDateError {
    pub parameter: &'static str,
    text: String,
}

/// Lines by day, key and model, and what they may lack.
#[derive(Debug)]
pub struct UsageReport {
    pub lines: Vec<UsageLine>,
    pub incomplete: Vec<UsageGap>,
}

/// What a key used of a model on a day, or in a month.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UsageLine {
    /// In the tenant's time zone. In a report by month, it is `YYYY-MM`.
    pub day: String,
    /// The tenant that had the project at the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantId>,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub model: DeploymentId,
    pub calls: u64,
    pub prompt_tokens: u64,
    /// The prompt tokens that came from a cache. Null if that is unknown for one of the days, as before version 0.6.0.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
    /// Whether a provider has counted the cached tokens.
    #[serde(skip)]
    is_hosted: bool,
    pub completion_tokens: u64,
    /// What running requests may still use, and what lost ones may have used.
    pub reserved_tokens: u64,
    /// How many of the used tokens are estimates, because a provider did not report them. Only the admin API has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimated_tokens: Option<u64>,
}

impl UsageReport {
    /// The lines as applications may see them. A provider's cache serves all tenants, so its hits would tell one what
    /// another has asked.
    pub fn lines_for_clients(&self) -> Vec<Value> {
        let mut lines = Vec::new();
        for line in &self.lines {
            let mut fields = json!(line);
            if line.is_hosted
                && let Some(fields) = fields.as_object_mut()
            {
                fields.retain(|name, _| name != "cached_tokens");
            }
            lines.push(fields);
        }
        lines
    }
}

/// The usage of one project, or of all. It reads the disk, and holds the lock for one day at a time.
///
/// Once a report has more lines than the ledger's capacity, it leaves out earlier months and says so.
pub fn usage_report(
    state: &SharedReplicatedState,
    project: Option<&ProjectId>,
    period: &UsageReportRange,
    now_ms: u64,
) -> Result<UsageReport, InvalidDateError> {
    let parse_day = |text: &Option<String>, parameter, default| match text {
        Some(text) => calendar::parse_day(text).ok_or_else(|| InvalidDateError {
            parameter,
            text: text.clone(),
        }),
        None => Ok(CalendarDay(default)),
    };
    let days = parse_day(&period.from, "from", 0)?..=parse_day(&period.to, "to", u32::MAX)?;
    let mut incomplete = state.read(|state| gaps::overlapping(state, project, &days, now_ms));
    let (mut months, line_limit) = state.read(|state| {
        let months = state
            .ledger
            .days()
            .map(CalendarDay::month)
            .chain(state.archived_months());
        (months.collect::<BTreeSet<_>>(), state.ledger.capacity)
    });
    months.retain(|month| (days.start().month()..=days.end().month()).contains(month));

    let mut newest_first: Vec<UsageLine> = Vec::new();
    let mut left_out_through = CalendarDay(0);
    for month in months.into_iter().rev() {
        if newest_first.len() > line_limit {
            incomplete.push(UsageGap::through(UsageGapReason::TooLong, left_out_through));
            break;
        }
        let sheets = collect_sheets(state, project, month, &days);
        let detached = state.read(ReplicatedState::detached_copy);
        let cached = detached.cached_token_sheets(month, project);
        let cached = cached.map(|sheet| (sheet.name.clone(), sheet)).collect();
        newest_first.extend(
            sum_into_lines(&sheets, &cached, period.by)
                .into_iter()
                .rev(),
        );
        left_out_through = CalendarDay(month.0 * 100);
    }
    newest_first.reverse();
    Ok(UsageReport {
        lines: newest_first,
        incomplete,
    })
}

/// The newest version of each tally on these days of a month.
fn collect_sheets(
    state: &SharedReplicatedState,
    project: Option<&ProjectId>,
    month: CalendarMonth,
    days: &RangeInclusive<CalendarDay>,
) -> Vec<MonthlyUsageSheet> {
    let mut sheets = BTreeMap::<MonthlyUsageId, MonthlyUsageSheet>::new();
    let mut add = |mut sheet: MonthlyUsageSheet| {
        sheet.days.retain(|day, _| days.contains(day));
        let known = sheets.entry(sheet.name.clone());
        known
            .and_modify(|known| known.merge(&sheet))
            .or_insert(sheet);
    };

    // Memory comes first, so a tally that is archived meanwhile is not missed.
    let is_wanted = |day: &CalendarDay| day.month() == month && days.contains(day);
    for day in state.read(|state| state.ledger.days().filter(is_wanted).collect::<Vec<_>>()) {
        let tallies: Vec<_> = state.read(|state| {
            let all = state.tallies(day..=day);
            all.filter(|tally| project.is_none_or(|id| tally.project == *id))
                .cloned()
                .collect()
        });
        tallies
            .iter()
            .map(MonthlyUsageSheet::from)
            .for_each(&mut add);
    }
    let detached = state.read(ReplicatedState::detached_copy);
    detached.usage_sheets(month, project).for_each(add);

    sheets
        .retain(|name, _| project.is_none_or(|id| detached.tenant_owns_project(&name.tenant, id)));
    sheets.into_values().collect()
}

/// Adds up the sheets of one month. Each life of each site has its own.
fn sum_into_lines(
    sheets: &[MonthlyUsageSheet],
    cached_sheets: &BTreeMap<MonthlyUsageId, CachedTokenSheet>,
    granularity: UsageGranularity,
) -> Vec<UsageLine> {
    let mut lines = BTreeMap::new();
    for MonthlyUsageSheet { name, days } in sheets {
        let (key, model, _) = &name.line;
        let cached_sheet = cached_sheets.get(name);
        for (day, (_, spent)) in days {
            let period = (granularity == UsageGranularity::Day).then_some(*day);
            let line = lines
                .entry((period, key, model))
                .or_insert_with(|| UsageLine {
                    day: period.map_or_else(|| name.month.to_string(), |day| day.to_string()),
                    tenant: Some(name.tenant.clone()),
                    project: name.project.clone(),
                    key: key.clone(),
                    model: model.clone(),
                    calls: 0,
                    prompt_tokens: 0,
                    cached_tokens: Some(0),
                    is_hosted: false,
                    completion_tokens: 0,
                    reserved_tokens: 0,
                    estimated_tokens: None,
                });
            line.calls += spent.calls;
            line.prompt_tokens += spent.prompt_tokens;
            line.completion_tokens += spent.completion_tokens;
            line.reserved_tokens += spent.reserved_tokens;
            line.is_hosted |= cached_sheet.is_some_and(|sheet| sheet.is_hosted);
            if spent.prompt_tokens > 0 {
                // The two rows were not read at the same moment.
                let count = cached_sheet.and_then(|sheet| sheet.days.get(day));
                let cached = count.map(|(_, tokens)| spent.prompt_tokens.min(*tokens));
                line.cached_tokens = line.cached_tokens.zip(cached).map(|(sum, more)| sum + more);
            }
        }
    }
    lines.into_values().collect()
}
