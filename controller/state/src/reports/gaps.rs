//! The days on which a usage report may be incomplete, and why.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use izar_common::id::ProjectId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::names::CalendarDay;
use crate::calendar::{self, ZonedDayCache};
use crate::partner::PartnerReplicationFeed;
use crate::partner::standing::PartnerStanding;

/// A partner that has acknowledged nothing for this long is unlikely to have sent its own usage.
const PARTNER_SILENCE_THRESHOLD_MS: u64 = 60_000;

/// Days whose usage may be higher than a report says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UsageGap {
    pub reason: UsageGapReason,
    /// The first day; null if it is unknown.
    pub from: Option<String>,
    /// The last day.
    pub to: String,
}

/// Why usage may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UsageGapReason {
    /// Old days were dropped below feature level 3.
    Dropped,
    /// The site was restored from a backup.
    Restored,
    /// The other site's usage has not arrived.
    OtherSite,
    /// The report has too many lines.
    TooLong,
}

impl UsageGap {
    pub(super) fn through(reason: UsageGapReason, last: CalendarDay) -> Self {
        let to = calendar::last_date_through(last)
            .unwrap_or(last)
            .to_string();
        Self {
            reason,
            from: None,
            to,
        }
    }
}

/// The gaps that touch these days, in the time zone of a project or of any tenant.
pub(super) fn overlapping(
    state: &ReplicatedState,
    project: Option<&ProjectId>,
    days: &RangeInclusive<CalendarDay>,
    now_ms: u64,
) -> Vec<UsageGap> {
    let dropped = state
        .usage_dropped_through()
        .filter(|last| last >= days.start());
    let mut gaps =
        Vec::from_iter(dropped.map(|last| UsageGap::through(UsageGapReason::Dropped, last)));

    let tenants = state.config.tenants.values();
    let zones: BTreeSet<_> = tenants
        .filter(|tenant| project.is_none_or(|id| state.tenant_owns_project(&tenant.id, id)))
        .map(|tenant| tenant.time_zone.as_str())
        .collect();
    let calendar = ZonedDayCache::default();
    let days_at = |ms: u64| -> BTreeSet<CalendarDay> {
        zones
            .iter()
            .map(|zone| calendar.today(zone, ms.min(now_ms)).day)
            .collect()
    };
    let mut add = |reason, from_ms: Option<u64>, until_ms: Option<u64>| {
        let first = from_ms.and_then(|ms| days_at(ms).pop_first());
        let last = days_at(until_ms.unwrap_or(now_ms))
            .pop_last()
            .unwrap_or_default();
        if first <= Some(*days.end()) && last >= *days.start() {
            let from = first.map(|day| day.to_string());
            gaps.push(UsageGap {
                reason,
                from,
                to: last.to_string(),
            });
        }
    };

    for (from_ms, until_ms) in &state.ledger.gaps.restores {
        add(UsageGapReason::Restored, Some(*from_ms), *until_ms);
    }
    // A site that is away has sent all its usage.
    let is_away = state.partner_standing() == Some(PartnerStanding::Away);
    if let Some(partner) = state
        .partner()
        .filter(|partner| !is_away || partner.is_catching_up)
    {
        let loss = state
            .losses()
            .find(|loss| loss.site == partner.site && loss.until_ms.is_none());
        let lost_ms = loss.map(|loss| loss.from_ms);
        let traffic = partner.feed(PartnerReplicationFeed::Traffic);
        let is_filling =
            !partner.met.is_empty() && (state.lives().is_none() || !traffic.has_reached_head);
        if partner.is_catching_up || is_filling {
            add(UsageGapReason::OtherSite, None, lost_ms);
        } else if let Some(since_ms) = traffic
            .pending_since_ms
            .filter(|ms| ms + PARTNER_SILENCE_THRESHOLD_MS < now_ms)
        {
            add(UsageGapReason::OtherSite, Some(since_ms), lost_ms);
        } else if lost_ms.is_some() {
            let complete_ms = state.recovery_point_of(&partner.site).complete_ms;
            add(UsageGapReason::OtherSite, complete_ms.or(lost_ms), lost_ms);
        }
    }
    gaps
}
