//! Marks the part of a usage report that is estimated. The usage counters do not know that part, but the audit trails
//! of both sites do. Blocks on the disk.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use izar_common::id::ProjectId;
use izar_consensus::store::StoreReader;
use izar_state::audit::AuditEvent;
use izar_state::calendar;
use izar_state::reports::{UsageLine, UsageReportRange};
use izar_state::turns::usage::CalendarDay;

use super::index::AuditIndexStore;
use super::search::{AuditScanStart, AuditSearchQuery, scan};

/// The most records that a report reads, newest first, which takes some seconds.
const MAX_USAGE_ESTIMATE_AUDIT_RECORDS: usize = 200_000;

const DAY_MS: u64 = 86_400_000;

/// The records that belong to a report.
pub struct UsageReportAuditFilter {
    query: AuditSearchQuery,
    days: RangeInclusive<CalendarDay>,
}

impl UsageReportAuditFilter {
    pub fn new(project: Option<&ProjectId>, period: &UsageReportRange) -> Self {
        let start_ms =
            |day: &Option<String>| calendar::parse_operator_time(day.as_deref()?, |_| None);
        let day = |day: &Option<String>| calendar::parse_day(day.as_deref()?);
        Self {
            query: AuditSearchQuery {
                event: Some("usage_estimated".to_owned()),
                project: project.map(ToString::to_string),
                // Days are in their tenants' time zones.
                since_ms: start_ms(&period.from).map(|ms| ms.saturating_sub(DAY_MS)),
                until_ms: start_ms(&period.to).map(|ms| ms + 2 * DAY_MS),
                ..AuditSearchQuery::default()
            },
            days: day(&period.from).unwrap_or(CalendarDay(0))
                ..=day(&period.to).unwrap_or(CalendarDay(u32::MAX)),
        }
    }
}

/// Sets `estimated_tokens`.
pub fn add_estimated_tokens(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    scope: &UsageReportAuditFilter,
    lines: &mut [UsageLine],
) -> anyhow::Result<()> {
    let mut sums = BTreeMap::new();
    let mut records = 0;
    scan(
        disk,
        indexes,
        &scope.query,
        AuditScanStart::FROM_NEWEST,
        |_, frame| {
            if let AuditEvent::UsageEstimated(estimate) = frame.record()?.what
                && scope.days.contains(&estimate.day)
            {
                // A line covers a day or a month.
                for period in [estimate.day.to_string(), estimate.day.month().to_string()] {
                    let line = (period, estimate.key.clone(), estimate.model.clone());
                    *sums.entry(line).or_insert(0_u64) += u64::from(estimate.tokens);
                }
            }
            records += 1;
            Ok(if records < MAX_USAGE_ESTIMATE_AUDIT_RECORDS {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        },
    )?;
    for line in lines {
        let sum = sums.get(&(line.day.clone(), line.key.clone(), line.model.clone()));
        line.estimated_tokens =
            sum.map(|sum| (line.prompt_tokens + line.completion_tokens).min(*sum));
    }
    Ok(())
}
