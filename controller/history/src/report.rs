//! Answers a query from the aggregator's counters. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use izar_admin_types::history::{
    OTHER_TRAFFIC_GROUP_NAME, ServingChange, ServingChangeTargetKind, TrafficBreakdownRow,
    TrafficIntervalStats, TrafficReport, TrafficStats,
};
use izar_admin_types::overview::TableRowsWithTotal;

use crate::HISTORY_RETENTION_MS;
use crate::aggregator::TrafficAggregator;
use crate::distribution::ValueHistogram;
use crate::hour::{
    CounterKind, HOUR_MS, HourCounters, InternedNameId, TIME_SLOT_MS, TrafficSeries,
};

/// The lengths of a step, in slots: from five minutes to a day.
const REPORT_RESOLUTIONS_IN_SLOTS: [u64; 8] = [1, 3, 6, 12, 36, 72, 144, 288];
/// The busiest models and projects that a report lists. Each takes up to 11 KiB while it is made.
const MAX_TOP_TRAFFIC_ROWS: usize = 100;

/// Which requests a report is about.
#[derive(Debug, Clone)]
pub struct TrafficQuery {
    pub since_ms: u64,
    /// Excluded.
    pub until_ms: u64,
    pub model: Option<String>,
    pub project: Option<String>,
    /// About how many steps the period may have.
    pub steps: u64,
}

/// The sums of some counters.
#[derive(Default)]
struct TrafficTotals {
    requests: u64,
    failed: u64,
    tokens: u64,
    refusals: BTreeMap<String, u64>,
    wait_ms: ValueHistogram,
    first_token_ms: ValueHistogram,
    tokens_in_100_s: ValueHistogram,
    prefix_hit_tokens: u64,
    prefix_miss_tokens: u64,
}

/// The totals of the busiest models or projects.
struct TopTrafficTable {
    /// The index into `rows` for each name.
    row_by_name: HashMap<String, usize>,
    rows: Vec<TopTrafficRow>,
    total: usize,
}

struct TopTrafficRow {
    name: String,
    totals: TrafficTotals,
}

impl TrafficQuery {
    /// Widens the period to whole slots, within the last week.
    fn aligned(&self, now_ms: u64) -> Self {
        let since_ms = self
            .since_ms
            .clamp(now_ms.saturating_sub(HISTORY_RETENTION_MS), now_ms);
        let since_ms = since_ms - since_ms % TIME_SLOT_MS;
        let until_ms = self.until_ms.clamp(since_ms, now_ms + 1);
        Self {
            since_ms,
            until_ms: until_ms.next_multiple_of(TIME_SLOT_MS),
            ..self.clone()
        }
    }

    fn covers(&self, ms: u64) -> bool {
        (self.since_ms..self.until_ms).contains(&ms)
    }
}

impl TrafficAggregator {
    pub fn report(
        &self,
        original_query: &TrafficQuery,
        now_ms: u64,
        is_complete: bool,
    ) -> TrafficReport {
        let query = original_query.aligned(now_ms);
        let slots = ((query.until_ms - query.since_ms) / TIME_SLOT_MS).saturating_sub(1);
        let fitting = REPORT_RESOLUTIONS_IN_SLOTS
            .into_iter()
            .find(|step| step * query.steps >= slots);
        let step_ms = fitting
            .unwrap_or(REPORT_RESOLUTIONS_IN_SLOTS[REPORT_RESOLUTIONS_IN_SLOTS.len() - 1])
            * TIME_SLOT_MS;
        let first_step = query.since_ms / step_ms;
        let numbers = first_step..query.until_ms.div_ceil(step_ms);

        let (mut models, mut projects) = self.top_tables(&query);
        let mut steps: Vec<TrafficTotals> =
            numbers.clone().map(|_| TrafficTotals::default()).collect();
        let mut is_folded = false;
        for (begin_ms, hour) in self.matching_hours(&query) {
            let slots = (begin_ms..begin_ms + HOUR_MS).step_by(TIME_SLOT_MS as usize);
            let step_of_slot: Vec<u64> = slots.map(|ms| ms / step_ms).collect();
            is_folded |= hour
                .names
                .iter()
                .any(|name| name == OTHER_TRAFFIC_GROUP_NAME);
            for series in &hour.series {
                for counter in &series.counters {
                    let step = step_of_slot[usize::from(counter.slot)] - first_step;
                    steps[step as usize].add(&hour, counter.kind, counter.count);
                }
            }
            models.add(&hour, |series| series.model);
            projects.add(&hour, |series| series.project);
        }
        let mut total = TrafficTotals::default();
        steps.iter().for_each(|step| total.merge(step));

        let end_ms = query.until_ms.min(now_ms + 1);
        let step = |(number, totals): (u64, TrafficTotals)| {
            let at_ms = (number * step_ms).max(query.since_ms);
            let length_ms = ((number + 1) * step_ms).min(end_ms) - at_ms;
            TrafficIntervalStats {
                at_ms,
                figures: totals.into_stats(length_ms),
            }
        };
        let length_ms = end_ms - query.since_ms;
        TrafficReport {
            since_ms: query.since_ms,
            until_ms: query.until_ms,
            step_ms,
            total: total.into_stats(length_ms),
            steps: numbers.zip(steps).map(step).collect(),
            models: models.into_table(length_ms),
            projects: projects.into_table(length_ms),
            changes: self.changes(original_query, now_ms),
            is_complete,
            is_folded,
        }
    }

