//! Marks the part of a usage report that is estimated. Tallies do not know it, but the trail of both sites does.
//! Blocks on the disk.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use izar_common::id::ProjectId;
use izar_consensus::store::Reader;
use izar_state::audit::Event;
use izar_state::calendar;
use izar_state::reports::{Period, UsageLine};
use izar_state::turns::usage::Day;

use super::index::Indexes;
use super::search::{Query, Start, scan};

/// The most records that a report reads, newest first, which takes some seconds.
const RECORDS: usize = 200_000;

const DAY_MS: u64 = 86_400_000;

/// The records that belong to a report.
pub struct Scope {
    query: Query,
    days: RangeInclusive<Day>,
}

impl Scope {
    pub fn new(project: Option<&ProjectId>, period: &Period) -> Self {
        let start_ms = |day: &Option<String>| calendar::parse_moment(day.as_deref()?, |_| None);
        let day = |day: &Option<String>| calendar::parse_day(day.as_deref()?);
        Self {
            query: Query {
                event: Some("usage_estimated".to_owned()),
                project: project.map(ToString::to_string),
                // Days are in their tenants' time zones.
                since_ms: start_ms(&period.from).map(|ms| ms.saturating_sub(DAY_MS)),
                until_ms: start_ms(&period.to).map(|ms| ms + 2 * DAY_MS),
                ..Query::default()
            },
            days: day(&period.from).unwrap_or(Day(0))..=day(&period.to).unwrap_or(Day(u32::MAX)),
        }
    }
}

/// Sets `estimated_tokens`.
pub fn mark(
    disk: &Reader,
    indexes: &Indexes,
    scope: &Scope,
    lines: &mut [UsageLine],
) -> anyhow::Result<()> {
    let (mut sums, mut records) = (BTreeMap::new(), 0);
    scan(disk, indexes, &scope.query, Start::NEWEST, |_, frame| {
        if let Event::UsageEstimated(one) = frame.record()?.what
            && scope.days.contains(&one.day)
        {
            // A line covers a day or a month.
            for period in [one.day.to_string(), one.day.month().to_string()] {
                let line = (period, one.key.clone(), one.model.clone());
                *sums.entry(line).or_insert(0_u64) += u64::from(one.tokens);
            }
        }
        records += 1;
        Ok(match records < RECORDS {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        })
    })?;
    for line in lines {
        let sum = sums.get(&(line.day.clone(), line.key.clone(), line.model.clone()));
        line.estimated_tokens =
            sum.map(|sum| (line.prompt_tokens + line.completion_tokens).min(*sum));
    }
    Ok(())
}
