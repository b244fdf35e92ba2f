//! Aggregates the records of the audit trail into hourly counters, within the history's memory limits. Pure.
//!
//! Everything about a request is counted at the time of its arrival. A turn that is resumed after it was closed counts
//! with its first end.

use std::collections::{BTreeMap, VecDeque};

use izar_admin_types::history::ServingChange;
use izar_common::id::TurnId;
use izar_state::audit::refusals::RefusalCounts;
use izar_state::audit::{AuditEvent, AuditRecordFrame, AuditRecordLeadingFields};
use izar_state::turns::MAX_OPEN_TURNS;
use serde::{Deserialize, Serialize};

use crate::distribution::bucket_midpoint;
use crate::fields::{TurnClosedFields, TurnOpenedFields, bypasses_prefix_cache};
use crate::hour::{CounterKind, HOUR_MS, HourCountersBuilder};
use crate::packed::PackedHour;
use crate::{HISTORY_RETENTION_MS, changes};

/// The hours that are kept: a week, and some for records from a wrong clock.
const MAX_RETAINED_HOURS: usize = (HISTORY_RETENTION_MS / HOUR_MS) as usize + 4;
/// The most memory that the packed hours take together. Beyond that, the largest ones are folded.
const MAX_PACKED_HOURS_MEMORY_BYTES: usize = 36 << 20;
/// The most new counters that are collected before they are packed, which rewrites their hours.
const MAX_PENDING_COUNTERS: usize = 50_000;
/// The changes that are kept. Automatic ones are dropped first.
pub const MAX_SERVING_CHANGES: usize = 1_000;
/// How many ids of the latest refusal counts are kept to drop duplicates. They cover minutes, and a duplicate follows
/// within seconds.
const MAX_REFUSAL_COUNT_DEDUP_IDS: usize = 1_000;

/// The traffic counters and the changes that have been collected from the trail.
#[derive(Default)]
pub struct TrafficAggregator {
    /// By the hours since 1970. They lack the counts in `pending` until [`TrafficAggregator::flush`].
    pub hours: BTreeMap<u64, PackedHour>,
    pending: BTreeMap<u64, HourCountersBuilder>,
    pub metadata: OpenTurnsAndServingChanges,
}

/// What the aggregator holds besides its hourly counters.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OpenTurnsAndServingChanges {
    /// Oldest first.
    pub changes: VecDeque<ServingChange>,
    open: BTreeMap<TurnId, OpenTurn>,
    refusal_ids: VecDeque<u64>,
}

/// What the record of a turn's end lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct OpenTurn {
    model: Box<str>,
    bypasses_prefix_cache: bool,
}

impl TrafficAggregator {
    /// Counts the traffic of `site`. Changes count from both sites, because they share their deployments.
    pub fn add(&mut self, site: &str, frame: &AuditRecordFrame<'_>) -> Option<()> {
        let json = frame.payload();
        let prefix = AuditRecordLeadingFields::parse(json)?;
        match prefix.event {
            "administered" => self.add_change(changes::from_record(frame.record().ok()?)?),
            _ if prefix.site != site => {}
            "turn_opened" => self.count_opened(
                prefix.ms,
                TurnOpenedFields::parse(json)?,
                bypasses_prefix_cache(json),
            ),
            "turn_closed" => self.count_closed(TurnClosedFields::parse(json)?),
            "scaled" => self.add_change(changes::from_record(frame.record().ok()?)?),
            "refusals_counted" => {
                if let AuditEvent::RefusalsCounted(refusals) = frame.record().ok()?.what {
                    self.count_refusals(refusals);
                }
            }
            _ => {}
        }
        Some(())
    }

    pub fn flush_if_due(&mut self, now_ms: u64) {
        let counters: usize = self
            .pending
            .values()
            .map(HourCountersBuilder::counter_count)
            .sum();
        if counters > MAX_PENDING_COUNTERS || self.pending.len() > MAX_RETAINED_HOURS {
            self.flush(now_ms);
        }
    }

    /// Packs the new counts, and applies the limits.
    pub fn flush(&mut self, now_ms: u64) {
        for (number, mut builder) in std::mem::take(&mut self.pending) {
            if let Some(earlier) = self.hours.remove(&number) {
                builder.merge(&earlier.unpack());
            }
            self.hours
                .insert(number, PackedHour::pack(&builder.finish()));
        }
        // An hour is dropped only in favour of another, so a clock jump cannot empty the history.
        let mut numbers: Vec<u64> = self.hours.keys().copied().collect();
        numbers.sort_by_key(|number| number.abs_diff(now_ms / HOUR_MS));
        for number in numbers.iter().skip(MAX_RETAINED_HOURS) {
            self.hours.remove(number);
        }
        self.shrink_to(MAX_PACKED_HOURS_MEMORY_BYTES);
    }