    /// Newest first. Any route may have sent requests to the query's model.
    pub fn changes(&self, query: &TrafficQuery, now_ms: u64) -> Vec<ServingChange> {
        let query = query.aligned(now_ms);
        let is_wanted = |change: &&ServingChange| {
            let is_other = query
                .model
                .as_ref()
                .is_some_and(|model| *model != change.name);
            query.covers(change.at_ms)
                && (change.kind == ServingChangeTargetKind::Route || !is_other)
        };
        let newest_first = self.metadata.changes.iter().rev();
        let mut changes: Vec<ServingChange> = newest_first.filter(is_wanted).cloned().collect();
        // Those of the other site may have arrived late.
        changes.sort_by_key(|change| Reverse(change.at_ms));
        changes
    }

    fn top_tables(&self, query: &TrafficQuery) -> (TopTrafficTable, TopTrafficTable) {
        let mut models = HashMap::new();
        let mut projects = HashMap::new();
        for (_, hour) in self.matching_hours(query) {
            count_requests(&mut models, &hour, |series| series.model);
            count_requests(&mut projects, &hour, |series| series.project);
        }
        (
            TopTrafficTable::from_request_counts(models),
            TopTrafficTable::from_request_counts(projects),
        )
    }

    /// The hours of a query, each with its beginning, and with only the counters that match.
    fn matching_hours(&self, query: &TrafficQuery) -> impl Iterator<Item = (u64, HourCounters)> {
        let numbers = query.since_ms / HOUR_MS..query.until_ms.div_ceil(HOUR_MS);
        self.hours.range(numbers).map(move |(number, packed)| {
            let begin_ms = number * HOUR_MS;
            let HourCounters { names, mut series } = packed.unpack();
            let matches = |filter: &Option<String>, name: InternedNameId| {
                filter
                    .as_ref()
                    .is_none_or(|filter_name| *filter_name == names[name as usize])
            };
            series.retain_mut(|entry| {
                entry.counters.retain(|counter| {
                    query.covers(begin_ms + u64::from(counter.slot) * TIME_SLOT_MS)
                });
                !entry.counters.is_empty()
                    && matches(&query.model, entry.model)
                    && matches(&query.project, entry.project)
            });
            (begin_ms, HourCounters { names, series })
        })
    }
}

impl TopTrafficTable {
    fn from_request_counts(requests: HashMap<String, u64>) -> Self {
        let ranked = requests.into_iter().map(|(name, sum)| (Reverse(sum), name));
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort();
        let total = ranked.len();
        let first = ranked.into_iter().take(MAX_TOP_TRAFFIC_ROWS);
        let rows: Vec<_> = first
            .map(|(_, name)| TopTrafficRow {
                name,
                totals: TrafficTotals::default(),
            })
            .collect();
        let row_by_name = rows
            .iter()
            .map(|row| row.name.clone())
            .zip(0usize..)
            .collect();
        Self {
            row_by_name,
            rows,
            total,
        }
    }

