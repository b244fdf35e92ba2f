//! The memory budget of search indexes: which of them make room for another. Pure.
//!
//! It is separate from the budget of requests, because an index stays in memory long after its search,
//! and would cost its tenant's chats their share.

use std::cmp::Reverse;
use std::collections::HashMap;

use izar_common::id::{ItemId, TenantId};
use izar_inference::error::Error;

/// An index takes about this many times the bytes of its stored passages.
pub const EXPANSION: u64 = 2;

/// An index in memory.
pub struct Resident<'a> {
    pub store: ItemId,
    pub tenant: &'a TenantId,
    pub bytes: u64,
    /// Nothing searches or updates it, so dropping it frees its memory.
    pub is_idle: bool,
}

/// Chooses the indexes to drop, so that one of `bytes` fits. `others` begins with the least recently used.
///
/// A tenant beyond its three quarters loses its own; otherwise the tenant that has the most loses one.
pub fn make_room(
    mut others: Vec<Resident<'_>>,
    tenant: &TenantId,
    bytes: u64,
    limit: u64,
) -> Result<Vec<ItemId>, Error> {
    let share = limit / 4 * 3;
    if bytes > share {
        let reason = format!(
            "the knowledge base needs {bytes} bytes of memory for its index, and a tenant may use {share}; split it, or ask an operator to raise limits.index_bytes"
        );
        return Err(Error::invalid("vector_store_id", reason));
    }
    let mut held = HashMap::from([(tenant, bytes)]);
    for other in &others {
        *held.entry(other.tenant).or_default() += other.bytes;
    }

    let mut dropped = Vec::new();
    while held[tenant] > share || held.values().sum::<u64>() > limit {
        let is_beyond_share = held[tenant] > share;
        let (place, _) = others
            .iter()
            .enumerate()
            .filter(|(_, other)| other.is_idle && (other.tenant == tenant || !is_beyond_share))
            .min_by_key(|(_, other)| Reverse(held[other.tenant]))
            .ok_or(Error::Overloaded)?;
        let loser = others.remove(place);
        *held.entry(loser.tenant).or_default() -= loser.bytes;
        dropped.push(loser.store);
    }
    Ok(dropped)
}

#[cfg(test)]
mod tests {
    use izar_common::id::TurnId;

    use super::*;

    /// The places of the indexes that make room for one of tenant 0, in a budget of 100.
    fn dropped(others: &[(usize, u64, bool)], bytes: u64) -> Result<Vec<u128>, Error> {
        let tenants = ["a", "b", "c"].map(|name| name.parse().unwrap());
        let others = (0..)
            .zip(others)
            .map(|(place, &(tenant, bytes, is_idle))| Resident {
                store: ItemId(TurnId(place)),
                tenant: &tenants[tenant],
                bytes,
                is_idle,
            });
        let stores = make_room(others.collect(), &tenants[0], bytes, 100)?;
        Ok(stores.iter().map(|store| store.0.0).collect())
    }

    #[test]
    fn the_tenant_with_the_most_loses_its_oldest_index() {
        let others = [(1, 20, true), (2, 30, true), (2, 30, true)];
        assert!(dropped(&others, 20).unwrap().is_empty());
        assert_eq!(dropped(&others, 21).unwrap(), [1]);
    }

    #[test]
    fn a_busy_tenant_leaves_a_quarter_to_the_others() {
        assert_eq!(dropped(&[(1, 5, true), (0, 1, true)], 75).unwrap(), [1]);
        assert!(dropped(&[], 76).is_err());
        assert!(dropped(&[(1, 75, false)], 25).is_ok());
        assert!(matches!(
            dropped(&[(1, 75, false)], 26),
            Err(Error::Overloaded)
        ));
    }
}