    pub fn shrink_to(&mut self, max_bytes: usize) {
        while self.packed_bytes() > max_bytes
            && let Some(largest) = self
                .hours
                .values_mut()
                .max_by_key(|hour| hour.frame().len())
        {
            let mut hour = largest.unpack();
            if !hour.fold() {
                return;
            }
            *largest = PackedHour::pack(&hour);
        }
    }

    pub fn packed_bytes(&self) -> usize {
        self.hours.values().map(|hour| hour.frame().len()).sum()
    }

    fn count_opened(
        &mut self,
        opened_ms: u64,
        opened: TurnOpenedFields<'_>,
        bypasses_prefix_cache: bool,
    ) {
        let open = &mut self.metadata.open;
        let turn = OpenTurn {
            model: opened.model.into(),
            bypasses_prefix_cache,
        };
        open.insert(opened.turn, turn);
        if open.len() > MAX_OPEN_TURNS {
            open.pop_first();
        }

        let ms = opened.turn.ms();
        let mut add = self
            .pending_hour(ms)
            .series_adder(ms, opened.model, opened.project);
        add(CounterKind::Requests, 1);
        if !opened.is_provisional {
            add(
                CounterKind::WaitMs(bucket_midpoint(opened_ms.saturating_sub(ms))),
                1,
            );
        }
    }

    fn count_closed(&mut self, closed: TurnClosedFields<'_>) {
        let Some(turn) = self.metadata.open.remove(&closed.turn) else {
            return;
        };
        let ms = closed.turn.ms();
        let mut add = self
            .pending_hour(ms)
            .series_adder(ms, &turn.model, closed.project);
        add(CounterKind::Failed, u64::from(closed.status >= 500));
        add(CounterKind::Tokens, closed.tokens);
        if let Some(first_ms) = closed.first_token_ms {
            add(CounterKind::FirstTokenMs(bucket_midpoint(first_ms)), 1);
            if closed.status == 200 && closed.tokens > 1 && closed.total_ms > first_ms {
                let speed = (closed.tokens - 1) * 100_000 / (closed.total_ms - first_ms);
                add(CounterKind::TokensIn100S(bucket_midpoint(speed)), 1);
            }
        }

        // Workers report their cached tokens only at the end of an answer. Embeddings and reranking generate no tokens.
        let is_worker_answer = closed.status == 200 && closed.has_agents && closed.tokens > 0;
        if is_worker_answer && !turn.bypasses_prefix_cache {
            let missed_tokens = closed.prompt_tokens.saturating_sub(closed.cached_tokens);
            add(CounterKind::PrefixHitTokens, closed.cached_tokens);
            add(CounterKind::PrefixMissTokens, missed_tokens);
        }
    }

    fn count_refusals(&mut self, refusals: RefusalCounts) {
        let ids = &mut self.metadata.refusal_ids;
        if ids.contains(&refusals.id) {
            return;
        }
        ids.push_front(refusals.id);
        ids.truncate(MAX_REFUSAL_COUNT_DEDUP_IDS);

        for counted in refusals.counts {
            let kind = counted.of;
            let model = kind.model.as_ref().map_or("", |id| id.as_str());
            let project = kind.project.as_ref().map_or("", |id| id.as_str());
            let builder = self.pending_hour(kind.minute_ms);
            let code = builder.intern(&kind.code);
            let mut add = builder.series_adder(kind.minute_ms, model, project);
            add(CounterKind::Refused(code), counted.count);
            if !kind.has_turn {
                add(CounterKind::Requests, counted.count);
            }
        }
    }

    fn add_change(&mut self, change: ServingChange) {
        let changes = &mut self.metadata.changes;
        if changes.len() == MAX_SERVING_CHANGES {
            let is_dropped_first = |old: &ServingChange| {
                old.actor.is_none() || old.at_ms + HISTORY_RETENTION_MS < change.at_ms
            };
            let index = changes.iter().position(is_dropped_first);
            changes.remove(index.unwrap_or(0));
        }
        changes.push_back(change);
    }

    fn pending_hour(&mut self, ms: u64) -> &mut HourCountersBuilder {
        self.pending.entry(ms / HOUR_MS).or_default()
    }
}
