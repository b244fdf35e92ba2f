//! The `Expire` command: removes a batch of what has expired, and of what was erased.

use std::collections::BTreeSet;

use izar_common::wire::level;

use crate::State;
use crate::ageing::{DAY_MS, Date, HOUR_MS};
use crate::base::journal::{BATCH, Step};
use crate::conversations::Exchange;

/// Things of each kind that one command removes, so that it takes only milliseconds. From feature
/// level 2 on, [`BATCH`] limits those on disk.
const EXPIRED_AT_ONCE: usize = 2_000;

/// Each expired file is a whole erasure.
const FILES_AT_ONCE: usize = 8;

/// The present, as each kind of thing counts it.
struct Present {
    /// For conversations and background requests.
    data_ms: u64,
    erasures_ms: u64,
    /// Nothing hides an overdue file, so it does not wait for the next tick.
    files_ms: u64,
    /// For unfinished items.
    items_ms: u64,
    /// For what has a time of the clock. Both the clock and the date have reached it.
    calendar_ms: u64,
}

impl State {
    /// Whether the command would do anything, if its proposer had this clock.
    pub fn has_expired(&self, clock_ms: u64) -> bool {
        self.has_pending_erasures()
            || self.unsettled(clock_ms).next().is_some()
            || self.has_expired_at(self.ageing.date.as_ref(), clock_ms)
    }

    /// Whether anything would have expired at a date.
    pub fn has_expired_at(&self, date: Option<&Date>, clock_ms: u64) -> bool {
        let now = self.present(date, clock_ms);
        self.nonces
            .forgettable(now.calendar_ms, clock_ms)
            .next()
            .is_some()
            || self.expired_contexts(now.data_ms).next().is_some()
            || self.expired_erasures(now.erasures_ms).next().is_some()
            || self.backgrounds.expired(now.data_ms).next().is_some()
            || self.expired_items(now.items_ms).next().is_some()
            || self.expired_files(now.files_ms).next().is_some()
            || self.grants.expired(now.calendar_ms).next().is_some()
            || self.alerts().has_expired(now.calendar_ms)
    }

    pub(crate) fn expire(&mut self, step: &mut Step) {
        let now = self.present(self.ageing.date.as_ref(), step.at.ms());
        let is_batched = self.level() >= level::SECOND;
        let limit = if is_batched { BATCH } else { EXPIRED_AT_ONCE };
        self.continue_sweeps(step);
        self.settle_deadlines(step);

        let nonces = self.nonces.forgettable(now.calendar_ms, step.at.ms());
        for nonce in first(EXPIRED_AT_ONCE, nonces) {
            self.nonces.forget(step, nonce);
        }
        let mut work = 0;
        for (project, id) in first(limit, self.expired_contexts(now.data_ms)) {
            if self.settle_deadline(step, &project, id.0) > Some(now.data_ms) {
                continue;
            }
            work += self
                .chain(&project, id)
                .iter()
                .map(Exchange::work)
                .sum::<usize>();
            self.remove_turns(step, &project, id.0);
            if is_batched && work >= BATCH {
                break;
            }
        }
        for name in first(limit, self.expired_erasures(now.erasures_ms)) {
            self.forget_erasure(step, name);
        }
        for name in first(limit, self.backgrounds.expired(now.data_ms)) {
            if self.settle_deadline(step, &name.0, name.1) <= Some(now.data_ms) {
                self.remove_background(step, name);
            }
        }
        let items = match is_batched {
            true => first(limit, self.expired_items(now.items_ms)),
            // Version 0.1.0 takes them in the order of their names.
            false => first(
                limit,
                BTreeSet::from_iter(self.expired_items(now.items_ms)).into_iter(),
            ),
        };
        for name in items {
            self.drop_item(step, &name);
        }
        for name in first(FILES_AT_ONCE, self.expired_files(now.files_ms)) {
            if let Some(file) = self.settle_lifetime(step, &name) {
                self.expire_file(step, &file);
            }
        }
        for grant in first(EXPIRED_AT_ONCE, self.grants.expired(now.calendar_ms)) {
            self.grants.forget(step, grant);
        }
        self.cluster.expire_alerts(step, now.calendar_ms);
    }

    fn present(&self, date: Option<&Date>, clock_ms: u64) -> Present {
        let by_clock = Date {
            ms: clock_ms,
            ..Date::default()
        };
        let date = date.unwrap_or(&by_clock);
        Present {
            data_ms: date.ms,
            erasures_ms: date.lagging(date.ms, self.longest_retention_ms()),
            files_ms: date.now_ms(clock_ms),
            items_ms: date.lagging(date.ms, DAY_MS),
            calendar_ms: date.calendar(date.ms).min(clock_ms),
        }
    }

    /// The longest time for which any tenant keeps conversations.
    fn longest_retention_ms(&self) -> u64 {
        let hours = self.config.tenants.values().map(|one| one.context_hours);
        u64::from(hours.max().unwrap_or(0)) * HOUR_MS
    }
}

fn first<T>(limit: usize, expired: impl Iterator<Item = T>) -> Vec<T> {
    expired.take(limit).collect()
}
