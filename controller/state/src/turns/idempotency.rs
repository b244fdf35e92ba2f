//! Closed turns with an idempotency key: how long each is remembered, so that a repeated request
//! gets the answer of the first one.
//!
//! A key is remembered for a day after its turn has ended. Memory is limited, so every tenant has an equal share that
//! no other tenant can use up; while most of the capacity is free, a tenant may exceed its share. Beyond that it loses
//! its oldest keys early, but never before its clients have timed out and repeated their requests. If all its keys are
//! younger than that, new ones are refused: this is better than computing an answer twice. Pure.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::{TenantId, TurnId};

use crate::base::rejection::CommandRejection;

/// How long a key is remembered; other services do the same.
pub const IDEMPOTENCY_TTL_MS: u64 = 24 * 3_600_000;
/// How long a key is remembered in any case, however many its tenant has. The `openai` packages
/// wait ten minutes for an answer and then repeat the request.
pub const MIN_IDEMPOTENCY_TTL_MS: u64 = 11 * 60_000;
/// Keys that are guaranteed to the tenants of a site, in equal shares.
pub const GUARANTEED_IDEMPOTENCY_KEYS: usize = 200_000;
/// While a site has fewer keys than this, tenants may exceed their shares. So there are never more than
/// `GUARANTEED_IDEMPOTENCY_KEYS + IDEMPOTENCY_KEY_BORROWING_THRESHOLD`; with their turns they take about 300 MB of memory on every
/// controller.
pub const IDEMPOTENCY_KEY_BORROWING_THRESHOLD: usize = GUARANTEED_IDEMPOTENCY_KEYS / 2;
/// Expired turns that are forgotten with each closed one: more than are added, so that they never
/// pile up.
const IDEMPOTENCY_EVICTIONS_PER_TURN: usize = 2;

/// The closed turns that have an idempotency key, in the order in which they were closed.
#[derive(Debug, Default)]
pub(crate) struct IdempotentTurnQueue {
    by_tenant: BTreeMap<TenantId, BTreeMap<u64, TurnId>>,
    by_order: BTreeMap<u64, IdempotentTurn>,
}

#[derive(Debug)]
struct IdempotentTurn {
    closed_at: Hlc,
    tenant: TenantId,
}

impl IdempotentTurnQueue {
    pub fn len(&self) -> usize {
        self.by_order.len()
    }
    pub fn insert(&mut self, tenant: &TenantId, order: u64, closed_at: Hlc, turn: TurnId) {
        self.by_tenant
            .entry(tenant.clone())
            .or_default()
            .insert(order, turn);
        let tenant = tenant.clone();
        self.by_order
            .insert(order, IdempotentTurn { closed_at, tenant });
    }
    pub fn remove(&mut self, tenant: &TenantId, order: u64) -> Option<TurnId> {
        self.by_order.remove(&order)?;
        let turns = self.by_tenant.get_mut(tenant)?;
        let turn = turns.remove(&order);
        if turns.is_empty() {
            self.by_tenant.remove(tenant);
        }
        turn
    }
    /// Removes turns whose day is over, and returns them.
    pub fn expire(&mut self, now: Hlc) -> Vec<TurnId> {
        let mut expired = Vec::new();
        while let Some((&order, oldest)) = self.by_order.first_key_value()
            && oldest.closed_at.ms() + IDEMPOTENCY_TTL_MS <= now.ms()
            && expired.len() < IDEMPOTENCY_EVICTIONS_PER_TURN
        {
            let tenant = oldest.tenant.clone();
            expired.extend(self.remove(&tenant, order));
        }
        expired
    }
    /// Makes room for one more key of a tenant: removes and returns its oldest turns if necessary, or refuses if they
    /// are too young. The tenant's `share` only matters once there are `spare_keys` keys or more.
    pub fn evict_for_new_key(
        &mut self,
        tenant: &TenantId,
        now: Hlc,
        share: usize,
        spare_keys: usize,
    ) -> Result<Vec<TurnId>, CommandRejection> {
        let mut forgotten = Vec::new();
        // There can be more than one to remove if the share has become smaller.
        while forgotten.len() < IDEMPOTENCY_EVICTIONS_PER_TURN
            && self.len() >= spare_keys
            && let Some(turns) = self
                .by_tenant
                .get(tenant)
                .filter(|turns| turns.len() >= share)
            && let Some(order) = turns.keys().next().copied()
        {
            let protected_until_ms = self
                .by_order
                .get(&order)
                .map_or(0, |turn| turn.closed_at.ms() + MIN_IDEMPOTENCY_TTL_MS);
            // A turn that seems to have ended far in the future was closed by a clock that ran
            // ahead. It does not have to stay until then.
            if protected_until_ms > now.ms()
                && protected_until_ms <= now.ms() + 2 * MIN_IDEMPOTENCY_TTL_MS
            {
                let rejection = CommandRejection::ManyNames {
                    limit: share as u64,
                    retry_ms: protected_until_ms - now.ms(),
                };
                return if forgotten.is_empty() {
                    Err(rejection)
                } else {
                    Ok(forgotten)
                };
            }
            forgotten.extend(self.remove(tenant, order));
        }
        Ok(forgotten)
    }
}

