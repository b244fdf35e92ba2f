//! The `Expire` command: removes a batch of what has expired, and of what was erased.

use std::collections::BTreeSet;

use izar_common::wire::level;

use crate::ReplicatedState;
use crate::base::journal::{ApplyJournal, MAX_ROWS_REMOVED_PER_LOG_ENTRY};
use crate::conversations::ConversationExchange;
use crate::site_date::{DAY_MS, HOUR_MS, ReplicatedSiteClock};

/// Things of each kind that one command removes, so that it takes only milliseconds. From feature
/// level 2 on, [`MAX_ROWS_REMOVED_PER_LOG_ENTRY`] limits those on disk.
const MAX_EXPIRED_PER_COMMAND: usize = 2_000;

/// The limit for files is lower, because each expired file is a whole erasure.
const MAX_EXPIRED_FILES_PER_COMMAND: usize = 8;

/// The time against which each kind of data is checked for expiry.
struct ExpiryCutoffs {
    /// For conversations and background requests.
    data_ms: u64,
    erasures_ms: u64,
    /// Nothing hides an overdue file, so it does not wait for the next tick.
    files_ms: u64,
    /// For unfinished items.
    items_ms: u64,
    /// For deadlines in Unix time. Both the clock and the date have reached it.
    calendar_ms: u64,
}

impl ReplicatedState {
    /// Whether the `Expire` command would do anything, if its proposer had this clock.
    pub fn has_expired(&self, clock_ms: u64) -> bool {
        self.has_pending_erasures()
            || self.deadlines_to_settle(clock_ms).next().is_some()
            || self.has_expired_at(self.site_date.date.as_ref(), clock_ms)
    }

    /// Whether anything would have expired at a date.
    pub fn has_expired_at(&self, date: Option<&ReplicatedSiteClock>, clock_ms: u64) -> bool {
        let cutoffs = self.expiry_cutoffs(date, clock_ms);
        self.nonces
            .expired_by_date_or_clock(cutoffs.calendar_ms, clock_ms)
            .next()
            .is_some()
            || self.expired_contexts(cutoffs.data_ms).next().is_some()
            || self.expired_erasures(cutoffs.erasures_ms).next().is_some()
            || self
                .background_requests
                .expired(cutoffs.data_ms)
                .next()
                .is_some()
            || self.expired_items(cutoffs.items_ms).next().is_some()
            || self.expired_files(cutoffs.files_ms).next().is_some()
            || self
                .quota_grants
                .expired(cutoffs.calendar_ms)
                .next()
                .is_some()
            || self.alerts().has_expired(cutoffs.calendar_ms)
    }

    pub(crate) fn expire(&mut self, journal: &mut ApplyJournal) {
        let cutoffs = self.expiry_cutoffs(self.site_date.date.as_ref(), journal.proposed_at.ms());
        let is_batched = self.level() >= level::FEATURE_LEVEL_2;
        let limit = if is_batched {
            MAX_ROWS_REMOVED_PER_LOG_ENTRY
        } else {
            MAX_EXPIRED_PER_COMMAND
        };
        self.continue_sweeps(journal);
        self.settle_deadlines(journal);

        let nonces = self
            .nonces
            .expired_by_date_or_clock(cutoffs.calendar_ms, journal.proposed_at.ms());
        for nonce in take_first(MAX_EXPIRED_PER_COMMAND, nonces) {
            self.nonces.forget(journal, nonce);
        }
        let mut work = 0;
        for (project, id) in take_first(limit, self.expired_contexts(cutoffs.data_ms)) {
            if self.settle_deadline(journal, &project, id.0) > Some(cutoffs.data_ms) {
                continue;
            }
            work += self
                .chain(&project, id)
                .iter()
                .map(ConversationExchange::removal_cost)
                .sum::<usize>();
            self.remove_turns(journal, &project, id.0);
            if is_batched && work >= MAX_ROWS_REMOVED_PER_LOG_ENTRY {
                break;
            }
        }
        for name in take_first(limit, self.expired_erasures(cutoffs.erasures_ms)) {
            self.forget_erasure(journal, name);
        }
        for name in take_first(limit, self.background_requests.expired(cutoffs.data_ms)) {
            if self.settle_deadline(journal, &name.0, name.1) <= Some(cutoffs.data_ms) {
                self.remove_background_request(journal, name);
            }
        }
        let items = if is_batched {
            take_first(limit, self.expired_items(cutoffs.items_ms))
        } else {
            // Version 0.1.0 takes them in the order of their names.
            take_first(
                limit,
                BTreeSet::from_iter(self.expired_items(cutoffs.items_ms)).into_iter(),
            )
        };
        for name in items {
            self.drop_item(journal, &name);
        }
        for name in take_first(
            MAX_EXPIRED_FILES_PER_COMMAND,
            self.expired_files(cutoffs.files_ms),
        ) {
            if let Some(file) = self.recheck_file_expiry(journal, &name) {
                self.expire_file(journal, &file);
            }
        }
        for grant in take_first(
            MAX_EXPIRED_PER_COMMAND,
            self.quota_grants.expired(cutoffs.calendar_ms),
        ) {
            self.quota_grants.forget(journal, grant);
        }
        self.cluster.expire_alerts(journal, cutoffs.calendar_ms);
    }

    fn expiry_cutoffs(&self, date: Option<&ReplicatedSiteClock>, clock_ms: u64) -> ExpiryCutoffs {
        let by_clock = ReplicatedSiteClock {
            ms: clock_ms,
            ..ReplicatedSiteClock::default()
        };
        let date = date.unwrap_or(&by_clock);
        ExpiryCutoffs {
            data_ms: date.ms,
            erasures_ms: date.without_recent_jumps(date.ms, self.longest_retention_ms()),
            files_ms: date.now_ms(clock_ms),
            items_ms: date.without_recent_jumps(date.ms, DAY_MS),
            calendar_ms: date.to_unix_ms(date.ms).min(clock_ms),
        }
    }

    /// The longest time for which any tenant keeps conversations.
    fn longest_retention_ms(&self) -> u64 {
        let hours = self
            .config
            .tenants
            .values()
            .map(|tenant| tenant.context_hours);
        u64::from(hours.max().unwrap_or(0)) * HOUR_MS
    }
}

fn take_first<T>(limit: usize, expired: impl Iterator<Item = T>) -> Vec<T> {
    expired.take(limit).collect()
}
