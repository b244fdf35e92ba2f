//! The `Expire` command: removes a batch of what has expired, and of what was erased.

use std::collections::BTreeSet;

use izar_common::wire::level;

use crate::contexts::Exchange;
use crate::{BATCH, State, Step};

/// Things of each kind that one command removes, so that it takes only milliseconds. From feature
/// level 2 on, [`BATCH`] limits those on disk.
const EXPIRED_AT_ONCE: usize = 2_000;

impl State {
    /// Whether the command would remove anything.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.has_pending_erasures()
            || self.nonces.expired(now_ms).next().is_some()
            || self.expired_contexts(now_ms).next().is_some()
            || self.expired_erasures(now_ms).next().is_some()
            || self.backgrounds.expired(now_ms).next().is_some()
            || self.expired_items(now_ms).next().is_some()
            || self.expired_grants(now_ms).next().is_some()
            || self.alerts.has_expired(now_ms)
    }

    pub(super) fn expire(&mut self, step: &mut Step) {
        let now_ms = step.at.ms();
        let is_batched = self.level() >= level::SECOND;
        let limit = if is_batched { BATCH } else { EXPIRED_AT_ONCE };
        self.continue_sweeps(step);

        for nonce in first(EXPIRED_AT_ONCE, self.nonces.expired(now_ms)) {
            self.nonces.forget(step, nonce);
        }
        let mut work = 0;
        for (project, id) in first(limit, self.expired_contexts(now_ms)) {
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
        for name in first(limit, self.expired_erasures(now_ms)) {
            self.forget_erasure(step, name);
        }
        for name in first(limit, self.backgrounds.expired(now_ms)) {
            self.remove_background(step, name);
        }
        let items = match is_batched {
            true => first(limit, self.expired_items(now_ms)),
            // Version 0.1.0 takes them in the order of their names.
            false => first(
                limit,
                BTreeSet::from_iter(self.expired_items(now_ms)).into_iter(),
            ),
        };
        for name in items {
            self.drop_item(step, &name);
        }
        for grant in first(EXPIRED_AT_ONCE, self.expired_grants(now_ms)) {
            self.forget_grant(step, grant);
        }
        self.expire_alerts(step);
    }
}

fn first<T>(limit: usize, expired: impl Iterator<Item = T>) -> Vec<T> {
    expired.take(limit).collect()
}