/// Returns how many keys each tenant is guaranteed.
pub fn keys_per_tenant(tenants: usize) -> usize {
    GUARANTEED_IDEMPOTENCY_KEYS / tenants.max(1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tenant(i: u8) -> TenantId {
        TenantId::new(&format!("t{i}")).unwrap()
    }

    #[test]
    fn a_full_tenant_loses_its_oldest_key_and_never_a_young_one() {
        let mut kept = IdempotentTurnQueue::default();
        let at = |ms| Hlc::from_ms(1 << 40 | ms);
        for order in 1..=3 {
            assert_eq!(
                kept.evict_for_new_key(&tenant(1), at(order), 3, 0),
                Ok(vec![])
            );
            kept.insert(&tenant(1), order, at(order), TurnId(order.into()));
        }
        let refused = CommandRejection::ManyNames {
            limit: 3,
            retry_ms: MIN_IDEMPOTENCY_TTL_MS - 9,
        };
        assert_eq!(
            kept.evict_for_new_key(&tenant(1), at(10), 3, 0),
            Err(refused)
        );
        assert_eq!(
            kept.evict_for_new_key(&tenant(2), at(10), 3, 0),
            Ok(vec![]),
            "another tenant has room"
        );
        assert_eq!(
            kept.evict_for_new_key(&tenant(1), at(1 + MIN_IDEMPOTENCY_TTL_MS), 3, 0),
            Ok(vec![TurnId(1)])
        );
        assert_eq!(kept.expire(at(2 + IDEMPOTENCY_TTL_MS)), [TurnId(2)]);
        assert_eq!(
            (kept.len(), kept.expire(at(2 + IDEMPOTENCY_TTL_MS)).len()),
            (1, 0)
        );
    }

    #[test]
    fn a_key_from_a_clock_that_ran_ahead_does_not_block_new_ones() {
        let mut kept = IdempotentTurnQueue::default();
        let now = 1 << 40;
        kept.insert(
            &tenant(1),
            1,
            Hlc::from_ms(now + IDEMPOTENCY_TTL_MS),
            TurnId(1),
        );
        assert_eq!(
            kept.evict_for_new_key(&tenant(1), Hlc::from_ms(now), 1, 0),
            Ok(vec![TurnId(1)])
        );
        kept.insert(&tenant(1), 2, Hlc::from_ms(now + 9), TurnId(2));
        assert!(
            kept.evict_for_new_key(&tenant(1), Hlc::from_ms(now), 1, 0)
                .is_err(),
            "a little ahead is young"
        );
    }

    #[test]
    fn a_tenant_may_exceed_its_share_while_there_is_room_for_all() {
        let mut kept = IdempotentTurnQueue::default();
        let at = Hlc::from_ms(1 << 40);
        for order in 1..=5 {
            assert_eq!(kept.evict_for_new_key(&tenant(1), at, 2, 5), Ok(vec![]));
            kept.insert(&tenant(1), order, at, TurnId(order.into()));
        }
        assert!(kept.evict_for_new_key(&tenant(1), at, 2, 5).is_err());
        assert_eq!(
            kept.evict_for_new_key(&tenant(2), at, 2, 5),
            Ok(vec![]),
            "another tenant's share is its own"
        );
    }

    proptest! {
        #[test]
        fn no_tenant_can_displace_the_keys_of_another(
            steps in prop::collection::vec((0..4u8, 0..MIN_IDEMPOTENCY_TTL_MS), 1..400),
            share in 1..20usize,
        ) {
            let mut kept = IdempotentTurnQueue::default();
            let mut now = 1 << 40;
            kept.insert(&tenant(9), 1, Hlc::from_ms(now), TurnId(1));
            let (mut order, end) = (1, now + IDEMPOTENCY_TTL_MS);
            for (i, pause) in steps {
                now += pause;
                let at = Hlc::from_ms(now);
                order += 1;
                if kept.evict_for_new_key(&tenant(i), at, share, 0).is_ok() {
                    kept.insert(&tenant(i), order, at, TurnId(order.into()));
                }
                kept.expire(at);
                prop_assert!(kept.by_tenant.values().all(|turns| turns.len() <= share));
                prop_assert_eq!(kept.len(), kept.by_tenant.values().map(BTreeMap::len).sum::<usize>());
                prop_assert_eq!(kept.by_tenant.contains_key(&tenant(9)), now < end);
            }
        }
    }
}
