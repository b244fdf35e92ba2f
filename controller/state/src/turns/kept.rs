//! Closed turns with an idempotency key: how long each is remembered, so that a repeated request
//! gets the answer of the first one.
//!
//! A key is remembered for a day after its turn has ended. Memory is limited, so every tenant has
//! an equal share that no other tenant can use up; while most of the room is free, a tenant may
//! exceed its share. Beyond that it loses its oldest keys early, but never before its clients have
//! given up waiting and repeated their requests. If all its keys are younger than that, new ones
//! are refused: this is better than computing an answer twice. Pure.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::{TenantId, TurnId};

use crate::base::rejection::Rejection;

/// How long a key is remembered; other services do the same.
pub const KEPT_MS: u64 = 24 * 3_600_000;
/// How long a key is remembered in any case, however many its tenant has. The `openai` packages
/// wait ten minutes for an answer and then repeat the request.
pub const SURE_MS: u64 = 11 * 60_000;
/// Keys that are guaranteed to the tenants of a site, in equal shares.
pub const LIMIT: usize = 200_000;
/// While a site has fewer keys than this, tenants may exceed their shares. So there are never more
/// than `LIMIT + FREE`; with their turns they take about 300 MB of memory on every controller.
pub const FREE: usize = LIMIT / 2;
/// Expired turns that are forgotten with each closed one: more than are added, so that they never
/// pile up.
const EXPIRED_AT_ONCE: usize = 2;

/// The turns, by the order in which they were closed.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    tenants: BTreeMap<TenantId, BTreeMap<u64, TurnId>>,
    all: BTreeMap<u64, (Hlc, TenantId)>,
}

impl Kept {
    pub fn len(&self) -> usize {
        self.all.len()
    }
    pub fn insert(&mut self, tenant: &TenantId, order: u64, at: Hlc, turn: TurnId) {
        self.tenants
            .entry(tenant.clone())
            .or_default()
            .insert(order, turn);
        self.all.insert(order, (at, tenant.clone()));
    }
    pub fn remove(&mut self, tenant: &TenantId, order: u64) -> Option<TurnId> {
        self.all.remove(&order)?;
        let turns = self.tenants.get_mut(tenant)?;
        let turn = turns.remove(&order);
        if turns.is_empty() {
            self.tenants.remove(tenant);
        }
        turn
    }
    /// Removes turns whose day is over, and returns them.
    pub fn expire(&mut self, now: Hlc) -> Vec<TurnId> {
        let mut expired = Vec::new();
        while let Some((order, (at, tenant))) = self.all.first_key_value()
            && at.ms() + KEPT_MS <= now.ms()
            && expired.len() < EXPIRED_AT_ONCE
        {
            let (order, tenant) = (*order, tenant.clone());
            expired.extend(self.remove(&tenant, order));
        }
        expired
    }
    /// Makes room for one more key of a tenant: removes and returns its oldest turns if necessary,
    /// or refuses if they are too young. The tenant's `share` only matters once there are `free`
    /// keys or more.
    pub fn make_room(
        &mut self,
        tenant: &TenantId,
        now: Hlc,
        share: usize,
        free: usize,
    ) -> Result<Vec<TurnId>, Rejection> {
        let mut forgotten = Vec::new();
        // There can be more than one to remove if the share has become smaller.
        while forgotten.len() < EXPIRED_AT_ONCE
            && self.len() >= free
            && let Some(turns) = self
                .tenants
                .get(tenant)
                .filter(|turns| turns.len() >= share)
            && let Some(order) = turns.keys().next().copied()
        {
            let sure_until = self.all.get(&order).map_or(0, |(at, _)| at.ms() + SURE_MS);
            // A turn that seems to have ended far in the future was closed by a clock that ran
            // ahead. It does not have to stay until then.
            if sure_until > now.ms() && sure_until <= now.ms() + 2 * SURE_MS {
                let refused = Rejection::ManyNames {
                    limit: share as u64,
                    retry_ms: sure_until - now.ms(),
                };
                return if forgotten.is_empty() {
                    Err(refused)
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
pub fn share(tenants: usize) -> usize {
    LIMIT / tenants.max(1)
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
        let mut kept = Kept::default();
        let at = |ms| Hlc::from_ms(1 << 40 | ms);
        for order in 1..=3 {
            assert_eq!(kept.make_room(&tenant(1), at(order), 3, 0), Ok(vec![]));
            kept.insert(&tenant(1), order, at(order), TurnId(order.into()));
        }
        let refused = Rejection::ManyNames {
            limit: 3,
            retry_ms: SURE_MS - 9,
        };
        assert_eq!(kept.make_room(&tenant(1), at(10), 3, 0), Err(refused));
        assert_eq!(
            kept.make_room(&tenant(2), at(10), 3, 0),
            Ok(vec![]),
            "another tenant has room"
        );
        assert_eq!(
            kept.make_room(&tenant(1), at(1 + SURE_MS), 3, 0),
            Ok(vec![TurnId(1)])
        );
        assert_eq!(kept.expire(at(2 + KEPT_MS)), [TurnId(2)]);
        assert_eq!((kept.len(), kept.expire(at(2 + KEPT_MS)).len()), (1, 0));
    }

    #[test]
    fn a_key_from_a_clock_that_ran_ahead_does_not_block_new_ones() {
        let mut kept = Kept::default();
        let now = 1 << 40;
        kept.insert(&tenant(1), 1, Hlc::from_ms(now + KEPT_MS), TurnId(1));
        assert_eq!(
            kept.make_room(&tenant(1), Hlc::from_ms(now), 1, 0),
            Ok(vec![TurnId(1)])
        );
        kept.insert(&tenant(1), 2, Hlc::from_ms(now + 9), TurnId(2));
        assert!(
            kept.make_room(&tenant(1), Hlc::from_ms(now), 1, 0).is_err(),
            "a little ahead is young"
        );
    }

    #[test]
    fn a_tenant_may_exceed_its_share_while_there_is_room_for_all() {
        let mut kept = Kept::default();
        let at = Hlc::from_ms(1 << 40);
        for order in 1..=5 {
            assert_eq!(kept.make_room(&tenant(1), at, 2, 5), Ok(vec![]));
            kept.insert(&tenant(1), order, at, TurnId(order.into()));
        }
        assert!(kept.make_room(&tenant(1), at, 2, 5).is_err());
        assert_eq!(
            kept.make_room(&tenant(2), at, 2, 5),
            Ok(vec![]),
            "another tenant's share is its own"
        );
    }

    proptest! {
        #[test]
        fn no_tenant_can_displace_the_keys_of_another(
            steps in prop::collection::vec((0..4u8, 0..SURE_MS), 1..400),
            share in 1..20usize,
        ) {
            let mut kept = Kept::default();
            let mut now = 1 << 40;
            kept.insert(&tenant(9), 1, Hlc::from_ms(now), TurnId(1));
            let (mut order, end) = (1, now + KEPT_MS);
            for (i, pause) in steps {
                now += pause;
                let at = Hlc::from_ms(now);
                order += 1;
                if kept.make_room(&tenant(i), at, share, 0).is_ok() {
                    kept.insert(&tenant(i), order, at, TurnId(order.into()));
                }
                kept.expire(at);
                prop_assert!(kept.tenants.values().all(|turns| turns.len() <= share));
                prop_assert_eq!(kept.len(), kept.tenants.values().map(BTreeMap::len).sum::<usize>());
                prop_assert_eq!(kept.tenants.contains_key(&tenant(9)), now < end);
            }
        }
    }
}