    fn add(&mut self, hour: &HourCounters, name_of: fn(&TrafficSeries) -> InternedNameId) {
        let row_indexes: Vec<_> = hour
            .names
            .iter()
            .map(|name| self.row_by_name.get(name))
            .collect();
        for series in &hour.series {
            if let Some(&row) = row_indexes[name_of(series) as usize] {
                for counter in &series.counters {
                    self.rows[row].totals.add(hour, counter.kind, counter.count);
                }
            }
        }
    }

    fn into_table(self, length_ms: u64) -> TableRowsWithTotal<TrafficBreakdownRow> {
        let row = |TopTrafficRow { name, totals }| TrafficBreakdownRow {
            name: Some(name).filter(|name| !name.is_empty()),
            figures: totals.into_stats(length_ms),
        };
        TableRowsWithTotal {
            rows: self.rows.into_iter().map(row).collect(),
            total: self.total,
        }
    }
}

impl TrafficTotals {
    fn add(&mut self, hour: &HourCounters, counter_kind: CounterKind, count: u64) {
        match counter_kind {
            CounterKind::Requests => self.requests += count,
            CounterKind::Failed => self.failed += count,
            CounterKind::Tokens => self.tokens += count,
            CounterKind::Refused(code) => {
                *self.refusals.entry(hour.name(code).to_owned()).or_default() += count
            }
            CounterKind::WaitMs(ms) => self.wait_ms.add(ms.into(), count),
            CounterKind::FirstTokenMs(ms) => self.first_token_ms.add(ms.into(), count),
            CounterKind::TokensIn100S(tokens) => self.tokens_in_100_s.add(tokens.into(), count),
            CounterKind::PrefixHitTokens => self.prefix_hit_tokens += count,
            CounterKind::PrefixMissTokens => self.prefix_miss_tokens += count,
        }
    }

    fn merge(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.tokens += other.tokens;
        for (code, count) in &other.refusals {
            *self.refusals.entry(code.clone()).or_default() += count;
        }
        self.wait_ms.merge(&other.wait_ms);
        self.first_token_ms.merge(&other.first_token_ms);
        self.tokens_in_100_s.merge(&other.tokens_in_100_s);
        self.prefix_hit_tokens += other.prefix_hit_tokens;
        self.prefix_miss_tokens += other.prefix_miss_tokens;
    }

    fn into_stats(self, length_ms: u64) -> TrafficStats {
        let per_second = |in_100_s: u64| in_100_s as f64 / 100.0;
        let prompt_tokens = self.prefix_hit_tokens + self.prefix_miss_tokens;
        TrafficStats {
            requests: self.requests,
            failed: self.failed,
            refused: self.refusals.values().sum(),
            refusals: self.refusals,
            wait_p50_ms: self.wait_ms.quantile(0.5),
            wait_p95_ms: self.wait_ms.quantile(0.95),
            first_token_p50_ms: self.first_token_ms.quantile(0.5),
            first_token_p95_ms: self.first_token_ms.quantile(0.95),
            tokens: self.tokens,
            tokens_per_s: per_second(self.tokens.saturating_mul(100_000) / length_ms.max(1)),
            answer_tokens_per_s_p50: self.tokens_in_100_s.quantile(0.5).map(per_second),
            prefix_cache_hit_tokens: self.prefix_hit_tokens,
            prefix_cache_miss_tokens: self.prefix_miss_tokens,
            prefix_cache_hit_rate: (prompt_tokens > 0)
                .then(|| self.prefix_hit_tokens as f64 / prompt_tokens as f64),
        }
    }
}

/// Looks each name up once, however many series have it.
fn count_requests(
    sums: &mut HashMap<String, u64>,
    hour: &HourCounters,
    name_of: fn(&TrafficSeries) -> InternedNameId,
) {
    let mut requests: Vec<Option<u64>> = vec![None; hour.names.len()];
    for series in &hour.series {
        *requests[name_of(series) as usize].get_or_insert(0) += series.requests();
    }
    for (name, count) in hour.names.iter().zip(requests) {
        if let Some(count) = count {
            *sums.entry(name.clone()).or_default() += count;
        }
    }
}
